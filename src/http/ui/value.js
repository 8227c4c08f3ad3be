// Shows the value of a key: as a preview, in full, or as its difference from another version.

import { diffLines, withoutDistantLines } from "./diff.js";
import { h, remember } from "./dom.js";
import { byteSize, count, number } from "./format.js";
import { MAX_ROWS, notice } from "./parts.js";

const BYTES_PER_LINE = 16;
const SIGNS = { added: "+", removed: "−" };
const TAGS = { added: "ins", removed: "del", same: "span" };

/** Returns one line for the beginning of a value. */
export function preview(value) {
  if (!value) return h("span.muted", "Not loaded");
  if (value.size === 0) return h("span.muted", "Empty");
  return value.text === null ? h("span.muted", `Binary, ${byteSize(value.size)}`) : h("code", value.text);
}

/** Returns a whole value, with line numbers. */
export const valueView = remember((value) => {
  if (value.size === 0) return h("p.remark", "The value is empty.");
  const lines = linesOf(value, endsLine(value));
  return listing("Value", lines, (text, index) => h("div.line", lineNumber(index + 1), h("span", text)));
});

/** Each difference on a screen needs a view of its own. */
export const newDiffView = () => remember(difference);
export const diffView = newDiffView();

/** Returns the difference between two values. A value is null if the key didn't exist. */
function difference(before, after) {
  const dropsLastBreak = [before, after].every((value) => !value?.size || endsLine(value));
  const lines = diffLines(linesOf(before, dropsLastBreak), linesOf(after, dropsLastBreak));
  const [added, removed] = ["added", "removed"].map((kind) => lines.filter((line) => line.kind === kind).length);
  if (added + removed === 0) return h("p.remark", before && after ? "The values are the same." : "No lines differ.");
  return [
    listing("Difference", withoutDistantLines(lines), diffLine),
    h("p.remark.footnote", `${count(added, "line")} added, ${number(removed)} removed`),
  ];
}

const endsLine = (value) => Boolean(value.text?.endsWith("\n"));

function linesOf(value, dropsLastBreak) {
  if (!value?.size) return [];
  if (value.text === null) return hexLines(atob(value.binary));
  const text = dropsLastBreak ? value.text.slice(0, -1) : value.text;
  return text.replaceAll("\r", "␍").replaceAll("\ufeff", "\\u{feff}").split("\n");
}

/** Formats a string that has one character for each byte as a hex dump. */
function hexLines(bytes) {
  return Array.from({ length: Math.ceil(bytes.length / BYTES_PER_LINE) }, (_, index) => {
    const part = bytes.slice(index * BYTES_PER_LINE, (index + 1) * BYTES_PER_LINE);
    const hex = [...part].map((byte) => byte.charCodeAt(0).toString(16).padStart(2, "0")).join(" ");
    return `${hex.padEnd(3 * BYTES_PER_LINE)} ${part.replace(/[^ -~]/g, ".")}`;
  });
}

function listing(label, lines, lineView) {
  const digits = String(lines.reduce((max, line) => Math.max(max, line.before ?? 0, line.after ?? 0), lines.length));
  // The listing scrolls, so keyboard users must be able to focus it.
  const props = { role: "group", "aria-label": label, tabindex: 0, "--digits": digits.length };
  return [
    lines.length > MAX_ROWS && notice(`Showing the first ${number(MAX_ROWS)} of ${count(lines.length, "line")}.`),
    h("div.listing", props, lines.slice(0, MAX_ROWS).map(lineView)),
  ];
}

/** The style sheet draws the number, so that it isn't copied with the text. */
function lineNumber(label) {
  return h("span.gutter", { "data-label": label });
}

function diffLine(line) {
  const { kind, text, changed } = line;
  if (kind === "skipped") return h("div.skipped", `${count(line.count, "unchanged line")}`);
  const parts = changed ? [text.slice(0, changed[0]), h("mark", text.slice(...changed)), text.slice(changed[1])] : text;
  return h("div.line", { "data-tone": { added: "up", removed: "down" }[kind] },
    lineNumber(line.before), lineNumber(line.after), h("span.gutter.sign", { "data-label": SIGNS[kind] }),
    h(TAGS[kind], parts));
}
