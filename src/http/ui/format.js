// Turns the API's values into text. In its JSON, 64-bit integers are strings, and durations look like "1.500s".

const NUMBERS = new Intl.NumberFormat("en");
const TIMES = new Intl.DateTimeFormat("en", { dateStyle: "medium", timeStyle: "long", hourCycle: "h23" });
const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
const TIME_UNITS = [["d", 86400], ["h", 3600], ["min", 60]];

/** Formats 12345 as "12,345". */
export function number(value) {
  // Most numbers in a large table are small, and the formatter is slow.
  return value < 1000 ? String(value) : NUMBERS.format(value);
}

/** Formats a number with a noun: "1 instance", "2 instances". */
export function count(value, noun) {
  return `${number(value)} ${noun}${value === 1 ? "" : "s"}`;
}

/** Formats a size: "412 B", "1.5 KiB", "61 GiB". */
export function byteSize(bytes) {
  const exponent = Math.max(0, SIZE_UNITS.findLastIndex((_, index) => bytes >= 1024 ** index));
  return `${Number((bytes / 1024 ** exponent).toFixed(1))}\u00a0${SIZE_UNITS[exponent]}`;
}

/** Escapes the doubled and final spaces of a key. */
export const withVisibleSpaces = (name) => name.replace(/ (?= |$)/g, "\\x20");

export function capitalize(word) {
  return word.charAt(0).toUpperCase() + word.slice(1).toLowerCase();
}

/** Converts a duration of the API to seconds. An unset duration, such as an unknown age, counts as infinite. */
export function seconds(apiDuration) {
  return apiDuration ? parseFloat(apiDuration) : Infinity;
}

/** Formats seconds in the largest unit that occurs at least twice: "90 s", "5 min", "36 h". */
export function duration(totalSeconds) {
  const [unit, size] = TIME_UNITS.find(([, size]) => totalSeconds >= 2 * size) ?? ["s", 1];
  return `${Math.floor(totalSeconds / size)}\u00a0${unit}`;
}

/** Formats a duration of the API without rounding, as the command line does: "3h59m", "1.5s". */
export function exactDuration(apiDuration) {
  const total = seconds(apiDuration);
  const parts = [[Math.floor(total / 3600), "h"], [Math.floor(total / 60) % 60, "m"], [+(total % 60).toFixed(3), "s"]];
  return parts.filter(([value]) => value > 0).flat().join("") || "0s";
}

/** Formats a timestamp as "5 min ago". One in the future, from a clock that is ahead of ours, is "just now". */
export function ago(timestamp) {
  const elapsed = (Date.now() - new Date(timestamp)) / 1000;
  return elapsed < 1 ? "just now" : `${duration(elapsed)} ago`;
}

/** Formats a timestamp in the browser's time zone: "Jan 2, 2027, 13:04:05 UTC". */
export function dateTime(timestamp) {
  return TIMES.format(new Date(timestamp));
}

/** Returns the host:port of one of an instance's ports. */
export function endpoint(instance, port) {
  const host = port.address || instance.address;
  return host.includes(":") ? `[${host}]:${port.number}` : `${host}:${port.number}`;
}

/** Returns the host:port of each port, or only the address if the instance has no ports. */
export function endpoints(instance) {
  return instance.ports.length > 0 ? instance.ports.map((port) => endpoint(instance, port)) : [instance.address];
}

/** Returns the address of the instance in a ServiceEvent. */
export function eventAddress(event) {
  return event.port ? endpoint(event, { number: event.port }) : event.address;
}

/** Returns " by alice", or "" for an unknown author. The name before "via" is only the claim of the one after it. */
export function byAuthor(author) {
  if (author?.onBehalfOf) return ` by ${author.onBehalfOf} via ${author.token || "a client without a token"}`;
  return author?.token ? ` by ${author.token}` : "";
}

/** Returns the name of a service, preceded by its namespace unless that is the default. */
export function qualifiedName({ namespace, service }) {
  return namespace === "default" ? service : `${namespace}/${service}`;
}

/** Orders strings as the server does. This is many times faster than `localeCompare`. */
export function compareText(a, b) {
  return a < b ? -1 : Number(a > b);
}

export const isServing = ({ status, weight }) => status === "UP" && weight > 0;

const REMOVALS = { EXPIRED: "Lease expired", REVOKED: "Lease revoked", DEREGISTERED: "Deregistered" };

/** Describes an event of /v1/changes, with one phrase for each difference: "Status UP → DRAINING". */
export function describeChange({ before, after, reason }) {
  if (!before) return [`Registered as ${after.status}`];
  if (!after) return [REMOVALS[reason] ?? "Removed"];
  const [old, current] = [fieldsOf(before), fieldsOf(after)];
  const phrases = [...new Set([...old.keys(), ...current.keys()])]
    .filter((name) => old.get(name) !== current.get(name))
    .map((name) => describeField(name, old.get(name), current.get(name)));
  return phrases.length > 0 ? phrases : ["Registered again"];
}

function describeField(name, before, after) {
  if (!before) return `${name} set to ${after || '""'}`;
  return after ? `${name} ${before} → ${after}` : `${name} removed`;
}

function fieldsOf(instance) {
  return new Map([
    ["Status", instance.status],
    ["Share", instance.share ? `${instance.share} %` : ""],
    ["Override", instance.drain ? "drained" : ""],
    ["Expiry guard", instance.kept ? "kept" : ""],
    ["Address", endpoints(instance).join(", ")],
    ["Weight", String(instance.weight)],
    ["Version", instance.version],
    ["Region", instance.region],
    ["Zone", instance.zone],
    ["Tags", instance.tags.join(", ")],
    ["Lease", instance.leaseId === "0" ? "" : instance.leaseId],
    ...Object.entries(instance.metadata).map(([key, value]) => [`Metadata “${key}”`, value]),
  ]);
}
