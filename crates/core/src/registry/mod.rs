//! The state machine, which applies log entries and returns replies for callers and changes for watchers.
//!
//! The state is in memory: instances, stored keys, leases, tombstones, drains, rules, the history of services and keys,
//! the timeline, outcomes of recent requests, counts by service and namespace, the revision and lease time. *Lease time* is the
//! replicated clock that determines when leases expire. Each entry advances it to the entry's timestamp, which comes
//! from the leader's lease clock.
//!
//! Invariants:
//!
//! - The same entries yield the same state, replies and changes on every node, even if a node started from a snapshot.
//!   So nothing here may depend on a clock, a random number, the configuration or the order of a hash map.
//! - `apply` can't fail. A command may be rejected, in which case it has no effect.
//! - Each command that changes something creates one revision, or one for each of its steps. A no-op creates no
//!   revision and is invisible to watchers.
//! - A split that starts or stops to apply creates one more revision, at the end of the entry.
//! - Expiring or revoking a lease removes all of its instances and keys in one revision, in key order. A locked
//!   key may be unlocked instead.
//! - Each instance's lease exists, and a dedicated lease (`own_lease`) has exactly one instance.
//! - Each stored key's lease exists, and is a shared lease rather than a dedicated one.
//! - If the expiry guard is keeping a lease alive past its deadline, the lease has no stored keys, and all of its
//!   instances are marked as kept.
//!
//! This module does no I/O, blocking or logging, and is independent of Raft, gRPC and the wire encoding. Callers must
//! validate individual fields and fill in the default lease and instance id beforehand.

mod access;
mod apply;
mod command;
mod drains;
mod earlier_keys;
mod expiry_guard;
mod expiry_heap;
#[cfg(any(test, feature = "test-support"))]
#[allow(clippy::unwrap_used, reason = "tests may panic")]
pub mod fixture;
mod growth;
#[cfg(any(test, feature = "test-support"))]
pub mod invariants;
mod key_versions;
mod keys;
mod lease_map;
mod leases;
mod limits;
mod lock_delays;
mod query;
mod rejection;
mod requests;
mod rules;
mod service_history;
mod settings;
mod snapshot;
mod sort_key;
mod state;
mod summary;
mod timeline;
mod tombstones;
mod txn;
mod zookeeper;

pub use access::TokenCutoff;
pub use access::{AccessChange, AccessItem, AccessRules};
pub use apply::Registry;
pub use command::*;
pub use drains::{DrainScope, DrainSummary};
pub use earlier_keys::{EarlierKey, KeysPoint, MissingVersions};
pub use key_versions::{KeyVersion, KeyVersions};
pub use keys::{KeyChange, Keys};
pub use limits::{EXAMINED_KEYS_MAX, REMOVALS_PER_ENTRY};
pub use rejection::{ForceReason, InvalidFieldReason, Rejection};
pub use requests::{CachedOutcome, DedupEntry};
pub use service_history::{ServiceEvent, ServiceEventKind, ServiceHistory};
pub use settings::{ExpiryGuard, Format, GuardScope, Settings, SettingsChange};
pub use snapshot::HistoryBounds;
pub use snapshot::{InvalidSnapshot, RESTORE_GAP, SnapshotItem};
pub use state::State;
pub use summary::{NamespaceSummary, ServiceCountsView, ServiceSummary};
pub use timeline::{
    MemberAnnouncement, Moment, Timeline, TimelineChange, TimelineEntry, TimelineKind, TimelinePage, TimelineQuery,
    TimelineRow, TimelineSubject, TimelineTable,
};
pub use txn::{Compare, CompareTarget, KeyOrigin, KeyWrite, PutKey, Relation, Txn, TxnPath};
pub use zookeeper::{ZookeeperCommand, ZookeeperSession};

#[cfg(test)]
mod tests {
    use super::*;

    /// The golden log tests never reach these limits, so they wouldn't detect a change. Changing a limit affects the
    /// replicated state and requires a new format version.
    #[test]
    fn limits_of_format_1_are_unchanged() {
        assert_eq!(tombstones::MAX_TOMBSTONE_REMOVALS_PER_ENTRY, 1_000);
        assert_eq!(requests::CACHED_RECORDS_MAX_BYTES, 64 << 20);
        assert_eq!(EXAMINED_KEYS_MAX, 100_000);
        assert_eq!(drains::REMEMBERED_DRAINS_MAX, 10_000);
        assert_eq!(drains::DRAIN_RETENTION.as_secs(), 3_600);
        assert_eq!(expiry_guard::EXAMINED_INSTANCES_SOFT_LIMIT, 50_000);
        assert_eq!(crate::model::limits::SETTING_SCOPES_MAX, 1_000);
        assert_eq!(crate::model::limits::KEEP_FOR_DEFAULT_MS, 900_000);
    }

    #[test]
    fn limits_of_format_3_are_unchanged() {
        assert_eq!(service_history::EVENT_RETENTION.as_secs(), 72 * 3_600);
        assert_eq!(service_history::EVENTS_PER_SERVICE_MAX, 100);
        assert_eq!(service_history::EVENTS_MAX, 20_000);
        assert_eq!(service_history::EVENTS_AFTER_EVICTION, 15_000);
        assert_eq!(key_versions::VERSIONS_PER_KEY_MAX, 20);
        assert_eq!(key_versions::ALL_VERSIONS_MAX_BYTES, 64 << 20);
        assert_eq!(key_versions::VERSION_OVERHEAD_BYTES, 512);
    }

    #[test]
    fn limits_of_format_4_are_unchanged() {
        assert_eq!(timeline::ENTRIES_MAX, [20_000, 10_000, 2_000]);
        assert_eq!(timeline::EVICTED_AT_ONCE, 1_000);
        assert_eq!(timeline::ENTRIES_OF_QUIET_SERVICE, 100);
        assert_eq!(timeline::FOLD_GAP_MS, 300_000);
        assert_eq!(timeline::FOLD_SPAN_MS, 3_600_000);
        assert_eq!(timeline::ANNOUNCEMENT_VALID_MS, 60_000);
        assert_eq!(crate::model::limits::TIMELINE_NAMES_MAX, 10);
        assert_eq!(apply::timeline::PUSH_GAP_MS, 5_000);
    }
}
