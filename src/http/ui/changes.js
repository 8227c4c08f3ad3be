// The screen of the timeline: what has changed in the cluster, when, and through whom.
//
// The route parameters `since`, `author`, `service` and `prefix` select rows, as the flags of `roster changes` do.

import { keyBytes } from "./bytes.js";
import { h, param, setParam } from "./dom.js";
import { dateTime, number } from "./format.js";
import { emptyState, filter, heading, loadingRows, notice } from "./parts.js";
import { loadTimeline, rowList } from "./timeline.js";

const INTERVAL_MS = 2000;
/** The number of rows that are listed at first, and after each click on "Show older changes". */
const ROW_COUNTS = [100, 300, 1000];
const HOUR_MS = 3_600_000;
const PERIODS = [
  { value: "1h", label: "1 hour", hours: 1 },
  { value: "12h", label: "12 hours", hours: 12 },
  { value: "72h", label: "3 days", hours: 72 },
  { value: "", label: "All" },
];
const FIELDS = { service: "Service", author: "Author", prefix: "Key prefix" };

export function openChanges(sources) {
  const timeline = sources.pollRoute(INTERVAL_MS, load);
  const view = () => [
    heading({ title: "Changes" }),
    param("undone") && h("div.card", { role: "status" }, `Rolled back at revision ${number(Number(param("undone")))}.`),
    h("div.card.list", toolbar(), timeline.data ? rows(timeline.data) : loadingRows()),
  ];
  return { title: "Changes", view };
}

const wantedRows = () => ROW_COUNTS.find((count) => String(count) === param("rows")) ?? ROW_COUNTS[0];

async function load() {
  const { hours } = PERIODS.find(({ value }) => value === param("since")) ?? {};
  const [, namespace = "", service] = param("service").trim().match(/^(?:([^/]*)\/)?(.*)$/s);
  const selection = {
    namespace,
    service,
    author: param("author").trim(),
    ...(param("prefix") && { prefix: btoa(keyBytes(param("prefix"))) }),
    ...(hours && { since: new Date(Date.now() - hours * HOUR_MS).toISOString() }),
  };
  try {
    return await loadTimeline(selection, wantedRows());
  } catch (error) {
    // The filters stay on the screen, so that the user can correct them.
    if (["INVALID_FIELD", "NOT_ALLOWED"].includes(error.reason)) return { rows: [], problem: error.message };
    throw error;
  }
}

function toolbar() {
  const input = ([name, label]) => h("input", {
    "aria-label": label,
    placeholder: label,
    autocomplete: "off",
    spellcheck: "false",
    value: param(name),
    oninput: (event) => setParam(name, event.target.value),
  });
  return h("div.toolbar", h("div.inline-form.fields", Object.entries(FIELDS).map(input)),
    filter("since", "Period", PERIODS));
}

function rows({ rows: all, problem, restricted, hasMore, completeSince }) {
  if (problem) return emptyState("search", "These filters can't be used", `${problem}.`);
  const more = hasMore && ROW_COUNTS.find((count) => count > wantedRows());
  const extent = hasMore ? "Older changes aren't shown."
    : `The timeline is complete since ${completeSince ? dateTime(completeSince) : "the cluster was created"}.`;
  return [
    restricted && notice("Only the changes that your token may read are listed."),
    all.length > 0
      ? h("div.padded", rowList(all))
      : emptyState("list", "No changes", "Filters take whole names. Only versioned keys are listed."),
    h("p.remark.footnote", more
      ? h("button.button", { onclick: () => setParam("rows", String(more)) }, "Show older changes")
      : extent),
  ];
}
