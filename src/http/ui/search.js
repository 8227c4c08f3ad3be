// Finds the instances of all services by address, id or tag. The API has no such filter, so the page follows them all.

import { h, param, remember } from "./dom.js";
import { compareText, count, endpoints, qualifiedName } from "./format.js";
import { instanceHref, instanceStatus, loadingRows, rowLink, rowTags, search, serviceHref, table } from "./parts.js";

/** Somebody who only looks for a service shouldn't download more instances than this. */
const UNASKED_MAX_INSTANCES = 20_000;

const COLUMNS = [
  { label: "Instance", cell: ({ key, tags }) => [rowLink(instanceHref(key), key.id), rowTags(tags)] },
  { label: "Status", cell: instanceStatus },
  { label: "Address", cell: ({ addresses }) => h("code", { title: addresses }, addresses) },
  { label: "Service", cell: ({ key }) => h("a", { href: serviceHref(key) }, qualifiedName(key)) },
];

const serviceOf = ({ key }) => `${key.namespace}/${key.service}`;
const keyOf = ({ key }) => `${key.namespace}/${key.service}/${key.id}`;

/** Returns a source with the selected instances, reduced to the fields that the services screen needs. */
export function followInstances(sources, selector) {
  return sources.watch("/v1/instances", selector, (instances, event) => {
    for (const { kind, instance, removed } of event.changes) {
      if (kind === "PUT") instances.set(keyOf(instance), reduce(instance));
      else instances.delete(keyOf({ key: removed }));
    }
  });
}

function reduce(instance) {
  const { key, status, weight, kept, tags, address } = instance;
  const all = endpoints(instance);
  const own = ["", address, ...all, ...tags, ""].join(" ").toLowerCase();
  const text = ` ${keyOf(instance)} ${key.id}${own}`.toLowerCase();
  return { key, status, weight, kept, tags, addresses: all.join(", "), own, text };
}

/**
 * Returns a view of the instances that match the search box, which is null if there are none. It takes the number of
 * all instances. Without a `source`, the first search opens one.
 */
export function instanceSearch(sources, selector, source) {
  const matches = remember(findMatches);
  const start = () => {
    source ??= followInstances(sources, selector);
    sources.redraw();
  };
  return (total) => {
    const query = param("q").trim().toLowerCase();
    if (!query) return null;
    if (!source && total <= UNASKED_MAX_INSTANCES) start();
    if (!source) return h("p.remark", h("button.button", { onclick: start }, `Search ${count(total, "instance")}`));
    if (!source.data) return loadingRows();
    const items = matches(source.data, query, param("namespace"), source.version);
    return items.length > 0 ? table({ name: "matches", columns: COLUMNS, items, keyOf }) : null;
  };
}

/** Leaves out instances that only match by their service's name. 10.0.0.1 finds itself before 10.0.0.12. */
function findMatches(instances, query, namespace) {
  const found = search([...instances.values()], ({ text }) => text);
  const byService = new Set(search(found, serviceOf));
  const isExact = ({ text }) => text.includes(` ${query} `);
  const byItself = new Set(search(found, ({ own }) => own));
  const isWanted = (it) => !byService.has(it) || byItself.has(it) || isExact(it);
  return found
    .filter((it) => (!namespace || it.key.namespace === namespace) && isWanted(it))
    .sort((a, b) => isExact(b) - isExact(a) || compareText(a.text, b.text));
}
