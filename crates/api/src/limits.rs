//! The limits of the API.
//!
//! Limits on the registry's state are replicated settings (`registry::Settings`) whose defaults are defined here.
//! Per-node limits are part of the node's configuration. Limits on internal queues are defined next to those queues.

use std::ops::RangeInclusive;

/// The maximum size of an encoded request or response.
pub const MESSAGE_MAX_BYTES: usize = 2 << 20;
/// The maximum size of an encoded record, counting only the fields set by the client.
pub const RECORD_MAX_BYTES: usize = 64 << 10;
/// The maximum length of a namespace, a service name, an instance id or a node name.
pub const NAME_MAX_BYTES: usize = 253;
/// The maximum length of a host name or IP address.
pub const ADDRESS_MAX_BYTES: usize = 253;
/// The maximum number of ports per instance.
pub const PORTS_MAX: usize = 16;
/// The maximum length of a port name or protocol.
pub const PORT_NAME_MAX_BYTES: usize = 64;
/// The maximum weight of an instance.
pub const WEIGHT_MAX: u32 = 65_535;
/// The maximum number of an operator's rules in a cluster.
pub const RULES_MAX: usize = 10_000;
/// The maximum number of rules for one service.
pub const RULES_PER_SERVICE_MAX: usize = 100;
/// The maximum number of versions in a split.
pub const SPLIT_VERSIONS_MAX: usize = 16;
/// The number of failed calls in a row after which a client skips an instance.
pub const FAILURES_BEFORE_SKIP: u32 = 5;
/// The time for which a client first skips an instance that fails calls. Each further time is longer by as much.
pub const SKIP_STEP_S: u32 = 10;
/// The longest time for which a client skips an instance that fails calls.
pub const SKIP_MAX_S: u32 = 300;
/// The default weight of an instance.
pub const WEIGHT_DEFAULT: u32 = 100;
/// The maximum length of a region, a zone or a version.
pub const LABEL_MAX_BYTES: usize = 253;
/// The maximum number of tags per instance.
pub const TAGS_MAX: usize = 64;
/// The maximum length of a tag.
pub const TAG_MAX_BYTES: usize = 4 << 10;
/// The maximum number of metadata entries per instance.
pub const METADATA_ENTRIES_MAX: usize = 64;
/// The maximum length of a metadata key.
pub const METADATA_KEY_MAX_BYTES: usize = 64;
/// The maximum length of a metadata value.
pub const METADATA_VALUE_MAX_BYTES: usize = 4 << 10;
/// The minimum TTL of a lease.
pub const TTL_MIN_MS: u64 = 1_000;
/// The maximum TTL of a lease.
pub const TTL_MAX_MS: u64 = 24 * 60 * 60 * 1_000;
/// The maximum TTL of a lease that is granted through etcd's API.
pub const LONG_TTL_MAX_MS: u64 = 49 * TTL_MAX_MS;
/// The default TTL of a lease.
pub const TTL_DEFAULT_MS: u32 = 15_000;
/// The maximum number of voters. It also limits the number of initial members of a new cluster.
pub const VOTERS_MAX: usize = 9;
/// The maximum number of members, including learners.
pub const MEMBERS_MAX: usize = 16;
/// The maximum number of instances in a `BatchRegister` request.
pub const BATCH_SIZE_MAX: usize = 1_000;
/// The maximum number of lease ids in a renewal request.
pub const RENEWAL_IDS_MAX: usize = 10_000;
/// The default limit on the number of instances in the cluster (a replicated setting).
pub const INSTANCES_MAX_DEFAULT: u64 = 2_000_000;
/// The valid range of `max_instances`.
pub const INSTANCES_MAX_RANGE: RangeInclusive<i64> = 1..=10_000_000;
/// The default limit on the number of leases in the cluster (a replicated setting).
pub const LEASES_MAX_DEFAULT: u64 = 1_000_000;
/// The valid range of `max_leases`.
pub const LEASES_MAX_RANGE: RangeInclusive<i64> = 1..=10_000_000;
/// The default limit on the number of instances and stored keys per lease (a replicated setting).
pub const INSTANCES_PER_LEASE_MAX_DEFAULT: u64 = 10_000;
/// The valid range of `max_instances_per_lease`. The upper bound limits the size of a revision: when a lease expires or
/// is revoked, all of its instances are removed in one revision.
pub const INSTANCES_PER_LEASE_MAX_RANGE: RangeInclusive<i64> = 1..=100_000;
/// The default limit on the number of tombstones (a replicated setting). A tombstone rejects old
/// incarnations of a removed instance.
pub const TOMBSTONES_MAX_DEFAULT: u64 = 100_000;
/// The valid range of `max_tombstones`. The lower bound exists because evicting a tombstone too early would let an old
/// process re-register a removed instance.
pub const TOMBSTONES_MAX_RANGE: RangeInclusive<i64> = 1_000..=1_000_000;
/// The maximum length of a client's `request_id`.
pub const REQUEST_ID_MAX_BYTES: usize = 128;
/// The default limit on request ids kept for deduplication, in logs before format 5.
pub const REMEMBERED_REQUESTS_MAX_DEFAULT: u64 = 250_000;
/// The valid range of that limit.
pub const REMEMBERED_REQUESTS_MAX_RANGE: RangeInclusive<i64> = 10_000..=1_000_000;
/// The default number of instances per page.
pub const PAGE_SIZE_DEFAULT: usize = 500;
/// The maximum number of instances on a page.
pub const PAGE_SIZE_MAX: usize = 5_000;
/// The default number of events in an ExplainInstance response.
pub const EXPLAIN_EVENTS_DEFAULT: usize = 100;
/// The maximum number of events in an ExplainInstance response.
pub const EXPLAIN_EVENTS_MAX: usize = 1_000;
/// The maximum number of watches on a stream.
pub const WATCHES_PER_STREAM_MAX: usize = 1_000;
/// The number of watches that a node accepts by default. A node with more than 1.5 GiB of memory accepts more.
pub const WATCHES_PER_NODE_MAX: usize = 50_000;
/// The maximum number of changes in a node's watch history, from which watches resume.
pub const HISTORY_MAX_CHANGES: usize = 100_000;
/// The maximum encoded size of the watch history.
pub const HISTORY_MAX_BYTES: usize = 64 << 20;
/// The maximum encoded size of the changes that are queued for a watcher.
pub const WATCH_QUEUE_MAX_BYTES: usize = 4 << 20;
/// The maximum number of service names in a selector.
pub const SELECTOR_SERVICES_MAX: usize = 1_000;
/// The maximum number of `Match` conditions in a selector.
pub const SELECTOR_MATCHES_MAX: usize = 32;
/// The maximum number of values in a `Match` condition.
pub const MATCH_VALUES_MAX: usize = 256;
/// The maximum length of a stored key.
pub const KEY_MAX_BYTES: usize = 4 << 10;
/// The maximum length of a stored key's value.
pub const VALUE_MAX_BYTES: usize = 1_536 << 10;
/// The maximum number of comparisons in a transaction, and of operations in each of its branches.
pub const TXN_OPERATIONS_MAX: usize = 128;
/// The maximum number of comparisons and operations in a transaction, including those of nested transactions.
pub const TXN_ELEMENTS_MAX: usize = 1_024;
/// The maximum nesting depth of transactions with comparisons.
pub const TXN_DEPTH_MAX: usize = 16;
/// The maximum time for which a key can't be locked after its holder's lease has ended.
pub const LOCK_DELAY_MAX_MS: u32 = 60_000;
/// The default limit on the total size of the stored keys (a replicated setting).
pub const TOTAL_KEY_BYTES_MAX_DEFAULT: u64 = 256 << 20;
/// The valid range of `max_total_key_bytes`.
pub const TOTAL_KEY_BYTES_MAX_RANGE: RangeInclusive<i64> = (1 << 20)..=(4 << 30);
/// The maximum number of namespace quotas. The same limit applies separately to expiry guards. Even with both at the
/// maximum, the settings fit into one snapshot item.
pub const SETTING_SCOPES_MAX: usize = 1_000;
/// The prefix of the keys that keep their versions, until the setting `versioned_keys` is set.
pub const VERSIONED_PREFIX_DEFAULT: &str = "config/";
/// The maximum number of prefixes in the setting `versioned_keys`.
pub const VERSIONED_PREFIXES_MAX: usize = 32;
/// The maximum length of such a prefix.
pub const VERSIONED_PREFIX_MAX_BYTES: usize = 256;
/// The maximum number of instances or keys that a row of the timeline names.
pub const TIMELINE_NAMES_MAX: usize = 10;
/// The default time for which an expiry guard keeps a lease alive past its deadline.
pub const KEEP_FOR_DEFAULT_MS: u64 = 15 * 60 * 1_000;

/// The maximum number of tokens. This limit is part of the Raft log format.
pub const TOKENS_MAX: usize = 5_000;
/// The maximum number of grants per token.
pub const GRANTS_MAX: usize = 64;
/// The maximum number of hashes in a `LookUpTokens` request.
#[doc(hidden)]
pub const TOKEN_LOOKUPS_MAX: usize = 256;
/// The valid lifetimes of a token that expires: 1 s to 36,500 days.
#[doc(hidden)]
pub const TOKEN_LIFETIME_RANGE_MS: RangeInclusive<u64> = 1_000..=36_500 * 24 * 60 * 60 * 1_000;
