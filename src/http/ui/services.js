// The services screen: every service with its instance counts, those with problems first.

import { dismissal } from "./actions.js";
import { getSlowly } from "./api.js";
import { datacenterPicker, mirrorSelector } from "./datacenters.js";
import { h, param, remember, setParam } from "./dom.js";
import { compareText, count, eventAddress, isServing, number } from "./format.js";
import {
  emptyState, figures, heading, icon, loading, lossPhrase, noMatches, registerCommand, rowLink, search, searchBox,
  serviceHref, status, statusBar, table, toneOf, withDatacenter,
} from "./parts.js";
import { followInstances, instanceSearch } from "./search.js";

const LOST_INTERVAL_MS = 2000;
const LOST_PAGE_SIZE = 5000;
const NO_INSTANCES = { up: 0, starting: 0, draining: 0, down: 0, kept: 0, serving: 0 };
const FAILURES_PERIOD_MS = 3_600_000;
const UNSTABLE_FAILURES_MIN = 3;

/** The conditions of a service, from worst to best. The first that applies counts. */
const HEALTH = [
  { word: "Lost", tone: "down", applies: (counts) => counts.expiry },
  { word: "Unavailable", tone: "down", applies: ({ serving }) => serving === 0 },
  { word: "Unstable", tone: "draining", applies: isUnstable },
  { word: "Degraded", tone: "draining", applies: (counts) => counts.down > 0 || counts.kept > 0 },
  { word: "Changing", tone: "starting", applies: (counts) => counts.starting + counts.draining > 0 },
  { word: "Healthy", tone: "up", applies: () => true },
];

const COLUMNS = [
  { label: "Service", cell: nameCell },
  { label: "Health", cell: healthStatus },
  { label: "Instances", cell: (service) => service.expiry ? lossCell(service) : statusBar(service) },
  countColumn("Up", "up"),
  countColumn("Starting", "starting"),
  countColumn("Draining", "draining"),
  countColumn("Down", "down"),
];

/** With a `scope`, the screen only asks for that namespace. */
export function openServices(sources, scope) {
  const selector = scope ? { namespace: scope } : { "all-namespaces": true };
  selector["only-readable"] = true;
  const services = sources.watch("/v1/services", selector, (map, event) => {
    applyEvent(map, event);
    if (event.services.some((service) => totalOf(service) === 0)) lost.refresh();
  });
  const lost = sources.poll(LOST_INTERVAL_MS, () => loadLost(selector));
  const dismiss = dismissal(sources, lost, (key) => lost.data?.services.find((it) => keyOf(it) === keyOf(key))?.expiry);
  const matches = instanceSearch(sources, selector);
  const lostRows = () => (lost.data?.services ?? [])
    .filter((service) => !services.data.has(keyOf(service)))
    .map((service) => ({ ...service, ...NO_INSTANCES, dismiss }));
  const view = () => [
    servicesHeading(scope),
    lost.data?.restricted && h("p.footnote", "Only the services that you may read are listed."),
    dismiss.message(),
    // Without the lost services, the screen would begin with good news that may be false.
    services.data && (lost.data || lost.error)
      ? serviceList([...lostRows(), ...services.data.values()], scope, matches) ?? h("div.card", welcome(scope))
      : loading(),
  ];
  return { title: "Services", view };
}

/** A mirror only lists instances, so the page counts them itself. */
export function openRemoteServices(sources, remote, scope) {
  const selector = { ...mirrorSelector(remote, scope), "only-readable": true };
  const instances = followInstances(sources, selector);
  const matches = instanceSearch(sources, selector, instances);
  const services = remember(countByService);
  const empty = () => h("div.card", emptyState("list", "No services", `The mirror of ${remote.name} has none.`));
  const view = () => [
    servicesHeading(scope),
    instances.data ? serviceList(services(instances.data, instances.version), scope, matches) ?? empty() : loading(),
  ];
  return { view };
}

async function loadLost(selector) {
  const params = { ...selector, stale: true, "page-size": LOST_PAGE_SIZE };
  const services = [];
  let page;
  do {
    page = await getSlowly("/v1/lost", params);
    services.push(...page.services);
    params["page-token"] = page.nextPageToken;
  } while (params["page-token"]);
  return { services, restricted: page.restricted };
}

function countByService(instances) {
  const services = new Map();
  for (const instance of instances.values()) {
    const { namespace, service } = instance.key;
    const counts = services.get(keyOf(instance.key)) ?? { namespace, service, ...NO_INSTANCES };
    counts[toneOf(instance)] += 1;
    if (instance.kept) counts.kept += 1;
    if (isServing(instance)) counts.serving += 1;
    services.set(keyOf(counts), counts);
  }
  return [...services.values()];
}

function applyEvent(services, event) {
  for (const service of event.services) {
    if (totalOf(service) > 0) services.set(keyOf(service), service);
    else services.delete(keyOf(service));
  }
}

const keyOf = ({ namespace, service }) => `${namespace}/${service}`;
const totalOf = ({ up, starting, draining, down }) => up + starting + draining + down;
/** The node only sends a service again when it changes, so its failures may have aged since. */
const failuresOf = ({ failures, lastFailureAt }) =>
  Date.now() - new Date(lastFailureAt ?? 0) < FAILURES_PERIOD_MS ? failures : 0;
const rankOf = (counts) => HEALTH.findIndex(({ applies }) => applies(counts));

function isUnstable(counts) {
  return failuresOf(counts) >= Math.max(UNSTABLE_FAILURES_MIN, totalOf(counts));
}

/** Returns the health of a service with the counts of a ServiceSummary, or with an `expiry`. */
export function healthStatus(counts) {
  const { tone, word } = HEALTH[rankOf(counts)];
  return status(tone, word);
}

function servicesHeading(scope) {
  const trail = scope ? [["Services", withDatacenter("#/services")]] : [];
  return heading({ trail, title: scope ?? "Services", actions: h("div.actions", datacenterPicker()) });
}

/** Returns null if there are no services. */
function serviceList(all, scope, matches) {
  if (all.length === 0) return null;
  const namespace = param("namespace");
  const inNamespace = all.filter((service) => !namespace || service.namespace === namespace);
  const items = search(inNamespace, searchText).toSorted(problemsFirst);
  const instances = matches(all.reduce((total, service) => total + totalOf(service), 0));
  return [
    overview(inNamespace),
    h("div.card.list",
      h("div.toolbar", searchBox("Search services, addresses, ids, tags"), !scope && namespacePicker(all, namespace)),
      items.length > 0 && table({ name: "services", columns: COLUMNS, items, keyOf }),
      instances ?? (items.length === 0 && noMatches("services or instances"))),
  ];
}

function searchText(service) {
  const { expiry } = service;
  return expiry ? `${keyOf(service)} ${expiry.id} ${eventAddress(expiry)}` : keyOf(service);
}

function problemsFirst(a, b) {
  return rankOf(a) - rankOf(b) || compareText(a.service, b.service) || compareText(a.namespace, b.namespace);
}

function welcome(namespace = "default") {
  return emptyState("list", "No services yet", "Register an instance, and it will appear here at once.",
    registerCommand({ namespace, service: "hello" }));
}

function overview(services) {
  const sum = (valueOf) => services.reduce((total, service) => total + valueOf(service), 0);
  const namespaces = new Set(services.map((service) => service.namespace));
  const [lost, unavailable, unstable, degraded] = [0, 1, 2, 3].map((rank) => sum((it) => Number(rankOf(it) === rank)));
  const problem = ({ word, tone }, total, note) =>
    ({ label: word, value: number(total), note, tone: total > 0 && tone });
  return figures(
    { label: "Services", value: number(services.length), note: `in ${count(namespaces.size, "namespace")}` },
    { label: "Instances", value: number(sum(totalOf)), note: `${number(sum((service) => service.up))} up` },
    problem(HEALTH[1], lost + unavailable, `no instance serves${lost > 0 ? `, ${number(lost)} lost` : ""}`),
    problem(HEALTH[3], unstable + degraded, "some instances down, kept or failing"));
}

function namespacePicker(services, selected) {
  const names = new Set(services.map((service) => service.namespace));
  if (selected) names.add(selected);
  const onchange = (event) => setParam("namespace", event.target.value);
  return h("div.select",
    h("select", { "aria-label": "Namespace", value: selected, onchange },
      h("option", { value: "" }, "All namespaces"),
      [...names].sort().map((name) => h("option", { key: name, value: name }, name))),
    icon("chevron"));
}

function nameCell(service) {
  return [
    rowLink(serviceHref(service), service.service),
    service.namespace !== "default" && h("span.tag", { title: "Namespace" }, service.namespace),
    service.kept > 0 && h("span.tag", { title: "Kept by the expiry guard" }, `${number(service.kept)} kept`),
    failuresOf(service) > 0 &&
      h("span.tag", { title: "Failed or expired instances in the last hour" }, count(service.failures, "failure")),
    service.up > 0 && service.serving === 0 && h("span.tag", { title: "No instance gets traffic" }, "weight 0"),
  ];
}

function lossCell(service) {
  const { expiry, dismiss } = service;
  return [h("span.muted.cause", { title: expiry.failure }, "Last one ", lossPhrase(expiry)), dismiss.button(service)];
}

function countColumn(label, tone) {
  const cell = (counts) => h("span.count", { "data-tone": counts[tone] > 0 && tone }, number(counts[tone]));
  return { label, cell, numeric: true };
}
