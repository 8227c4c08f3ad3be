// Reads from the node that served the page, and keeps the results up to date.
//
// Reads ask for the node's local state, so every screen keeps working without a quorum.

const REQUEST_TIMEOUT_MS = 3000;
/** The timeout for requests that make the node go through many keys or changes. */
const SLOW_REQUEST_TIMEOUT_MS = 15_000;
/** To limit load, `pollRoute` pauses this many times as long as a successful update took, unless the route changes. */
const REST_FACTOR = 4;
const PAGE_SIZE = 200;
/** The pause before a broken stream or a failed request is tried again. */
const RETRY_DELAY_MS = 1000;
/** An idle stream has a PROGRESS event every 2 s. A stream that stays silent for this long is broken. */
const STREAM_TIMEOUT_MS = 7000;
const CATCH_UP_MS = 300;
const CATCH_UP_REST_MAX_MS = 2000;
/** The key in localStorage of the id of the window that may keep its streams open. */
const STREAMS_KEY = "roster-streams";
/** A node pins its state for each list that has more pages, and can pin only a few. Poll such lists rarely. */
const PARTIAL_LIST_INTERVAL_MS = 10_000;
const WRITE_TIMEOUT_MS = 10_000;
/** The key of the token in sessionStorage, which belongs to one tab and ends with it. */
export const TOKEN_KEY = "roster-token";

/** An error that the node reported, as opposed to a failure to reach the node. */
export class ApiError extends Error {
  constructor({ code, reason, outcome, message }, status) {
    super(message);
    Object.assign(this, { code, reason, outcome, status });
  }
}

/** Returns true if a request has failed because of its token. Repeating it would only fill the audit log. */
export function isRefusal(error) {
  return error?.reason === "TOKEN_INVALID" || error?.reason === "NOT_ALLOWED";
}

/** Joins the segments of a URL below /v1. */
export function apiPath(...segments) {
  return `/v1/${segments.map(encodeURIComponent).join("/")}`;
}

async function request(path, params, { token = sessionStorage.getItem(TOKEN_KEY), ...options }) {
  const query = String(new URLSearchParams(params));
  const headers = { ...options.headers, ...(token && { authorization: `Bearer ${token}` }) };
  const response = await fetch(query ? `${path}?${query}` : path, { cache: "no-store", ...options, headers });
  if (response.ok) return response;
  const body = await response.json().catch(() => null);
  throw new ApiError(body ?? { message: `HTTP status ${response.status}` }, response.status);
}

/** Returns the JSON at `path`. */
export async function get(path, params = {}, timeoutMs = REQUEST_TIMEOUT_MS) {
  const response = await request(path, params, { signal: AbortSignal.timeout(timeoutMs) });
  return response.json();
}

/** Sends a write that has no body. */
export async function send(method, path, params) {
  return (await request(path, params, { method, signal: AbortSignal.timeout(WRITE_TIMEOUT_MS) })).json();
}

/** Calls an RPC at its gRPC path, or through etcd's gateway. */
export async function post(path, message) {
  const options = { method: "POST", headers: { "content-type": "application/json" }, body: JSON.stringify(message) };
  const response = await request(path, {}, { ...options, signal: AbortSignal.timeout(SLOW_REQUEST_TIMEOUT_MS) });
  return response.json();
}

/** Fails unless the node accepts `token`. */
export async function verifyToken(token) {
  const response = await request("/v1/caller", {}, { token, signal: AbortSignal.timeout(SLOW_REQUEST_TIMEOUT_MS) });
  // A node treats a secret without Roster's prefix, which it doesn't know, like none.
  if (!(await response.json()).token) throw new Error("the token is unknown, has expired, or has been revoked");
}

export function getSlowly(path, params) {
  return get(path, params, SLOW_REQUEST_TIMEOUT_MS);
}

/** Returns a page of keys or locks. These pin no state, so the token is renamed to keep `poll` from slowing down. */
export async function getPage(path, params, token) {
  const paging = { "page-size": PAGE_SIZE, "page-token": token };
  const { nextPageToken, ...page } = await getSlowly(path, { ...params, ...paging, stale: true });
  return { ...page, next: nextPageToken };
}

/** Like `get`, but returns null if the instance or lease doesn't exist. */
export async function find(path, params) {
  try {
    return await get(path, params);
  } catch (error) {
    if (error.code === "NOT_FOUND") return null;
    throw error;
  }
}

/**
 * A group of sources that are closed together. A source is an object whose `data` is kept up to date. It is undefined
 * until the first response. After a failure, `data` keeps its last value, `error` is set, and the source retries.
 * `version` counts the changes of `data`, and `refresh()` skips the pause before the next update.
 */
export class Sources {
  #sources = [];
  #closed = new AbortController();
  #onChange;

  constructor(onChange) {
    this.#onChange = onChange;
  }

  /** Returns a source that calls `load` repeatedly, with the previous data, which `load` may return unchanged. */
  poll(intervalMs, load) {
    const rest = ({ data, error }) => {
      if (data?.nextPageToken) return sleep(PARTIAL_LIST_INTERVAL_MS);
      return sleep(error ? Math.min(intervalMs, RETRY_DELAY_MS) : intervalMs);
    };
    return this.#add(rest, updateWith(load));
  }

  /** Like `poll`, but also calls `load` as soon as a parameter of the route changes. */
  pollRoute(intervalMs, load) {
    const rest = ({ error }, { hash, elapsedMs }) =>
      hash === location.hash && sleepUntilRouteChanges(Math.max(intervalMs, error ? 0 : REST_FACTOR * elapsedMs));
    return this.#add(rest, updateWith(load));
  }

  /**
   * Returns a source whose data is a map that follows a stream of events. `apply(map, event)` applies one event.
   * The events of a step are applied together, as watch.proto requires.
   *
   * All windows share six connections to a host. So only the window that was last used keeps its streams, and the
   * others catch up at intervals.
   */
  watch(path, params, apply) {
    const rest = ({ error }, { elapsedMs }) =>
      sleep(RETRY_DELAY_MS + (error ? 0 : Math.min(REST_FACTOR * elapsedMs, CATCH_UP_REST_MAX_MS)));
    let position = null;
    return this.#add(rest, async (publish, map, signal) => {
      const query = { ...params, "max-age": "0s", ...(!ownsStreams() && { "progress-interval": `${CATCH_UP_MS}ms` }) };
      const end = performance.now() + CATCH_UP_MS;
      let step = [];
      for await (const { id, data } of stream(path, query, position, signal)) {
        if (data.kind !== "PROGRESS") step.push(data);
        if (data.more) continue;
        if (step[0]?.kind === "SNAPSHOT") map = new Map();
        for (const event of step) apply(map, event);
        publish(map, step.length > 0);
        step = [];
        position = id ?? position;
        if (!ownsStreams() && performance.now() > end) return;
      }
    });
  }

  /** Returns a source whose last update failed for another reason than the token, if there is one. */
  get failed() {
    return this.#sources.find((source) => source.error && !isRefusal(source.error));
  }

  /** Returns the error of the first source, which has the screen's main data, if the node denied access. */
  get refusal() {
    const error = this.#sources[0]?.error;
    return isRefusal(error) ? error : null;
  }

  /** Draws the page again after a change that didn't come from a source. */
  redraw() {
    this.#onChange();
  }

  get isClosed() {
    return this.#closed.signal.aborted;
  }

  close() {
    this.#closed.abort();
  }

  #add(rest, update) {
    const source = { data: undefined, error: null, updatedAt: null, version: 0, refresh() {} };
    this.#sources.push(source);
    this.#keepUpdated(source, rest, update);
    return source;
  }

  async #keepUpdated(source, rest, update) {
    const publish = (data, hasChanged) => {
      const hasRecovered = source.error !== null;
      Object.assign(source, { data, error: null, updatedAt: Date.now(), version: source.version + Number(hasChanged) });
      if (hasChanged || hasRecovered) this.#onChange();
    };
    while (!this.isClosed) {
      await untilVisible();
      const signal = AbortSignal.any([this.#closed.signal, tabHidden.signal]);
      const [hash, startedAt] = [location.hash, performance.now()];
      const refreshed = new Promise((refresh) => Object.assign(source, { refresh }));
      try {
        await update(publish, source.data, signal);
      } catch (error) {
        if (signal.aborted) continue;
        source.error = error;
        this.#onChange();
      }
      const elapsedMs = performance.now() - startedAt;
      if (!isRefusal(source.error)) await Promise.race([refreshed, rest(source, { hash, elapsedMs })]);
      else if (hash === location.hash) await untilRouteChanges();
    }
  }
}

function updateWith(load) {
  return async (publish, previous) => {
    const data = await load(previous);
    publish(data, data !== previous);
  };
}

function untilRouteChanges(signal) {
  return new Promise((resolve) => addEventListener("hashchange", resolve, { signal, once: true }));
}

function sleepUntilRouteChanges(durationMs) {
  return Promise.race([sleep(durationMs), untilRouteChanges(AbortSignal.timeout(Math.ceil(durationMs)))]);
}

function sleep(durationMs) {
  return new Promise((resolve) => setTimeout(resolve, durationMs));
}

// A hidden tab makes no requests.
let tabHidden = new AbortController();

const WINDOW_ID = String(Math.random());
const claimStreams = () => localStorage.setItem(STREAMS_KEY, WINDOW_ID);
addEventListener("focus", claimStreams);
if (!document.hidden) claimStreams();

function ownsStreams() {
  if (!localStorage.getItem(STREAMS_KEY)) claimStreams();
  return localStorage.getItem(STREAMS_KEY) === WINDOW_ID;
}

document.addEventListener("visibilitychange", () => {
  if (!document.hidden) return claimStreams();
  if (ownsStreams()) localStorage.removeItem(STREAMS_KEY);
  tabHidden.abort();
  tabHidden = new AbortController();
});

async function untilVisible() {
  while (document.hidden) {
    await new Promise((resolve) => document.addEventListener("visibilitychange", resolve, { once: true }));
  }
}

/** Yields server-sent events as `{ id, data }`. It uses `fetch`, because `EventSource` hides the reason for errors. */
async function* stream(path, params, lastEventId, signal) {
  const headers = { accept: "text/event-stream", ...(lastEventId && { "last-event-id": lastEventId }) };
  const connection = new AbortController();
  const startTimer = () => setTimeout(() => connection.abort(new Error("the stream timed out")), STREAM_TIMEOUT_MS);
  let timer = startTimer();
  try {
    const response = await request(path, params, { headers, signal: AbortSignal.any([signal, connection.signal]) });
    let unfinished = "";
    const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
    for (let chunk = await reader.read(); !chunk.done; chunk = await reader.read()) {
      clearTimeout(timer);
      timer = startTimer();
      const blocks = (unfinished + chunk.value).split("\n\n");
      unfinished = blocks.pop();
      yield* blocks.map(parseEvent).filter((event) => event.data);
    }
    throw new Error("the stream ended");
  } finally {
    clearTimeout(timer);
    connection.abort();
  }
}

function parseEvent(block) {
  const fields = Object.fromEntries(block.split("\n").map((line) => line.match(/^([^:]*):? ?(.*)$/s).slice(1)));
  const data = fields.data && JSON.parse(fields.data);
  if (fields.event === "failed") throw new ApiError(data);
  return { id: fields.id, data };
}
