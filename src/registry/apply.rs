//! Applies log entries. Each entry advances the replicated clock, renews leases, expires overdue leases and then runs
//! its commands, in that order.
//!
//! This file implements the commands that change instances and leases. See `txn.rs` for stored keys, `drains.rs` for
//! drains, and `settings.rs` for the commands that change the settings or the format version.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use super::{
    ApplyResult, BatchRegister, Change, Command, CommandReply, Deregister, Entry, InvalidFieldReason, KeyChange,
    Outcome, Register, RegisterEffect, Rejection, RemoveReason, Request, State, Update, expiry_guard::MassExpiryCache,
    expiry_heap::ExpiryHeap, leases::LeaseInstances, requests::DedupIndex,
};
use crate::model::{
    Incarnation, Instance, InstanceKey, InstanceSpec, LeaseId, LeaseInfo, LeaseMode, LeaseTime, Marks, Revision, Text,
    Ttl,
    limits::{METADATA_ENTRIES_MAX, RECORD_MAX_BYTES, TAGS_MAX},
};

/// The maximum number of instances and keys that lease expiry removes in one log entry. An empty lease counts as one
/// removal. At least one overdue lease expires per entry, even if that lease alone exceeds the limit.
///
/// The remaining leases expire in later entries, so that a mass expiry doesn't delay other writes. In benchmarks, a
/// limit of 1,000 tripled renewal latency. The limit isn't configurable, because nodes with different limits would
/// diverge.
pub const REMOVALS_PER_ENTRY: u32 = 250;

/// The state machine: the current [`State`], and indexes that are derived from it.
#[derive(Debug, Default)]
pub struct Registry {
    state: State,
    expiry_heap: ExpiryHeap,
    dedup_index: DedupIndex,
}

impl Registry {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn from_state(state: State) -> Self {
        Self {
            expiry_heap: ExpiryHeap::from_leases(&state.leases),
            dedup_index: DedupIndex::from_table(&state.requests),
            state,
        }
    }

    /// Applies an entry. The result depends on nothing but the state and the entry.
    ///
    /// 1. The replicated clock advances to the entry's timestamp, and leases are renewed. The clock never goes
    ///    backwards, so a renewal gets its full TTL even if a new leader's timestamp is behind.
    /// 2. Overdue leases expire in (deadline, id) order, up to [`REMOVALS_PER_ENTRY`]. A lease whose expiry is
    ///    deferred, either by this limit or by an expiry guard, is still listed and can be renewed.
    /// 3. The commands run in order. Retries of already applied requests are deduplicated.
    pub fn apply(&mut self, entry: &Entry) -> ApplyResult {
        let state = &mut self.state;
        state.clock = state.clock.max(entry.stamp);
        let renewals = state.leases.renew(&entry.renewals, state.clock);
        state.tombstones.drop_expired(state.clock);
        state.drains.drop_expired(state.clock);
        let (clock, limit) = (state.clock, state.settings.max_remembered_requests);
        state.requests.evict(&mut self.dedup_index, clock, limit);
        let mut applier = Applier {
            state,
            expiry_heap: &mut self.expiry_heap,
            dedup_index: &mut self.dedup_index,
            wall_ms: entry.wall_ms,
            changes: Vec::with_capacity(entry.requests.len()),
            key_changes: Vec::new(),
            examined_keys: 0,
            mass_expiries: MassExpiryCache::default(),
        };
        applier.stop_keeping(&entry.renewals);
        applier.clear_kept_marks();
        applier.expire_leases();
        let replies = entry
            .requests
            .iter()
            .map(|request| applier.apply_request(request))
            .collect();
        let (changes, key_changes) = (applier.changes, applier.key_changes);
        self.state.drains.evict_excess();
        self.expiry_heap.compact(&self.state.leases);
        ApplyResult {
            renewals,
            replies,
            changes,
            key_changes,
            revision: self.state.revision,
        }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the lease time after which applying an empty log entry would have an effect, such as expiring a lease.
    pub fn next_deadline(&mut self) -> Option<LeaseTime> {
        let state = &self.state;
        let lease = self.expiry_heap.earliest(&state.leases).map(|(deadline, _)| deadline);
        let restoration = (!state.leases_to_unmark.is_empty()).then_some(state.clock);
        [lease, restoration, state.drains.next_expiry()]
            .into_iter()
            .flatten()
            .min()
    }
}

/// Applies a single entry and collects its changes.
///
/// There is no rollback: a command must finish all checks that can reject it before it changes the state.
#[derive(Debug)]
pub(super) struct Applier<'a> {
    pub(super) state: &'a mut State,
    pub(super) expiry_heap: &'a mut ExpiryHeap,
    pub(super) dedup_index: &'a mut DedupIndex,
    /// The leader's wall-clock time, in Unix milliseconds. Only used for the timestamps in records.
    pub(super) wall_ms: u64,
    changes: Vec<Change>,
    pub(super) key_changes: Vec<KeyChange>,
    /// The number of keys that the entry's transactions have examined in range scans so far.
    pub(super) examined_keys: usize,
    pub(super) mass_expiries: MassExpiryCache,
}

/// The validated form of a [`LeaseMode`]: the lease to attach an instance to, if any.
#[derive(Clone, Copy, Debug)]
enum TargetLease {
    /// The lease that already belongs exclusively to this instance. Its TTL may change.
    ExistingDedicated { lease_id: LeaseId, ttl: Ttl },
    /// A new lease that belongs exclusively to this instance.
    NewDedicated { ttl: Ttl },
    /// An existing shared lease.
    Shared { lease_id: LeaseId, ttl: Ttl },
    /// No lease.
    Permanent,
}

impl Applier<'_> {
    fn expire_leases(&mut self) {
        let mut budget = REMOVALS_PER_ENTRY;
        while let Some((deadline, id)) = self.expiry_heap.earliest(&self.state.leases) {
            if deadline >= self.state.clock {
                return;
            }
            let removals = self.state.lease_size(id).max(1);
            let is_first = budget == REMOVALS_PER_ENTRY;
            if (removals > budget || self.mass_expiries.must_postpone(self.state, id)) && !is_first {
                return;
            }
            if !self.defer_expiry(id) {
                self.remove_lease(id, RemoveReason::Expired);
            }
            budget = budget.saturating_sub(removals);
        }
    }

    /// Applies a request's command. If the request is a retry, returns the cached reply instead.
    fn apply_request(&mut self, request: &Request) -> CommandReply {
        if let Some(reply) = self.cached_reply(request) {
            return reply;
        }
        let result = match &request.command {
            Command::Register(command) => self.register(command),
            Command::BatchRegister(command) => self.batch_register(command),
            Command::Update(command) => self.update(command),
            Command::Deregister(command) => self.deregister(command),
            Command::BatchDeregister(commands) => self.batch_deregister(commands),
            Command::GrantLease { lease_id, ttl } => self.grant_lease(*lease_id, *ttl).map(Outcome::Granted),
            Command::RevokeLease { lease_id } => Ok(self.revoke_lease(*lease_id)),
            Command::SetFormat(format) => self.set_format(format),
            Command::ChangeSettings(change) => self.change_settings(change),
            Command::Txn(txn) => self.txn(txn),
            Command::ChangeAccess(change) => self.change_access(change),
            Command::GrantOwnedLease { lease_id, ttl, owner } => self.grant_owned_lease(*lease_id, *ttl, *owner),
            Command::Drain(key) => self.drain(key),
            Command::Undrain(key) => self.undrain(key),
        };
        let revision = self.state.revision;
        let reply = CommandReply { revision, result };
        self.cache_reply(request, &reply);
        reply
    }

    /// Creates or replaces a record.
    ///
    /// If the instance is attached to another lease, it moves to the requested lease immediately. The old lease is
    /// removed in the same revision, unless that lease is shared.
    fn register(&mut self, command: &Register) -> Result<Outcome, Rejection> {
        let spec = &command.instance;
        let key = self.state.summaries.intern(&spec.key);
        let before = self.state.instance(&key).cloned();
        self.state
            .check_incarnation(before.as_deref(), &key, spec.incarnation)?;
        check_revision(before.as_deref(), &key, command.expected_mod_revision)?;
        let target = match command.lease_mode {
            LeaseMode::Dedicated { ttl } => self.state.resolve_dedicated_lease(before.as_deref(), spec, ttl),
            LeaseMode::Shared { lease_id } => self.state.resolve_shared_lease(lease_id)?,
            LeaseMode::Permanent => TargetLease::Permanent,
        };
        self.state.check_capacity(&[before.as_deref()], target)?;
        self.state.check_record_memory(spec, before.as_deref())?;
        self.state.check_namespace_quotas(std::slice::from_ref(&key))?;
        let revision = self.next_revision();
        let (instance, effect) = self.upsert(revision, spec, key, before.as_ref(), target);
        if effect != RegisterEffect::Unchanged {
            self.state.revision = revision;
        }
        Ok(Outcome::Registered { instance, effect })
    }

    fn batch_register(&mut self, command: &BatchRegister) -> Result<Outcome, Rejection> {
        let target = match command.lease_mode {
            LeaseMode::Dedicated { .. } => {
                return Err(Rejection::invalid_field("hold", InvalidFieldReason::BatchWithOwnLease));
            }
            LeaseMode::Shared { lease_id } => self.state.resolve_shared_lease(lease_id)?,
            LeaseMode::Permanent => TargetLease::Permanent,
        };
        let sorted = sort_by_key(&command.instances)?;
        let mut keys = Vec::with_capacity(sorted.len());
        for (spec, _) in &sorted {
            keys.push(self.state.summaries.intern_with_hint(&spec.key, keys.last()));
        }
        let before: Vec<_> = keys.iter().map(|key| self.state.instance(key).cloned()).collect();
        // If several instances have stale incarnations, report the one that comes first in the request.
        let rejections = sorted.iter().zip(&before).filter_map(|((spec, index), record)| {
            let result = self
                .state
                .check_incarnation(record.as_deref(), &spec.key, spec.incarnation);
            Some((index, result.err()?))
        });
        if let Some((_, rejection)) = rejections.min_by_key(|(index, _)| *index) {
            return Err(rejection);
        }
        let records: Vec<_> = before.iter().map(Option::as_deref).collect();
        self.state.check_capacity(&records, target)?;
        for ((spec, _), record) in sorted.iter().zip(records) {
            self.state.check_record_memory(spec, record)?;
        }
        self.state.check_namespace_quotas(&keys)?;
        if let TargetLease::Shared { lease_id, ttl } = target {
            // Renew explicitly, so that even an empty batch renews the lease.
            self.renew_with_ttl(lease_id, ttl);
        }
        let revision = self.next_revision();
        let mut changed = false;
        for (((spec, _), key), before) in sorted.into_iter().zip(keys).zip(&before) {
            let (_, effect) = self.upsert(revision, spec, key, before.as_ref(), target);
            changed |= effect != RegisterEffect::Unchanged;
        }
        if changed {
            self.state.revision = revision;
        }
        Ok(Outcome::BatchRegistered { changed })
    }

    /// Inserts or replaces a record, and renews its lease. The caller must have validated the command. `key` is the
    /// interned copy of `spec.key`; an existing record keeps its own copy.
    fn upsert(
        &mut self,
        revision: Revision,
        spec: &InstanceSpec,
        key: InstanceKey,
        before: Option<&Arc<Instance>>,
        target: TargetLease,
    ) -> (Arc<Instance>, RegisterEffect) {
        let key = before.map_or(key, |before| before.key().clone());
        let lease = self.move_to_lease(&key, before.and_then(|before| before.lease_id()), target);
        let effect = match before {
            None => RegisterEffect::Created,
            Some(before) if before.lease_id() != lease.map(|(id, _)| id) => RegisterEffect::TookOver,
            Some(before) if before.spec == *spec && before.lease == lease && !before.marks.kept => {
                return (Arc::clone(before), RegisterEffect::Unchanged);
            }
            Some(_) => RegisterEffect::Changed,
        };
        let marks = Marks {
            drained: self.state.drains.contains(&key),
            kept: false,
        };
        let spec = InstanceSpec { key, ..spec.clone() };
        (self.put(revision, spec, lease, marks, before), effect)
    }

    /// Moves an instance from its old lease, if any, to the target lease, which is created or renewed. Returns the
    /// target lease's id and TTL, or `None` if the instance is permanent.
    fn move_to_lease(&mut self, key: &InstanceKey, old: Option<LeaseId>, to: TargetLease) -> Option<(LeaseId, Ttl)> {
        let new = match to {
            TargetLease::ExistingDedicated { lease_id, .. } | TargetLease::Shared { lease_id, .. } => Some(lease_id),
            TargetLease::NewDedicated { .. } | TargetLease::Permanent => None,
        };
        if let Some(lease_id) = old.filter(|_| old != new) {
            self.state.leases.detach(lease_id, key);
        }
        match to {
            TargetLease::ExistingDedicated { lease_id, ttl } => {
                self.renew_with_ttl(lease_id, ttl);
                Some((lease_id, ttl))
            }
            TargetLease::NewDedicated { ttl } => {
                let lease_id = self.state.leases.allocate_id();
                self.insert_lease(lease_id, LeaseInstances::Dedicated(key.clone()), ttl);
                Some((lease_id, ttl))
            }
            TargetLease::Shared { lease_id, ttl } => {
                if old != new {
                    self.state.leases.attach(lease_id, key.clone());
                }
                self.renew_with_ttl(lease_id, ttl);
                Some((lease_id, ttl))
            }
            TargetLease::Permanent => None,
        }
    }

    /// Changes some fields of a record. Doesn't renew the lease.
    fn update(&mut self, command: &Update) -> Result<Outcome, Rejection> {
        let key = &command.key;
        let before = self.state.instance(key).cloned();
        let before = before.ok_or_else(|| Rejection::InstanceNotFound(key.clone()))?;
        if command.incarnation.0 > 0 {
            self.state.check_incarnation(Some(&before), key, command.incarnation)?;
        }
        check_revision(Some(&before), key, command.expected_mod_revision)?;
        let spec = command.applied_to(&before.spec);
        let changed = spec != before.spec;
        let instance = if changed {
            check_record_limits(&spec, command)?;
            self.state.check_record_memory(&spec, Some(&before))?;
            self.state.revision = self.next_revision();
            Some(self.put(self.state.revision, spec, before.lease, before.marks, Some(&before)))
        } else {
            Some(before)
        };
        Ok(Outcome::Updated { instance, changed })
    }

    /// Removes an instance, and its lease unless the lease is shared. It isn't an error if the instance doesn't exist
    /// or isn't attached to `command.lease_id`.
    fn deregister(&mut self, command: &Deregister) -> Result<Outcome, Rejection> {
        let key = &command.key;
        let Some(record) = self.state.instance(key).cloned() else {
            self.bump_tombstone_incarnation(command);
            return Ok(Outcome::Deregistered { existed: false });
        };
        if command.incarnation.0 > 0 {
            self.state.check_incarnation(Some(&record), key, command.incarnation)?;
        }
        if command.lease_id.is_some() && command.lease_id != record.lease_id() {
            return Ok(Outcome::Deregistered { existed: false });
        }
        check_revision(Some(&record), key, command.expected_mod_revision)?;
        self.state.revision = self.next_revision();
        self.remove_deregistered(&record, command.incarnation);
        Ok(Outcome::Deregistered { existed: true })
    }

    fn batch_deregister(&mut self, commands: &[Deregister]) -> Result<Outcome, Rejection> {
        let mut removals = BTreeMap::new();
        for command in commands {
            match self.state.record_to_deregister(command) {
                Ok(record) => drop(removals.insert(&command.key, (Arc::clone(record), command.incarnation))),
                Err(rejection) if command.expected_mod_revision.is_some() => return Err(rejection),
                Err(_) => {}
            }
        }
        let existed = !removals.is_empty();
        if existed {
            self.state.revision = self.next_revision();
        }
        for (record, incarnation) in removals.values() {
            self.remove_deregistered(record, *incarnation);
        }
        Ok(Outcome::Deregistered { existed })
    }

    fn remove_deregistered(&mut self, record: &Instance, incarnation: Incarnation) {
        if let Some(lease_id) = record.lease_id() {
            self.state.leases.detach(lease_id, record.key());
        }
        self.remove(record.key(), RemoveReason::Deregistered, Some(incarnation));
    }

    /// Handles a Deregister for an instance that was already removed because its lease expired or was revoked. Updates
    /// the instance's tombstone to also reject the command's incarnation, so that a delayed Register can't
    /// recreate the instance.
    ///
    /// Does nothing if there is no tombstone, so that deregistering unknown instances can't grow the state.
    fn bump_tombstone_incarnation(&mut self, command: &Deregister) {
        let clock = self.state.clock;
        let existing = self.state.tombstones.get(&command.key, clock);
        if existing.is_some_and(|tombstone| tombstone < command.incarnation) && command.lease_id.is_none() {
            let limit = self.state.settings.max_tombstones;
            self.state
                .tombstones
                .upsert(&command.key, command.incarnation, clock, limit);
        }
    }

    pub(super) fn grant_lease(&mut self, lease_id: Option<LeaseId>, ttl: Ttl) -> Result<LeaseInfo, Rejection> {
        if lease_id.is_some_and(|id| !id.is_caller_chosen()) {
            return Err(Rejection::invalid_field(
                "lease_id",
                InvalidFieldReason::LeaseIdReserved,
            ));
        }
        let lease_id = match lease_id.and_then(|id| self.state.lease(id)) {
            Some(lease) if lease.ttl == ttl => {
                self.renew_with_ttl(lease.lease_id, ttl);
                lease.lease_id
            }
            Some(LeaseInfo { lease_id, ttl, .. }) => return Err(Rejection::LeaseExists { lease_id, ttl }),
            None => {
                self.state.check_lease_limit()?;
                self.state.revision = self.next_revision();
                let lease_id = lease_id.unwrap_or_else(|| self.state.leases.allocate_id());
                self.insert_lease(lease_id, LeaseInstances::Shared(Arc::default()), ttl);
                lease_id
            }
        };
        Ok(LeaseInfo {
            lease_id,
            ttl,
            remaining: ttl.as_duration(),
            instances: self.state.leases.get(lease_id).map_or(0, |lease| lease.instances),
            own: false,
        })
    }

    fn revoke_lease(&mut self, lease_id: LeaseId) -> Outcome {
        let removed = self.remove_lease(lease_id, RemoveReason::Revoked);
        Outcome::Revoked {
            existed: removed.is_some(),
            removed: removed.unwrap_or(0),
        }
    }

    /// Adds a new lease, which expires one TTL from now unless it is renewed.
    fn insert_lease(&mut self, id: LeaseId, keys: LeaseInstances, ttl: Ttl) {
        let deadline = self.state.clock.after(ttl.as_duration());
        self.state.leases.insert(id, keys, ttl, deadline);
        self.expiry_heap.push(deadline, id);
    }

    /// Renews a lease and sets its TTL to `ttl`.
    fn renew_with_ttl(&mut self, id: LeaseId, ttl: Ttl) {
        if let Some(earlier_deadline) = self.state.leases.renew_with_ttl(id, ttl, self.state.clock) {
            self.expiry_heap.push(earlier_deadline, id);
        }
        self.stop_keeping(&[id]);
    }

    /// Returns the revision that the current command will create if it changes the state.
    pub(super) fn next_revision(&self) -> Revision {
        self.state.revision.next()
    }

    /// Updates the `drained` and `kept` flags of an existing record at the current revision.
    pub(super) fn update_marks(&mut self, key: &InstanceKey, change: impl FnOnce(&mut Marks)) {
        if let Some(before) = self.state.instance(key).cloned() {
            let mut marks = before.marks;
            change(&mut marks);
            self.put(
                self.state.revision,
                before.spec.clone(),
                before.lease,
                marks,
                Some(&before),
            );
        }
    }

    /// Writes a record at `revision`, replacing `before`. Removes the key's tombstone, because writes are now checked
    /// against the record's incarnation.
    fn put(
        &mut self,
        revision: Revision,
        spec: InstanceSpec,
        lease: Option<(LeaseId, Ttl)>,
        marks: Marks,
        before: Option<&Arc<Instance>>,
    ) -> Arc<Instance> {
        let instance = Arc::new(Instance {
            spec,
            lease,
            marks,
            create_revision: before.map_or(revision, |before| before.create_revision),
            mod_revision: revision,
            registered_at_ms: before.map_or(self.wall_ms, |before| before.registered_at_ms),
            updated_at_ms: self.wall_ms,
            encoded: OnceLock::new(),
        });
        self.state.tombstones.remove(instance.key());
        self.changes.push(Change {
            revision,
            before: self.state.put(&instance),
            after: Some(Arc::clone(&instance)),
            reason: None,
            wall_ms: self.wall_ms,
        });
        instance
    }

    /// Removes a record at the current revision, and adds a tombstone that rejects stale incarnations. The
    /// record must already be detached from its lease.
    ///
    /// For a Deregister command, `deregistered` is the command's incarnation (0 if unset). The tombstone rejects that
    /// incarnation, the record's incarnation, and all older ones. For an expired or revoked lease, `deregistered` is
    /// `None`. The tombstone then still allows the record's incarnation, because that process may be alive and register
    /// again.
    fn remove(&mut self, key: &InstanceKey, reason: RemoveReason, deregistered: Option<Incarnation>) {
        let Some(before) = self.state.remove(key) else {
            return;
        };
        let tombstone = match deregistered {
            Some(incarnation) => Some(incarnation.max(before.spec.incarnation)).filter(|tombstone| tombstone.0 > 0),
            None => before.spec.incarnation.0.checked_sub(1).map(Incarnation),
        };
        if let Some(incarnation) = tombstone {
            let (clock, limit) = (self.state.clock, self.state.settings.max_tombstones);
            self.state.tombstones.upsert(key, incarnation, clock, limit);
        }
        self.changes.push(Change {
            revision: self.state.revision,
            before: Some(before),
            after: None,
            reason: Some(reason),
            wall_ms: self.wall_ms,
        });
    }

    /// Removes a lease, its instances and its stored keys, in key order and in one revision. Returns the number of
    /// instances, or `None` if the lease doesn't exist.
    fn remove_lease(&mut self, id: LeaseId, reason: RemoveReason) -> Option<u32> {
        let instances = self.state.leases.remove(id)?;
        self.state.revision = self.next_revision();
        for key in instances.to_vec() {
            self.remove(&key, reason, None);
        }
        self.delete_keys_of_lease(id);
        self.state.remove_lease_owner(id);
        Some(instances.len())
    }
}

impl State {
    /// Returns the record that one element of a BatchDeregister would remove.
    fn record_to_deregister(&self, command: &Deregister) -> Result<&Arc<Instance>, Rejection> {
        let (key, record) = (&command.key, self.instance(&command.key));
        let record = record.filter(|record| command.lease_id.is_none_or(|id| record.lease_id() == Some(id)));
        let record = record.ok_or_else(|| Rejection::InstanceNotFound(key.clone()))?;
        if command.incarnation.0 > 0 {
            self.check_incarnation(Some(record), key, command.incarnation)?;
        }
        check_revision(Some(record), key, command.expected_mod_revision)?;
        Ok(record)
    }

    /// Rejects `incarnation` if it is older than the incarnation of `record`. If there is no record, checks
    /// `incarnation` against the key's tombstone instead. Update and Deregister must skip this check if their
    /// incarnation is 0 (unset).
    fn check_incarnation(
        &self,
        record: Option<&Instance>,
        key: &InstanceKey,
        incarnation: Incarnation,
    ) -> Result<(), Rejection> {
        let current = match record {
            Some(record) => Some(record.spec.incarnation).filter(|current| incarnation < *current),
            None => self.tombstones.get(key, self.clock).filter(|last| incarnation <= *last),
        };
        let Some(current) = current else { return Ok(()) };
        let key = key.clone();
        Err(Rejection::Fenced { key, current })
    }

    /// Chooses the lease for an instance that requests a lease of its own. The existing lease is reused only if the
    /// incarnation is unchanged. A restarted instance gets a new lease, so that the previous process can't keep the
    /// instance alive.
    fn resolve_dedicated_lease(&self, before: Option<&Instance>, spec: &InstanceSpec, ttl: Ttl) -> TargetLease {
        let same_incarnation = before.filter(|before| before.spec.incarnation == spec.incarnation);
        match same_incarnation.and_then(Instance::lease_id) {
            Some(lease_id) if self.is_dedicated_lease(lease_id) => TargetLease::ExistingDedicated { lease_id, ttl },
            _ => TargetLease::NewDedicated { ttl },
        }
    }

    fn resolve_shared_lease(&self, lease_id: LeaseId) -> Result<TargetLease, Rejection> {
        let ttl = self.shared_lease_ttl(lease_id)?;
        Ok(TargetLease::Shared { lease_id, ttl })
    }

    /// Returns the TTL of a lease. Rejects a lease that doesn't exist or isn't shared.
    pub(super) fn shared_lease_ttl(&self, lease_id: LeaseId) -> Result<Ttl, Rejection> {
        let ttl = self.leases.get(lease_id).ok_or(Rejection::LeaseNotFound(lease_id))?.ttl;
        if self.is_dedicated_lease(lease_id) {
            return Err(Rejection::invalid_field(
                "lease_id",
                InvalidFieldReason::LeaseNotShared(lease_id),
            ));
        }
        Ok(ttl)
    }

    /// Returns the number of instances and stored keys that are attached to a lease.
    pub fn lease_size(&self, id: LeaseId) -> u32 {
        self.leases.get(id).map_or(0, |lease| lease.instances) + self.keys.count_of_lease(id)
    }

    /// Checks that `added` more instances or keys can be attached to a lease.
    pub(super) fn check_lease_capacity(&self, id: LeaseId, added: usize) -> Result<(), Rejection> {
        let (lease_id, limit) = (Some(id), self.settings.max_instances_per_lease);
        if added > 0 && u64::from(self.lease_size(id)) + added as u64 > limit {
            return Err(Rejection::TooManyInstances { lease_id, limit });
        }
        Ok(())
    }

    fn is_dedicated_lease(&self, lease_id: LeaseId) -> bool {
        self.leases
            .instances(lease_id)
            .is_some_and(LeaseInstances::is_dedicated)
    }

    /// Checks that one more lease can be created.
    fn check_lease_limit(&self) -> Result<(), Rejection> {
        let limit = self.settings.max_leases;
        if self.lease_count() as u64 >= limit {
            return Err(Rejection::TooManyLeases { limit });
        }
        Ok(())
    }

    /// Checks the limits for registering instances under `target`. `records` holds the existing record for each key, or
    /// `None` if the instance is new.
    fn check_capacity(&self, records: &[Option<&Instance>], target: TargetLease) -> Result<(), Rejection> {
        let records = || records.iter().copied();
        let new_count = records().filter(Option::is_none).count();
        let limit = self.settings.max_instances;
        if new_count > 0 && (self.instance_count() + new_count) as u64 > limit {
            return Err(Rejection::TooManyInstances { lease_id: None, limit });
        }
        match target {
            TargetLease::ExistingDedicated { .. } | TargetLease::Permanent => Ok(()),
            TargetLease::NewDedicated { .. } => {
                // If the instance already has a dedicated lease, the new lease replaces it, so the number of leases
                // doesn't grow.
                let mut old_lease = records().flatten().filter_map(Instance::lease_id);
                let frees_lease = old_lease.any(|id| self.is_dedicated_lease(id));
                if frees_lease { Ok(()) } else { self.check_lease_limit() }
            }
            TargetLease::Shared { lease_id, .. } => {
                let unattached = records().filter(|record| record.and_then(Instance::lease_id) != Some(lease_id));
                self.check_lease_capacity(lease_id, unattached.count())
            }
        }
    }
}

/// Rejects a command if the record's `mod_revision` differs from `expected`. A missing record has revision 0.
fn check_revision(record: Option<&Instance>, key: &InstanceKey, expected: Option<Revision>) -> Result<(), Rejection> {
    let current = record.map_or(Revision(0), |record| record.mod_revision);
    match expected {
        Some(expected) if expected != current => Err(Rejection::RevisionMismatch {
            key: key.clone(),
            current,
        }),
        Some(_) | None => Ok(()),
    }
}

/// Returns the instances with their indexes, sorted by key. Rejects duplicate keys.
fn sort_by_key(instances: &[InstanceSpec]) -> Result<Vec<(&InstanceSpec, usize)>, Rejection> {
    let mut sorted: Vec<(&InstanceSpec, usize)> = instances.iter().zip(0..).collect();
    sorted.sort_by(|(a, m), (b, n)| (&a.key, m).cmp(&(&b.key, n)));
    let duplicates = sorted.windows(2).filter(|pair| pair[0].0.key == pair[1].0.key);
    if let Some(index) = duplicates.map(|pair| pair[1].1).min() {
        let path = format!("instances[{index}].key");
        return Err(Rejection::invalid_field(path, InvalidFieldReason::DuplicateKey));
    }
    Ok(sorted)
}

impl Update {
    /// Returns the updated spec. Removals apply first, so a tag that is both removed and added is kept.
    fn applied_to(&self, before: &InstanceSpec) -> InstanceSpec {
        let Self {
            key: _,
            status,
            weight,
            version,
            add_tags,
            remove_tags,
            set_metadata,
            remove_metadata,
            expected_mod_revision: _,
            incarnation: _,
        } = self;
        let mut spec = before.clone();
        spec.status = status.unwrap_or(spec.status);
        spec.weight = weight.unwrap_or(spec.weight);
        if let Some(version) = version {
            spec.version = version.as_str().into();
        }
        let tags = before.tags.iter().filter(|tag| !remove_tags.contains(tag.as_str()));
        spec.tags = tags.cloned().chain(add_tags.iter().map(Text::from)).collect();
        let old_entries = before
            .metadata
            .iter()
            .filter(|(key, _)| !remove_metadata.contains(key.as_str()));
        let new_entries = set_metadata.iter().map(|(key, value)| (key.into(), value.into()));
        spec.metadata = old_entries.cloned().chain(new_entries).collect();
        spec
    }
}

/// Checks the size limits of an updated record. Request validation can't check them, because they depend on the
/// record's existing fields.
fn check_record_limits(spec: &InstanceSpec, command: &Update) -> Result<(), Rejection> {
    let invalid = |path: &str, reason| Err(Rejection::invalid_field(path, reason));
    let tags = spec.tags.len();
    if tags > TAGS_MAX {
        return invalid("add_tags", InvalidFieldReason::TooManyTags(tags as u64));
    }
    let entries = spec.metadata.len();
    if entries > METADATA_ENTRIES_MAX {
        return invalid(
            "set_metadata",
            InvalidFieldReason::TooManyMetadataEntries(entries as u64),
        );
    }
    let bytes = spec.encoded_bytes();
    if bytes > RECORD_MAX_BYTES {
        let field = if !command.set_metadata.is_empty() {
            "set_metadata"
        } else if !command.add_tags.is_empty() {
            "add_tags"
        } else {
            "version"
        };
        return invalid(field, InvalidFieldReason::RecordTooLarge(bytes as u64));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
