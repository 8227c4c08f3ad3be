// The screen of one instance: its record, its lease and its history. The history remains after the instance is gone.

import { instanceActions } from "./actions.js";
import { apiPath, find, get, isRefusal } from "./api.js";
import { h } from "./dom.js";
import { compareText, count, describeChange, endpoint, exactDuration, number, qualifiedName } from "./format.js";
import {
  card, emptyState, facts, heading, instanceStatus, leaseHref, leaseMeter, leaseStatus, loading, serviceHref, status,
  tags, time,
} from "./parts.js";
import { followRules } from "./rules.js";
import { followRemoteService, serviceTrail } from "./service.js";
import { describeRow, followHistory, historyCard } from "./timeline.js";

const INTERVAL_MS = 1000;
const CHANGES_SHOWN = 50;

export function openInstance(sources, namespace, service, id) {
  const key = { namespace, service, id };
  const details = sources.poll(INTERVAL_MS, (previous) => loadDetails(key, previous));
  const lease = sources.poll(INTERVAL_MS, () => findLease(key));
  const rules = followRules(sources, key);
  const actions = instanceActions(sources, key, rules);
  const history = followHistory(sources, key);
  const page = () => view(key, details.data, lease, { history: history.data, rules }, actions);
  return { title: `${id} · ${qualifiedName(key)}`, view: page };
}

export function openRemoteInstance(sources, remote, namespace, service, id) {
  const key = { namespace, service, id };
  const instances = followRemoteService(sources, remote, key);
  return { view: () => remoteView(key, instances.data) };
}

async function findInstance({ namespace, service, id }) {
  return (await find(apiPath("services", service, id), { namespace, stale: true }))?.instance;
}

async function findLease(key) {
  const instance = await findInstance(key);
  return instance?.ttl && find(apiPath("leases", instance.leaseId), { stale: true });
}

async function loadDetails(key, previous) {
  const instance = await findInstance(key);
  if (previous && previous.instance?.modRevision === instance?.modRevision) return previous;
  return { instance, changes: await get("/v1/changes", { ...key, limit: CHANGES_SHOWN }) };
}

const titleOf = (key) => ({ trail: [...serviceTrail(key), [key.service, serviceHref(key)]], title: key.id });

function view(key, details, lease, { history, rules }, actions) {
  if (!details) return [heading(titleOf(key)), loading()];
  const { instance, changes } = details;
  const { buttons, message } = actions(instance);
  return [
    instanceHeading(key, instance, buttons),
    message,
    rules.message(),
    h("div.columns",
      h("div.stack",
        instance ? [recordCard(instance), metadataCard(instance)] : goneCard(key, removal(changes.events, history?.rows))),
      h("div.stack",
        rules.drainsCard(instance ? [instance] : []), instance && leaseCard(instance, lease),
        historyCard(key, history, changes.events))),
  ];
}

function remoteView(key, instances) {
  if (!instances) return [heading(titleOf(key)), loading()];
  const instance = instances.get(key.id);
  return [
    instanceHeading(key, instance),
    instance ? [recordCard(instance), metadataCard(instance)] : goneCard(key, "The mirror doesn't have it."),
  ];
}

function instanceHeading(key, instance, actions) {
  return heading(instance
    ? { ...titleOf(key), badge: instanceStatus(instance), summary: trafficSummary(instance), actions }
    : { ...titleOf(key), badge: status("unknown", "Not registered") });
}

function trafficSummary(instance) {
  if (instance.drain && "zookeeper.node" in instance.annotations) {
    return "This instance is drained, but ZooKeeper's clients still see it, because its node may be a lock.";
  }
  if (instance.drain?.rule === "SPLIT") return "This instance gets no traffic, because its version has no share.";
  if (instance.drain) return `This instance is drained. Its owner reports ${instance.drain.ownerStatus}.`;
  if (instance.kept) return "This instance's lease ran out. The expiry guard is keeping the instance for now.";
  const reason = instance.metadata?.check;
  if (instance.status !== "UP" && reason) return `This instance fails its check: ${reason}`;
  if (instance.status !== "UP") return "This instance gets no new traffic, because it isn't up.";
  if (instance.weight === 0) return "This instance gets no traffic, because its weight is 0.";
  return "This instance can receive traffic.";
}

function recordCard(instance) {
  const when = (timestamp, revision) => [time(timestamp), h("span.muted", ` · revision ${number(revision)}`)];
  return card("Instance", facts([
    ["Address", h("code", instance.address)],
    ["Ports", instance.ports.length > 0 && instance.ports.map((port) => portLine(instance, port))],
    ["Region", instance.region],
    ["Zone", instance.zone],
    ["Version", instance.version],
    ["Weight", [number(instance.weight), instance.ownerWeight !== null && ` (the owner's is ${instance.ownerWeight})`]],
    ["Tags", tags(instance.tags)],
    ["Incarnation", instance.incarnation !== "0" && h("code", instance.incarnation)],
    ["Registered", when(instance.registeredAt, instance.createRevision)],
    ["Last changed", when(instance.updatedAt, instance.modRevision)],
  ]));
}

function portLine(instance, port) {
  const labels = new Set([port.name, port.protocol].filter(Boolean));
  return h("div.tags", h("code", endpoint(instance, port)), tags([...labels]));
}

function metadataCard({ metadata }) {
  const entries = Object.entries(metadata).sort(([a], [b]) => compareText(a, b));
  const pairs = entries.map(([name, value]) => [h("code", name), value && h("code", value)]);
  return card("Metadata", pairs.length > 0 ? facts(pairs) : h("p.muted", "This instance has no metadata."));
}

function leaseCard(instance, { data, error }) {
  const lease = data?.lease;
  if (!instance.ttl) return card("Lease", h("p.muted", "None. This instance stays until it is deregistered."));
  if (isRefusal(error)) return card("Lease", h("p.muted", "Your token can't read everything attached to this lease."));
  if (lease?.leaseId !== instance.leaseId) return card("Lease", h("p.muted", "Loading…"));
  return card("Lease", facts([
    ["Id", h("a", { href: leaseHref(lease.leaseId) }, lease.leaseId)],
    ["Renewal", leaseStatus(lease)],
    ["Expires in", leaseMeter(lease)],
    ["TTL", exactDuration(lease.ttl)],
    ["Holds", lease.own ? "Only this instance" : count(lease.instances, "instance")],
  ]));
}

/** Prefers the cluster's row, which has an author and a cause, unless the node knows of a later change. */
function removal([change], rows = []) {
  const row = rows.find(({ kind }) => ["DEREGISTERED", "FAILED", "EXPIRED", "LOST"].includes(kind));
  if (row && Number(row.lastRevision) >= Number(change?.revision ?? 0)) {
    const ofInstance = rows.findLast(({ lastRevision }) => lastRevision === row.lastRevision);
    return [`${describeRow(ofInstance)}, `, time(row.lastTime), "."];
  }
  return change && !change.after
    ? [`${describeChange(change)} `, change.time && time(change.time), "."]
    : "It was removed a while ago, or it never existed.";
}

function goneCard(key, reason) {
  return h("div.card", emptyState("list", "This instance isn't registered", reason,
    h("a.button", { href: serviceHref(key) }, `Show the instances of ${key.service}`)));
}
