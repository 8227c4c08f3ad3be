// The screen of one service: its instances, those with problems first, its history and its watchers.

import { signInHint } from "./access.js";
import { dismissal } from "./actions.js";
import { apiPath, get } from "./api.js";
import { datacenterPicker } from "./datacenters.js";
import { h, param } from "./dom.js";
import { capitalize, compareText, count, endpoints, isServing, number, qualifiedName } from "./format.js";
import {
  STATUSES, card, command, emptyState, filter, heading, instanceHref, instanceStatus, loading, lossPhrase, noMatches,
  orDash, registerCommand, rowLink, rowTags, search, searchBox, table, tags, toneOf, withDatacenter,
} from "./parts.js";
import { followRules } from "./rules.js";
import { healthStatus } from "./services.js";
import { followHistory, historyCard } from "./timeline.js";
import { followWatchers, watchersCard } from "./watchers.js";

const STORY_INTERVAL_MS = 1000;
const RANKS = { down: 0, draining: 1, starting: 2, up: 3 };

const COLUMNS = [
  { label: "Instance", cell: nameCell },
  { label: "Status", cell: (instance) => [instanceStatus(instance), instance.kept && tags(["kept"])] },
  { label: "Address", cell: addressCell },
  { label: "Zone", cell: (instance) => textCell(instance.zone) },
  { label: "Version", cell: (instance) => textCell(instance.version) },
  { label: "Weight", cell: (instance) => number(instance.weight), numeric: true },
];

export function openService(sources, namespace, service) {
  const key = { namespace, service };
  const instances = sources.watch(apiPath("services", service), { namespace }, (map, event) => {
    applyEvent(map, event);
    if (map.size === 0) story.refresh();
    if (event.kind === "SNAPSHOT") watchers.refresh();
  });
  const story = sources.poll(STORY_INTERVAL_MS, () => get(apiPath("history", service), { namespace, stale: true }));
  const history = followHistory(sources, key);
  const watchers = followWatchers(sources, key);
  const dismiss = dismissal(sources, story, () => story.data?.events[0]);
  const rules = followRules(sources, key);
  const details = () => ({ story: story.data, history: history.data, watchers: watchers.data, dismiss, rules });
  return { title: qualifiedName(key), view: () => view(key, instances.data, details()) };
}

export function openRemoteService(sources, remote, namespace, service) {
  const key = { namespace, service };
  const instances = followRemoteService(sources, remote, key);
  return { view: () => remoteView(key, instances.data, remote.name) };
}

/** Returns a source with the instances of a service in a mirror, by id. */
export function followRemoteService(sources, remote, { namespace, service }) {
  return sources.watch(apiPath("services", service), { namespace, dc: remote.name }, applyEvent);
}

function applyEvent(instances, event) {
  for (const change of event.changes) {
    if (change.kind === "PUT") instances.set(change.instance.key.id, change.instance);
    else instances.delete(change.removed.id);
  }
}

/** Returns the links to the screens above a service. */
export function serviceTrail({ namespace }) {
  const trail = [["Services", withDatacenter("#/services")]];
  if (namespace !== "default") trail.push([namespace, withDatacenter(`#/services?namespace=${namespace}`)]);
  return trail;
}

function view(key, instances, { story, history, watchers, dismiss, rules }) {
  if (!instances) return [serviceHeading(key), loading()];
  const { health, list } = describeInstances(instances, story?.failures);
  const isLost = !list && story?.lost;
  return [
    isLost ? serviceHeading(key, describeLoss(story), signInHint() || dismiss.button(key))
      : serviceHeading(key, health, signInHint()),
    isLost && dismiss.message(),
    rules.message(),
    h("div.columns",
      h("div.stack",
        !isLost && h("div.card.list", list ?? noInstances(key)),
        historyCard(key, history), watchersCard(watchers)),
      h("div.stack",
        rules.splitCard([...instances.values()]), rules.drainsCard([...instances.values()]),
        usage(key))),
  ];
}

function remoteView(key, instances, datacenter) {
  if (!instances) return [serviceHeading(key), loading()];
  const { health, list } = describeInstances(instances);
  return [
    serviceHeading(key, health),
    h("div.columns",
      h("div.card.list", list ?? emptyState("list", "No instances", `This service has none in ${datacenter}.`)),
      usage(key, datacenter)),
  ];
}

function serviceHeading(key, health, button) {
  const actions = h("div.actions", button, datacenterPicker());
  return heading({ trail: serviceTrail(key), title: key.service, ...health, actions });
}

function describeInstances(instances, failures = 0) {
  if (instances.size === 0) return {};
  const all = [...instances.values()];
  const counts = { ...countByStatus(all), failures, lastFailureAt: Date.now() };
  const summary = [
    `${number(counts.up)} of ${count(all.length, "instance")} up`,
    counts.serving < counts.up && `, ${number(counts.up - counts.serving)} with weight 0`,
    counts.failures > 0 && ` · ${count(counts.failures, "failure")} in the last hour`,
  ];
  return { health: { badge: healthStatus(counts), summary }, list: instanceList(all, counts) };
}

function describeLoss({ events: [expiry] }) {
  return { badge: healthStatus({ expiry }), summary: ["Its last instance ", lossPhrase(expiry), "."] };
}

function countByStatus(instances) {
  const counts = { up: 0, starting: 0, draining: 0, down: 0 };
  for (const instance of instances) counts[toneOf(instance)] += 1;
  const kept = instances.filter((instance) => instance.kept).length;
  return { ...counts, kept, serving: instances.filter(isServing).length };
}

function instanceList(all, counts) {
  const selected = param("status");
  const withStatus = selected ? all.filter((instance) => toneOf(instance) === selected) : all;
  const items = problemsFirst(search(withStatus, searchText));
  const keyOf = (instance) => instance.key.id;
  return [
    h("div.toolbar", searchBox("Search ids, tags, metadata…"), statusFilter(all.length, counts)),
    items.length > 0 ? table({ name: "instances", columns: COLUMNS, items, keyOf }) : noMatches("instances"),
  ];
}

function problemsFirst(instances) {
  return instances
    .map((instance) => ({ instance, rank: RANKS[toneOf(instance)], id: instance.key.id }))
    .sort((a, b) => a.rank - b.rank || compareText(a.id, b.id))
    .map(({ instance }) => instance);
}

function searchText(instance) {
  const { key, status, address, region, zone, version, tags, metadata } = instance;
  const entries = Object.entries(metadata).map(([name, value]) => `${name}=${value}`);
  return [key.id, status, address, region, zone, version, ...endpoints(instance), ...tags, ...entries].join(" ");
}

function statusFilter(total, counts) {
  const options = STATUSES.map((name) => name.toLowerCase())
    .map((value) => ({ value, label: capitalize(value), total: number(counts[value]) }));
  return filter("status", "Status", [{ value: "", label: "All", total: number(total) }, ...options]);
}

function nameCell(instance) {
  return [rowLink(instanceHref(instance.key), instance.key.id), rowTags(instance.tags)];
}

function textCell(text) {
  return h("span", { title: text }, orDash(text));
}

function addressCell(instance) {
  const all = endpoints(instance);
  return [h("code", { title: all.join(", ") }, all[0]), all.length > 1 && h("span.footnote", `+${all.length - 1}`)];
}

function noInstances(key) {
  return emptyState("list", "No instances", "This service exists only while it has instances. To register one:",
    registerCommand(key));
}

function usage(key, datacenter) {
  const query = key.namespace === "default" ? "serving" : `serving&namespace=${key.namespace}`;
  return card("Find this service",
    h("h3", "gRPC target"),
    command(`xds:///${qualifiedName(key)}${datacenter ? `@${datacenter}` : ""}`),
    h("h3", "HTTP"),
    command(`curl '${location.origin}/v1/services/${key.service}?${query}${datacenter ? `&dc=${datacenter}` : ""}'`));
}
