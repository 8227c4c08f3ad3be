// Compares two lists of lines.

/** The maximum edit distance, because the search is quadratic in it. Beyond this, lines are compared in pairs. */
const MAX_EDITS = 1000;
const CONTEXT_LINES = 3;

/**
 * Returns the lines of both lists in order, as `{ kind, text, before, after }`. The kind is "same", "removed" or
 * "added", and `before` and `after` are line numbers. A line that replaces another also has `changed`: the start and
 * the end of the part in which they differ.
 */
export function diffLines(before, after) {
  const [head, tail] = commonEnds(before, after);
  const [removed, added] = [before, after].map((lines) => lines.slice(head, lines.length - tail));
  const repeat = (kind, count) => Array(count).fill(kind);
  const middle = shortestEdit(removed, added) ?? pairwiseEdit(removed, added);
  let [old, current] = [0, 0];
  const lines = repeat("same", head).concat(middle, repeat("same", tail)).map((kind) => ({
    kind,
    text: kind === "added" ? after[current] : before[old],
    before: kind === "added" ? null : ++old,
    after: kind === "removed" ? null : ++current,
  }));
  markReplacements(lines);
  return lines;
}

/** Replaces each run of lines that are far from any change by `{ kind: "skipped", count }`. */
export function withoutDistantLines(lines) {
  const isNearChange = (index) =>
    lines.slice(Math.max(0, index - CONTEXT_LINES), index + CONTEXT_LINES + 1).some(({ kind }) => kind !== "same");
  const result = [];
  lines.forEach((line, index) => {
    if (isNearChange(index)) result.push(line);
    else if (result.at(-1)?.kind === "skipped") result.at(-1).count += 1;
    else result.push({ kind: "skipped", count: 1 });
  });
  return result;
}

/** Returns the lengths of the common beginning and the common end of two arrays or strings. They don't overlap. */
function commonEnds(a, b) {
  const shorter = Math.min(a.length, b.length);
  let [head, tail] = [0, 0];
  while (head < shorter && a[head] === b[head]) head += 1;
  while (head + tail < shorter && a[a.length - 1 - tail] === b[b.length - 1 - tail]) tail += 1;
  return [head, tail];
}

/** Returns the kind of each line of a shortest edit script (Myers, 1986), or null if it has too many edits. */
function shortestEdit(a, b) {
  // Maps each diagonal x - y to its furthest-reaching path, stored as a linked list from the last edit to the first.
  const paths = new Map([[1, { x: 0 }]]);
  for (let edits = 0; edits <= MAX_EDITS; edits += 1) {
    for (let diagonal = -edits; diagonal <= edits; diagonal += 2) {
      const [left, above] = [paths.get(diagonal - 1), paths.get(diagonal + 1)];
      const isAddition = diagonal === -edits || (diagonal !== edits && left.x < above.x);
      const start = isAddition ? above.x : left.x + 1;
      let x = start;
      while (x < a.length && x - diagonal < b.length && a[x] === b[x - diagonal]) x += 1;
      const kind = edits > 0 && (isAddition ? "added" : "removed");
      const path = { x, kind, same: x - start, previous: edits > 0 && (isAddition ? above : left) };
      if (x >= a.length && x - diagonal >= b.length) return kindsOf(path);
      paths.set(diagonal, path);
    }
  }
  return null;
}

function pairwiseEdit(a, b) {
  return (a.length > b.length ? a : b).flatMap((_, index) => a[index] === b[index] ? "same"
    : [index < a.length && "removed", index < b.length && "added"].filter(Boolean));
}

function kindsOf(path) {
  const runs = [];
  for (let step = path; step; step = step.previous) runs.push(Array(step.same).fill("same"), step.kind || []);
  return runs.reverse().flat();
}

/** Pairs removed lines with the added lines that follow them: the first half from the top, the rest from the bottom. */
function markReplacements(lines) {
  const endOfRun = (index, kind) => {
    while (lines[index]?.kind === kind) index += 1;
    return index;
  };
  for (let start = 0; start < lines.length;) {
    const middle = endOfRun(start, "removed");
    const end = endOfRun(middle, "added");
    const pairs = Math.min(middle - start, end - middle);
    for (let index = 0; index < pairs; index += 1) {
      if (index < pairs / 2) markDifference(lines[start + index], lines[middle + index]);
      else markDifference(lines[middle - pairs + index], lines[end - pairs + index]);
    }
    start = Math.max(end, start + 1);
  }
}

/** Marks whole words, which are easier to read than parts of them, and never split a character. */
function markDifference(...pair) {
  const words = pair.map(({ text }) => text.match(/[\p{L}\p{N}\p{M}]+|[^]/gu) ?? []);
  const [head, tail] = commonEnds(...words);
  const start = words[0].slice(0, head).join("").length;
  const tailLength = words[0].slice(words[0].length - tail).join("").length;
  // Lines that share only their indentation are unrelated.
  if (!/\S/.test(pair[0].text.slice(0, start)) && tailLength === 0) return;
  for (const line of pair) line.changed = [start, line.text.length - tailLength];
}
