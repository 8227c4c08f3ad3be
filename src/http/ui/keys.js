// The keys screen: the stored keys with a prefix, in folders or as one list. The node filters and pages them.

import { mayWriteKey, signInHint } from "./access.js";
import { get, getPage } from "./api.js";
import { currentRoute, h, param } from "./dom.js";
import { compareText, count, number, withVisibleSpaces } from "./format.js";
import {
  command, emptyState, filter, heading, icon, keyHref, keysHref, loadingRows, noSuchPrefix, pager, refusedPrefix,
  rowLink, searchBox, table,
} from "./parts.js";
import { preview } from "./value.js";

const INTERVAL_MS = 1000;
const MAX_TRAIL_FOLDERS = 8;

const COLUMNS = [
  { label: "Key", cell: nameCell },
  { label: "Value", cell: (item) => item.prefix ? h("span.muted", count(item.keys, "key")) : preview(item.value) },
  { label: "Version", cell: (item) => item.version && number(item.version), numeric: true },
  { label: "Revision", cell: (item) => item.modRevision && number(item.modRevision), numeric: true },
];

export function openKeys(sources) {
  const list = sources.pollRoute(INTERVAL_MS, loadKeys);
  return { title: "Keys", hasFilter: () => list.data, view: () => view(list.data, sources.refusal) };
}

async function loadKeys(previous) {
  const [query, prefix, page] = [String(currentRoute().params), param("q"), param("page")];
  const folders = param("view") !== "flat";
  // A list may take the node many reads, so it is only loaded again if something has changed.
  if (previous?.query === query && previous.revision === (await get("/v1/node")).header.revision) return previous;
  const list = await getPage("/v1/keys", { prefix, folders }, page);
  const parent = folders ? prefix.slice(0, prefix.lastIndexOf("/") + 1) : "";
  const items = [...list.folders, ...list.keys]
    .map((item) => ({ ...item, name: withVisibleSpaces(nameOf(item).slice(parent.length) || nameOf(item)) }))
    .sort((a, b) => compareText(nameOf(a), nameOf(b)));
  return { query, prefix, items, revision: list.revision, total: list.total, next: list.next };
}

const nameOf = (item) => item.prefix ?? item.key;

/** Returns the links to the folders above a key or prefix. */
export function keyTrail(key) {
  const folders = [...key.slice(0, -1).matchAll(/(?:^\/)?[^/]*\//g)].slice(-MAX_TRAIL_FOLDERS);
  const link = ({ 0: part, index }) => [part.slice(0, -1) || "/", keysHref(key.slice(0, index + part.length))];
  return [["Keys", "#/keys"], ...folders.map(link)];
}

function view(list, refusal) {
  const prefix = param("q");
  const title = { title: "Keys", actions: mayWriteKey() ? newKeyButton(prefix) : signInHint() };
  if (list?.total === 0 && !list.prefix && !prefix) return [heading(title), h("div.card", noKeys())];
  return [
    heading({ ...title, summary: !refusal && summary(list) }),
    h("div.card.list", { "aria-busy": !refusal && list?.prefix !== prefix && "true" },
      h("div.toolbar", searchBox("Filter by prefix"), filter("view", "View", [
        { value: "", label: "Folders" },
        { value: "flat", label: "All keys" },
      ])),
      refusal ? refusedPrefix() : list ? keyTable(list) : loadingRows()),
  ];
}

function newKeyButton(prefix) {
  return h("div.actions", h("a.button", { href: `#/new-key?${new URLSearchParams({ prefix })}` }, "New key"));
}

function summary(list) {
  if (!list) return "Loading…";
  if (!list.prefix) return count(list.total, "key");
  const [, parentHref] = keyTrail(list.prefix).at(-1);
  return [`${count(list.total, "key")} with this prefix · `, h("a", { href: parentHref }, "Up one folder")];
}

function keyTable({ items, next }) {
  return [
    pager(next),
    items.length > 0 ? table({ name: "keys", columns: COLUMNS, items, keyOf: nameOf }) : noSuchPrefix("keys"),
  ];
}

function nameCell(item) {
  if (item.prefix) return [icon("folder"), rowLink(keysHref(item.prefix), item.name)];
  return [icon("key"), rowLink(keyHref(item.key), item.name), item.leaseId !== "0" && h("span.tag", "leased")];
}

function noKeys() {
  return emptyState("key", "No keys yet", "Create one with any etcd client, and it will appear here.",
    command(`etcdctl --endpoints=${location.origin} put config/greeting hello`));
}
