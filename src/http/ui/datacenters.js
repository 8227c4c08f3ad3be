// Switches the screens of services to the node's mirror of a remote datacenter, which the route parameter `dc` names.

import { get } from "./api.js";
import { currentRoute, h, param } from "./dom.js";
import { capitalize, duration, seconds } from "./format.js";
import { emptyState, heading, icon, loading, status } from "./parts.js";

const INTERVAL_MS = 1000;
export const MIRROR_TONES = { LOADING: "starting", CURRENT: "up", STALE: "draining", EXPIRED: "down" };

let datacenters = { data: undefined };

/** Only a restart gives a node remotes, so one that has none is asked once. */
export function followDatacenters(sources) {
  const load = (previous) => previous?.remotes.length === 0 ? previous : get("/v1/datacenters");
  datacenters = sources.poll(INTERVAL_MS, load);
}

/** Returns a screen that is local unless the route names a remote. `openRemote` gets that before the route's names. */
export function inDatacenter(openLocal, openRemote) {
  return (sources, ...names) => {
    const name = param("dc");
    if (!name) return openLocal(sources, ...names);
    let screen = null;
    const view = () => {
      if (!datacenters.data) return [heading({ title: name }), loading()];
      const remote = datacenters.data.remotes.find((it) => it.name === name);
      if (!remote) return unknownRemote(name);
      if (mirrorState() === "EXPIRED") return [mirrorNote(remote), expiredMirror(name)];
      screen ??= openRemote(sources, remote, ...names);
      return [mirrorNote(remote), screen.view()];
    };
    return { title: `${names.at(-1) ?? "Services"} in ${name}`, view };
  };
}

/** Returns the state of the mirror that the route names. The local datacenter is always current. */
export function mirrorState() {
  if (!param("dc")) return "CURRENT";
  return datacenters.error ? "UNKNOWN" : datacenters.data?.remotes.find((it) => it.name === param("dc"))?.state;
}

/** Returns the parameters that select a mirror's instances, because a selector must not exceed the import. */
export function mirrorSelector({ name: dc, importedServices }, scope) {
  if (importedServices === "*") return scope ? { dc, namespace: scope } : { dc, "all-namespaces": true };
  const [service, imported = "default"] = importedServices.split("/").reverse();
  const selector = { dc, namespace: scope ?? imported };
  if (service === "*") return selector;
  return service.endsWith("*") ? { ...selector, prefix: service.slice(0, -1) } : { ...selector, service };
}

export function datacenterPicker() {
  const { local, remotes = [] } = datacenters.data ?? {};
  const onchange = ({ target }) => {
    const { path, params } = currentRoute();
    if (target.value) params.set("dc", target.value);
    else params.delete("dc");
    location.hash = params.size > 0 ? `${path}?${params}` : path;
  };
  return remotes.length > 0 && h("div.select",
    h("select", { "aria-label": "Datacenter", value: param("dc"), onchange },
      h("option", { value: "" }, `${local} (local)`),
      remotes.map(({ name }) => h("option", { key: name, value: name }, name))),
    icon("chevron"));
}

function mirrorNote({ name, age, importedServices }) {
  const word = String(mirrorState());
  return h("p.mirror.muted",
    status(MIRROR_TONES[word] ?? "unknown", capitalize(word)),
    ` · A read-only mirror of ${importedServices === "*" ? name : `${importedServices} in ${name}`}`,
    !datacenters.error && age && `, about ${duration(Math.ceil(seconds(age)))} old`,
    ". It has no history, and no lost services.");
}

function expiredMirror(name) {
  return [
    heading({ title: name, actions: h("div.actions", datacenterPicker()) }),
    h("div.card", emptyState("alert", "The mirror has expired", "The node no longer answers from it.")),
  ];
}

function unknownRemote(name) {
  return [
    heading({ title: "Unknown datacenter" }),
    h("div.card", emptyState("search", `This node has no mirror of ${name}`, `It is in ${datacenters.data.local}.`,
      h("a.button", { href: `#${currentRoute().path}` }, "Show the local datacenter"))),
  ];
}
