// An operator's rules: the split of a service, and the drains of hosts, zones and versions.

import { mayWrite } from "./access.js";
import { banner, describeFailure } from "./actions.js";
import { post } from "./api.js";
import { h } from "./dom.js";
import { byAuthor, capitalize, compareText, duration, isServing, seconds } from "./format.js";
import { card, time } from "./parts.js";

const INTERVAL_MS = 2000;
const NEEDS_FORCE = "force: is needed, because ";

/** Follows the rules that can cover a service. Returns the views of its cards, and of a refusal or a failure. */
export function followRules(sources, { namespace, service, id }) {
  const key = { namespace, service };
  const source = sources.poll(INTERVAL_MS, () => listAll("ListRules", "rules", key));
  const ownDrains = sources.poll(INTERVAL_MS, () => listAll("ListDrains", "drains", key));
  let state = {};
  /** The shares that the user has entered, and the revision of the split that they began with. */
  let [typed, typedAt] = [new Map(), null];
  const setState = (next) => {
    state = next;
    sources.redraw();
  };
  const stamp = () => `rules ${source.data?.map((it) => it.revision)} drains ${ownDrains.data?.length}`;
  const write = async (action, method, request) => {
    const seen = stamp();
    setState({});
    try {
      await post(`/roster.v1.Registry/${method}`, request);
      [typed, typedAt] = [new Map(), null];
    } catch (error) {
      const isOutdated = error.message.includes("expected_revision");
      if (isOutdated) [typed, typedAt] = [new Map(), null];
      const objection = error.message.split(NEEDS_FORCE)[1];
      const confirm = () => write(action, method, { ...request, force: true });
      setState(objection ? { question: [`Really ${action}?`, `${capitalize(objection)}.`], confirm }
        : { failure: describeFailure(action, error), seen: !isOutdated && seen });
    }
    for (const it of [source, ownDrains]) it.refresh();
  };
  const clear = ({ target, revision }) => write("end the rule", "ClearRule", { target, expectedRevision: revision });
  const endDrain = (rule) => rule.target.service ? clear(rule)
    : setState({ question: ["End this drain?", `${describeTarget(rule.target)}.`], confirm: () => clear(rule) });
  const message = () => {
    // The write may have succeeded after all.
    if (state.seen && state.seen !== stamp()) state = {};
    return state.failure ? banner(...state.failure) : state.question && banner(...state.question,
      h("div.actions", h("button.button", { onclick: () => setState({}) }, "Cancel"),
        h("button.button.danger", { onclick: state.confirm }, "Confirm")));
  };

  const splitCard = (instances) => {
    const split = source.data?.find(({ target }) => target.split);
    const shares = new Map(Object.entries(split?.shares ?? {}));
    const versions = [...new Set([...instances.map((it) => it.version), ...shares.keys()])].sort(compareText);
    const shareOf = (version) => typed.get(version) ?? String(shares.get(version) ?? "");
    const [target, revision] = [{ ...key, split: true }, split?.revision ?? "0"];
    const onsubmit = (event) => {
      event.preventDefault();
      const entries = versions.filter(shareOf).map((version) => [version, Number(shareOf(version))]);
      const expectedRevision = typedAt ?? revision;
      write("set the split", "SetRule",
        { rule: { target, shares: Object.fromEntries(entries), reason: split?.reason }, expectedRevision });
    };
    const row = (version) => h("label.inline-form.share", { key: version },
      h("strong", version || "No version"),
      h("span.muted", `${instances.filter((it) => it.version === version && isServing(it)).length} serving`),
      h("input", {
        type: "number", min: 0, max: 100, value: shareOf(version), disabled: !mayWrite(key) && "",
        "aria-label": `Share of ${version || "no version"}`,
        oninput: (event) => {
          typed.set(version, event.target.value);
          typedAt ??= revision;
        },
      }), "%");
    return (split || (versions.length > 1 && mayWrite(key))) && card("Split", h("form", { onsubmit },
      versions.map(row),
      h("p.footnote", split ? origin(split) : "There is no split, so calls follow the weights.",
        split?.ignored && h("strong", " It is ignored: no version with a share has a serving instance.")),
      mayWrite(key) && h("div.actions", h("button.button", "Set split"),
        split && h("button.button", { type: "button", onclick: () => clear(split) }, "End split"))));
  };

  const drainsCard = (instances) => {
    const rules = source.data?.filter(({ target }) => instances.some((it) => drains(target, it))) ?? [];
    const removed = ownDrains.data?.filter((it) => it.remaining && (!id || it.key.id === id)) ?? [];
    const item = (text, button, note) => h("li", { "data-tone": "draining" },
      h("div.tags", h("span", text), button), h("p.footnote", note));
    const button = (text, onclick) => h("button.button", { onclick }, text);
    return rules.length + removed.length > 0 && card("Drains", h("ol.timeline.changes",
      rules.map((rule) => item([describeTarget(rule.target), rule.reason && `: ${rule.reason}`],
        mayChange(rule.target) && button("End drain", () => endDrain(rule)), origin(rule))),
      removed.map((drain) => item(drain.key.id,
        mayWrite(key) && button("Undrain", () => write("undrain the instance", "Undrain", { key: drain.key })),
        `It is drained if it registers within ${duration(seconds(drain.remaining))}.`))));
  };

  const drainHostButton = ({ address }) => {
    const target = { allNamespaces: true, address };
    const confirm = () => write("drain the host", "SetRule", { rule: { target }, expectedRevision: "0" });
    const question = [`Drain ${address}?`, "All present and later instances at this address get no new calls."];
    const isDrained = source.data?.some((rule) => rule.target.allNamespaces && isAt(rule.target, address));
    return mayChange(target) && !isDrained &&
      h("button.button", { onclick: () => setState({ question, confirm }) }, "Drain host…");
  };
  return { message, splitCard, drainsCard, drainHostButton };
}

async function listAll(method, field, key) {
  const items = [];
  for (let pageToken = ""; ;) {
    const page = await post(`/roster.v1.Registry/${method}`, { ...key, pageToken, read: { consistency: "STALE" } });
    items.push(...page[field]);
    if (!page.nextPageToken) return items;
    pageToken = page.nextPageToken;
  }
}

/** No name is empty, so only a grant for a whole namespace, or for all of them, covers an empty one. */
function mayChange({ namespace = "", service = "" }) {
  return mayWrite({ namespace, service });
}

/** Returns true if a rule names a host. A URL gives an IPv6 address the same spelling as the node does. */
function isAt({ address }, host, port) {
  const own = URL.parse(`http://[${host}]`)?.hostname ?? host.toLowerCase();
  return address === own.replace(/^\[|\]$/g, "") || address === `${own}:${port}`;
}

function drains(target, { drain, address, ports, zone, version }) {
  const isOnHost = isAt(target, address) || ports.some((port) => isAt(target, port.address || address, port.number));
  return Boolean(drain) && (isOnHost || target.zone === zone || target.version === version);
}

function describeTarget({ address, zone, version, allNamespaces, namespace, service }) {
  const scope = allNamespaces ? "all namespaces" : service ? "this service" : `the namespace ${namespace}`;
  return `${address ? `Host ${address}` : zone ? `Zone ${zone}` : `Version ${version}`}, in ${scope}`;
}

function origin(rule) {
  return [`Set${byAuthor(rule.author)} `, time(rule.time), "."];
}
