// Reads the cluster's timeline, and describes its rows.

import { mayWriteKey } from "./access.js";
import { post } from "./api.js";
import { keyText } from "./bytes.js";
import { h, param, setParam } from "./dom.js";
import { ago, byAuthor, count, dateTime, describeChange, number, qualifiedName, withVisibleSpaces } from "./format.js";
import { card, exactTime, instanceHref, keyHref, serviceHref, toneOf } from "./parts.js";

const HISTORY_INTERVAL_MS = 1000;
/** The number of rows of a service's or an instance's history, at first and after "Show older changes". */
const HISTORY_ROWS = { first: 10, all: 200 };

const OUTAGE_KINDS = ["LOST", "RETURNED"];

/** The words and the tone of each kind of row. */
const KINDS = {
  LOST: ["Outage began", "down"],
  RETURNED: ["Outage ended", "up"],
  DISMISSED: ["Dismissed", "unknown"],
  FAILED: ["Instance failed", "down"],
  EXPIRED: ["Instance expired", "down"],
  DEREGISTERED: ["Deregistered", "unknown"],
  REGISTERED: ["Registered", "up"],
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

const historyRows = () => param("events") === "all" ? HISTORY_ROWS.all : HISTORY_ROWS.first;

/** Returns a source with the rows of a service, or of an instance if `key` has an id. */
export function followHistory(sources, key) {
  return sources.pollRoute(HISTORY_INTERVAL_MS, () => loadTimeline(key, historyRows()));
}

/**
 * `changes` are an instance's events in /v1/changes. They add what only its owner did, which the cluster doesn't record.
 */
export function historyCard({ namespace, service }, history, changes = []) {
  if (!history) return card("History", h("p.muted", "Loading…"));
  const revisions = new Set(history.rows.filter(({ kind }) => !OUTAGE_KINDS.includes(kind)).map((it) => it.lastRevision));
  const items = [
    ...history.rows.map((row) => [row.lastRevision, entry(row, false)]),
    ...changes.filter(({ revision }) => !revisions.has(revision)).map((event) => [event.revision, ownersEntry(event)]),
  ].sort(([a], [b]) => b - a).map(([, item]) => item);
  const hasMore = history.hasMore || items.length > historyRows();
  return card("History",
    items.length > 0 ? h("ol.timeline.changes", items.slice(0, historyRows()))
      : h("p.muted", "No outages, removals or operators' changes are recorded."),
    hasMore && (historyRows() < HISTORY_ROWS.all
      ? h("button.button", { onclick: () => setParam("events", "all") }, "Show older changes")
      : h("p.footnote", h("a", { href: `#/changes?service=${namespace}/${service}` }, "All changes of this service"))));
}

function ownersEntry(event) {
  return h("li", { "data-tone": event.after ? toneOf(event.after) : "unknown" },
    describeChange(event).map((phrase) => h("p", phrase)),
    h("p.footnote", event.time && [exactTime(event.time), ` · ${ago(event.time)} · `],
      `revision ${number(event.revision)}`));
}

export const rowList = (rows) => h("ol.timeline.changes", rows.map((row) => entry(row, true)));

function entry(row, hasSubject) {
  const tone = KINDS[row.kind]?.[1] ?? "unknown";
  const isRepeated = row.count > 1 && row.keys.length <= 1;
  const end = dateTime(row.lastTime);
  return h("li", { "data-tone": tone },
    h("div.tags", hasSubject && subject(row), h("span", describeRow(row)),
      isRepeated && h("span.tag", `${number(Number(row.count))} times`), undoLink(row)),
    members(row),
    h("p.footnote", exactTime(row.time), isRepeated && end !== dateTime(row.time) && ` to ${end}`,
      ` · ${ago(row.lastTime)} · revision ${number(row.revision)}`,
      row.kind === "DEREGISTERED" && row.remaining >= 0 && ` · ${count(row.remaining, "instance")} left`));
}

/** The author of a failure or an outage may only have reported it. */
export function describeRow({ kind, author, detail }) {
  const [words, by, cause] = [KINDS[kind]?.[0] ?? "Changed", byAuthor(author), detail ? `: ${detail}` : ""];
  return by && [...OUTAGE_KINDS, "FAILED"].includes(kind) ? `${words}${cause}, reported${by}` : `${words}${by}${cause}`;
}

function subject({ kind, namespace, name, keys, count: total }) {
  if (kind === "KEYS_CHANGED") return h("strong", count(keys.length > 1 ? Number(total) : 1, "key"));
  const key = { namespace, service: name };
  return namespace ? h("a.row-link", { href: serviceHref(key) }, qualifiedName(key)) : name && h("strong", name);
}

/** Lists the instances or the keys of a row. */
function members({ namespace, name, ids, endpoints, keys, count: total }) {
  const instance = (id) => h("a", { href: instanceHref({ namespace, service: name, id }) }, id);
  const key = ({ key: encoded, created, deleted }) => {
    const text = keyText(atob(encoded));
    return h("span", h("a", { href: keyHref(text) }, withVisibleSpaces(text)), (created || deleted) && " ",
      (created || deleted) && h("span.tag", deleted ? "deleted" : "created"));
  };
  return (ids.length > 0 || keys.length > 0) && h("div.tags", ids.map(instance),
    ids.length === 1 && endpoints[0] && h("code.muted", endpoints[0]), keys.map(key),
    keys.length > 1 && total > keys.length && h("span.muted", `and ${number(total - keys.length)} more`));
}

function undoLink({ kind, prefix, revision, keys }) {
  if (kind !== "KEYS_CHANGED" || !keys.every(({ key }) => mayWriteKey(keyText(atob(key))))) return null;
  const query = new URLSearchParams({ prefix: keyText(atob(prefix)) });
  return h("a.button", { href: `#/changes/undo/${revision}?${query}` }, "Undo…");
}
