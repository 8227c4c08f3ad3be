// Reads the versions of a key, and replaces its value.
//
// A version is a StoredKey of keys.proto. Those that the cluster keeps also have `time` and `author`. The node's own
// history adds the versions of other keys, and older ones.

import { getSlowly, post } from "./api.js";
import { keyBytes, toValue, valueBytes } from "./bytes.js";

/** etcd's lease ids are Roster's with this bit inverted. */
export const LEASE_BIT = 1n << 62n;

/** The drafts that would be lost, by key. They outlast a visit to another screen, and a new sign-in. */
export const unsaved = new Map();

export const hasLease = (version) => Boolean(version) && version.leaseId !== "0";

/** Returns the `wanted` newest versions, and as `kept` the response of the cluster. */
export async function loadHistory(key, wanted) {
  const [kept, local] = await Promise.all([loadKept(key), loadLocal(key, wanted)]);
  const versions = merge(local.versions, kept.versions);
  const hasMore = Boolean(local.nextPageToken) || versions.length > wanted;
  return { versions: versions.slice(0, wanted), kept, wanted, hasMore, firstRevision: Number(local.firstRevision) };
}

/** Returns the version at a revision and the one before it. */
export async function loadVersionsAt(key, revision, { kept }) {
  const local = await loadLocalPage(key, { revision, "page-size": 2 });
  return merge(local.versions, kept.versions.filter((it) => Number(it.modRevision) <= revision)).slice(0, 2);
}

function merge(local, kept) {
  const versions = new Map(kept.map((version) => [version.modRevision, version]));
  for (const it of local.toReversed()) versions.set(it.modRevision, { ...versions.get(it.modRevision), ...it });
  return [...versions.values()].sort((a, b) => b.modRevision - a.modRevision);
}

async function loadKept(key) {
  const request = { key: btoa(keyBytes(key)), read: { consistency: "STALE" } };
  const versions = [];
  for (;;) {
    const page = await post("/roster.v1.History/ListKeyVersions", request);
    versions.push(...page.versions.map(({ revision, deleted, value, ...rest }) =>
      ({ ...rest, modRevision: revision, value: deleted ? null : toValue(atob(value)) })));
    if (!page.more) return { versions, isVersioned: page.versioned, isRestricted: page.restricted };
    request.maxRevision = String(versions.at(-1).modRevision - 1);
  }
}

/** Large values make pages short, so it may take several. */
async function loadLocal(key, wanted) {
  let page = await loadLocalPage(key, { "page-size": wanted });
  const { versions } = page;
  while (page.nextPageToken && versions.length < wanted) {
    page = await loadLocalPage(key, { "page-size": wanted - versions.length, "page-token": page.nextPageToken });
    versions.push(...page.versions);
  }
  return { ...page, versions };
}

function loadLocalPage(key, params) {
  return getSlowly("/v1/key/versions", { key, stale: true, ...params });
}

/**
 * Replaces the version `base` with `value`, and returns `{ revision }`. If the key has changed since, returns its
 * `{ current }` version instead. Null stands for a missing key.
 */
export async function compareAndSwap(name, base, value, flags) {
  const key = btoa(keyBytes(name));
  // With its lease, the key also keeps the Consul session that has locked it. Consul's flags survive a put without any.
  const attributes = flags && { attributes: { flags } };
  const put = value && { key, value: btoa(valueBytes(value)), ignore_lease: hasLease(base), ...attributes };
  const { succeeded, header, responses } = await post("/v3/kv/txn", {
    compare: [{ key, target: "MOD", result: "EQUAL", mod_revision: base?.modRevision ?? "0" }],
    success: [put ? { request_put: put } : { request_delete_range: { key } }],
    failure: [{ request_range: { key } }],
  });
  if (succeeded) return { revision: Number(header.revision) };
  const [found] = responses[0].response_range.kvs ?? [];
  if (!found) return { current: null };
  const leaseId = found.lease ? String(BigInt(found.lease) ^ LEASE_BIT) : "0";
  return { current: { modRevision: found.mod_revision, leaseId, value: toValue(atob(found.value ?? "")) } };
}
