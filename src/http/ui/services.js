// The services screen: every service with its instance counts, those with problems first.

import { h, param, setParam } from "./dom.js";
import { compareText, count, number } from "./format.js";
import {
  emptyState, figures, heading, icon, loading, noMatches, registerCommand, rowLink, search, searchBox, serviceHref,
  status, statusBar, table,
} from "./parts.js";

/** The conditions of a service, from worst to best. The first that applies counts. */
const HEALTH = [
  { word: "Unavailable", tone: "down", applies: (counts) => counts.up === 0 },
  { word: "Degraded", tone: "draining", applies: (counts) => counts.down > 0 || counts.kept > 0 },
  { word: "Changing", tone: "starting", applies: (counts) => counts.starting + counts.draining > 0 },
  { word: "Healthy", tone: "up", applies: () => true },
];

const COLUMNS = [
  { label: "Service", cell: nameCell },
  { label: "Health", cell: healthStatus },
  { label: "Instances", cell: statusBar },
  countColumn("Up", "up"),
  countColumn("Starting", "starting"),
  countColumn("Draining", "draining"),
  countColumn("Down", "down"),
];

/** With a `scope`, the screen only asks for that namespace, which is all that some tokens may read. */
export function openServices(sources, scope) {
  const services = sources.watch("/v1/services", scope ? { namespace: scope } : { "all-namespaces": true }, applyEvent);
  return { title: "Services", view: () => view(services.data, scope) };
}

function applyEvent(services, event) {
  for (const service of event.services) {
    if (totalOf(service) > 0) services.set(keyOf(service), service);
    else services.delete(keyOf(service));
  }
}

const keyOf = ({ namespace, service }) => `${namespace}/${service}`;
const totalOf = ({ up, starting, draining, down }) => up + starting + draining + down;
const rankOf = (counts) => HEALTH.findIndex(({ applies }) => applies(counts));

/** Returns the health of a service with the instance counts `{ up, starting, draining, down, kept }`. */
export function healthStatus(counts) {
  const { tone, word } = HEALTH[rankOf(counts)];
  return status(tone, word);
}

function view(services, scope) {
  const title = heading(scope ? { trail: [["Services", "#/services"]], title: scope } : { title: "Services" });
  if (!services) return [title, loading()];
  if (services.size === 0) return [title, h("div.card", welcome(scope))];
  const all = [...services.values()];
  const namespace = param("namespace");
  const inNamespace = all.filter((service) => !namespace || service.namespace === namespace);
  const items = search(inNamespace, keyOf).toSorted(problemsFirst);
  return [
    title,
    overview(inNamespace),
    h("div.card.list",
      h("div.toolbar", searchBox("Search services"), !scope && namespacePicker(all, namespace)),
      items.length > 0 ? table({ name: "services", columns: COLUMNS, items, keyOf }) : noMatches("services")),
  ];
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
  const problem = (rank, note) => {
    const total = sum((service) => Number(rankOf(service) === rank));
    return { label: HEALTH[rank].word, value: number(total), note, tone: total > 0 && HEALTH[rank].tone };
  };
  return figures(
    { label: "Services", value: number(services.length), note: `in ${count(namespaces.size, "namespace")}` },
    { label: "Instances", value: number(sum(totalOf)), note: `${number(sum((service) => service.up))} up` },
    problem(0, "no instance up"),
    problem(1, "some instances down or kept"));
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
  ];
}

function countColumn(label, tone) {
  const cell = (counts) => h("span.count", { "data-tone": counts[tone] > 0 && tone }, number(counts[tone]));
  return { label, cell, numeric: true };
}
