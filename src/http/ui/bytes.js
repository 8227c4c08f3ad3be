// Converts keys and values between bytes and the forms that people read and edit.
//
// Bytes are strings with one character for each byte, as for `atob`. A value is a StoredValue of keys.proto.

import { diffLines } from "./diff.js";

const BYTE_ORDER_MARK = /^\ufeff/;
const LINE_BREAKS = /\r\n|\r|\n/g;
const UNPRINTABLE = /(?![\t\n\r])\p{Cc}/u;
const UTF8 = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });
/** A function takes a limited number of arguments. */
const CHUNK_BYTES = 8192;

export function arrayBytes(array) {
  let bytes = "";
  for (let start = 0; start < array.length; start += CHUNK_BYTES) {
    bytes += String.fromCharCode.apply(null, array.subarray(start, start + CHUNK_BYTES));
  }
  return bytes;
}

export const textBytes = (text) => arrayBytes(new TextEncoder().encode(text));
export const valueBytes = (value) => value.text === null ? atob(value.binary) : textBytes(value.text);
const hexByte = (digits) => String.fromCharCode(parseInt(digits, 16));

/** Parses a key in which \xHH stands for a byte, as keys/text.rs does. */
export function keyBytes(key) {
  return textBytes(key).replace(/\\x([\da-fA-F]{2})/g, (_, digits) => hexByte(digits));
}

/** Undoes `keyBytes`. */
export function keyText(bytes) {
  const escape = (byte) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, "0")}`;
  const escaped = bytes.replace(/[\0-\x1f\x7f]|\\(?=x[\da-fA-F]{2})/g, escape);
  return toValue(escaped).text ?? escaped.replace(/[^ -~]/g, escape);
}

/** Tells text from binary data by the rule of keys/text.rs. */
export function toValue(bytes) {
  const size = bytes.length;
  try {
    const text = UTF8.decode(new Uint8Array(size).map((_, index) => bytes.charCodeAt(index)));
    if (!UNPRINTABLE.test(text)) return { size, text, binary: null };
  } catch {
    // It isn't UTF-8.
  }
  return { size, text: null, binary: btoa(bytes) };
}

export function formatHex(bytes) {
  const format = (byte, index) => byte.charCodeAt(0).toString(16).padStart(2, "0") + (index % 16 === 15 ? "\n" : " ");
  return bytes.replace(/[^]/g, format).trimEnd();
}

export function parseHex(text) {
  const words = text.split(/[\s,:]+/).map((word) => word.replace(/^0x(?=.)/i, ""));
  const invalid = words.find((word) => word.length % 2 === 1 || /[^\da-f]/i.test(word));
  if (invalid) throw new Error(`Each byte needs two hex digits, but the value has "${invalid.slice(0, 20)}".`);
  return words.join("").replace(/../g, hexByte);
}

/** Returns the text for a textarea, which turns every line break into LF, and would hide a byte order mark. */
export function toEditable(text) {
  return text.replace(BYTE_ORDER_MARK, "").replace(LINE_BREAKS, "\n");
}

/** Undoes `toEditable` after an edit. A new line ends like the line that it replaces, or else like the one above it. */
export function fromEditable(edited, original) {
  const breaks = original.match(LINE_BREAKS) ?? [];
  const isPasted = BYTE_ORDER_MARK.test(edited) && !BYTE_ORDER_MARK.test(original.slice(1));
  const parts = [BYTE_ORDER_MARK.test(original) && !isPasted ? "\ufeff" : ""];
  let [lineBreak, replaced, used] = [breaks[0] ?? "\n", [], 0];
  for (const { kind, text, before } of diffLines(toEditable(original).split("\n"), edited.split("\n"))) {
    if (kind === "same") used = replaced.length;
    if (kind !== "added") replaced.push(breaks[before - 1]);
    if (kind === "removed") continue;
    if (used < replaced.length) lineBreak = replaced[used++] ?? lineBreak;
    // A CR and the LF of an empty line would merge into one line break.
    parts.push(text, parts.at(-1) === "\r" && !text && lineBreak === "\n" ? "\r" : lineBreak);
  }
  return parts.slice(0, -1).join("");
}
