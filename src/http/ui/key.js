// The screen of one key: its value, its lease, its versions, and the difference between two of them.
//
// The route parameter `to` is the revision of the selected version, by default the newest. `from` is the revision that
// it is compared with, by default the one before it.

import { mayWriteKey, signInHint } from "./access.js";
import { apiPath, find, get } from "./api.js";
import { valueBytes } from "./bytes.js";
import { h, param, setParam } from "./dom.js";
import { byAuthor, byteSize, number, withVisibleSpaces } from "./format.js";
import { KeyEditor } from "./key-editor.js";
import { hasLease, loadHistory, loadVersionsAt } from "./key-store.js";
import { keyTrail } from "./keys.js";
import {
  card, emptyState, exactTime, facts, heading, icon, keyHref, leaseHref, leaseMeter, leaseStatus, loading, status,
} from "./parts.js";
import { diffView, valueView } from "./value.js";

const INTERVAL_MS = 1000;
/** The number of versions that are listed at first, and after each click on "Show older versions". */
const VERSION_COUNTS = [10, 50, 250, 1000];

export function openKey(sources, key) {
  const details = sources.pollRoute(INTERVAL_MS, (previous) => loadDetails(key, previous));
  let savedRevision = 0;
  const editor = new KeyEditor(sources, key, (saved) => {
    if (!saved) return;
    savedRevision = saved.revision;
    location.replace(keyHref(key));
    details.refresh();
  });
  // After a write, the screen waits for it. Otherwise, the next edit would start from the old value.
  return { title: key, view: () => view(key, details.data?.revision >= savedRevision && details.data, editor) };
}

async function loadDetails(key, previous) {
  const { revision, current } = await get("/v1/key", { key, stale: true });
  const wanted = VERSION_COUNTS.find((count) => String(count) === param("versions")) ?? VERSION_COUNTS[0];
  // A missing key may have been created and deleted since the last poll, so reload its history at each new revision.
  const stamp = `${wanted} ${current?.modRevision ?? `missing at ${revision}`}`;
  const history = stamp === previous?.stamp ? previous.history : await loadHistory(key, wanted);
  const [to, from, lease] = await Promise.all([
    loadSelection(key, param("to"), history, previous?.to),
    loadSelection(key, param("from"), history, previous?.from),
    hasLease(current) && findLease(current.leaseId, previous?.lease),
  ]);
  return { stamp, revision: Number(revision), current, history, to, from, lease };
}

/** A token may read a key without its lease, which can hold other things. It then asks only once. */
async function findLease(leaseId, previous) {
  if (previous?.isRefused && previous.leaseId === leaseId) return previous;
  try {
    return (await find(apiPath("leases", leaseId), { stale: true }))?.lease;
  } catch (error) {
    if (error.reason === "NOT_ALLOWED") return { leaseId, isRefused: true };
    throw error;
  }
}

/** Returns the version at a revision and the one before it. They stay selected while newer versions arrive. */
async function loadSelection(key, revision, history, previous) {
  if (!/^\d{1,18}$/.test(revision)) return null;
  if (previous?.revision === revision) return previous;
  return { revision, versions: await loadVersionsAt(key, revision, history) };
}

const isDeletion = (version) => version.version === "0";
const hasOtherValue = ({ value }, current) =>
  value && (value.text !== current?.value.text || value.binary !== current?.value.binary);
const nameOf = (version) => isDeletion(version) ? "Deleted" : `Version ${number(version.version)}`;
const labelOf = (version) => `${nameOf(version)} · revision ${number(version.modRevision)}`;

function view(key, details, editor) {
  const title = { trail: keyTrail(key), title: withVisibleSpaces(key) };
  if (!details) return [heading(title), loading()];
  const { current, history, to, from, lease } = details;
  if (editor.isOpen) return [heading(title), editor.view(history)];
  const [selected, predecessor] = (to ?? history).versions;
  const base = from ? from.versions[0] : predecessor;
  const isNewest = selected?.modRevision === history.versions[0]?.modRevision;
  const earlier = from ? base : history.versions.find((it) => hasOtherValue(it, current));
  const actions = mayWriteKey(key) ? buttons(editor, current, isNewest ? earlier : selected, history) : signInHint();
  if (history.versions.length === 0) {
    const text = "It never existed, or its deletion is no longer in the history.";
    return [heading({ ...title, actions }), h("div.card", emptyState("key", "This key doesn't exist", text))];
  }
  const unknown = [to, from].find((selection) => selection?.versions.length === 0);
  return [
    heading({ ...title, actions, badge: !current && status("unknown", "Deleted") }),
    h("div.columns",
      h("div.stack", unknown
        ? unknownRevision(key, unknown.revision)
        : [valueCard(key, selected, history),
          (base || history.versions.length > 1) && changesCard(base ?? selected, selected, history)]),
      h("div.stack",
        current && factsCard(current, lease),
        card("History", versionList(key, history, selected), h("p.footnote", retention(history.kept, current))))),
  ];
}

function buttons(editor, current, target, { kept }) {
  // New attributes would take a locked key from its session.
  const currentFlags = current ? kept.versions[0]?.flags : "0";
  const flags = !hasLease(current) && target?.flags !== currentFlags && target?.flags;
  const button = (text, onclick) => h("button.button", { onclick }, text);
  return h("div.actions",
    button(current ? "Edit" : "Create", () => editor.edit(current)),
    target &&
      button(`Roll back to revision ${number(target.modRevision)}…`, () => editor.rollBack(current, target, flags)),
    current && button("Delete…", () => editor.delete(current)));
}

function retention({ isVersioned, isRestricted }, current) {
  if (hasLease(current)) return "The cluster records no versions while a key has a lease.";
  if (isVersioned && isRestricted) return "The versions that the cluster keeps need a grant to write this key.";
  if (isVersioned) return "The cluster keeps the last 20 versions of this key.";
  return "To keep versions with times and authors, add a prefix of this key to the cluster setting versioned-keys.";
}

function unknownRevision(key, revision) {
  return h("div.card", emptyState("search", `No version at revision ${number(revision)}`,
    "The key didn't exist yet, or the history no longer has that revision.",
    h("a.button", { href: keyHref(key) }, "Show the newest version")));
}

function valueCard(key, version, history) {
  const isNewest = version.modRevision === history.versions[0].modRevision;
  return h("section.card.list",
    h("div.toolbar.caption",
      h("h2", isNewest ? "Value" : "Earlier value"),
      h("p.muted", labelOf(version), !isNewest && [" · ", h("a", { href: keyHref(key) }, "Show the newest")],
        version.value && [" · ", h("a", { href: keyHref(key), onclick: (event) => download(event, key, version.value) }, "Download")])),
    version.value ? valueView(version.value) : h("p.remark", "The key was deleted, or its lease ended."));
}

function download(event, key, value) {
  event.preventDefault();
  const href = URL.createObjectURL(new Blob([Uint8Array.from(valueBytes(value), (byte) => byte.charCodeAt(0))]));
  Object.assign(document.createElement("a"), { href, download: key.split("/").at(-1) || "value" }).click();
  URL.revokeObjectURL(href);
}

function changesCard(base, selected, history) {
  const versions = new Map([...history.versions, base, selected].map((version) => [version.modRevision, version]));
  const options = [...versions.values()].sort((a, b) => b.modRevision - a.modRevision);
  const select = (name) => (event) => setParam(name, event.target.value);
  const picker = (name, version) => h("div.select",
    h("span.muted", { "aria-hidden": "true" }, name),
    h("select", { "aria-label": `Compare ${name}`, value: version.modRevision, onchange: select(name) },
      options.map((option) => h("option", { key: option.modRevision, value: option.modRevision }, labelOf(option)))),
    icon("chevron"));
  return h("section.card.list",
    h("div.toolbar.caption",
      h("h2", "Changes"),
      h("div.pickers", picker("from", base), picker("to", selected))),
    diffView(base.value, selected.value));
}

function factsCard(current, lease) {
  return card("Key", facts([
    ["Size", byteSize(current.value.size)],
    ["Created", `revision ${number(current.createRevision)}`],
    ["Changed", `revision ${number(current.modRevision)}`],
    ["Lease", hasLease(current) ? h("a", { href: leaseHref(current.leaseId) }, current.leaseId) : "None"],
    ...(lease?.ttl ? [["Renewal", leaseStatus(lease)], ["Expires in", leaseMeter(lease)]] : []),
  ]));
}

function versionList(key, { versions, kept, wanted, hasMore, firstRevision }, selected) {
  const more = VERSION_COUNTS.find((count) => count > wanted);
  const entry = (version) => {
    const { modRevision, value, time, author } = version;
    const href = `${keyHref(key)}?to=${modRevision}${wanted > VERSION_COUNTS[0] ? `&versions=${wanted}` : ""}`;
    const tone = isDeletion(version) ? "down" : version.version === "1" ? "up" : "starting";
    return h("li", { key: modRevision, "data-tone": tone },
      h("a.row-link", { href, "aria-current": modRevision === selected?.modRevision && "true" }, nameOf(version)),
      byAuthor(author),
      time && h("p", exactTime(time)),
      h("p.footnote", version.version === "1" && "created · ", value && `${byteSize(value.size)} · `,
        `revision ${number(modRevision)}`));
  };
  return [
    h("ol.timeline", versions.map(entry)),
    hasMore && (more
      ? h("button.button", { onclick: () => setParam("versions", String(more)) }, "Show older versions")
      : h("p.footnote", "Older versions aren't shown.")),
    !hasMore && kept.versions.length === 0 && firstRevision > 1 &&
      h("p.footnote", `This node's history begins at revision ${number(firstRevision)}.`),
  ];
}
