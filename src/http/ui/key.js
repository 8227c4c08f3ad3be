// The screen of one key: its value, its lease, its versions, and the difference between two of them.
//
// The route parameter `to` is the revision of the selected version, by default the newest. `from` is the revision that
// it is compared with, by default the one before it.

import { apiPath, find, get, getSlowly } from "./api.js";
import { h, param, setParam } from "./dom.js";
import { byteSize, number } from "./format.js";
import { keyTrail } from "./keys.js";
import {
  card, emptyState, facts, heading, icon, keyHref, leaseHref, leaseMeter, leaseStatus, loading, status,
} from "./parts.js";
import { diffView, valueView } from "./value.js";

const INTERVAL_MS = 1000;
/** The number of versions that are listed at first, and after each click on "Show older versions". */
const VERSION_COUNTS = [10, 50, 250, 1000];

export function openKey(sources, key) {
  const details = sources.pollRoute(INTERVAL_MS, (previous) => loadDetails(key, previous));
  return { title: key, view: () => view(key, details.data) };
}

async function loadDetails(key, previous) {
  const { revision, current } = await get("/v1/key", { key, stale: true });
  const wanted = VERSION_COUNTS.find((count) => String(count) === param("versions")) ?? VERSION_COUNTS[0];
  // A missing key may have been created and deleted since the last poll, so reload its history at each new revision.
  const stamp = `${wanted} ${current?.modRevision ?? `missing at ${revision}`}`;
  const [history, to, from, lease] = await Promise.all([
    stamp === previous?.stamp ? previous.history : loadHistory(key, wanted),
    loadSelection(key, param("to"), previous?.to),
    loadSelection(key, param("from"), previous?.from),
    current && current.leaseId !== "0" && find(apiPath("leases", current.leaseId), { stale: true }),
  ]);
  return { stamp, current, history, to, from, lease: lease?.lease };
}

function loadVersions(key, params) {
  return getSlowly("/v1/key/versions", { key, stale: true, ...params });
}

/** Returns the newest versions. Large values make pages short, so it may take several. */
async function loadHistory(key, wanted) {
  let page = await loadVersions(key, { "page-size": wanted });
  const { versions } = page;
  while (page.nextPageToken && versions.length < wanted) {
    page = await loadVersions(key, { "page-size": wanted - versions.length, "page-token": page.nextPageToken });
    versions.push(...page.versions);
  }
  return { versions, wanted, hasMore: Boolean(page.nextPageToken), firstRevision: Number(page.firstRevision) };
}

/** Returns the version at a revision and the one before it. They stay selected while newer versions arrive. */
async function loadSelection(key, revision, previous) {
  if (!/^\d{1,18}$/.test(revision)) return null;
  if (previous?.revision === revision) return previous;
  return { revision, versions: (await loadVersions(key, { revision, "page-size": 2 })).versions };
}

const isDeletion = (version) => version.version === "0";
const nameOf = (version) => isDeletion(version) ? "Deleted" : `Version ${number(version.version)}`;
const labelOf = (version) => `${nameOf(version)} · revision ${number(version.modRevision)}`;

function view(key, details) {
  const title = { trail: keyTrail(key), title: key };
  if (!details) return [heading(title), loading()];
  const { current, history, to, from, lease } = details;
  if (history.versions.length === 0) {
    const text = "It never existed, or its deletion is no longer in this node's history.";
    return [heading(title), h("div.card", emptyState("key", "This key doesn't exist", text))];
  }
  const [selected, predecessor] = (to ?? history).versions;
  const base = from ? from.versions[0] : predecessor;
  const unknown = [to, from].find((selection) => selection?.versions.length === 0);
  return [
    heading({ ...title, badge: !current && status("unknown", "Deleted") }),
    h("div.columns",
      h("div.stack", unknown
        ? unknownRevision(key, unknown.revision)
        : [valueCard(key, selected, history), base && changesCard(base, selected, history)]),
      h("div.stack", current && factsCard(current, lease), card("History", versionList(key, history, selected)))),
  ];
}

function unknownRevision(key, revision) {
  return h("div.card", emptyState("search", `No version at revision ${number(revision)}`,
    "The key didn't exist yet, or this node's history no longer has that revision.",
    h("a.button", { href: keyHref(key) }, "Show the newest version")));
}

function valueCard(key, version, history) {
  const isNewest = version.modRevision === history.versions[0].modRevision;
  return h("section.card.list",
    h("div.toolbar.caption",
      h("h2", isNewest ? "Value" : "Earlier value"),
      h("p.muted", labelOf(version), !isNewest && [" · ", h("a", { href: keyHref(key) }, "Show the newest")])),
    version.value ? valueView(version.value) : h("p.remark", "The key was deleted, or its lease ended."));
}

function changesCard(base, selected, history) {
  const versions = new Map([...history.versions, base, selected].map((version) => [version.modRevision, version]));
  const options = [...versions.values()].sort((a, b) => b.modRevision - a.modRevision);
  const select = (name) => (event) => setParam(name, event.target.value);
  const picker = (name, version) => h("div.select",
    h("span.muted", { "aria-hidden": "true" }, name),
    h("select", { "aria-label": `Compare ${name}`, value: version.modRevision, onchange: select(name) },
      options.map((option) => h("option", { key: option.modRevision, value: option.modRevision }, labelOf(option)))),
    icon("chevron"));
  return h("section.card.list",
    h("div.toolbar.caption",
      h("h2", "Changes"),
      h("div.pickers", picker("from", base), picker("to", selected))),
    diffView(base.value, selected.value));
}

function factsCard(current, lease) {
  const hasLease = current.leaseId !== "0";
  return card("Key", facts([
    ["Size", byteSize(current.value.size)],
    ["Created", `revision ${number(current.createRevision)}`],
    ["Changed", `revision ${number(current.modRevision)}`],
    ["Lease", hasLease ? h("a", { href: leaseHref(current.leaseId) }, current.leaseId) : "None"],
    ...(lease ? [["Renewal", leaseStatus(lease)], ["Expires in", leaseMeter(lease)]] : []),
  ]));
}

function versionList(key, { versions, wanted, hasMore, firstRevision }, selected) {
  const more = VERSION_COUNTS.find((count) => count > wanted);
  const entry = (version) => {
    const { modRevision, value } = version;
    const href = `${keyHref(key)}?to=${modRevision}${wanted > VERSION_COUNTS[0] ? `&versions=${wanted}` : ""}`;
    const tone = isDeletion(version) ? "down" : version.version === "1" ? "up" : "starting";
    return h("li", { key: modRevision, "data-tone": tone },
      h("a.row-link", { href, "aria-current": modRevision === selected?.modRevision && "true" }, nameOf(version)),
      h("p.footnote", version.version === "1" && "created · ", value && `${byteSize(value.size)} · `,
        `revision ${number(modRevision)}`));
  };
  return [
    h("ol.timeline", versions.map(entry)),
    hasMore && (more
      ? h("button.button", { onclick: () => setParam("versions", String(more)) }, "Show older versions")
      : h("p.footnote", "Older versions aren't shown.")),
    !hasMore && firstRevision > 1 &&
      h("p.footnote", `This node's history begins at revision ${number(firstRevision)}.`),
  ];
}
