// The leases screen: all leases or only the late ones, and the instances and keys of a selected lease.

import { apiPath, find, get } from "./api.js";
import { h, param } from "./dom.js";
import { count, duration, number, qualifiedName, seconds } from "./format.js";
import {
  MAX_ROWS, card, emptyState, facts, filter, heading, instanceHref, isLate, keyHref, leaseHref, leaseMeter, leaseStatus,
  loading, noMatches, notice, registerCommand, rowLink, search, searchBox, table,
} from "./parts.js";

const INTERVAL_MS = 1000;
/** The list of leases doesn't name their instances. Finding one costs a request, so they are found in batches. */
const LOOKUPS_PER_BATCH = 25;
const LOOKUP_INTERVAL_MS = 300;
const SUMMARY = "A lease keeps instances and keys alive. It is late when less than 60% of its TTL is left.";

const COLUMNS = [
  { label: "Lease", cell: (lease) => rowLink(leaseHref(lease.leaseId), lease.leaseId) },
  { label: "Renewal", cell: leaseStatus },
  { label: "Holds", cell: holdsCell },
  { label: "Expires in", cell: leaseMeter },
  { label: "TTL", cell: (lease) => duration(seconds(lease.ttl)), numeric: true },
];

export function openLeases(sources) {
  const all = sources.poll(INTERVAL_MS, () => loadLeases({}));
  const late = sources.poll(INTERVAL_MS, () => loadLeases({ late: true }));
  const listed = () => [late, all].flatMap((list) => list.data?.leases ?? []);
  const owners = sources.poll(LOOKUP_INTERVAL_MS, (known) => findOwners(listed(), known));
  return { title: "Leases", view: () => listView(all.data, late.data, owners.data) };
}

export function openLease(sources, id) {
  const params = { stale: true, "page-size": MAX_ROWS };
  const details = sources.poll(INTERVAL_MS, () => find(apiPath("leases", id), params));
  // Unlike all other reads of the UI, this one needs a quorum. Without one, the screen shows no keys.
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

/** Returns a map from dedicated leases to the key of their instance, which never changes. It builds on `known`. */
async function findOwners(leases, known) {
  const ids = [...new Set(leases.filter((lease) => lease.own).map((lease) => lease.leaseId))];
  const missing = ids.filter((id) => !known?.has(id)).slice(0, LOOKUPS_PER_BATCH);
  if (missing.length === 0) return known;
  const owners = new Map(ids.filter((id) => known?.has(id)).map((id) => [id, known.get(id)]));
  await Promise.all(missing.map(async (id) => {
    owners.set(id, (await find(apiPath("leases", id), { stale: true }))?.instances[0]);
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
  const items = search(withOwners, ({ leaseId, owner }) => `${leaseId} ${owner ? instanceName(owner) : ""}`)
    .toSorted((a, b) => isLate(b) - isLate(a));
  const keyOf = (lease) => lease.leaseId;
  return [
    nextPageToken && truncationNotice(),
    items.length > 0 ? table({ name: "leases", columns: COLUMNS, items, keyOf }) : noMatches("leases"),
  ];
}

function truncationNotice() {
  const id = param("q").trim();
  return notice([
    `Showing the first ${number(MAX_ROWS)} leases. `,
    /^\d+$/.test(id) ? h("a", { href: leaseHref(id) }, `Open lease ${id}`) : "To open another one, enter its id.",
  ]);
}

function holdsCell({ owner, own, instances }) {
  if (owner) return h("a", { href: instanceHref(owner) }, instanceName(owner));
  return [h("span", count(instances, "instance")), !own && h("span.tag", "shared")];
}

function noLeases() {
  return emptyState("list", "No leases", "An instance that is registered with a TTL gets a lease:",
    registerCommand({ namespace: "default", service: "hello" }));
}

function leaseView(id, details, keys) {
  const title = { trail: [["Leases", "#/leases"]], title: `Lease ${id}` };
  if (details === undefined) return [heading(title), loading()];
  if (details === null) {
    const gone = emptyState("list", "This lease doesn't exist", "It has expired, was revoked, or was never granted.");
    return [heading(title), h("div.card", gone)];
  }
  const { lease } = details;
  const hasKeys = keys?.total > 0;
  return [
    heading({ ...title, badge: leaseStatus(lease) }),
    h("div.columns",
      h("div.stack",
        (lease.instances > 0 || !hasKeys) && h("div.card.list", heldInstances(details)),
        hasKeys && h("div.card.list", heldKeys(keys))),
      card("Lease", facts([
        ["Expires in", leaseMeter(lease)],
        ["TTL", duration(seconds(lease.ttl))],
        ["Type", lease.own ? "Dedicated" : "Shared"],
        ["Holds", [count(lease.instances, "instance"), hasKeys && `, ${count(keys.total, "key")}`]],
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
