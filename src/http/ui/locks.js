// The locks screen: locks and elections with their holders, and the queue of a selected one.

import { getPage, getSlowly } from "./api.js";
import { h, param } from "./dom.js";
import { count, duration, exactDuration, number, seconds } from "./format.js";
import {
  command, emptyState, figures, heading, isLate, keyHref, leaseHref, leaseMeter, loading, loadingRows, lockHref,
  noSuchPrefix, notice, pager, refusedPrefix, rowLink, searchBox, status, table,
} from "./parts.js";

const INTERVAL_MS = 1000;
const SUMMARY = "A client holds a lock or leads an election until it deletes its key or its lease ends.";
const KINDS = { LOCK: "Lock", LOCK_OR_ELECTION: "Lock or election", CLAIM: "Queue claim", CONSUL_LOCK: "Consul lock" };

const COLUMNS = [
  { label: "Name", cell: ({ name }) => rowLink(lockHref(name), titleOf(name)) },
  { label: "Kind", cell: ({ kind }) => h("span.tag", KINDS[kind]) },
  { label: "Holder", cell: holderCell },
  { label: "Expires in", cell: ({ contenders }) => expiryCell(contenders[0]) },
  { label: "Fencing token", cell: (lock) => lock.blockedBy ? "–" : tokenOf(lock), numeric: true },
  { label: "Waiters", cell: waitersCell, numeric: true },
];

const QUEUE_COLUMNS = [
  { label: "Client", cell: ({ key }) => rowLink(keyHref(key.key), clientName(key)) },
  { label: "State", cell: ({ state }) => state },
  { label: "Key", cell: ({ key }) => h("code", { title: key.key }, key.key) },
  { label: "Expires in", cell: expiryCell },
  { label: "Fencing token", cell: ({ token }) => token, numeric: true },
];

export function openLocks(sources) {
  const list = sources.pollRoute(INTERVAL_MS, async () => {
    const prefix = param("q");
    return { prefix, ...await getPage("/v1/locks", { prefix }, param("page")) };
  });
  return { title: "Locks", hasFilter: () => list.data, view: () => listView(list.data, sources.refusal) };
}

export function openLock(sources, name) {
  const lock = sources.pollRoute(INTERVAL_MS, () => loadLock(name));
  return { title: titleOf(name), view: () => lockView(name, lock.data) };
}

/** Without clients, the result only has the key that would block the first one, if there is such a key. */
async function loadLock(name) {
  const first = (path, prefix) => getSlowly(path, { prefix, "page-size": 1, stale: true });
  const queue = hasQueue(name) ? name : `${name}/`;
  for (const prefix of new Set([name, queue])) {
    const [lock] = (await first("/v1/locks", prefix)).locks;
    if (lock?.name === prefix) return lock;
  }
  return { blockedBy: (await first("/v1/keys", queue)).keys[0]?.key };
}

/** A name that ends with a slash stands for the keys NAME/LEASE. Only these have waiters that the node can see. */
const hasQueue = (name) => name.endsWith("/");
const titleOf = (name) => name.replace(/(?<=.)\/$/, "");

/** Returns a fencing token without separators, so that it can be compared with the one in a log. */
function tokenOf({ kind, contenders }, index = 0) {
  return kind === "CONSUL_LOCK" ? "–" : contenders[index].key.createRevision;
}

function clientName(key) {
  return key.value?.text || `Lease ${key.leaseId}`;
}

function holderCell({ blockedBy, contenders: [{ key }] }) {
  if (blockedBy) return h("span.muted", "Blocked by ", h("a", { href: keyHref(blockedBy) }, blockedBy));
  const name = clientName(key);
  return key.value?.text ? h("span", { title: name }, name) : h("a", { href: leaseHref(key.leaseId) }, name);
}

function expiryCell({ lease }) {
  return lease ? leaseMeter(lease) : h("span.muted", "Ended");
}

function waitersCell({ name, waiters }) {
  if (!hasQueue(name)) return h("span.muted", { title: "Waiters create no keys, so they can't be counted" }, "–");
  return h("span.count", { "data-tone": waiters > 0 && "up" }, number(waiters));
}

function listView(list, refusal) {
  const title = heading({ title: "Locks and elections", summary: SUMMARY });
  const isFiltered = list?.prefix || param("q") || param("page");
  if (list?.locks.length === 0 && !isFiltered) return [title, h("div.card", noLocks())];
  return [
    title,
    h("div.card.list", { "aria-busy": !refusal && list?.prefix !== param("q") && "true" },
      h("div.toolbar", searchBox("Filter by prefix")),
      refusal ? refusedPrefix() : list ? lockTable(list) : loadingRows()),
  ];
}

function lockTable({ locks, next }) {
  const keyOf = (lock) => lock.name;
  return [
    pager(next),
    locks.length > 0 ? table({ name: "locks", columns: COLUMNS, items: locks, keyOf }) : noSuchPrefix("locks"),
  ];
}

function noLocks() {
  return emptyState("lock", "Nobody holds a lock", "Take one with any etcd client, and it will appear here.",
    command(`etcdctl --endpoints=${location.origin} lock deploy`));
}

function lockView(name, lock) {
  const title = { trail: [["Locks", "#/locks"]], title: titleOf(name) };
  if (lock === undefined) return [heading(title), loading()];
  if (!lock.contenders) {
    const text = lock.blockedBy ? `roster lock and etcd's clients would wait until the key ${lock.blockedBy} is deleted.`
      : "Nobody waits for it either.";
    const badge = lock.blockedBy ? status("down", "Blocked") : status("unknown", "Free");
    const state = lock.blockedBy ? "A key blocks this lock" : "Nobody holds this lock";
    return [heading({ ...title, badge }), h("div.card", emptyState("lock", state, text))];
  }
  const { kind, contenders, waiters, blockedBy } = lock;
  const holders = blockedBy ? 0 : 1;
  const stateOf = (place) => place === 0 ? status("up", "Holder") : status("starting", `Waiter ${place}`);
  const items = contenders.map((contender, index) =>
    ({ ...contender, token: tokenOf(lock, index), state: stateOf(index + 1 - holders) }));
  const shown = items.length - holders;
  return [
    heading({ ...title, badge: h("span.tag", KINDS[kind]) }),
    !blockedBy && overview(lock),
    h("div.card.list",
      blockedBy && notice(`These clients wait until the older key ${blockedBy} is deleted.`),
      waiters > shown && notice(`Showing the first ${shown} of ${count(waiters, "waiter")}.`),
      table({ name: "contenders", columns: QUEUE_COLUMNS, items, keyOf: ({ key }) => key.key })),
  ];
}

function overview(lock) {
  const { name, contenders: [{ key, lease }], waiters } = lock;
  return figures(
    { label: "Holder", value: clientName(key), note: "has the oldest key" },
    { label: "Fencing token", value: tokenOf(lock), note: tokenOf(lock) !== "–" && "increases with each new holder" },
    {
      label: "Expires in",
      value: lease ? duration(seconds(lease.remaining)) : "Ended",
      note: lease && `unless renewed; the TTL is ${exactDuration(lease.ttl)}`,
      tone: lease && isLate(lease) && "draining",
    },
    hasQueue(name)
      ? { label: "Waiters", value: number(waiters), note: "served in order" }
      : { label: "Waiters", value: "–", note: "this kind of lock doesn't record its waiters" });
}
