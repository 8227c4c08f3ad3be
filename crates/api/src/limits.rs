//! The limits of the API.
//!
//! The limits on the state are replicated, and start with the values given here (`registry::Settings`). The limits of a
//! node are part of its configuration. A module that has internal queues defines their limits itself.

use std::ops::RangeInclusive;

/// The maximum size of an encoded request or response.
pub const MESSAGE_MAX_BYTES: usize = 2 << 20;
/// The maximum size of an encoded record, counting the fields that its owner sets.
pub const RECORD_MAX_BYTES: usize = 64 << 10;
/// The maximum length of a namespace, a service name, an instance id or a node name.
pub const NAME_MAX_BYTES: usize = 253;
/// The maximum length of a host name or IP address.
pub const ADDRESS_MAX_BYTES: usize = 253;
/// The maximum number of ports of an instance.
pub const PORTS_MAX: usize = 16;
/// The maximum length of a port's name, and of its protocol.
pub const PORT_NAME_MAX_BYTES: usize = 64;
/// The maximum weight of an instance.
pub const WEIGHT_MAX: u32 = 65_535;
/// The weight of an instance whose owner sets none.
pub const WEIGHT_DEFAULT: u32 = 100;
/// The maximum length of a region, a zone or a version.
pub const LABEL_MAX_BYTES: usize = 253;
/// The maximum number of tags of an instance.
pub const TAGS_MAX: usize = 64;
/// The maximum length of a tag.
pub const TAG_MAX_BYTES: usize = 64;
/// The maximum number of metadata entries of an instance.
pub const METADATA_MAX: usize = 64;
/// The maximum length of a metadata key.
pub const METADATA_KEY_MAX_BYTES: usize = 64;
/// The maximum length of a metadata value.
pub const METADATA_VALUE_MAX_BYTES: usize = 4 << 10;
/// The minimum TTL of a lease.
pub const TTL_MIN_MS: u64 = 1_000;
/// The maximum TTL of a lease.
pub const TTL_MAX_MS: u64 = 24 * 60 * 60 * 1_000;
/// The TTL of a lease whose request specifies none.
pub const TTL_DEFAULT_MS: u32 = 15_000;
/// The maximum number of nodes that bootstrap a cluster.
pub const INITIAL_MEMBERS_MAX: usize = 9;
/// The maximum number of instances in a BatchRegister.
pub const BATCH_MAX: usize = 1_000;
/// The maximum number of lease ids in a renewal request.
pub const RENEWAL_IDS_MAX: usize = 10_000;
/// The default limit on the instances in the cluster (a replicated setting).
pub const INSTANCES_MAX: u64 = 2_000_000;
/// The range of `max_instances`.
pub const INSTANCES_MAX_RANGE: RangeInclusive<i64> = 1..=10_000_000;
/// The default limit on the leases in the cluster (a replicated setting).
pub const LEASES_MAX: u64 = 1_000_000;
/// The range of `max_leases`.
pub const LEASES_MAX_RANGE: RangeInclusive<i64> = 1..=10_000_000;
/// The default limit on the instances of one lease (a replicated setting).
pub const INSTANCES_PER_LEASE_MAX: u64 = 10_000;
/// The range of `max_instances_per_lease`. Expiry or revocation removes all instances of a lease in one revision.
pub const INSTANCES_PER_LEASE_MAX_RANGE: RangeInclusive<i64> = 1..=100_000;
/// The default limit on fences kept for removed instances (a replicated setting).
pub const FENCES_MAX: u64 = 100_000;
/// The range of `max_fences`. With too few fences, an old process could re-register a removed instance.
pub const FENCES_MAX_RANGE: RangeInclusive<i64> = 1_000..=1_000_000;
/// The maximum length of a client's `request_id`.
pub const REQUEST_ID_MAX_BYTES: usize = 128;
/// The default limit on request ids kept for deduplication (a replicated setting).
pub const REMEMBERED_REQUESTS_MAX: u64 = 250_000;
/// The range of `max_remembered_requests`. Clients rely on their requests being remembered for 10 s: the minimum is
/// enough for 1,000 writes per second.
pub const REMEMBERED_REQUESTS_MAX_RANGE: RangeInclusive<i64> = 10_000..=1_000_000;
/// The number of instances on a page if the caller doesn't choose one.
pub const PAGE_DEFAULT: usize = 500;
/// The maximum number of instances on a page.
pub const PAGE_MAX: usize = 5_000;
/// The maximum number of watches on a stream.
pub const WATCHES_PER_STREAM_MAX: usize = 1_000;
/// The maximum number of watches on a node.
pub const WATCHES_PER_NODE_MAX: usize = 50_000;
/// The maximum number of changes that a node keeps so that watches can resume.
pub const HISTORY_MAX_CHANGES: usize = 100_000;
/// The maximum encoded size of the watch history.
pub const HISTORY_MAX_BYTES: usize = 64 << 20;
/// The maximum encoded size of the changes that are queued for a watcher.
pub const WATCH_QUEUE_MAX_BYTES: usize = 4 << 20;
/// The maximum number of service names in a selector.
pub const SELECTOR_SERVICES_MAX: usize = 1_000;
/// The maximum number of matches in a selector.
pub const SELECTOR_MATCHES_MAX: usize = 32;
/// The maximum number of values in a match.
pub const MATCH_VALUES_MAX: usize = 256;
