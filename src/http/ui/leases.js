// The leases screen: all leases or only the late ones, and the instances and keys of a selected lease.

import { apiPath, find, get } from "./api.js";
import { h, param } from "./dom.js";
import { count, exactDuration, number, qualifiedName } from "./format.js";
import { LEASE_BIT } from "./key-store.js";
import {
  MAX_ROWS, card, emptyState, facts, filter, heading, instanceHref, isLate, keyHref, leaseHref, leaseMeter, leaseStatus,
  loading, noMatches, notice, registerCommand, rowLink, search, searchBox, table,
} from "./parts.js";

const INTERVAL_MS = 1000;
/** The list of leases doesn't name their instances. Finding one costs a request, so they are found in batches. */
const LOOKUPS_PER_BATCH = 25;
const LOOKUP_INTERVAL_MS = 300;
const KEY_MAX_AGE_MS = 60_000;
const SUMMARY = "A lease keeps instances and keys alive. It is late when less than 60% of its TTL is left.";

const COLUMNS = [
  { label: "Lease", cell: (lease) => rowLink(leaseHref(lease.leaseId), lease.leaseId) },
  { label: "Renewal", cell: leaseStatus },
  { label: "Holds", cell: holdsCell },
  { label: "Expires in", cell: leaseMeter },
  { label: "TTL", cell: (lease) => exactDuration(lease.ttl), numeric: true },
];

export function openLeases(sources) {
  const all = sources.poll(INTERVAL_MS, () => loadLeases({}));
  const late = sources.poll(INTERVAL_MS, () => loadLeases({ late: true }));
  let canReadKeys = false;
  const listed = () => [late, all].flatMap((list) => list.data?.leases ?? []).filter(({ own }) => own || canReadKeys);
  const owners = sources.poll(LOOKUP_INTERVAL_MS, (known) => findOwners(listed(), known));
  const view = ({ hasQuorum }) => {
    canReadKeys = hasQuorum;
    return listView(all.data, late.data, owners.data);
  };
  return { title: "Leases", view };
}

export function openLease(sources, id) {
  const params = { stale: true, "page-size": MAX_ROWS };
  const details = sources.poll(INTERVAL_MS, () => find(apiPath("leases", id), params));
  // Unlike all other reads of the UI, this one needs a quorum. Without one, the screen only counts the keys.
  const keys = sources.poll(INTERVAL_MS, () => find(apiPath("leases", id, "keys"), { "page-size": MAX_ROWS }));
  return { title: `Lease ${id}`, view: () => leaseView(id, details.data, keys.data) };
}

/** Returns up to MAX_ROWS leases. A filtered page can be short even if it isn't the last one. */
async function loadLeases(params) {
  const leases = [];
  let token = "";
  do {
    const paging = { "page-size": MAX_ROWS - leases.length, ...(token && { "page-token": token }) };
    const page = await get("/v1/leases", { ...params, ...paging, stale: true });
    leases.push(...page.leases);
    token = page.nextPageToken;
  } while (token && leases.length < MAX_ROWS);
  return { leases, nextPageToken: token };
}

/** Returns a map from leases to their only `instance` or their first `key`. It builds on `known`. */
async function findOwners(leases, known) {
  const wanted = new Map(leases.filter(({ own, keys }) => own || keys > 0).map((lease) => [lease.leaseId, lease]));
  const isCurrent = ([id, lease]) => known?.has(id) && Date.now() < known.get(id).until && known.get(id).keys === lease.keys;
  const missing = [...wanted].filter((it) => !isCurrent(it)).slice(0, LOOKUPS_PER_BATCH);
  if (missing.length === 0) return known;
  const owners = new Map([...known ?? []].filter(([id]) => wanted.has(id)));
  await Promise.all(missing.map(async ([id, { own, keys }]) => {
    // Without a grant, the row still has the number of keys.
    const lookUp = own ? find(apiPath("leases", id), { stale: true })
      : find(apiPath("leases", id, "keys"), { "page-size": 1 }).catch(() => null);
    const found = await lookUp;
    const until = own ? Infinity : Date.now() + KEY_MAX_AGE_MS;
    owners.set(id, { instance: found?.instances?.[0], key: found?.keys?.[0], keys, until });
  }));
  return owners;
}

const instanceName = (key) => `${qualifiedName(key)}/${key.id}`;

function listView(all, late, owners) {
  const title = heading({ title: "Leases", summary: SUMMARY });
  if (!all || !late) return [title, loading()];
  if (all.leases.length === 0) return [title, h("div.card", noLeases())];
  const total = (list) => number(list.leases.length) + (list.nextPageToken ? "+" : "");
  return [
    title,
    h("div.card.list",
      h("div.toolbar", searchBox("Search leases"), filter("status", "Renewal", [
        { value: "", label: "All", total: total(all) },
        { value: "late", label: "Late", total: total(late) },
      ])),
      leaseTable(param("status") === "late" ? late : all, owners)),
  ];
}

function leaseTable({ leases, nextPageToken }, owners) {
  if (leases.length === 0) return emptyState("check", "No late leases", "Every lease is being renewed on time.");
  const withOwners = leases.map((lease) => ({ ...lease, owner: owners?.get(lease.leaseId) }));
  const items = search(withOwners, searchText).toSorted((a, b) => isLate(b) - isLate(a));
  const keyOf = (lease) => lease.leaseId;
  return [
    nextPageToken && truncationNotice(),
    items.length > 0 ? table({ name: "leases", columns: COLUMNS, items, keyOf }) : noMatches("leases"),
  ];
}

/** etcd's clients know a lease by another id, which etcdctl prints in hex. */
function searchText({ leaseId, owner }) {
  const etcdId = BigInt(leaseId) ^ LEASE_BIT;
  return [leaseId, etcdId, etcdId.toString(16).padStart(16, "0"), owner?.instance && instanceName(owner.instance), owner?.key]
    .join(" ");
}

function truncationNotice() {
  const typed = param("q").trim();
  const isEtcdId = /^([\da-f]{16}|\d{19})$/.test(typed);
  const id = isEtcdId ? String(BigInt(typed.length === 16 ? `0x${typed}` : typed) ^ LEASE_BIT) : typed;
  return notice([
    `Showing the first ${number(MAX_ROWS)} leases. `,
    /^\d+$/.test(id) ? h("a", { href: leaseHref(id) }, `Open lease ${id}`) : "To open another one, enter its id.",
  ]);
}

function holdsCell(lease) {
  const { instance, key } = lease.owner ?? {};
  return [
    instance && h("a", { href: instanceHref(instance) }, instanceName(instance)),
    key && h("a", { href: keyHref(key), title: key }, key),
    (!instance || lease.keys > 0) && h("span.footnote", describeHoldings(lease)),
    !lease.own && h("span.tag", "shared"),
  ];
}

function describeHoldings({ instances, keys }) {
  return [(instances > 0 || keys === 0) && count(instances, "instance"), keys > 0 && count(keys, "key")]
    .filter(Boolean).join(", ");
}

function noLeases() {
  return emptyState("list", "No leases", "An instance that is registered with a TTL gets a lease:",
    registerCommand({ namespace: "default", service: "hello" }));
}

function leaseView(id, details, keys) {
  const title = { trail: [["Leases", "#/leases"]], title: `Lease ${id}` };
  if (details === undefined) return [heading(title), loading()];
  if (details === null) {
    const gone = emptyState("list", "This lease doesn't exist", "It has expired, was revoked, or was never granted.",
      h("a", { href: leaseHref(BigInt(id) ^ LEASE_BIT) }, "Try it as an id of etcd's API"));
    return [heading(title), h("div.card", gone)];
  }
  const { lease } = details;
  const hasKeys = lease.keys > 0;
  return [
    heading({ ...title, badge: leaseStatus(lease) }),
    h("div.columns",
      h("div.stack",
        (lease.instances > 0 || !hasKeys) && h("div.card.list", heldInstances(details)),
        hasKeys && h("div.card.list", keys ? heldKeys(keys) : notice("The names of its keys need a quorum, and a grant for them."))),
      card("Lease", facts([
        ["Expires in", leaseMeter(lease)],
        ["TTL", exactDuration(lease.ttl)],
        ["Type", lease.own ? "Dedicated" : "Shared"],
        ["Holds", describeHoldings(lease)],
      ]))),
  ];
}

function heldInstances({ lease, instances }) {
  if (instances.length === 0) return emptyState("list", "No instances", "No instance is registered under this lease.");
  const columns = [
    { label: "Instance", cell: (key) => rowLink(instanceHref(key), key.id) },
    { label: "Service", cell: (key) => h("span", qualifiedName(key)) },
  ];
  return [
    lease.instances > instances.length &&
      notice(`Showing the first ${number(instances.length)} of ${count(lease.instances, "instance")}.`),
    table({ name: "holdings", columns, items: instances, keyOf: instanceName }),
  ];
}

function heldKeys({ total, keys }) {
  const columns = [{ label: "Key", cell: ({ key }) => rowLink(keyHref(key), key) }];
  return [
    total > keys.length && notice(`Showing the first ${number(keys.length)} of ${count(total, "key")}.`),
    table({ name: "names", columns, items: keys.map((key) => ({ key })), keyOf: ({ key }) => key }),
  ];
}
