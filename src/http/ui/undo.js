// The screen that undoes a push: it returns the keys of the push to the revision before it, as the node plans it.

import { banner, describeFailure } from "./actions.js";
import { post } from "./api.js";
import { keyBytes, keyText, toValue } from "./bytes.js";
import { h, param, remember } from "./dom.js";
import { count, number, withVisibleSpaces } from "./format.js";
import { emptyState, facts, heading, keyHref, loading } from "./parts.js";
import { newDiffView } from "./value.js";

const DIFFERENCES_SHOWN = 128;

export function openUndo(sources, revision) {
  const [prefix, to] = [param("prefix"), Number(revision) - 1];
  /** The `plan` is loaded once, because the transaction may only replace what the user has seen. */
  let state = {};
  const setState = (next) => {
    state = next;
    sources.redraw();
  };
  const load = async (failure) => {
    if (sources.isClosed) return alert(`The undo has stopped. ${failure.join(" ")}`);
    try {
      setState({ plan: await loadPlan(prefix, to), failure });
    } catch (error) {
      setState({ problem: `${error.message}.`, failure });
    }
  };
  const rollBack = async ({ detail }) => {
    // The second half of a double click on "Undo…" may land on this button.
    if (state.isBusy || detail > 1) return;
    const { plan } = state;
    setState({ plan, isBusy: true });
    let [done, revision] = [0, 0];
    const progress = () => done > 0 ? `${count(done, "key")} had been rolled back before.` : "Nothing was rolled back.";
    try {
      for (const keys of plan.pages) {
        const { succeeded, header } = await post("/v3/kv/txn", transaction(keys));
        if (!succeeded) return await load(["Somebody has changed one of the keys.", `${progress()} Check again.`]);
        [done, revision] = [done + keys.length, header.revision];
      }
      if (!sources.isClosed) location.replace(`#/changes?undone=${revision}`);
    } catch (error) {
      const [title, outcome] = describeFailure("roll back the keys", error);
      await load([title, done > 0 ? progress() : outcome]);
    }
  };
  const differences = remember((plan) => plan.keys.slice(0, DIFFERENCES_SHOWN).map(differenceCard));
  load();
  const view = () => [
    heading({
      trail: [["Changes", "#/changes"]],
      title: "Undo a change",
      summary: `Returns the versioned keys of this change to revision ${number(to)}, which also undoes their later ` +
        "changes. Other keys that it wrote stay as they are.",
    }),
    state.failure && banner(...state.failure),
    state.plan ? planView(state, rollBack, differences)
      : state.problem ? h("div.card", emptyState("key", "The plan failed to load", state.problem,
        h("button.button", { onclick: () => load() }, "Try again"))) : loading(),
  ];
  return { title: "Undo a change", view };
}

/** Each of the `pages` fits into one transaction. */
async function loadPlan(prefix, to) {
  const request = { prefix: btoa(keyBytes(prefix)), revision: String(to), undo: true };
  const pages = [];
  do {
    const page = await post("/roster.v1.History/ListKeysAt", request);
    pages.push(page.keys);
    request.startKey = page.nextKey;
  } while (request.startKey);
  return { pages, keys: pages.flat() };
}

const nameOf = ({ key }) => withVisibleSpaces(keyText(atob(key)));
const flagsOf = (version) => version?.flags ?? "0";
const hasOtherFlags = ({ version, current }) => Boolean(version?.flags) && version.flags !== flagsOf(current);

function planView({ plan, isBusy }, onclick, differences) {
  if (plan.keys.length === 0) {
    return h("div.card", emptyState("check", "Nothing to undo", "The keys are as they were at that revision."));
  }
  const blocked = plan.keys.filter(({ obstacle }) => obstacle);
  if (blocked.length > 0) {
    return [
      banner("This change can't be undone.", "These keys can't be returned, so none is."),
      h("div.card", facts(blocked.map((key) => [h("code", nameOf(key)), key.obstacle]))),
    ];
  }
  const together = plan.pages.length > 1 ? `in ${plan.pages.length} transactions` : "together";
  const shown = plan.keys.length > DIFFERENCES_SHOWN ? `The first ${DIFFERENCES_SHOWN} are` : "They are";
  return [
    banner(`Roll back ${count(plan.keys.length, "key")}?`, `They change ${together}. ${shown} shown below.`,
      h("div.actions",
        !isBusy && h("a.button", { href: "#/changes" }, "Cancel"),
        h("button.button.danger", { onclick, disabled: isBusy && "" }, "Roll back"))),
    h("div.stack", differences(plan)),
  ];
}

function differenceCard(key) {
  const { current, version } = key;
  const [before, after] = [current, version].map((it) => it ? toValue(atob(it.value)) : null);
  const effect = current ? (version ? "Will be changed" : "Will be deleted") : "Will be created";
  return h("section.card.list",
    h("div.toolbar.caption", h("h2", h("a", { href: keyHref(nameOf(key)) }, nameOf(key))), h("p.muted", effect)),
    hasOtherFlags(key) && h("p.notice", `Consul's flags change from ${flagsOf(current)} to ${version.flags}.`),
    newDiffView()(before, after));
}

function transaction(keys) {
  const isUnchanged = ({ key, current }) =>
    ({ key, target: "MOD", result: "EQUAL", mod_revision: current?.revision ?? "0" });
  return { compare: keys.map(isUnchanged), success: keys.map(restoration) };
}

function restoration({ key, version, current }) {
  if (!version) return { request_delete_range: { key } };
  const attributes = hasOtherFlags({ version, current }) && { attributes: { flags: version.flags } };
  return { request_put: { key, value: version.value, ...attributes } };
}
