//! Converts a state to a sequence of snapshot items and back.
//!
//! The order is canonical: the format (omitted for format 1), the counters and settings, the compaction revision, lock
//! delays by key, access rules, leases by id, instances by key, tombstones by key, remembered drains by key, stored keys
//! in ascending order, the events of services, the versions of keys, the bounds of the history, the timeline, rules by
//! revision, remembered weights by key, deduplication entries oldest first.
//!
//! Equal states have equal sequences, so nodes can compare their states by hash. Everything that can be
//! derived from the items is left out: summaries, the instances and keys of each lease, and the heap of deadlines.
//!
//! Snapshots are read from disk or received from other nodes, so they may be corrupt. Restoring validates the items and
//! rejects any that violate the state machine's invariants.

use std::{iter, sync::Arc};

use self::builder::StateBuilder;
use super::{
    AccessItem, DedupEntry, Format, KeyVersion, MemberAnnouncement, Moment, ServiceEvent, Settings, State,
    TimelineEntry,
    leases::{Lease, LeaseInstances, Leases},
    tombstones::Tombstone,
};
use crate::model::{
    Incarnation, Instance, InstanceKey, LeaseId, LeaseTime, Process, Revision, Rule, StoredKey, Text, Ttl,
};

/// A snapshot whose items contradict each other.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid snapshot: {0}")]
pub struct InvalidSnapshot(pub String);

/// Returns an [`InvalidSnapshot`] error with a formatted message.
macro_rules! bail {
    ($($message:tt)+) => {
        return Err(InvalidSnapshot(format!($($message)+)).into())
    };
}

/// Returns an [`InvalidSnapshot`] error unless the condition holds.
macro_rules! ensure {
    ($condition:expr, $($message:tt)+) => {
        if !$condition {
            bail!($($message)+);
        }
    };
}

// Declared after the macros that it uses.
mod builder;

/// The highest revision that a snapshot may contain. A registry with a million revisions per second would take more
/// than 100,000 years to reach it. The limit leaves headroom below the API's `int64` maximum.
const REVISION_MAX: Revision = Revision(1 << 62);

/// The number of revisions and lease ids that a restored cluster skips.
pub const RESTORE_GAP: u64 = 1_000_000_000;
/// Lua prints numbers with 14 digits, and rounds the revisions from this one on.
const ROUNDED_IN_LUA: u64 = 100_000_000_000_000;
/// The start of 2020, in Unix microseconds.
const RESTORE_EPOCH_US: u64 = 1_577_836_800_000_000;
const MICROSECONDS_PER_REVISION: u64 = 10;

/// Returns the first revision of a restored cluster. The clock keeps it above those of earlier restores.
fn restored_revision(backup: Revision, wall_us: u64) -> Revision {
    // Such a backup stems from a release whose restores counted microseconds.
    let clock = if backup.0 >= ROUNDED_IN_LUA {
        wall_us
    } else {
        wall_us.saturating_sub(RESTORE_EPOCH_US) / MICROSECONDS_PER_REVISION
    };
    // For hours after a restore, the gap exceeds the clock. The result must still grow with time.
    Revision((backup.0 + RESTORE_GAP + clock.saturating_sub(backup.0) / 2).max(clock))
}

/// An item of a snapshot. The variants are in the canonical order.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SnapshotItem {
    /// The format version of the snapshot. Omitted for version 1.
    Format(Format),
    /// The snapshot header: the counters and settings.
    State {
        revision: Revision,
        clock: LeaseTime,
        next_lease_id: LeaseId,
        settings: Settings,
    },
    /// The revision of the last `Compact`. Omitted if there was none.
    CompactRevision(Revision),
    LockDelay {
        key: Arc<[u8]>,
        until: LeaseTime,
    },
    Access(AccessItem),
    Lease {
        lease_id: LeaseId,
        ttl: Ttl,
        /// True if the lease belongs to a single instance and is removed with it.
        own: bool,
        deadline: LeaseTime,
        /// The time until which the expiry guard defers the lease's expiry, or `None` if the guard isn't keeping the
        /// lease.
        kept_until: Option<LeaseTime>,
        /// The time of the last renewal that arrived while the expiry guard was keeping the lease past its deadline.
        restored_at: Option<LeaseTime>,
    },
    Instance(Arc<Instance>),
    Tombstone {
        key: InstanceKey,
        incarnation: Incarnation,
        expires_at: LeaseTime,
    },
    /// A drain that is retained after its instance was removed.
    Drain {
        key: InstanceKey,
        process: Option<Process>,
        expires_at: LeaseTime,
    },
    Key(Arc<StoredKey>),
    ServiceEvent(Arc<ServiceEvent>),
    KeyVersion(Arc<KeyVersion>),
    /// Omitted if it has only defaults.
    HistoryBounds(Box<HistoryBounds>),
    Timeline(Arc<TimelineEntry>),
    Rule(Arc<Rule>),
    /// An operator's weight that is retained after its instance was removed.
    Weight {
        key: InstanceKey,
        weight: u32,
        expires_at: LeaseTime,
    },
    Request(DedupEntry),
}

/// The state of the timeline and of the versions of keys, apart from their entries.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryBounds {
    pub timeline_since_ms: [u64; 3],
    pub versions_since: Moment,
    pub prefixes_since: Vec<(Text, Moment)>,
    pub announcement: Option<Arc<MemberAnnouncement>>,
}

impl State {
    /// Returns the items of the state, in canonical order.
    pub fn items(&self) -> Box<dyn Iterator<Item = SnapshotItem> + Send + '_> {
        let format = (self.format.number > Format::FIRST).then(|| SnapshotItem::Format(self.format.clone()));
        let state = SnapshotItem::State {
            revision: self.revision,
            clock: self.clock,
            next_lease_id: self.leases.next_id(),
            settings: self.settings.clone(),
        };
        let lease = |(lease_id, keys, lease): (LeaseId, &LeaseInstances, &Lease)| SnapshotItem::Lease {
            lease_id,
            ttl: lease.ttl,
            own: keys.is_dedicated(),
            deadline: lease.deadline,
            kept_until: self.leases.kept_until(lease_id),
            restored_at: self.leases.restored_at.get(&lease_id).copied(),
        };
        let drain = |(key, process, expires_at): (&InstanceKey, &Option<Process>, LeaseTime)| SnapshotItem::Drain {
            key: key.clone(),
            process: process.clone(),
            expires_at,
        };
        let weight = |(key, &weight, expires_at): (&InstanceKey, &u32, LeaseTime)| SnapshotItem::Weight {
            key: key.clone(),
            weight,
            expires_at,
        };
        let tombstone = |(key, tombstone): (&InstanceKey, &Tombstone)| SnapshotItem::Tombstone {
            key: key.clone(),
            incarnation: tombstone.incarnation,
            expires_at: tombstone.expires_at,
        };
        let compact_revision = Some(self.keys.compact_revision).filter(|revision| revision.0 > 0);
        let lock_delay = |(key, until): (&Arc<[u8]>, &LeaseTime)| SnapshotItem::LockDelay {
            key: Arc::clone(key),
            until: *until,
        };
        Box::new(
            format
                .into_iter()
                .chain(iter::once(state))
                .chain(compact_revision.map(SnapshotItem::CompactRevision))
                .chain(self.keys.lock_delays.iter().map(lock_delay))
                .chain(self.access_items().map(SnapshotItem::Access))
                .chain(self.leases.iter_after(None).map(lease))
                .chain(self.instances.values().cloned().map(SnapshotItem::Instance))
                .chain(self.tombstones.iter().map(tombstone))
                .chain(self.drains.remembered().map(drain))
                .chain(self.keys.iter().cloned().map(SnapshotItem::Key))
                .chain(self.service_history.iter().cloned().map(SnapshotItem::ServiceEvent))
                .chain(self.key_versions.iter().cloned().map(SnapshotItem::KeyVersion))
                .chain(self.history_bounds().map(SnapshotItem::HistoryBounds))
                .chain(self.timeline.iter().cloned().map(SnapshotItem::Timeline))
                .chain(self.rules(Revision(0)).cloned().map(SnapshotItem::Rule))
                .chain(self.weights.remembered().map(weight))
                .chain(self.requests.iter().cloned().map(SnapshotItem::Request)),
        )
    }

    fn history_bounds(&self) -> Option<Box<HistoryBounds>> {
        let bounds = HistoryBounds {
            timeline_since_ms: self.timeline.since_ms,
            versions_since: self.key_versions.since,
            prefixes_since: self.key_versions.prefixes_since.clone().into_iter().collect(),
            announcement: self.timeline.announcement.clone(),
        };
        (bounds != HistoryBounds::default()).then(|| Box::new(bounds))
    }

    /// Returns the initial state for a cluster that is restored from a backup of this state.
    ///
    /// The old cluster may have issued more revisions and lease ids after the backup was taken. Both counters skip
    /// ahead, so that clients can't confuse new values with those from the old cluster. Every lease is reset to its
    /// full TTL, so that its owner has time to reconnect.
    ///
    /// The revision and the next lease id also grow with `wall_us`, the wall-clock time in microseconds.
    /// Otherwise, restoring the same backup twice would reuse fencing tokens and lease ids.
    pub fn for_new_cluster(&self, wall_us: u64) -> Result<Self, InvalidSnapshot> {
        Self::from_items(self.items().map(|mut item| {
            match &mut item {
                SnapshotItem::State {
                    revision,
                    next_lease_id,
                    ..
                } => {
                    *revision = restored_revision(*revision, wall_us);
                    next_lease_id.0 = (next_lease_id.0 + RESTORE_GAP).max(wall_us);
                }
                SnapshotItem::Lease {
                    ttl,
                    deadline,
                    kept_until,
                    restored_at,
                    ..
                } => (*deadline, *kept_until, *restored_at) = (self.clock.after(ttl.as_duration()), None, None),
                // The old cluster may have given the name to a new token, whose services agents still keep.
                SnapshotItem::Access(AccessItem::Cutoff(_, cutoff)) => {
                    cutoff.reused_at.get_or_insert(self.revision().next());
                }
                _ => {}
            }
            Ok(item)
        }))
    }

    /// Restores a state from items in canonical order. Fails with [`InvalidSnapshot`] if they are inconsistent.
    pub fn from_items<E>(mut items: impl Iterator<Item = Result<SnapshotItem, E>>) -> Result<Self, E>
    where
        E: From<InvalidSnapshot>,
    {
        let mut first = items.next().transpose()?;
        let mut format = Format::default();
        if let Some(SnapshotItem::Format(current)) = first {
            let is_upgrade = current.number > Format::FIRST;
            ensure!(is_upgrade, "invalid log format version: must be 2 or higher if present");
            format = current;
            first = items.next().transpose()?;
        }
        let Some(first) = first else {
            bail!("the snapshot is empty")
        };
        let SnapshotItem::State {
            revision,
            clock,
            next_lease_id,
            settings,
        } = first
        else {
            bail!("expected the snapshot header at the start");
        };
        let in_range = (LeaseId(1)..=LeaseId::FIRST_CALLER_CHOSEN).contains(&next_lease_id);
        ensure!(in_range, "invalid next lease id {next_lease_id}");
        ensure!(revision <= REVISION_MAX, "revision {revision} is too large");
        let allowed = settings.format_max == 0 || format.number <= settings.format_max;
        ensure!(allowed, "log format version {} exceeds format_max", format.number);
        let mut builder = StateBuilder::new(State {
            revision,
            clock,
            format,
            settings,
            leases: Leases::with_next_id(next_lease_id),
            ..State::default()
        });
        for item in items {
            builder.add(item?)?;
        }
        let state = builder.finish()?;
        for id in state.lease_owners.keys() {
            let is_shared = state.shared_lease_ttl(*id).is_ok();
            ensure!(is_shared, "lease {id} belongs to a token, but isn't a shared lease");
        }
        Ok(state)
    }
}

#[cfg(test)]
mod tests;
