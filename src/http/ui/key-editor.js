// Creates, edits, deletes and rolls back a key. Each change shows its difference first, and only replaces the version
// that the user has seen.

import { mayWriteKey } from "./access.js";
import { banner, describeFailure } from "./actions.js";
import {
  arrayBytes, formatHex, fromEditable, keyBytes, parseHex, textBytes, toEditable, toValue, valueBytes,
} from "./bytes.js";
import { h, param } from "./dom.js";
import { byAuthor, byteSize, number, withVisibleSpaces } from "./format.js";
import { compareAndSwap, hasLease, unsaved } from "./key-store.js";
import { heading, keyHref, keysHref } from "./parts.js";
import { diffView, newDiffView } from "./value.js";

const KEY_MAX_BYTES = 4096;
const VALUE_MAX_BYTES = 1.5 * 1024 * 1024;
const EMPTY = toValue("");

const theirDiffView = newDiffView();

addEventListener("beforeunload", (event) => {
  if (unsaved.size > 0) event.preventDefault();
});

export function openNewKey(sources) {
  const prefix = param("prefix");
  const editor = new KeyEditor(sources, "", (saved) => location.replace(saved ? keyHref(saved.key) : keysHref(prefix)));
  if (!editor.isOpen) editor.edit(null, prefix);
  const view = () => [
    heading({ trail: [["Keys", keysHref(prefix)]], title: "New key" }),
    mayWriteKey() ? editor.view() : h("div.card", "To create a key, sign in with a token that may write it."),
  ];
  return { title: "New key", section: "keys", view };
}

/** Reports the saves that have failed after the user left their screens. */
export function failedSaves() {
  const failed = [...unsaved].filter(([, draft]) => !draft.isTyping && (draft.failure || draft.conflict));
  return failed.map(([name, { key }]) => [name ? keyHref(name) : "#/new-key", key])
    .filter(([href]) => href !== location.hash.split("?")[0])
    .map(([href, key]) => banner(`Your change of ${key} wasn't confirmed.`, "", h("a.button", { href }, "Show it")));
}

export class KeyEditor {
  #sources;
  #key;
  #onClose;
  /**
   * The change in progress. It replaces the version `base` with `value`, where null stands for a missing key. `input`
   * is the state of the textarea, and `conflict.base` is the version that somebody else has replaced.
   */
  #draft;

  /** With an empty `key`, the user enters one. After a write, `onClose` gets `{ key, revision }`. */
  constructor(sources, key, onClose) {
    [this.#sources, this.#key, this.#onClose, this.#draft] = [sources, key, onClose, unsaved.get(key)];
  }

  get isOpen() {
    // Another visit of the screen may have started the save.
    if (this.#draft?.isClosed) this.#draft = null;
    return Boolean(this.#draft);
  }

  edit(base, key = this.#key) {
    const [input, hadLease] = [inputFor(base?.value ?? EMPTY), hasLease(base)];
    this.#open({ key, base, input, hadLease, isTyping: true, title: "Save this change?", verb: "Save" });
  }

  delete(base) {
    this.#open({ base, value: null, title: "Delete this key?", verb: "Delete" });
  }

  /** `flags` is only set if the rollback changes Consul's flags. */
  rollBack(base, target, flags) {
    const title = `Roll back to revision ${number(target.modRevision)}?`;
    this.#open({ base, flags, value: target.value, hadLease: hasLease(target), title, verb: "Roll back" });
  }

  /** `history` is the result of `loadHistory`, if the screen has one. */
  view(history) {
    if (!this.isOpen) return null;
    const { conflict, failure, isTyping } = this.#draft;
    return h("div.stack.editor", { tabindex: -1, "data-typed": Boolean(this.#draft.input) && "" },
      failure && banner(...failure),
      conflict && conflictView(this.#draft, history),
      isTyping ? this.#form() : this.#review(history));
  }

  #form() {
    const { key, input } = this.#draft;
    const plain = { autocomplete: "off", autocapitalize: "off", spellcheck: "false" };
    const onKey = ({ target }) => this.#type({ key: target.value, base: null, conflict: null });
    const onText = ({ target }) => this.#type({ input: { ...input, text: target.value } });
    const onFile = ({ target }) => target.files[0] && this.#step(() => this.#loadFile(target));
    const mode = (label, isHex) => h("button", {
      "aria-pressed": String(input.isHex === isHex),
      onclick: () => this.#step(() => ({ input: inputFor(valueOf(this.#draft.input), isHex) })),
    }, label);
    return h("section.card.list", { key: "form" },
      !this.#key &&
        h("label.toolbar.inline-form", h("strong", "Key"), h("input", { ...plain, value: key, oninput: onKey })),
      h("div.toolbar.caption",
        h("h2", "Value"),
        h("div.filter", { role: "group", "aria-label": "Edit as" }, mode("Text", false), mode("Hex", true))),
      h("textarea", { ...plain, "aria-label": "Value", rows: 16, value: input.text, oninput: onText }),
      h("div.actions.closing",
        h("label.button", "Load a file…", h("input.visually-hidden", { type: "file", onchange: onFile })),
        this.#button("button.button", "Cancel", () => this.#close()),
        this.#button("button.button.primary", "Review changes", () => this.#step(() => {
          if (!this.#key) checkKey(this.#draft.key);
          return { value: valueOf(this.#draft.input), isTyping: false };
        }))));
  }

  #review(history) {
    const { key, base, value, input, title, verb, conflict } = this.#draft;
    const selector = conflict || !value ? "button.button.danger" : "button.button.primary";
    const isNeeded = !isUnchanged(this.#draft);
    return h("section.card.list", { key: "review" },
      h("div.toolbar.caption", h("h2", isNeeded ? title : "Nothing to save"), h("code.muted", withVisibleSpaces(key))),
      isNeeded && consequences(this.#draft, history).map((text) => h("p.notice", text)),
      diffView(base?.value, value),
      h("div.actions.closing", { "data-tone": "down" },
        this.#button("button.button", "Cancel", () => this.#close()),
        input && this.#button("button.button", "Keep editing", () => this.#step(() => ({ isTyping: true }))),
        isNeeded && this.#button(selector, conflict ? `${verb} anyway` : verb, () => this.#save())));
  }

  /** Ignores the second half of a double click, which may land on the button of the next step. */
  #button(selector, text, action) {
    const onclick = (event) => {
      if (event.detail < 2 && this.#draft && !this.#draft.isBusy) action();
    };
    return h(selector, { onclick, disabled: this.#draft.isBusy && "" }, text);
  }

  async #loadFile(picker) {
    const [file] = picker.files;
    picker.value = "";
    checkSize(file.size);
    unsaved.set(this.#key, this.#draft);
    return { input: inputFor(toValue(arrayBytes(new Uint8Array(await file.arrayBuffer())))) };
  }

  async #save() {
    const { key, base, value, flags, verb, conflict } = this.#draft;
    this.#type({ isBusy: true, failure: null });
    try {
      const { revision, current } = await compareAndSwap(key, base, value, flags);
      this.#update({ isBusy: false });
      if (revision) return this.#close({ key, revision });
      this.#update({ base: current, conflict: conflict ?? { base } });
    } catch (error) {
      this.#update({ isBusy: false, failure: describeFailure(`${verb.toLowerCase()} the key`, error) });
    }
    if (!this.#sources.isClosed) focusEditor();
  }

  /** Applies the changes that `action` returns, or shows its error. */
  async #step(action) {
    try {
      this.#update({ ...await action(), failure: null });
    } catch (error) {
      this.#update({ failure: [error.message] });
    }
    focusEditor();
  }

  #open(draft) {
    this.#draft = { key: this.#key };
    this.#update(draft);
    focusEditor();
  }

  #type(changes) {
    unsaved.set(this.#key, this.#draft);
    this.#update(changes);
  }

  #update(changes) {
    Object.assign(this.#draft, changes);
    this.#sources.redraw();
  }

  #close(saved) {
    unsaved.delete(this.#key);
    this.#draft.isClosed = true;
    this.#draft = null;
    this.#sources.redraw();
    if (this.#sources.isClosed) return;
    document.querySelector("main").focus({ preventScroll: true });
    this.#onClose(saved);
  }
}

/** Waits for the frame that draws the next step. */
function focusEditor() {
  requestAnimationFrame(() => {
    const editor = document.querySelector(".editor");
    (editor?.querySelector("input, textarea") ?? editor)?.focus({ preventScroll: true });
    if (editor) scrollTo(0, 0);
  });
}

function inputFor(value, isHex = value.text === null) {
  if (isHex) return { isHex, text: formatHex(valueBytes(value)) };
  if (value.text === null) throw new Error("This value is binary, so it can only be edited as hex.");
  return { isHex, text: toEditable(value.text), original: value.text };
}

function valueOf({ isHex, text, original }) {
  const bytes = isHex ? parseHex(text) : textBytes(fromEditable(text, original));
  checkSize(bytes.length);
  return toValue(bytes);
}

function checkSize(size) {
  if (size <= VALUE_MAX_BYTES) return;
  throw new Error(`The value has ${number(size)} bytes, but the limit is ${byteSize(VALUE_MAX_BYTES)}.`);
}

function checkKey(key) {
  if (!key) throw new Error("Enter the name of the key.");
  if (key !== key.trim()) throw new Error("The key starts or ends with a space. If you mean that, write it as \\x20.");
  if (/\p{Cc}/u.test(key)) throw new Error("The key has a control character. If you mean that, write it as \\xHH.");
  if (keyBytes(key).length > KEY_MAX_BYTES) throw new Error(`The key is longer than ${byteSize(KEY_MAX_BYTES)}.`);
  if (!mayWriteKey(key)) throw new Error(`Your token may not write the key ${key}.`);
}

function isUnchanged({ base, value, flags }) {
  return !flags && base?.value.text === value?.text && base?.value.binary === value?.binary;
}

/** Returns a warning if a key that ends in .json would get a value that isn't JSON. */
function jsonWarning(key, value) {
  if (!value || !/\.json$/i.test(key)) return null;
  try {
    JSON.parse(value.text ?? valueBytes(value));
    return null;
  } catch (error) {
    return `The key ends in .json, but the value isn't valid JSON: ${error.message}.`;
  }
}

function consequences({ key, base, value, hadLease, flags }, history) {
  return [
    jsonWarning(key, value),
    flags && `Consul's flags change to ${flags}.`,
    !base && "This creates the key.",
    !value && "This deletes the key.",
    value?.size === 0 && "The new value is empty.",
    value && hasLease(base) && "The key keeps its lease.",
    !value && hasLease(base) && "The key has a lease. If it is a lock, its holder loses it.",
    value && hadLease && !hasLease(base) && "The key had a lease. It will have none, and stay until it is deleted.",
    base && history && !history.kept.isVersioned &&
      "The cluster keeps no versions of this key, so you may not be able to undo this.",
    base && !history && "Unless the cluster keeps versions of this key, you may not be able to undo this.",
  ].filter(Boolean);
}

function conflictView(draft, history) {
  const { base, conflict } = draft;
  if (isUnchanged(draft)) return banner("This change has already been made.", "The key wasn't written again.");
  const newest = history?.versions[0];
  const author = (base ? newest?.modRevision === base.modRevision : !newest?.value) ? byAuthor(newest?.author) : "";
  const change = base ? `written${author} at revision ${number(base.modRevision)}` : `deleted${author}`;
  return [
    banner(base && !conflict.base ? "Conflict: this key already exists." : "Conflict: somebody else was faster.",
      `The key was ${change}. Your change wasn't saved, and would replace theirs.`),
    h("section.card.list",
      h("div.toolbar.caption", h("h2", "Their change")),
      theirDiffView(conflict.base?.value, base?.value)),
  ];
}
