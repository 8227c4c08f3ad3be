// Reads the cluster's timeline, and describes its rows.

import { mayWriteKey } from "./access.js";
import { post } from "./api.js";
import { keyText } from "./bytes.js";
import { h } from "./dom.js";
import { ago, byAuthor, count, dateTime, number, qualifiedName } from "./format.js";
import { card, exactTime, instanceHref, keyHref, serviceHref } from "./parts.js";

const ACTIONS_INTERVAL_MS = 2000;
const ACTIONS_SEARCHED = 200;
const ACTIONS_SHOWN = 10;
const OPERATOR_KINDS = ["DRAINED", "UNDRAINED", "UPDATED", "RULE_SET", "RULE_CLEARED"];

/** The words and the tone of each kind of row. */
const KINDS = {
  LOST: ["Lost its last instance", "down"],
  RETURNED: ["Returned", "up"],
  DISMISSED: ["Dismissed", "unknown"],
  FAILED: ["Instance failed", "down"],
  EXPIRED: ["Instance expired", "down"],
  DEREGISTERED: ["Deregistered", "unknown"],
  DEPLOYED: ["Rolling deployment", "starting"],
  DRAINED: ["Drained", "draining"],
  UNDRAINED: ["Undrained", "up"],
  UPDATED: ["Updated", "draining"],
  RULE_SET: ["Rule set", "draining"],
  RULE_CLEARED: ["Rule cleared", "up"],
  KEYS_CHANGED: ["Changed", "starting"],
  TOKEN_CREATED: ["Token created", "unknown"],
  TOKEN_REVOKED: ["Token revoked", "unknown"],
  TOKEN_UPDATED: ["Token updated", "unknown"],
  TOKEN_EXPIRED: ["Token expired", "unknown"],
  SETTINGS_CHANGED: ["Settings changed", "unknown"],
  MEMBER_JOINED: ["Member joined", "unknown"],
  MEMBER_PROMOTED: ["Member promoted", "unknown"],
  MEMBER_REMOVED: ["Member removed", "unknown"],
  MEMBER_MOVED: ["Member moved", "unknown"],
};

/** Returns the newest `wanted` rows. The result has `hasMore` if the timeline goes on. */
export async function loadTimeline(filter, wanted) {
  const request = { ...filter, read: { consistency: "STALE" } };
  const rows = [];
  for (;;) {
    const { nextPageToken, ...page } = await post("/roster.v1.History/ListTimeline",
      { ...request, pageSize: wanted - rows.length });
    rows.push(...page.rows);
    if (!nextPageToken || rows.length >= wanted) return { ...page, rows, hasMore: Boolean(nextPageToken) };
    request.pageToken = nextPageToken;
  }
}

/** Returns a source with the drains, undrains and updates of a service. */
export function followActions(sources, { namespace, service }) {
  return sources.poll(ACTIONS_INTERVAL_MS, async () =>
    (await loadTimeline({ namespace, service }, ACTIONS_SEARCHED)).rows.filter(({ kind }) =>
      OPERATOR_KINDS.includes(kind)));
}

export function actionsCard({ namespace, service }, rows = []) {
  return rows.length > 0 && card("Drains and updates", rowList(rows.slice(0, ACTIONS_SHOWN), false),
    h("p.footnote", h("a", { href: `#/changes?service=${namespace}/${service}` }, "All changes of this service")));
}

/** Each row stands where its last change belongs, so that the first row of a service is its current state. */
export function rowList(rows, hasSubjects = true) {
  const sorted = rows.toSorted((a, b) => b.lastRevision - a.lastRevision);
  return h("ol.timeline.changes", sorted.map((row) => entry(row, hasSubjects)));
}

function entry(row, hasSubject) {
  const [words, tone] = KINDS[row.kind] ?? ["Changed", "unknown"];
  const isRepeated = row.count > 1 && row.keys.length <= 1;
  const end = dateTime(row.lastTime);
  return h("li", { "data-tone": tone },
    h("div.tags", hasSubject && subject(row), h("span", sentence(words, row)),
      isRepeated && h("span.tag", `${number(Number(row.count))} times`), undoLink(row)),
    members(row),
    h("p.footnote", exactTime(row.time), isRepeated && end !== dateTime(row.time) && ` to ${end}`,
      ` · ${ago(row.lastTime)} · revision ${number(row.revision)}`,
      ["DEREGISTERED", "DEPLOYED"].includes(row.kind) && ` · ${count(row.remaining, "instance")} left`));
}

/** The author of a failure only reported it. */
function sentence(words, { kind, author, detail }) {
  const [by, cause] = [byAuthor(author), detail ? `: ${detail}` : ""];
  return by && ["LOST", "FAILED"].includes(kind) ? `${words}${cause}, reported${by}` : `${words}${by}${cause}`;
}

function subject({ kind, namespace, name, keys, count: total }) {
  if (kind === "KEYS_CHANGED") return h("strong", count(keys.length > 1 ? Number(total) : 1, "key"));
  const key = { namespace, service: name };
  return namespace ? h("a.row-link", { href: serviceHref(key) }, qualifiedName(key)) : name && h("strong", name);
}

/** Lists the instances or the keys of a row. */
function members({ namespace, name, ids, keys, count: total }) {
  const instance = (id) => h("a", { href: instanceHref({ namespace, service: name, id }) }, id);
  const key = ({ key: encoded, created, deleted }) => {
    const text = keyText(atob(encoded));
    return h("span", h("a", { href: keyHref(text) }, text), (created || deleted) && " ",
      (created || deleted) && h("span.tag", deleted ? "deleted" : "created"));
  };
  return (ids.length > 0 || keys.length > 0) && h("div.tags", ids.map(instance), keys.map(key),
    keys.length > 1 && total > keys.length && h("span.muted", `and ${number(total - keys.length)} more`));
}

function undoLink({ kind, prefix, revision, lastRevision, keys }) {
  if (kind !== "KEYS_CHANGED" || !keys.every(({ key }) => mayWriteKey(keyText(atob(key))))) return null;
  const query = new URLSearchParams({ prefix: keyText(atob(prefix)) });
  return h("a.button", { href: `#/changes/undo/${revision}/${lastRevision}?${query}` }, "Undo…");
}
