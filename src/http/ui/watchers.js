// The clients that watch a service, and thus depend on it.

import { apiPath, getSlowly } from "./api.js";
import { h } from "./dom.js";
import { count, number } from "./format.js";
import { card } from "./parts.js";

/** Each request makes all nodes go through their watches. */
const INTERVAL_MS = 3000;

export function followWatchers(sources, { namespace, service }) {
  return sources.poll(INTERVAL_MS, () => getSlowly(apiPath("watchers", service), { namespace }));
}

export function watchersCard(response) {
  return card("Watchers", response ? watcherList(response) : h("p.muted", "Loading…"));
}

function watcherList({ nodes }) {
  const watchers = nodes.flatMap(({ node, watchers }) => watchers.map((watcher) => ({ ...watcher, node })));
  return [
    h("ul.watchers", watchers.sort((a, b) => b.byName - a.byName).map(entry)),
    nodes.map(({ node, omitted, error }) => [
      omitted > 0 && h("p.footnote", `${node} has ${count(omitted, "more watcher")}.`),
      error && h("p.footnote", `The watchers on ${node} are unknown: ${error}.`),
    ]),
    h("p.footnote", "This page is a watcher, too. Clients that only look the service up aren't listed."),
  ];
}

function entry({ token, address, byName, watches, node }) {
  return h("li.tags",
    token ? h("strong", token) : h("span.muted", "No token"),
    h("code", address),
    !byName && h("span.tag", { title: "Watches a prefix or all services, as an agent does" }, "many services"),
    h("span.footnote", `${number(watches)} ${watches === 1 ? "watch" : "watches"} on ${node}`));
}
