//! Converts a state to a sequence of snapshot items and back.
//!
//! The order is canonical: the format (omitted for format 1), the counters and settings, the compaction revision, lock
//! delays by key, access rules, leases by id, instances by key, tombstones by key, remembered drains by key, stored keys
//! in ascending order, the events of services, the versions of keys, deduplication entries oldest first.
//!
//! Equal states have equal sequences, so nodes can compare their states by hash. Everything that can be
//! derived from the items is left out: summaries, the instances and keys of each lease, and the heap of deadlines.
//!
//! Snapshots are read from disk or received from other nodes, so they may be corrupt. Restoring validates the items and
//! rejects any that violate the state machine's invariants.

use std::{iter, mem, sync::Arc, time::Duration};

use super::{
    AccessItem, CachedOutcome, DedupEntry, Format, KeyChange, KeyVersion, ServiceEvent, Settings, State,
    drains::{DRAIN_RETENTION, REMEMBERED_DRAINS_MAX},
    leases::{Lease, LeaseInstances, Leases},
    tombstones::{self, Tombstone},
};
use crate::model::{
    Incarnation, Instance, InstanceKey, LeaseId, LeaseTime, Revision, StoredKey, Ttl, limits::TTL_MAX_MS,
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
mod history;

/// The highest revision that a snapshot may contain. A registry with a million revisions per second would take more
/// than 100,000 years to reach it. The limit leaves headroom below the API's `int64` maximum.
const REVISION_MAX: Revision = Revision(1 << 62);

/// The number of revisions and lease ids that a restored cluster skips.
pub const RESTORE_GAP: u64 = 1_000_000_000;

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
        expires_at: LeaseTime,
    },
    Key(Arc<StoredKey>),
    #[doc(hidden)]
    ServiceEvent(Arc<ServiceEvent>),
    #[doc(hidden)]
    KeyVersion(Arc<KeyVersion>),
    Request(DedupEntry),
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
        let drain = |(key, expires_at): (&InstanceKey, LeaseTime)| SnapshotItem::Drain {
            key: key.clone(),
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
                .chain(self.requests.iter().cloned().map(SnapshotItem::Request)),
        )
    }

    /// Returns the initial state for a cluster that is restored from a backup of this state.
    ///
    /// The old cluster may have issued more revisions and lease ids after the backup was taken. Both counters skip
    /// ahead, so that clients can't confuse new values with those from the old cluster. Every lease is reset to its
    /// full TTL, so that its owner has time to reconnect.
    ///
    /// The revision and the next lease id are raised to at least `wall_us`, the wall-clock time in microseconds.
    /// Otherwise, restoring the same backup twice would reuse fencing tokens and lease ids.
    pub fn for_new_cluster(&self, wall_us: u64) -> Result<Self, InvalidSnapshot> {
        Self::from_items(self.items().map(|mut item| {
            match &mut item {
                SnapshotItem::State {
                    revision,
                    next_lease_id,
                    ..
                } => {
                    revision.0 = (revision.0 + RESTORE_GAP).max(wall_us);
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
        let mut builder = StateBuilder {
            state: State {
                revision,
                clock,
                format,
                settings,
                leases: Leases::with_next_id(next_lease_id),
                ..State::default()
            },
            ..StateBuilder::default()
        };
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

type ValidationResult = Result<(), InvalidSnapshot>;

/// A restored lease whose instance keys are still being collected.
struct PendingLease {
    ttl: Ttl,
    deadline: LeaseTime,
    /// The instance keys restored so far. `None` for a dedicated lease until its instance has been restored.
    keys: Option<LeaseInstances>,
}

#[derive(Default)]
struct StateBuilder {
    state: State,
    /// `lease_ids[i]` is the id of `leases[i]`. The ids are stored separately for fast binary search.
    lease_ids: Vec<LeaseId>,
    leases: Vec<PendingLease>,
    last_instance_key: Option<InstanceKey>,
    last_tombstone_key: Option<InstanceKey>,
    last_drain_key: Option<InstanceKey>,
    last_stored_key: Option<Arc<[u8]>>,
    request_ids: Vec<u128>,
    /// True once an item has been added that must follow the lock delays.
    is_past_lock_delays: bool,
}

impl StateBuilder {
    fn add(&mut self, item: SnapshotItem) -> ValidationResult {
        let in_order = self.state.requests.len() == 0 || matches!(item, SnapshotItem::Request(_));
        ensure!(in_order, "contents are out of order: request ids must come last");
        let follows_keys = matches!(
            item,
            SnapshotItem::ServiceEvent(_) | SnapshotItem::KeyVersion(_) | SnapshotItem::Request(_)
        );
        ensure!(
            follows_keys || !self.has_history(),
            "contents are out of order: only request ids may follow the history"
        );
        let in_order = self.state.keys.count() == 0 || follows_keys || matches!(item, SnapshotItem::Key(_));
        ensure!(
            in_order,
            "contents are out of order: only the history and request ids may follow stored keys"
        );
        let precedes_drains = matches!(
            item,
            SnapshotItem::Access(_)
                | SnapshotItem::Lease { .. }
                | SnapshotItem::Instance(_)
                | SnapshotItem::Tombstone { .. }
        );
        let in_order = self.last_drain_key.is_none() || !precedes_drains;
        ensure!(in_order, "contents are out of order: drains must follow tombstones");
        self.is_past_lock_delays |= !matches!(item, SnapshotItem::CompactRevision(_) | SnapshotItem::LockDelay { .. });
        match item {
            SnapshotItem::Format(_) => bail!("the log format version must come before the snapshot header"),
            SnapshotItem::State { .. } => bail!("duplicate snapshot header"),
            SnapshotItem::CompactRevision(revision) => self.add_compact_revision(revision),
            SnapshotItem::LockDelay { key, until } => self.add_lock_delay(&key, until),
            SnapshotItem::Access(item) => self.add_access_item(item),
            SnapshotItem::Lease {
                lease_id,
                ttl,
                own,
                deadline,
                kept_until,
                restored_at,
            } => {
                self.add_lease(lease_id, ttl, own, deadline)?;
                ensure!(
                    restored_at <= Some(self.state.clock),
                    "lease {lease_id} has a restored_at in the future"
                );
                self.state
                    .leases
                    .restored_at
                    .extend(restored_at.map(|time| (lease_id, time)));
                kept_until.map_or(Ok(()), |until| self.restore_kept_lease(lease_id, deadline, until))
            }
            SnapshotItem::Instance(instance) => self.add_instance(instance),
            SnapshotItem::Tombstone {
                key,
                incarnation,
                expires_at,
            } => self.add_tombstone(key, incarnation, expires_at),
            SnapshotItem::Drain { key, expires_at } => self.add_drain(key, expires_at),
            SnapshotItem::Key(stored) => self.add_key(stored),
            SnapshotItem::ServiceEvent(event) => self.add_service_event(&event),
            SnapshotItem::KeyVersion(version) => self.add_key_version(version),
            SnapshotItem::Request(request) => self.add_request(request),
        }
    }

    fn add_compact_revision(&mut self, revision: Revision) -> ValidationResult {
        let keys = &mut self.state.keys;
        let in_order =
            !self.is_past_lock_delays && keys.compact_revision.0 == 0 && keys.lock_delays.next_end().is_none();
        ensure!(in_order, "the compaction revision is out of order");
        let in_range = (Revision(1)..=self.state.revision).contains(&revision);
        ensure!(in_range, "invalid compaction revision {revision}");
        keys.compact_revision = revision;
        Ok(())
    }

    fn add_lock_delay(&mut self, key: &Arc<[u8]>, until: LeaseTime) -> ValidationResult {
        let delays = &mut self.state.keys.lock_delays;
        let in_order = !self.is_past_lock_delays && delays.iter().next_back().is_none_or(|(last, _)| last < key);
        ensure!(in_order, "the lock delay of {} is out of order", key.escape_ascii());
        delays.insert(key, until);
        Ok(())
    }

    fn add_access_item(&mut self, item: AccessItem) -> ValidationResult {
        let in_order =
            self.lease_ids.is_empty() && self.last_instance_key.is_none() && self.last_tombstone_key.is_none();
        ensure!(
            in_order && self.state.restore_access_item(item),
            "the tokens or lease owners are out of order or contain duplicates"
        );
        Ok(())
    }

    fn add_lease(&mut self, lease_id: LeaseId, ttl: Ttl, own: bool, deadline: LeaseTime) -> ValidationResult {
        let in_order = self.last_instance_key.is_none()
            && self.last_tombstone_key.is_none()
            && self.lease_ids.last().is_none_or(|last| *last < lease_id);
        ensure!(in_order, "lease {lease_id} is out of order");
        let assigned = lease_id >= LeaseId(1) && lease_id < self.state.leases.next_id();
        let is_valid = assigned || (!own && self.state.may_choose_lease_id(lease_id));
        ensure!(is_valid, "lease id {lease_id} was never allocated");
        let in_range = deadline <= self.state.clock.after(ttl.as_duration());
        ensure!(in_range, "lease {lease_id} expires more than one TTL in the future");
        self.lease_ids.push(lease_id);
        let keys = (!own).then(|| LeaseInstances::Shared(Arc::default()));
        self.leases.push(PendingLease { ttl, deadline, keys });
        Ok(())
    }

    fn restore_kept_lease(&mut self, lease_id: LeaseId, deadline: LeaseTime, until: LeaseTime) -> ValidationResult {
        let in_range =
            deadline < self.state.clock.min(until) && until.since(deadline) <= Duration::from_millis(TTL_MAX_MS);
        ensure!(in_range, "lease {lease_id} has an invalid kept_until");
        self.state.leases.kept.insert(lease_id, until);
        Ok(())
    }

    fn add_instance(&mut self, mut instance: Arc<Instance>) -> ValidationResult {
        let key = instance.key();
        let in_order =
            self.last_tombstone_key.is_none() && self.last_instance_key.as_ref().is_none_or(|last| last < key);
        ensure!(in_order, "instance {key} is out of order");
        let (create_revision, mod_revision) = (instance.create_revision, instance.mod_revision);
        let revisions_valid =
            Revision(1) <= create_revision && create_revision <= mod_revision && mod_revision <= self.state.revision;
        ensure!(
            revisions_valid,
            "instance {key} has invalid revisions: \
             expected 1 <= create_revision ({create_revision}) <= mod_revision ({mod_revision}) <= {}",
            self.state.revision
        );
        let key = self
            .state
            .summaries
            .intern_with_hint(key, self.last_instance_key.as_ref());
        if let Some((lease_id, ttl)) = instance.lease {
            let Some(lease) = self.find_lease(lease_id) else {
                bail!("instance {key} refers to lease {lease_id}, which doesn't exist");
            };
            let same_ttl = lease.ttl == ttl;
            ensure!(same_ttl, "instance {key} and its lease {lease_id} have different TTLs");
            match &mut lease.keys {
                None => lease.keys = Some(LeaseInstances::Dedicated(key.clone())),
                Some(LeaseInstances::Shared(keys)) => drop(Arc::make_mut(keys).insert(key.clone())),
                Some(LeaseInstances::Dedicated(_)) => bail!("dedicated lease {lease_id} has multiple instances"),
            }
        }
        let has_kept_lease = instance
            .lease_id()
            .and_then(|id| self.state.leases.kept_until(id))
            .is_some();
        match (instance.marks.kept, has_kept_lease) {
            (true, false) if instance.lease.is_none() => {
                bail!("instance {key} has no lease, but is marked as kept by the expiry guard")
            }
            (false, true) => bail!("instance {key} isn't marked as kept, but the expiry guard is keeping its lease"),
            (true, _) | (false, false) => {}
        }
        self.last_instance_key = Some(key.clone());
        // Switch to the interned key to save memory. This requires sole ownership of the record, which is the case for
        // a freshly decoded one.
        if let Some(instance) = Arc::get_mut(&mut instance) {
            instance.spec.key = key;
        }
        self.state.put(&instance);
        Ok(())
    }

    fn find_lease(&mut self, id: LeaseId) -> Option<&mut PendingLease> {
        // Ids are assigned in sequence, so try a direct offset from the first id before falling back to binary search.
        let guess = usize::try_from(id.0.checked_sub(self.lease_ids.first()?.0)?).ok();
        let guess = guess.filter(|index| self.lease_ids.get(*index) == Some(&id));
        let index = guess.or_else(|| self.lease_ids.binary_search(&id).ok())?;
        self.leases.get_mut(index)
    }

    fn add_tombstone(&mut self, key: InstanceKey, incarnation: Incarnation, expires_at: LeaseTime) -> ValidationResult {
        let in_order = self.last_tombstone_key.as_ref().is_none_or(|last| *last < key);
        ensure!(in_order, "tombstone for {key} is out of order");
        let is_removed = self.state.instance(&key).is_none();
        ensure!(is_removed, "{key} has both a record and a tombstone");
        let in_range = expires_at <= self.state.clock.after(tombstones::TOMBSTONE_TTL);
        ensure!(in_range, "tombstone for {key} expires too far in the future");
        self.state.tombstones.insert(
            key.clone(),
            Tombstone {
                incarnation,
                expires_at,
            },
        );
        let limit = self.state.settings.max_tombstones;
        ensure!(
            self.state.tombstones.len() as u64 <= limit,
            "more than {limit} tombstones"
        );
        self.last_tombstone_key = Some(key);
        Ok(())
    }

    fn add_drain(&mut self, key: InstanceKey, expires_at: LeaseTime) -> ValidationResult {
        let in_order = self.last_drain_key.as_ref().is_none_or(|last| *last < key);
        ensure!(in_order, "drain of {key} is out of order");
        let is_removed = self.state.instance(&key).is_none();
        ensure!(is_removed, "{key} has both a record and a remembered drain");
        let in_range = expires_at <= self.state.clock.after(DRAIN_RETENTION);
        ensure!(in_range, "drain of {key} expires too far in the future");
        self.state.drains.insert(&key, Some(expires_at));
        let fits = self.state.drains.remembered_count() <= REMEMBERED_DRAINS_MAX;
        ensure!(fits, "more than {REMEMBERED_DRAINS_MAX} remembered drains");
        self.last_drain_key = Some(key);
        Ok(())
    }

    fn add_key(&mut self, stored: Arc<StoredKey>) -> ValidationResult {
        let key = stored.key.escape_ascii();
        let in_order = self.last_stored_key.as_ref().is_none_or(|last| *last < stored.key);
        ensure!(in_order, "stored key {key} is out of order");
        let (create_revision, revision) = (stored.create_revision, stored.mod_revision);
        let is_valid = [Revision(1), create_revision, revision, self.state.revision].is_sorted()
            && (1..=revision.0 - create_revision.0 + 1).contains(&stored.version);
        ensure!(is_valid, "stored key {key} has invalid revisions or an invalid version");
        let is_valid = stored.holder().is_none() || stored.lease_id.is_some();
        ensure!(is_valid, "stored key {key} has a holder, but no lease");
        if let Some(id) = stored.lease_id {
            let keys = self.find_lease(id).and_then(|lease| lease.keys.as_ref());
            let is_shared = keys.is_some_and(|keys| !keys.is_dedicated());
            ensure!(
                is_shared,
                "stored key {key} refers to lease {id}, which isn't a shared lease"
            );
            let is_kept = self.state.leases.kept_until(id).is_some();
            ensure!(
                !is_kept,
                "stored key {key} has lease {id}, which the expiry guard is keeping"
            );
        }
        self.last_stored_key = Some(Arc::clone(&stored.key));
        self.state.keys.apply(&KeyChange {
            revision,
            before: None,
            after: Some(stored),
        });
        let limit = self.state.settings.max_total_key_bytes;
        let fits = self.state.keys.size_bytes() <= limit;
        ensure!(fits, "the stored keys exceed {limit} bytes");
        Ok(())
    }

    fn add_request(&mut self, mut request: DedupEntry) -> ValidationResult {
        let last = self.state.requests.newest();
        let in_order = last.is_none_or(|last| last.applied_at <= request.applied_at);
        ensure!(
            in_order && request.applied_at <= self.state.clock,
            "request id {:?} is out of order",
            request.id
        );
        self.request_ids.push(u128::from_ne_bytes(request.id.0));
        // The cached record usually equals the instance's current record, so share the allocation.
        if let CachedOutcome::Updated {
            instance: Some(instance),
            ..
        } = &mut request.outcome
            && let Some(current) = self.state.instance(instance.key())
            && current == instance
        {
            *instance = Arc::clone(current);
        }
        self.state.requests.push(request);
        Ok(())
    }

    fn finish(mut self) -> Result<State, InvalidSnapshot> {
        self.check_losses()?;
        let leases = self.leases.into_iter().zip(self.lease_ids).map(|(lease, lease_id)| {
            let empty = || InvalidSnapshot(format!("dedicated lease {lease_id} has no instance"));
            Ok((lease_id, lease.keys.ok_or_else(empty)?, lease.ttl, lease.deadline))
        });
        let leases = leases.collect::<Result<_, InvalidSnapshot>>()?;
        let kept = mem::take(&mut self.state.leases.kept);
        let restored_at = mem::take(&mut self.state.leases.restored_at);
        self.state.leases = Leases::from_ascending(self.state.leases.next_id(), leases);
        self.state.leases.kept = kept;
        self.state.leases.restored_at = restored_at;
        self.request_ids.sort_unstable();
        let are_unique = self.request_ids.is_sorted_by(|a, b| a < b);
        ensure!(are_unique, "duplicate request id");
        Ok(self.state)
    }
}

#[cfg(test)]
mod tests;
