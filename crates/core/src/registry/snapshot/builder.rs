//! Builds a state from the items that follow a snapshot's header, and validates each of them.

use std::{mem, sync::Arc, time::Duration};

use super::{InvalidSnapshot, SnapshotItem};
use crate::{
    model::{
        Incarnation, Instance, InstanceKey, LeaseId, LeaseTime, Process, Revision, StoredKey, Ttl, limits::TTL_MAX_MS,
    },
    registry::{
        AccessItem, CachedOutcome, DedupEntry, KeyChange, State,
        drains::{DRAIN_RETENTION, REMEMBERED_DRAINS_MAX},
        leases::{LeaseInstances, Leases},
        tombstones::{self, Tombstone},
    },
};

mod history;
mod rules;

type ValidationResult = Result<(), InvalidSnapshot>;

/// A restored lease whose instance keys are still being collected.
struct PendingLease {
    ttl: Ttl,
    deadline: LeaseTime,
    /// The instance keys restored so far. `None` for a dedicated lease until its instance has been restored.
    keys: Option<LeaseInstances>,
}

#[derive(Default)]
pub(super) struct StateBuilder {
    state: State,
    /// `lease_ids[i]` is the id of `leases[i]`. The ids are stored separately for fast binary search.
    lease_ids: Vec<LeaseId>,
    leases: Vec<PendingLease>,
    last_instance_key: Option<InstanceKey>,
    last_tombstone_key: Option<InstanceKey>,
    last_drain_key: Option<InstanceKey>,
    last_weight_key: Option<InstanceKey>,
    last_stored_key: Option<Arc<[u8]>>,
    request_ids: Vec<u128>,
    /// True once an item has been added that must follow the lock delays.
    is_past_lock_delays: bool,
    /// The part of the history to which the last item belongs, or 0 before the history.
    history_section: u8,
}

impl StateBuilder {
    pub(super) fn new(state: State) -> Self {
        Self {
            state,
            ..Self::default()
        }
    }

    pub(super) fn add(&mut self, item: SnapshotItem) -> ValidationResult {
        let in_order = self.state.requests.len() == 0 || matches!(item, SnapshotItem::Request(_));
        ensure!(in_order, "contents are out of order: request ids must come last");
        let follows_keys = self.check_history_order(&item)?;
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
            SnapshotItem::Drain {
                key,
                process,
                expires_at,
            } => self.add_drain(key, process, expires_at),
            SnapshotItem::Key(stored) => self.add_key(stored),
            SnapshotItem::ServiceEvent(event) => self.add_service_event(&event),
            SnapshotItem::KeyVersion(version) => self.add_key_version(version),
            SnapshotItem::HistoryBounds(bounds) => self.add_history_bounds(*bounds),
            SnapshotItem::Timeline(entry) => self.add_timeline_entry(entry),
            SnapshotItem::Rule(rule) => self.add_rule(rule),
            SnapshotItem::Weight {
                key,
                weight,
                expires_at,
            } => self.add_weight(key, weight, expires_at),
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

    fn add_drain(&mut self, key: InstanceKey, process: Option<Process>, expires_at: LeaseTime) -> ValidationResult {
        let in_order = self.last_drain_key.as_ref().is_none_or(|last| *last < key);
        ensure!(in_order, "drain of {key} is out of order");
        let is_removed = self.state.instance(&key).is_none();
        ensure!(is_removed, "{key} has both a record and a remembered drain");
        let in_range = expires_at <= self.state.clock.after(DRAIN_RETENTION);
        ensure!(in_range, "drain of {key} expires too far in the future");
        self.state.drains.insert(&key, process, Some(expires_at));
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

    pub(super) fn finish(mut self) -> Result<State, InvalidSnapshot> {
        self.check_losses()?;
        self.check_marks()?;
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
