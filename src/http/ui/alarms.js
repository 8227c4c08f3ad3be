// The nodes' alarms: a notice on every screen, and a list with the remedies on the cluster screen.

import { h } from "./dom.js";
import { count } from "./format.js";
import { card, icon, status, time } from "./parts.js";

/** These alarms mean that calls fail or get wrong answers. All other alarms are early warnings. */
const CRITICAL = ["NO_QUORUM", "LOG_DIVERGED", "STATE_MISMATCH", "MEMBER_QUARANTINED", "DISK_FULL"];

/** Returns the alarms in the nodes' statuses, the critical ones first. Several nodes may report the same alarm. */
export function collectAlarms(statuses) {
  const alarms = new Map(statuses.flatMap((node) => node?.alarms ?? []).map((alarm) => [keyOf(alarm), alarm]));
  const rank = (alarm) => `${CRITICAL.includes(alarm.kind) ? 0 : 1} ${keyOf(alarm)}`;
  return [...alarms.values()].sort((a, b) => rank(a).localeCompare(rank(b)));
}

const keyOf = (alarm) => `${alarm.kind} ${alarm.member} ${alarm.text}`;
const toneOf = (alarm) => (CRITICAL.includes(alarm.kind) ? "down" : "draining");
/** The text may start with a node's name, whose case must not change. */
const sentence = ({ text, member }) => `${member ? text : text.charAt(0).toUpperCase() + text.slice(1)}.`;

/** Returns a notice with the first alarm. The cluster screen lists all of them, so it needs no link. */
export function alarmNotice({ alarms, hasQuorum }, isClusterScreen) {
  // A missing quorum has a warning of its own.
  const first = alarms.find(({ kind }) => hasQuorum || kind !== "NO_QUORUM");
  return first && h("section.alarm-notice", { "data-tone": toneOf(first), "aria-label": "Alarms" },
    icon("alert"),
    h("p", h("strong", { role: "status" }, `${count(alarms.length, "alarm")}.`), " ", sentence(first)),
    !isClusterScreen && h("a.button", { href: "#/cluster" }, "What to do"));
}

export function alarmsCard({ alarms }) {
  return alarms.length > 0 && card("Alarms", h("ul.alarms", alarms.map((alarm) =>
    h("li", { key: keyOf(alarm) },
      h("div.title", status(toneOf(alarm), alarm.kind), h("span.muted", "raised ", time(alarm.since))),
      h("p", sentence(alarm)),
      h("p", h("strong", "What to do: "),
        alarm.advice.split("`").map((part, index) => index % 2 === 1 ? h("code", part) : part))))));
}
