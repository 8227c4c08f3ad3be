// The building blocks that the screens share. Each is a function from data to a description of elements (see dom.js).

import { TOKEN_KEY } from "./api.js";
import { currentRoute, h, param, setParam } from "./dom.js";
import { ago, capitalize, dateTime, duration, number, seconds } from "./format.js";

/** The most rows that a table draws. Beyond this, updates become slow, and nobody scrolls that far. */
export const MAX_ROWS = 1000;
/** The statuses of an instance. In lower case, they are also the tones that select a colour and shape in style.css. */
export const STATUSES = ["UP", "STARTING", "DRAINING", "DOWN"];
/** Clients renew after a third of the TTL, so a lease with less than this share left has missed a renewal. */
const LATE_BELOW = 0.6;
const TAGS_IN_ROW = 2;
const ROW_MAX_AGE_MS = 10_000;
const COPIED_NOTICE_MS = 1500;

const ICONS = {
  alert: "M8 2 1.5 13.5h13zM8 6.5v3M8 11.5v.01",
  check: "m3 8.5 3.5 3.5L13 4.5",
  chevron: "m4.5 6.5 3.5 3.5 3.5-3.5",
  copy: "M6 6h7.5v7.5H6zM10 3.5v-1H2.5V10h1",
  folder: "M2 3.5h4L7.5 5.5H14v7.5H2z",
  key: "M5.25 8a2.75 2.75 0 1 0 0 5.5 2.75 2.75 0 0 0 0-5.5zM7.25 8.75 13 3M11 5l2 2",
  list: "M6 4h8M6 8h8M6 12h5M2.5 4h.01M2.5 8h.01M2.5 12h.01",
  lock: "M3.5 7h9v6.5h-9zM5.5 7V5a2.5 2.5 0 0 1 5 0v2",
  search: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9zM10.5 10.5l3 3",
  theme: "M13.5 9.5a5.75 5.75 0 1 1-7-7 5 5 0 0 0 7 7z",
};

export function icon(name) {
  return h(`svg.icon.icon-${name}`, { viewBox: "0 0 16 16", "aria-hidden": "true" }, h("path", { d: ICONS[name] }));
}

// Links. Unlike keys, valid names contain nothing that needs escaping.

export const serviceHref = ({ namespace, service }) => withDatacenter(`#/services/${namespace}/${service}`);
export const instanceHref = ({ namespace, service, id }) => withDatacenter(`#/services/${namespace}/${service}/${id}`);
export const leaseHref = (id) => `#/leases/${id}`;
export const keyHref = (key) => `#/keys/${escapeKey(key)}`;
export const keysHref = (prefix) => `#/keys?q=${escapeKey(prefix)}`;
export const lockHref = (name) => `#/locks/${escapeKey(name)}`;

/** Keeps a link in the remote datacenter that the screen shows, if any. */
export function withDatacenter(href) {
  const name = param("dc");
  return name ? `${href}${href.includes("?") ? "&" : "?"}dc=${encodeURIComponent(name)}` : href;
}

function escapeKey(key) {
  return encodeURIComponent(key).replaceAll("%2F", "/");
}

/** Returns the link that represents a row. The arrow keys move between these links. */
export function rowLink(href, text) {
  return h("a.row-link", { href, title: text }, text);
}

// Layout

/** Returns the heading of a screen. `trail` lists the screens above it as `[text, href]`. */
export function heading({ trail = [], title, badge, summary, actions }) {
  const links = trail.map(([text, href]) => h("a", { href }, text));
  return h("div.heading",
    links.length > 0 && h("nav.trail", { "aria-label": "Breadcrumb" }, links),
    h("div.title", h("h1", title), badge, actions),
    summary && h("p", summary));
}

export function card(title, ...content) {
  return h("section.card", h("h2", title), content);
}

/** Returns a row of key figures. Each is `{ label, value, note, tone }`. */
export function figures(...items) {
  return h("dl.figures", items.map(({ label, value, note, tone }) =>
    h("div", { "data-tone": tone }, h("dt", label), h("dd.value", value), h("dd.note", note))));
}

/** Returns a list of `[name, value]` pairs. */
export function facts(pairs) {
  return h("dl.facts", pairs.map(([name, value]) => h("div", h("dt", name), h("dd", orDash(value)))));
}

export function orDash(value) {
  return value || h("span.muted", "–");
}

// Status

/** Returns a word with a coloured shape, so that nobody has to rely on the colour. */
export function status(tone, word) {
  return h("span.status", { "data-tone": tone }, word);
}

/** Returns the tone of an instance's status. The API asks clients to treat an unknown status as DOWN. */
export function toneOf(instance) {
  return STATUSES.includes(instance.status) ? instance.status.toLowerCase() : "down";
}

export function instanceStatus(instance) {
  return status(toneOf(instance), capitalize(String(instance.status)));
}

/** Returns a bar with one segment for each status in `{ up, starting, draining, down }`. */
export function statusBar(counts) {
  const tones = STATUSES.map((name) => name.toLowerCase()).filter((tone) => counts[tone] > 0);
  return h("span.bar", { role: "img", "aria-label": tones.map((tone) => `${counts[tone]} ${tone}`).join(", ") },
    tones.map((tone) => h("span", { key: tone, "data-tone": tone, "--share": counts[tone] })));
}

function shareLeft(lease) {
  return Math.min(1, seconds(lease.remaining) / seconds(lease.ttl));
}

export function isLate(lease) {
  return shareLeft(lease) < LATE_BELOW;
}

export function leaseStatus(lease) {
  return isLate(lease) ? status("draining", "Late") : status("up", "On time");
}

/** Returns the time until a lease expires, as a bar and as text. */
export function leaseMeter(lease) {
  return h("span.meter", { "data-tone": isLate(lease) ? "draining" : "up" },
    h("span.track", h("span", { "--share": shareLeft(lease).toFixed(3) })),
    h("span", duration(seconds(lease.remaining))));
}

export function tags(names) {
  return names.length > 0 && h("span.tags", names.map((name) => h("span.tag", name)));
}

/** Returns the tags for a table row: the first few, and the number of the others. */
export function rowTags(names) {
  const others = names.slice(TAGS_IN_ROW);
  return [
    names.slice(0, TAGS_IN_ROW).map((name) => h("span.tag.row-tag", { title: name }, name)),
    others.length > 0 && h("span.tag.more", { title: others.join(", ") }, `+${others.length}`),
  ];
}

export function time(timestamp) {
  return h("time", { datetime: timestamp, title: timestamp }, ago(timestamp));
}

export function exactTime(timestamp) {
  return h("time", { datetime: timestamp, title: timestamp }, dateTime(timestamp));
}

/** Describes the end of a lost service's last instance: "failed 5 min ago: exit status 1". */
export function lossPhrase({ kind, time: timestamp, failure }) {
  return [kind === "EXPIRED" ? "expired " : "failed ", time(timestamp), failure && `: ${failure}`];
}

// Searching and filtering

export function searchBox(label) {
  const oninput = (event) => setParam("q", event.target.value);
  const props = { id: "search", type: "search", autocomplete: "off", spellcheck: "false" };
  return h("div.search",
    icon("search"),
    h("input", { ...props, "aria-label": label, placeholder: label, value: param("q"), oninput }),
    h("kbd", { "aria-hidden": "true" }, "/"));
}

/** Returns the items whose `textOf(item)` contains every word in the search box. */
export function search(items, textOf) {
  const words = param("q").toLowerCase().split(/\s+/).filter(Boolean);
  if (words.length === 0) return items;
  return items.filter((item) => {
    const text = textOf(item).toLowerCase();
    return words.every((word) => text.includes(word));
  });
}

/** Returns buttons that set the route parameter `name`. Each option is `{ value, label }`, and may have a `total`. */
export function filter(name, description, options) {
  return h("div.filter", { role: "group", "aria-label": description }, options.map(({ value, label, total }) =>
    h("button", { "aria-pressed": String(param(name) === value), onclick: () => setParam(name, value) },
      label, total && [" ", h("span.total", total)])));
}

// Tables

/** The row of each item. Items are replaced rather than modified, so only the rows of new items need any work. */
let rows = new WeakMap();
// Cells show ages.
setInterval(() => {
  rows = new WeakMap();
}, ROW_MAX_AGE_MS);

/**
 * Returns a table of the first MAX_ROWS items. A column is `{ label, cell, numeric }`, where `cell(item)` returns its
 * content and depends only on the item. `name` selects the column widths in style.css.
 */
export function table({ name, columns, items, keyOf }) {
  const row = (item) => {
    if (!rows.has(item)) rows.set(item, h("tr", { key: keyOf(item), onclick: openRow }, cells(columns, item)));
    return rows.get(item);
  };
  return [
    items.length > MAX_ROWS &&
      notice(`Showing the first ${number(MAX_ROWS)} of ${number(items.length)} ${name}. Search to narrow the list.`),
    h(`table.${name}`, { "aria-label": capitalize(name) },
      h("thead", h("tr", columns.map(({ label, numeric }) => h(numeric ? "th.numeric" : "th", label)))),
      h("tbody", items.slice(0, MAX_ROWS).map(row))),
  ];
}

function cells(columns, item) {
  return columns.map(({ label, cell, numeric }) =>
    h(numeric ? "td.numeric" : "td", { "data-label": label }, cell(item)));
}

/** Opens a row on a click anywhere in it, unless the user clicked another link or a button, or selected text. */
function openRow(event) {
  if (event.target.closest("a, button") || !getSelection().isCollapsed) return;
  event.currentTarget.querySelector(".row-link").click();
}

export function notice(text) {
  return h("p.notice", text);
}

/** The token of the page before each page that the user could reach. */
const previousPages = new Map();

/** Returns the links of a list that the node pages. `next` is the token of the next page, if there is one. */
export function pager(next) {
  const { path, params } = currentRoute();
  const [page, previous] = [param("page"), previousPages.get(param("page"))];
  if (!page && !next) return null;
  // The previous page stays on the screen until this one has loaded.
  if (!previousPages.has(next)) previousPages.set(next, page);
  const link = (text, token) => {
    if (token) params.set("page", token);
    else params.delete("page");
    return h("a", { href: `#${path}?${params}` }, text);
  };
  return h("p.notice.pager",
    h("span", next ? "There are more pages. Enter a prefix to narrow the list." : "This is the last page."),
    page && link("First page", ""), page && previous && link("Previous page", previous), next && link("Next page", next));
}

// States without data

export function loading() {
  return h("div.card.list", loadingRows());
}

export function loadingRows() {
  return h("div.loading", { role: "status" },
    h("span.visually-hidden", "Loading"),
    Array.from({ length: 6 }, () => h("div")));
}

export function emptyState(iconName, title, text, ...actions) {
  return h("div.empty", h("span.emblem", icon(iconName)), h("h2", title), h("p", text), actions);
}

/** Returns the state of a list whose search and filters exclude everything. */
export function noMatches(noun) {
  const clear = () => ["q", "status", "namespace"].forEach((name) => setParam(name, ""));
  return emptyState("search", `No matching ${noun}`, "Try fewer words or another filter.",
    h("button.button", { onclick: clear }, "Clear search and filters"));
}

/** Returns the state of a list in which nothing has the prefix in the search box. */
export function noSuchPrefix(noun) {
  return emptyState("search", `No matching ${noun}`, "The filter is a prefix, and is case-sensitive.",
    h("button.button", { onclick: () => setParam("q", "") }, "Clear the filter"));
}

export function refusedPrefix() {
  return emptyState("lock", "Your token may not read this prefix", "Enter a longer one.");
}

/** Returns a command with a button that copies it. */
export function command(text) {
  return h("div.command",
    h("code", text),
    h("button.icon-button", { "aria-label": `Copy ${text}`, title: "Copy", onclick: copyCommand },
      icon("copy"), icon("check")));
}

/** Copies through the selection, because `navigator.clipboard` doesn't exist on plain HTTP pages of other hosts. */
function copyCommand({ currentTarget: button }) {
  getSelection().selectAllChildren(button.previousSibling);
  if (!document.execCommand("copy")) return;
  getSelection().removeAllRanges();
  button.classList.add("copied");
  setTimeout(() => button.classList.remove("copied"), COPIED_NOTICE_MS);
}

/** Returns a command that registers an example instance on this node. */
export function registerCommand({ namespace, service }) {
  const query = namespace === "default" ? "ttl=60s" : `namespace=${namespace}&ttl=60s`;
  const body = '{"address": "127.0.0.1", "ports": [{"number": 8080}]}';
  const token = sessionStorage.getItem(TOKEN_KEY) ? ' --oauth2-bearer "$ROSTER_TOKEN"' : "";
  return command(`curl -X PUT '${location.origin}/v1/services/${service}/a?${query}'${token} \\\n  -d '${body}'`);
}
