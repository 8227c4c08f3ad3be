// The state of the cluster: the cluster screen, and the node list and warning that every screen shows.

import { alarmsCard, collectAlarms } from "./alarms.js";
import { ApiError, get, isRefusal } from "./api.js";
import { MIRROR_TONES } from "./datacenters.js";
import { h } from "./dom.js";
import { ago, byteSize, capitalize, count, duration, exactDuration, number, seconds } from "./format.js";
import { card, facts, figures, heading, icon, loading, status, tags } from "./parts.js";

/** The node's own status is cheap and never waits for other nodes, so it is the first to show a new leader. */
const NODE_INTERVAL_MS = 400;
const MEMBERS_INTERVAL_MS = 1000;
const SETTINGS_INTERVAL_MS = 10_000;
/** The age at which a node stops being ready (see /readyz). An election takes less than this. */
const MAX_AGE_S = 2;

/** Starts to follow the cluster. Returns a function that returns its current state, which the views below take. */
export function followCluster(sources) {
  const node = sources.poll(NODE_INTERVAL_MS, () => get("/v1/node"));
  const cluster = sources.poll(MEMBERS_INTERVAL_MS, () => get("/v1/cluster"));
  let isTokenUnconfirmed = false;
  return () => {
    // A node only needs a quorum for its status if it would otherwise refuse the token. A timeout changes nothing.
    if (!node.error || node.error.reason) isTokenUnconfirmed = ["NO_LEADER", "NO_QUORUM"].includes(node.error?.reason);
    const members = cluster.data?.members ?? [];
    // If this node is merely behind, another one can still tell us about the quorum.
    const others = members.map(({ status }) => status).filter((other) => other?.header.node !== node.data?.header.node);
    // Ignore the statuses of a source whose last poll failed: they are stale, and don't prove that there is a quorum.
    const statuses = node.error ? [] : [node.data, ...(cluster.error ? [] : others)];
    const witness = statuses.find(isCurrent);
    return {
      node: node.data,
      error: node.error,
      isTokenUnconfirmed,
      updatedAt: node.updatedAt,
      hasQuorum: Boolean(witness),
      leader: witness?.leader ?? "",
      members,
      alarms: collectAlarms(statuses),
    };
  };
}

function isCurrent(nodeStatus) {
  return seconds(nodeStatus?.sinceQuorum) <= MAX_AGE_S;
}

function roleOf({ member, status }, cluster) {
  const isLocal = member.name === cluster.node?.header.node;
  if (cluster.error && !isLocal) return { tone: "unknown", word: "Unknown" };
  const isQuarantined = cluster.alarms.some((it) => it.kind === "MEMBER_QUARANTINED" && it.member === member.name);
  if (isQuarantined) return { tone: "down", word: "Quarantined" };
  if (cluster.error || !status) return { tone: "down", word: "Unreachable" };
  if (member.name === cluster.leader) return { tone: "up", word: "Leader" };
  if (!cluster.hasQuorum) return { tone: "draining", word: "No quorum" };
  if (!isCurrent(status)) return { tone: "draining", word: "Behind" };
  // The list of members can be older than `cluster.leader`, and must not show a second leader.
  return { tone: "up", word: status.role === "leader" ? "Follower" : capitalize(status.role) };
}

/** Returns a link to the current screen on another node. */
function hrefOn(member) {
  return `${location.protocol}//${member.clientAddress}/ui/${location.hash}`;
}

// On every screen

export function nodeList(cluster) {
  return cluster.members.length > 0 && h("a.nodes", { href: "#/cluster" }, cluster.members.map((entry) => {
    const { tone, word } = roleOf(entry, cluster);
    const isNotable = word === "Leader" || word === "Learner" || tone === "down" || tone === "draining";
    return h("span.node", { key: entry.member.memberId, title: word },
      status(tone, entry.member.name), " ",
      h(isNotable ? "span.role" : "span.visually-hidden", word.toLowerCase()), " ");
  }));
}

/** Returns a warning if the page may be out of date. `failed` is a source of the screen whose update has failed. */
export function warning(cluster, failed) {
  const problem = !isRefusal(cluster.error) && !cluster.isTokenUnconfirmed && problemOf(cluster, failed);
  return problem && h("section.warning", { "data-tone": problem.tone, "aria-label": "Warning" },
    icon("alert"),
    // Only the title is announced, because the text changes every second.
    h("p", h("strong", { role: "alert" }, problem.title), " ", problem.text),
    problem.tryOthers && otherNodes(cluster));
}

function problemOf({ node, error, updatedAt, hasQuorum }, failed) {
  const name = node?.header.node ?? "This node";
  if (error) {
    const title = error instanceof ApiError ? `${name} failed: ${error.message}.` : `${name} is unreachable.`;
    return { tone: "down", title, text: `${lastUpdate(updatedAt)} Reconnecting…`, tryOthers: true };
  }
  if (node && !hasQuorum) {
    const period = node.sinceQuorum ? `for ${duration(seconds(node.sinceQuorum))}` : "since it started";
    const text = `${name} hasn't heard from a majority of the cluster ${period}. ` +
      "You are seeing its last known state, and writes through it fail. If the other nodes are only cut off, they may " +
      "still have a quorum. Cluster has their addresses.";
    return { tone: "down", title: "No quorum.", text, tryOthers: true };
  }
  if (failed) {
    const title = failed.updatedAt ? "This page is outdated." : "This page failed to load.";
    return { tone: "draining", title, text: `${lastUpdate(failed.updatedAt)} Error: ${failed.error.message}.` };
  }
  if (node && !isCurrent(node)) {
    const age = node.sinceQuorum ? `up to ${duration(seconds(node.sinceQuorum))} old` : "of unknown age";
    const text = `${name} is behind the rest of the cluster, and its state is ${age}.`;
    return { tone: "draining", title: "This page is outdated.", text, tryOthers: true };
  }
  return null;
}

function lastUpdate(updatedAt) {
  return updatedAt ? `The last update was ${ago(updatedAt)}.` : "";
}

function otherNodes({ node, members }) {
  const others = members.filter(({ status }) => status).map(({ member }) => member)
    .filter((member) => member.clientAddress && member.name !== node?.header.node);
  return h("div.actions", others.map((member) => h("a.button", { href: hrefOn(member) }, `Try ${member.name}`)));
}

// The cluster screen

export function openCluster(sources) {
  const settings = sources.poll(SETTINGS_INTERVAL_MS, () => get("/v1/settings", { stale: true }));
  const datacenters = sources.poll(MEMBERS_INTERVAL_MS, () => get("/v1/datacenters"));
  return { title: "Cluster", isForEveryToken: true, view: (cluster) => view(cluster, settings.data, datacenters) };
}

function view(cluster, settings, datacenters) {
  if (!cluster.node || cluster.members.length === 0) return [heading({ title: "Cluster" }), loading()];
  const voters = cluster.members.filter(({ member }) => member.role === "VOTER");
  const healthy = voters.filter((entry) => roleOf(entry, cluster).tone === "up").length;
  const reachable = cluster.error ? "?" : voters.filter((entry) => entry.status).length;
  const quorum = Math.floor(voters.length / 2) + 1;
  const isComplete = healthy === voters.length && cluster.alarms.length === 0;
  const { header } = cluster.node;
  return [
    heading({ title: "Cluster", ...healthOf(cluster, isComplete, healthy - quorum) }),
    alarmsCard(cluster),
    figures(
      { label: "Leader", value: cluster.leader || (cluster.error ? "?" : "None"), note: `term ${number(header.term)}` },
      { label: "Reachable voters", value: `${reachable} of ${voters.length}`, note: `a quorum needs ${quorum}` },
      { label: "Revision", value: number(header.revision), note: "of the registry" },
      leaseClock(cluster)),
    h("div.members", cluster.members.map((entry) => memberCard(entry, cluster))),
    remotesCard(datacenters),
    settings && settingsCard(settings),
  ];
}

function healthOf(cluster, isComplete, spareVoters) {
  if (cluster.error) return { badge: status("unknown", "Unknown"), summary: "This is the last known state." };
  if (!cluster.hasQuorum) {
    return { badge: status("down", "No quorum"), summary: "Writes fail until a majority of the voters is back." };
  }
  return {
    badge: isComplete ? status("up", "Healthy") : status("draining", "Degraded"),
    summary: spareVoters > 0
      ? `The cluster can lose ${count(spareVoters, "node")} and keep its quorum.`
      : "The cluster can't lose a node without losing its quorum.",
  };
}

function leaseClock({ node, error }) {
  if (error) return { label: "Lease clock", value: "?", note: "this node doesn't answer" };
  return node.leaseClockRunning
    ? { label: "Lease clock", value: "Running", note: "leases can expire" }
    : { label: "Lease clock", value: "Paused", note: "as far as this node knows", tone: "draining" };
}

function memberCard(entry, cluster) {
  const { member, status: node, error } = entry;
  const { tone, word } = roleOf(entry, cluster);
  const isLocal = member.name === cluster.node.header.node && Boolean(node);
  const address = h("code", member.clientAddress);
  // A learner that is down or behind doesn't endanger the quorum, so its role must stay visible.
  const learnerTag = member.role === "LEARNER" && word !== "Learner" && h("span.tag", "learner");
  return h("section.card.member", { key: member.memberId, "data-role": word.toLowerCase() },
    h("div.title", h("h2", member.name), isLocal && h("span.tag", "this node"), learnerTag, status(tone, word)),
    facts([
      ["Client address", member.clientAddress && (isLocal ? address : h("a", { href: hrefOn(member) }, address))],
      ["Peer address", h("code", member.peerAddress)],
      ...(cluster.error ? [] : node ? nodeFacts(node) : [["Error", error]]),
    ]));
}

function nodeFacts(node) {
  const sinceQuorum = seconds(node.sinceQuorum);
  const contact = sinceQuorum < 1 ? `${Math.round(sinceQuorum * 1000)} ms` : duration(sinceQuorum);
  return [
    ["Version", node.version],
    ["Uptime", duration(seconds(node.uptime))],
    ["Log index", number(node.logIndex)],
    ["Applied index", number(node.appliedIndex)],
    ["Free disk space", node.diskFreeBytes && byteSize(Number(node.diskFreeBytes))],
    ["Quorum contact", node.sinceQuorum ? `${contact} ago` : "Never"],
  ];
}

function remotesCard({ data, error }) {
  return data?.remotes?.length > 0 && card("Remote datacenters",
    h("p.muted", `${data.header.node} is in ${data.local}. These are its own mirrors, in failover order.`),
    h("ul.remotes", data.remotes.map((remote) => remoteItem(remote, Boolean(error)))));
}

/** After a failed poll, the last state and age would make the mirror look more recent than it is. */
function remoteItem(remote, isOutdated) {
  const state = isOutdated ? "UNKNOWN" : String(remote.state);
  const age = Math.ceil(seconds(remote.age));
  return h("li.wide", { key: remote.name },
    h("div.title", h("strong", remote.name), status(MIRROR_TONES[state] ?? "unknown", capitalize(state))),
    facts([
      ["Age", !isOutdated && remote.age && `up to ${number(age)}\u00a0s`],
      ["Max. age", exactDuration(remote.maxAge)],
      ["Instances", remote.position && number(remote.instances)],
      ["Import", h("code", remote.importedServices)],
      ["Endpoints", remote.endpoints.map((endpoint) => h("div", h("code", endpoint)))],
    ]),
    remote.error && h("p", h("strong", "Error: "), remote.error));
}

function settingsCard({ header, settings, format }) {
  const versioned = settings.versionedKeys?.prefixes ?? ["config/"];
  return card("Settings", h("div.wide", facts([
    ["Cluster id", h("code", header.clusterId)],
    ["Data format", String(format)],
    ["Max. instances", number(settings.maxInstances)],
    ["Max. leases", number(settings.maxLeases)],
    ["Max. instances per lease", number(settings.maxInstancesPerLease)],
    ["Max. size of stored keys", byteSize(settings.maxTotalKeyBytes)],
    ["Versioned keys", tags(versioned.map((prefix) => `${prefix}*`))],
    ...(settings.namespaceQuotas ?? []).map(({ namespace, maxInstances }) =>
      [`Quota of ${namespace}`, `${number(maxInstances)} instances`]),
    ...(settings.expiryGuards ?? []).map(({ namespace, service, maxPercent, keepFor }) => [
      `Expiry guard of ${service ? `${namespace}/${service}` : namespace}`,
      `${maxPercent} %, keeps for ${exactDuration(keepFor)}`,
    ]),
  ])));
}
