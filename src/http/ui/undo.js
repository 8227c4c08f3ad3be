// The screen that undoes a push: it returns the keys of the push to the revision before it, in one transaction.

import { mayWriteKey } from "./access.js";
import { banner, describeFailure } from "./actions.js";
import { post } from "./api.js";
import { keyBytes, keyText, toValue } from "./bytes.js";
import { h, param, remember } from "./dom.js";
import { count, number } from "./format.js";
import { emptyState, heading, keyHref, loading } from "./parts.js";
import { newDiffView } from "./value.js";

const OPERATIONS_MAX = 128;
const TRANSACTION_MAX_BYTES = 1.5 * 1024 * 1024;

export function openUndo(sources, revision, lastRevision) {
  const [prefix, to] = [param("prefix"), Number(revision) - 1];
  /** The `plan` is loaded once, because the transaction may only replace what the user has seen. */
  let state = {};
  const setState = (next) => {
    state = next;
    sources.redraw();
  };
  const load = async (failure) => {
    try {
      setState({ plan: await loadPlan(prefix, to, lastRevision), failure });
    } catch (error) {
      setState({ problem: `${error.message}.` });
    }
  };
  const rollBack = async ({ detail }) => {
    // The second half of a double click on "Undo…" may land on this button.
    if (state.isBusy || detail > 1) return;
    const { plan } = state;
    setState({ plan, isBusy: true });
    try {
      const { succeeded, header } = await post("/v3/kv/txn", transaction(plan));
      if (!succeeded) await load(["Somebody has changed one of the keys.", "Nothing was rolled back. Check again."]);
      else if (!sources.isClosed) location.replace(`#/changes?undone=${header.revision}`);
    } catch (error) {
      setState({ plan, failure: describeFailure("roll back the keys", error) });
    }
  };
  const differences = remember((plan) => plan.keys.slice(0, OPERATIONS_MAX).map(differenceCard));
  load();
  const view = () => [
    heading({
      trail: [["Changes", "#/changes"]],
      title: "Undo a change",
      summary: `Returns the keys of this change to revision ${number(to)}. That also undoes their later changes.`,
    }),
    state.failure && banner(...state.failure),
    state.plan ? planView(state, rollBack, differences(state.plan))
      : state.problem ? h("div.card", emptyState("key", "This change can't be undone", state.problem)) : loading(),
  ];
  return { title: "Undo a change", view };
}

async function loadPlan(prefix, to, lastRevision) {
  const request = { prefix: btoa(keyBytes(prefix)), changed: true };
  const changedSince = (revision) => post("/roster.v1.History/ListKeysAt", { ...request, revision: String(revision) });
  const [before, after] = [await changedSince(to), await changedSince(lastRevision)];
  // A key with the same version before and after the push has only been changed by others.
  const laterVersions = new Map(after.keys.map(({ key, version }) => [key, version?.revision ?? "0"]));
  const keys = before.keys.filter(({ key, version }) => laterVersions.get(key) !== (version?.revision ?? "0"));
  const size = ({ key, version }) => 2 * atob(key).length + atob(version?.value ?? "").length;
  const bytes = keys.reduce((total, key) => total + size(key), 0);
  const isTooLarge = Boolean(before.nextKey || after.nextKey) || keys.length > OPERATIONS_MAX ||
    (keys.length > 1 && bytes > TRANSACTION_MAX_BYTES);
  return { keys, isTooLarge };
}

const nameOf = ({ key }) => keyText(atob(key));
const flagsOf = (version) => version?.flags ?? "0";
const hasOtherFlags = ({ version, current }) => Boolean(version?.flags) && version.flags !== flagsOf(current);

function obstacle({ keys, isTooLarge }) {
  const leased = keys.find(({ current }) => current && current.leaseId !== "0");
  const forbidden = keys.find((key) => !mayWriteKey(nameOf(key)));
  return (isTooLarge && "The differences are too large for this page. Use roster kv rollback --prefix.") ||
    (leased && `${nameOf(leased)} has a lease now, and may be a lock.`) ||
    (forbidden && `You need a token that may write ${nameOf(forbidden)}.`);
}

function planView({ plan, isBusy }, onclick, differences) {
  if (plan.keys.length === 0) {
    return h("div.card", emptyState("check", "Nothing to undo", "The keys are as they were at that revision."));
  }
  const reason = obstacle(plan);
  return [
    reason
      ? banner("This change can't be undone here.", reason)
      : banner(`Roll back ${count(plan.keys.length, "key")}?`, "They change together, as shown below.",
        h("div.actions",
          h("a.button", { href: "#/changes" }, "Cancel"),
          h("button.button.danger", { onclick, disabled: isBusy && "" }, "Roll back"))),
    h("div.stack", differences),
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

function transaction({ keys }) {
  const isUnchanged = ({ key, current }) =>
    ({ key, target: "MOD", result: "EQUAL", mod_revision: current?.revision ?? "0" });
  return { compare: keys.map(isUnchanged), success: keys.map(restoration) };
}

function restoration({ key, version, current }) {
  if (!version) return { request_delete_range: { key } };
  const attributes = hasOtherFlags({ version, current }) && { attributes: { flags: version.flags } };
  return { request_put: { key, value: version.value, ...attributes } };
}
