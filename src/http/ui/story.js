// The replicated history of a service: which instances it lost, when, and through whom.

import { apiPath, get } from "./api.js";
import { h, param, setParam } from "./dom.js";
import { REMOVALS, ago, byAuthor, count, duration, eventAddress, isFailure, number } from "./format.js";
import { card, exactTime, instanceHref } from "./parts.js";

const INTERVAL_MS = 1000;
const EVENTS_SHOWN = 10;
const PHRASES = { ...REMOVALS, RETURNED: "Registered", DISMISSED: "Dismissed" };

export function followStory(sources, { namespace, service }) {
  return sources.poll(INTERVAL_MS, () => get(apiPath("history", service), { namespace, stale: true }));
}

/** Describes an event: "Deregistered by alice". */
export function describeEvent({ kind, author, failure }) {
  if (failure) return `${kind === "EXPIRED" ? "Expired" : "Failed"}: ${failure}`;
  return `${PHRASES[kind] ?? "Changed"}${byAuthor(author)}`;
}

export function storyCard(key, story) {
  return card("Removals and outages", story ? eventList(key, story) : h("p.muted", "Loading…"));
}

function eventList(key, { events }) {
  if (events.length === 0) return h("p.muted", "None are recorded for the last 72 hours.");
  const shown = param("events") === "all" ? events : events.slice(0, EVENTS_SHOWN);
  return [
    h("ol.timeline.story", shown.map((event) => entry(key, event))),
    shown.length < events.length &&
      h("button.button", { onclick: () => setParam("events", "all") }, `Show all ${count(events.length, "event")}`),
  ];
}

function entry(key, event) {
  const { kind, id, time, revision, registeredAt } = event;
  const lifetime = kind in REMOVALS && registeredAt && (new Date(time) - new Date(registeredAt)) / 1000;
  return h("li", { "data-tone": isFailure(event) ? "down" : kind === "RETURNED" ? "up" : "unknown" },
    kind !== "DISMISSED" &&
      h("div.tags", h("a", { href: instanceHref({ ...key, id }) }, id), h("code.muted", eventAddress(event))),
    h("div", `${describeEvent(event)}. `, h("strong", consequence(event))),
    h("p.footnote", exactTime(time), ` · ${ago(time)} · revision ${number(revision)}`,
      lifetime >= 1 && ` · registered for ${duration(lifetime)}`));
}

function consequence(event) {
  const { kind, wasLast } = event;
  if (kind === "RETURNED") return "The service returned.";
  if (kind === "DISMISSED") return "The service no longer counts as lost.";
  return wasLast && (isFailure(event) ? "The service was lost." : "It was the last instance.");
}
