// The buttons that change a service. They need a token, even if callers without one may write: a visitor of an open
// cluster shouldn't be one click away from an outage, and the token says who it was.

import { mayWrite, signInHint } from "./access.js";
import { apiPath, get, send } from "./api.js";
import { h } from "./dom.js";
import { endpoints, qualifiedName } from "./format.js";
import { icon } from "./parts.js";

/** etcd's gateway reports no outcome, but only gives these statuses to requests that it hasn't applied. */
const REJECTED_STATUSES = [400, 401, 403, 413, 429];

/** Returns a function that describes the `buttons` and the `message` for the current record of an instance. */
export function instanceActions(sources, key, rules) {
  let state = {};
  const setState = (next) => {
    state = next;
    sources.redraw();
  };
  const write = async (seen, verb, method, suffix, params) => {
    setState({ isBusy: true });
    try {
      const path = apiPath("services", key.service, key.id, ...suffix);
      const { others = [] } = await send(method, path, { namespace: key.namespace, ...params });
      const names = others.map((it) => `${it.service}/${it.id}`).join(", ");
      setState({ note: names && `This also ${verb}ed the other records of its process: ${names}.` });
    } catch (error) {
      const isOutdated = error.reason === "REVISION_MISMATCH";
      const failure = isOutdated ? ["The instance has changed meanwhile.", "It wasn't deregistered. Check again."]
        : describeFailure(`${verb} the instance`, error);
      setState({ failure, seen: !isOutdated && seen });
    }
  };
  // A button with `disabled` would lose the focus.
  const button = (selector, text, action) =>
    h(selector, { onclick: () => void (state.isBusy || action()), "aria-disabled": state.isBusy && "true" }, text);

  return (instance) => {
    // A question is about one process, and a failure about one record.
    if (state.asked && processOf(instance) !== state.asked) state = {};
    if (state.seen && instance?.modRevision !== state.seen.modRevision) state = {};
    if (!instance || !mayWrite(key)) return { buttons: instance && signInHint() };
    const buttons = h("div.actions",
      instance.drain && !instance.drain.rule
        ? button("button.button", "Undrain", () => write(instance, "undrain", "DELETE", ["drain"]))
        : button("button.button", "Drain", () => write(instance, "drain", "PUT", ["drain"])),
      rules.drainHostButton(instance),
      button("button.button", "Deregister…", () => setState({ asked: processOf(instance) })));
    if (state.failure) return { buttons, message: banner(...state.failure) };
    const confirmation = () => banner(`Deregister ${key.id}?`, consequence(instance), h("div.actions",
      button("button.button", "Cancel", () => setState({})),
      button("button.button.danger", "Deregister",
        () => write(instance, "deregister", "DELETE", [], { expect: instance.modRevision }))));
    return { buttons, message: state.asked ? confirmation() : state.note && h("div.card", { role: "status" }, state.note) };
  };
}

function processOf(instance) {
  return instance && [instance.createRevision, instance.incarnation, instance.leaseId, ...endpoints(instance)].join(" ");
}

/**
 * Returns the views of the `button` that dismisses a lost service, and of its `message`. `source` reports the loss, and
 * `lossOf(key)` finds its event there.
 */
export function dismissal(sources, source, lossOf) {
  let state = {};
  const setState = (next) => {
    state = next;
    sources.redraw();
  };
  const ask = (key) => {
    setState({ key, revision: lossOf(key)?.revision });
    requestAnimationFrame(() => document.querySelector(".warning.inset button")?.focus());
  };
  const dismiss = async () => {
    const { key, revision } = state;
    const params = { namespace: key.namespace };
    if (state.isBusy) return;
    setState({ key, revision, isBusy: true });
    try {
      // The call takes no condition, and the page may be seconds behind.
      const [latest] = (await get(apiPath("history", key.service), params).catch(asRejection)).events;
      if (latest?.revision === revision) await send("DELETE", apiPath("lost", key.service), params);
      setState({});
      source.refresh();
    } catch (error) {
      setState({ key, revision, failure: describeFailure(`dismiss ${qualifiedName(key)}`, error) });
    }
  };
  const confirmation = (key) =>
    banner(`Dismiss ${qualifiedName(key)}?`, "It stops counting as lost, and keeps its history.", h("div.actions",
      h("button.button", { onclick: () => setState({}) }, "Cancel"),
      h("button.button.danger", { onclick: dismiss, "aria-disabled": state.isBusy && "true" }, "Dismiss")));
  return {
    button: (key) => mayWrite(key) && h("button.button", { onclick: () => ask(key) }, "Dismiss…"),
    message: () => state.key && lossOf(state.key)?.revision === state.revision &&
      (state.failure ? banner(...state.failure) : confirmation(state.key)),
  };
}

function asRejection(error) {
  throw Object.assign(error, { outcome: "not_applied" });
}

function consequence({ incarnation }) {
  return incarnation === "0"
    ? "Clients stop calling it immediately. It will reappear if its owner registers it again."
    : "Clients stop calling it immediately, and its process must restart before it can register again.";
}

export function describeFailure(action, error) {
  const isRejected = error.outcome ? error.outcome === "not_applied" : REJECTED_STATUSES.includes(error.status);
  const outcome = isRejected ? "Nothing has changed." : "The change may still take effect.";
  return [`Failed to ${action}: ${error.message}.`, outcome];
}

export function banner(title, text, actions) {
  return h("div.warning.inset", { "data-tone": "down" },
    icon("alert"), h("p", h("strong", { role: "alert" }, title), " ", text), actions);
}
