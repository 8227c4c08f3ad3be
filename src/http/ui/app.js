// The entry point: chooses the screen for the URL, draws the frame around it, and handles the keyboard.
//
// A screen is a function `open(sources, ...names)`, where the names come from the URL. It creates its sources of data
// (see api.js) and returns `{ title, view }`. Whenever any data changes, the whole page is described again, and dom.js
// applies the difference.

import { alarmNotice } from "./alarms.js";
import { Sources } from "./api.js";
import { account, followCaller, needsToken, openSignIn, refusalView } from "./access.js";
import { openChanges } from "./changes.js";
import { followCluster, nodeList, openCluster, warning } from "./cluster.js";
import { followDatacenters, inDatacenter, mirrorState } from "./datacenters.js";
import { currentRoute, escapeBidiControls, h, param, renderer, setParam } from "./dom.js";
import { number } from "./format.js";
import { openInstance, openRemoteInstance } from "./instance.js";
import { failedSaves, openNewKey } from "./key-editor.js";
import { openKey } from "./key.js";
import { openKeys } from "./keys.js";
import { openLease, openLeases } from "./leases.js";
import { openLock, openLocks } from "./locks.js";
import { emptyState, heading, icon } from "./parts.js";
import { openRemoteService, openService } from "./service.js";
import { openRemoteServices, openServices } from "./services.js";
import { openUndo } from "./undo.js";

/**
 * The patterns admit only the characters of valid names, so a crafted link can't alter a command that we show. Keys may
 * be any text, and therefore appear in no command.
 */
const ROUTES = [
  [/^(?:\/|\/services)?$/, inDatacenter(openServices, openRemoteServices)],
  [/^\/services\/([\w.-]+)$/, inDatacenter(openServices, openRemoteServices)],
  [/^\/services\/([\w.-]+)\/([\w.-]+)$/, inDatacenter(openService, openRemoteService)],
  [/^\/services\/([\w.-]+)\/([\w.-]+)\/([\w.:-]+)$/, inDatacenter(openInstance, openRemoteInstance)],
  [/^\/changes$/, openChanges],
  [/^\/changes\/undo\/(\d{1,18})$/, openUndo],
  [/^\/keys$/, openKeys],
  [/^\/keys\/(.+)$/, withDecodedName(openKey)],
  [/^\/new-key$/, openNewKey],
  [/^\/locks$/, openLocks],
  [/^\/locks\/(.+)$/, withDecodedName(openLock)],
  [/^\/cluster$/, openCluster],
  [/^\/leases$/, openLeases],
  [/^\/leases\/(\d+)$/, openLease],
  [/^\/sign-in$/, openSignIn],
  [/^/, openNotFound],
];
const SECTIONS = {
  services: "Services", changes: "Changes", keys: "Keys", locks: "Locks", leases: "Leases", cluster: "Cluster",
};
const KEYS = {
  "/": focusSearch,
  ArrowDown: () => moveFocus(1),
  ArrowUp: () => moveFocus(-1),
  Enter: openFirstRow,
  Escape: goBack,
};
const THEME_KEY = "roster-theme";

const render = renderer(document.getElementById("app"));
let [frameSources, clusterState, screen] = [null, null, null];
let isDrawScheduled = false;

/** Forgets all data, and loads it with the current token. */
function start() {
  frameSources?.close();
  screen?.sources.close();
  [frameSources, screen] = [new Sources(scheduleDraw), null];
  clusterState = followCluster(frameSources);
  followCaller(frameSources, start);
  followDatacenters(frameSources);
  navigate();
}

// Routing

function navigate() {
  const { path: typed } = currentRoute();
  // Only the names of keys and locks may end in a slash.
  const path = /^\/(keys|locks)\/./.test(typed) ? typed : typed.replace(/(?<=.)\/$/, "").replace(/%3A/gi, ":");
  const datacenter = param("dc");
  if (path === screen?.path && datacenter === screen.datacenter) return draw();
  screen?.sources.close();
  const [pattern, open] = ROUTES.find(([pattern]) => pattern.test(path));
  const sources = new Sources(scheduleDraw);
  const isFirstScreen = !screen;
  screen = { path, datacenter, sources, ...open(sources, ...path.match(pattern).slice(1)) };
  document.title = escapeBidiControls(`${screen.title} · Roster`);
  draw();
  if (isFirstScreen) return;
  document.querySelector("main").focus();
  scrollTo(0, 0);
  screen.scrollTop = history.state?.scrollTop;
}

function withDecodedName(open) {
  return (sources, name) => {
    try {
      return open(sources, decodeURIComponent(name));
    } catch (error) {
      if (error instanceof URIError) return openNotFound();
      throw error;
    }
  };
}

function openNotFound() {
  const view = () => [
    heading({ title: "Page not found" }),
    h("div.card", emptyState("search", "There is nothing at this address", "Check the link for typos.",
      h("a.button", { href: "#/services" }, "Show all services"))),
  ];
  return { title: "Page not found", view };
}

// The frame

function scheduleDraw() {
  if (isDrawScheduled) return;
  isDrawScheduled = true;
  requestAnimationFrame(() => {
    isDrawScheduled = false;
    draw();
  });
}

function draw() {
  const cluster = clusterState();
  const failed = mirrorState() !== "EXPIRED" && screen.sources.failed;
  const isOutdated = Boolean(cluster.error || failed) || !cluster.hasQuorum || mirrorState() !== "CURRENT";
  render(
    h("header", topBar(cluster), warning(cluster, failed),
      alarmNotice(cluster, screen.path === "/cluster")),
    h("main", { key: screen.path, tabindex: -1, "data-outdated": isOutdated && "" },
      failedSaves(), refusalView(cluster, screen) ?? screen.view(cluster)),
    footer(cluster));
  // The browser would restore the position before the list has loaded.
  if (screen.scrollTop && document.documentElement.scrollHeight - innerHeight >= screen.scrollTop) {
    scrollTo(0, screen.scrollTop);
    screen.scrollTop = 0;
  }
}

function topBar(cluster) {
  const current = screen.section || screen.path.split("/")[1] || "services";
  return h("div.top-bar",
    h("a.brand", { href: "#/services" }, h("img", { src: "icon.svg", alt: "", width: 26, height: 26 }), "Roster"),
    h("nav", { "aria-label": "Sections" }, Object.entries(SECTIONS).map(([section, label]) =>
      h("a", { href: `#/${section}`, "aria-current": section === current && "page" }, label))),
    !needsToken(cluster) && [nodeList(cluster), account()],
    h("button.icon-button", { "aria-label": "Switch between light and dark", onclick: switchTheme }, icon("theme")));
}

function footer({ node }) {
  const hint = (keys, action) => h("span", keys.map((key) => h("kbd", key)), action);
  return h("footer",
    h("p.shortcuts",
      hint(["/"], "Search"), hint(["↑", "↓"], "Select"), hint(["Enter"], "Open"), hint(["Esc"], "Back")),
    node && h("p", `Roster ${node.version} on ${node.header.node} · revision ${number(node.header.revision)}`));
}

// The theme follows the system's, unless the user has chosen the other one.

function switchTheme() {
  const other = matchMedia("(prefers-color-scheme: dark)").matches ? "light" : "dark";
  if (localStorage.getItem(THEME_KEY) === other) localStorage.removeItem(THEME_KEY);
  else localStorage.setItem(THEME_KEY, other);
  applyTheme();
}

function applyTheme() {
  document.documentElement.style.colorScheme = localStorage.getItem(THEME_KEY) ?? "";
}

// The keyboard. Each action returns true if it has handled the key.

const searchInput = () => document.getElementById("search");
const isSearching = () => document.activeElement === searchInput();

function handleKey(event) {
  if (event.ctrlKey || event.metaKey || event.altKey || event.isComposing || event.target.matches("select")) return;
  // Esc must not discard what the user has typed.
  if (document.querySelector(event.key === "Escape" ? ".editor[data-typed]" : ".editor")) return;
  if (event.target.matches(".fields input")) return;
  if (event.key.startsWith("Arrow") && event.target.matches(".listing")) return;
  if (KEYS[event.key]?.()) event.preventDefault();
}

function focusSearch() {
  if (!searchInput() || isSearching()) return false;
  searchInput().focus();
  searchInput().select();
  return true;
}

function moveFocus(step) {
  const links = [...document.querySelectorAll(".row-link")];
  const index = links.indexOf(document.activeElement);
  if (index === 0 && step < 0) return focusSearch();
  links[index + step]?.focus();
  return index + step in links;
}

function openFirstRow() {
  if (!isSearching()) return false;
  // The rows may still be those of the previous filter.
  if (document.querySelector("[aria-busy]")) requestAnimationFrame(openFirstRow);
  else document.querySelector(".row-link, .notice:not(.pager) a")?.click();
  return true;
}

/** Cancels a question, or else clears the search, or else leaves the search box, or else goes up one screen. */
function goBack() {
  const buttons = document.querySelectorAll(":is(.warning.inset, .editor) .button");
  const cancel = [...buttons].find((it) => it.textContent === "Cancel");
  if (cancel) cancel.click();
  else if (param("q")) setParam("q", "");
  else if (isSearching()) searchInput().blur();
  else document.querySelector(".trail a:last-child")?.click();
  return true;
}

addEventListener("hashchange", navigate);
addEventListener("click", ({ target }) => target.closest("a") && history.replaceState({ scrollTop: Math.floor(scrollY) }, ""));
addEventListener("keydown", handleKey);
start();
applyTheme();
