// Signing in with a token, and the screens for requests that the node refuses.
//
// The node decides what is allowed. The UI looks at the grants only to choose the links and buttons that it shows.

import { TOKEN_KEY, get, verifyToken } from "./api.js";
import { keyBytes, textBytes } from "./bytes.js";
import { h } from "./dom.js";
import { capitalize } from "./format.js";
import { unsaved } from "./key-store.js";
import {
  command, emptyState, heading, icon, keyHref, keysHref, loading, serviceHref, withDatacenter,
} from "./parts.js";

const CALLER_INTERVAL_MS = 5000;

let caller = { data: undefined };
let redraw = null;
let restart = null;
let signInError = "";

/** Starts to follow the name and the grants of the token in use. `onSignIn` must replace all sources. */
export function followCaller(sources, onSignIn) {
  restart = onSignIn;
  caller = sources.poll(CALLER_INTERVAL_MS, () => get("/v1/caller"));
  redraw = () => sources.redraw();
}

export function needsToken(cluster) {
  const isIgnored = Boolean(sessionStorage.getItem(TOKEN_KEY)) && caller.data?.token === "";
  return isIgnored || cluster.error?.reason === "TOKEN_INVALID" || cluster.isTokenUnconfirmed;
}

/** Returns true if the user has signed in with a token that may write a service. */
export function mayWrite({ namespace, service }) {
  return hasWriteGrant(({ services }) => services && covers(services, `${namespace}/${service}`));
}

/** Like `mayWrite`, for a key. Without an argument, any key will do. */
export function mayWriteKey(key) {
  return hasWriteGrant(({ keys }) => keys && (key === undefined || covers(textBytes(keys), keyBytes(key))));
}

function hasWriteGrant(applies) {
  const allows = (grant) => grant.role === "ADMIN" || (grant.role === "WRITE" && applies(grant));
  return Boolean(caller.data?.token) && caller.data.grants.some(allows);
}

function covers(pattern, name) {
  return pattern.endsWith("*") ? name.startsWith(pattern.slice(0, -1)) : pattern === name;
}

/** Tells a visitor without a token why a screen has no buttons. */
export function signInHint() {
  return caller.data?.token === "" && h("div.actions", h("a", { href: "#/sign-in" }, "Sign in to edit"));
}

/** Returns the token's name and a way to sign out, or else a way to sign in. */
export function account() {
  if (!sessionStorage.getItem(TOKEN_KEY)) return h("a.button.account", { href: "#/sign-in" }, "Sign in");
  return h("div.account",
    caller.data && h("span.token", { title: `Signed in with the token ${caller.data.token}` },
      icon("key"), h("span", caller.data.token)),
    h("button.button", { onclick: signOut }, "Sign out"));
}

/** Returns what to show in place of a screen whose data the node has refused, or null. */
export function refusalView(cluster, screen) {
  const { refusal } = screen.sources;
  if (cluster.isTokenUnconfirmed) {
    return signInView("Your token has expired, or this node doesn't know it",
      "Without a quorum, the node can't check whether the cluster has renewed it.");
  }
  if (needsToken(cluster) || refusal?.reason === "TOKEN_INVALID") {
    return sessionStorage.getItem(TOKEN_KEY)
      ? signInView("Your token is no longer valid", "It has expired, was revoked, or belongs to another cluster.")
      : signInView("This cluster requires a token", "Ask an administrator for one.");
  }
  if (!refusal || screen.isForEveryToken || screen.hasFilter?.()) return null;
  return /^\/?(services)?$/.test(screen.path) && !screen.datacenter ? startView() : notAllowedView();
}

// Signing in and out. Both start the page again, so that nothing remains of what the previous token could see.

let hashBeforeSignIn = "#/services";
addEventListener("hashchange", ({ oldURL }) => {
  if (oldURL && location.hash === "#/sign-in") hashBeforeSignIn = new URL(oldURL).hash || "#/services";
});

export function openSignIn() {
  const view = () => signInView("Use a token", "To change a service or a key, you need write access to it.",
    "--write '*' --write-keys '*'");
  return { title: "Sign in", view };
}

function signInView(title, text, grants = "--read '*' --read-keys '*'") {
  const input = { name: "token", type: "password", autocomplete: "off", required: "", placeholder: "roster_…" };
  return [
    heading({ title: "Sign in" }),
    h("div.card", emptyState("lock", title, text,
      h("form.inline-form", { onsubmit: signIn },
        h("input", { ...input, "aria-label": "Token" }),
        h("button.button.primary", "Sign in")),
      signInError && h("p.problem", { role: "alert", "data-tone": "down" }, signInError),
      h("p.footnote", "The token stays in this tab until you sign out or close the tab. To create a token:"),
      command(`roster auth token create NAME ${grants}`),
      sessionStorage.getItem(TOKEN_KEY) && h("button.button", { onclick: signOut }, "Forget the current token"))),
  ];
}

async function signIn(event) {
  event.preventDefault();
  const token = event.target.elements.token.value.trim();
  try {
    if (!/^[!-~]+$/.test(token)) throw new Error("tokens are ASCII without spaces, and usually start with roster_");
    await verifyToken(token);
  } catch (error) {
    signInError = `Failed to sign in: ${error.message}.`;
    return redraw();
  }
  sessionStorage.setItem(TOKEN_KEY, token);
  if (location.hash === "#/sign-in") history.replaceState(null, "", hashBeforeSignIn);
  signInError = "";
  restart();
}

function signOut() {
  if (unsaved.size > 0 && !confirm("Sign out, and discard your unsaved changes?")) return;
  unsaved.clear();
  sessionStorage.removeItem(TOKEN_KEY);
  location.reload();
}

// A screen that is beyond the token's grants

function notAllowedView() {
  return grantsView("Not allowed", (token) => `The token ${token} may not read this page`);
}

/** Replaces the front page for a token that may read no service. If it has one page to start on, opens that. */
function startView() {
  const keys = [...new Set(caller.data?.grants.map((grant) => grant.keys).filter(Boolean))];
  if (keys.length !== 1) return grantsView("Services", (token) => `The token ${token} may read a part of this cluster`);
  location.replace(keysPatternHref(keys[0]));
  return loading();
}

function grantsView(title, describe) {
  if (!caller.data) return [heading({ title }), loading()];
  const { token, grants } = caller.data;
  return [
    heading({ title }),
    h("div.card", emptyState("lock", describe(token), "This is what it has access to:",
      h("ul.grants", grants.map((grant) => grant.backups ? h("li", h("span.muted", "Save backups")) : h("li",
        h("span.muted", `${capitalize(grant.role)} ${grant.keys ? "keys" : "services"}`),
        link(grant.keys || grant.services || "*", grant.keys ? keysPatternHref(grant.keys) : servicesHref(grant.services))))),
      h("a.button", { href: "#/sign-in" }, "Use another token"))),
  ];
}

function keysPatternHref(pattern) {
  return pattern.endsWith("*") ? keysHref(pattern.slice(0, -1)) : keyHref(pattern);
}

function servicesHref(pattern = "*") {
  const [namespace, service] = pattern.split("/");
  if (pattern === "*") return "#/services";
  return service.endsWith("*") ? withDatacenter(`#/services/${namespace}`) : serviceHref({ namespace, service });
}

function link(pattern, href) {
  return h("a", { href }, h("code", pattern));
}
