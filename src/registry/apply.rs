//! Applies log entries: first lease time and renewals, then lease expiry, then the commands.
//!
//! This file has the rules of all commands that change instances and leases. The commands that change the settings and
//! the format are in `settings.rs`.

use std::sync::{Arc, OnceLock};

use super::{
    Applied, BatchRegister, Change, Command, CommandReply, Deregister, Entry, FieldProblem, Outcome, Register,
    RegisterEffect, Rejection, RemoveReason, Request, State, Update, expiry_heap::ExpiryHeap, leases::LeaseKeys,
    requests::RequestIndex,
};
use crate::model::{
    Hold, Incarnation, Instance, InstanceKey, InstanceSpec, LeaseId, LeaseInfo, LeaseTime, Revision, Text, Ttl,
    limits::{METADATA_MAX, RECORD_MAX_BYTES, TAGS_MAX},
};

/// The maximum number of instances that lease expiry removes per log entry. An empty lease counts as one removal.
/// The first overdue lease always expires, even if it exceeds the limit on its own.
///
/// The remaining leases expire in later entries, so that a mass expiry doesn't stall the log. A limit of 1,000 tripled
/// the latency of renewals during a mass expiry. The limit affects the state, so it must be the same on all nodes.
pub const REMOVALS_PER_ENTRY: u32 = 250;

/// The state machine: the current [`State`], and indexes that are derived from it.
#[derive(Debug, Default)]
pub struct Registry {
    state: State,
    expiry_heap: ExpiryHeap,
    request_index: RequestIndex,
}

impl Registry {
    pub fn new() -> Self {
        Self::default()
    }

    pub fn from_state(state: State) -> Self {
        Self {
            expiry_heap: ExpiryHeap::from_leases(&state.leases),
            request_index: RequestIndex::from_requests(&state.requests),
            state,
        }
    }

    /// Applies an entry. The result depends on nothing but the state and the entry.
    ///
    /// 1. Lease time advances to the entry's timestamp, but never goes back. Renewed deadlines are based on lease time
    ///    rather than on the timestamp, because a new leader's timestamp may lag behind.
    /// 2. Overdue leases expire in (deadline, id) order, up to [`REMOVALS_PER_ENTRY`]. A lease whose expiry is deferred
    ///    is still listed and can be renewed.
    /// 3. The commands run in order. Retries of already applied requests are deduplicated.
    pub fn apply(&mut self, entry: &Entry) -> Applied {
        let state = &mut self.state;
        state.clock = state.clock.max(entry.stamp);
        let renewals = state.leases.renew(&entry.renewals, state.clock);
        state.fences.drop_expired(state.clock);
        let (clock, limit) = (state.clock, state.settings.max_remembered_requests);
        state.requests.evict(&mut self.request_index, clock, limit);
        let mut applier = Applier {
            state,
            expiry_heap: &mut self.expiry_heap,
            request_index: &mut self.request_index,
            wall_ms: entry.wall_ms,
            changes: Vec::with_capacity(entry.requests.len()),
        };
        applier.expire_leases();
        let replies = entry.requests.iter().map(|request| applier.run(request)).collect();
        let changes = applier.changes;
        self.expiry_heap.compact(&self.state.leases);
        Applied {
            renewals,
            replies,
            changes,
            revision: self.state.revision,
        }
    }

    pub fn state(&self) -> &State {
        &self.state
    }

    /// Returns the earliest deadline of all leases.
    pub fn next_deadline(&mut self) -> Option<LeaseTime> {
        let (deadline, _) = self.expiry_heap.earliest(&self.state.leases)?;
        Some(deadline)
    }
}

/// Applies a single entry and collects its changes.
///
/// There is no rollback: a command must finish all checks that can reject it before it changes the state.
#[derive(Debug)]
pub(super) struct Applier<'a> {
    pub(super) state: &'a mut State,
    expiry_heap: &'a mut ExpiryHeap,
    pub(super) request_index: &'a mut RequestIndex,
    /// The leader's wall clock, in Unix milliseconds. For information only.
    wall_ms: u64,
    changes: Vec<Change>,
}

/// The validated form of a [`Hold`]: the lease to attach an instance to, if any.
#[derive(Clone, Copy, Debug)]
enum TargetLease {
    /// The instance's existing dedicated lease (`own_lease`), whose TTL may change.
    ExistingOwn { lease_id: LeaseId, ttl: Ttl },
    /// A new dedicated lease (`own_lease`).
    NewOwn { ttl: Ttl },
    /// An existing shared lease.
    Shared { lease_id: LeaseId, ttl: Ttl },
    /// No lease.
    Permanent,
}

impl Applier<'_> {
    fn expire_leases(&mut self) {
        let mut budget = REMOVALS_PER_ENTRY;
        while let Some((deadline, id)) = self.expiry_heap.earliest(&self.state.leases) {
            let removals = self.state.leases.get(id).map_or(0, |lease| lease.instances).max(1);
            let is_first = budget == REMOVALS_PER_ENTRY;
            if deadline >= self.state.clock || (removals > budget && !is_first) {
                return;
            }
            self.remove_lease(id, RemoveReason::Expired);
            budget = budget.saturating_sub(removals);
        }
    }

    /// Runs a request's command, unless an earlier attempt has already run it.
    fn run(&mut self, request: &Request) -> CommandReply {
        if let Some(reply) = self.reply_to_retry(request) {
            return reply;
        }
        let result = match &request.command {
            Command::Register(command) => self.register(command),
            Command::BatchRegister(command) => self.batch_register(command),
            Command::Update(command) => self.update(command),
            Command::Deregister(command) => self.deregister(command),
            Command::GrantLease { lease_id, ttl } => self.grant_lease(*lease_id, *ttl).map(Outcome::Granted),
            Command::RevokeLease { lease_id } => Ok(self.revoke_lease(*lease_id)),
            Command::SetFormat(format) => self.set_format(format),
            Command::ChangeSettings(change) => self.change_settings(change),
        };
        let revision = self.state.revision;
        let reply = CommandReply { revision, result };
        self.remember(request, &reply);
        reply
    }

    /// Creates or replaces a record.
    ///
    /// Takes over an instance that is attached to another lease, without waiting for that lease to expire. The old
    /// lease is removed in the same revision, unless it is shared.
    fn register(&mut self, command: &Register) -> Result<Outcome, Rejection> {
        let spec = &command.instance;
        let key = self.state.summaries.intern(&spec.key);
        let before = self.state.instance(&key).cloned();
        self.state.check_fence(before.as_deref(), &key, spec.incarnation)?;
        check_revision(before.as_deref(), &key, command.expected_mod_revision)?;
        let target = match command.hold {
            Hold::Own { ttl } => self.state.resolve_own_lease(before.as_deref(), spec, ttl),
            Hold::Shared { lease_id } => self.state.resolve_shared_lease(lease_id)?,
            Hold::Permanent => TargetLease::Permanent,
        };
        self.state.check_capacity(&[before.as_deref()], target)?;
        let revision = self.next_revision();
        let (instance, effect) = self.upsert(revision, spec, key, before.as_ref(), target);
        if effect != RegisterEffect::Unchanged {
            self.state.revision = revision;
        }
        Ok(Outcome::Registered { instance, effect })
    }

    fn batch_register(&mut self, command: &BatchRegister) -> Result<Outcome, Rejection> {
        let target = match command.hold {
            Hold::Own { .. } => return Err(Rejection::invalid("hold", FieldProblem::BatchWithOwnLease)),
            Hold::Shared { lease_id } => self.state.resolve_shared_lease(lease_id)?,
            Hold::Permanent => TargetLease::Permanent,
        };
        let sorted = sort_by_key(&command.instances)?;
        let mut keys = Vec::with_capacity(sorted.len());
        for (spec, _) in &sorted {
            keys.push(self.state.summaries.intern_after(&spec.key, keys.last()));
        }
        let before: Vec<_> = keys.iter().map(|key| self.state.instance(key).cloned()).collect();
        // Report the first fenced instance in request order.
        let rejections = sorted.iter().zip(&before).filter_map(|((spec, index), record)| {
            let result = self.state.check_fence(record.as_deref(), &spec.key, spec.incarnation);
            Some((index, result.err()?))
        });
        if let Some((_, rejection)) = rejections.min_by_key(|(index, _)| *index) {
            return Err(rejection);
        }
        let records: Vec<_> = before.iter().map(Option::as_deref).collect();
        self.state.check_capacity(&records, target)?;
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

    /// Inserts or replaces a record, and renews its lease. The caller must have validated the command. The interned
    /// `key` is used only if the record is new.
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
            Some(before) if before.spec == *spec && before.lease == lease => {
                return (Arc::clone(before), RegisterEffect::Unchanged);
            }
            Some(_) => RegisterEffect::Changed,
        };
        let spec = InstanceSpec { key, ..spec.clone() };
        (self.put(revision, spec, lease, before), effect)
    }

    /// Moves an instance from lease `old` to lease `to`, and renews `to`.
    fn move_to_lease(&mut self, key: &InstanceKey, old: Option<LeaseId>, to: TargetLease) -> Option<(LeaseId, Ttl)> {
        let new = match to {
            TargetLease::ExistingOwn { lease_id, .. } | TargetLease::Shared { lease_id, .. } => Some(lease_id),
            TargetLease::NewOwn { .. } | TargetLease::Permanent => None,
        };
        if let Some(lease_id) = old.filter(|_| old != new) {
            self.state.leases.detach(lease_id, key);
        }
        match to {
            TargetLease::ExistingOwn { lease_id, ttl } => {
                self.renew_with_ttl(lease_id, ttl);
                Some((lease_id, ttl))
            }
            TargetLease::NewOwn { ttl } => {
                let lease_id = self.state.leases.allocate_id();
                self.insert_lease(lease_id, LeaseKeys::Own(key.clone()), ttl);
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
            self.state.check_fence(Some(&before), key, command.incarnation)?;
        }
        check_revision(Some(&before), key, command.expected_mod_revision)?;
        let spec = command.applied_to(&before.spec);
        let changed = spec != before.spec;
        let instance = if changed {
            check_record_limits(&spec, command)?;
            self.state.revision = self.next_revision();
            Some(self.put(self.state.revision, spec, before.lease, Some(&before)))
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
            self.fence_expired_instance(command);
            return Ok(Outcome::Deregistered { existed: false });
        };
        if command.incarnation.0 > 0 {
            self.state.check_fence(Some(&record), key, command.incarnation)?;
        }
        if command.lease_id.is_some() && command.lease_id != record.lease_id() {
            return Ok(Outcome::Deregistered { existed: false });
        }
        check_revision(Some(&record), key, command.expected_mod_revision)?;
        self.state.revision = self.next_revision();
        if let Some(lease_id) = record.lease_id() {
            self.state.leases.detach(lease_id, key);
        }
        self.remove(key, RemoveReason::Deregistered, Some(command.incarnation));
        Ok(Outcome::Deregistered { existed: true })
    }

    /// Fences the incarnation of an instance whose record is already gone, because its lease expired or was revoked.
    /// Otherwise, a Register that was sent before this command and arrives after it could bring the record back.
    ///
    /// Only raises an existing fence, so that deregistering an instance that never existed leaves nothing behind.
    fn fence_expired_instance(&mut self, command: &Deregister) {
        let clock = self.state.clock;
        let existing = self.state.fences.get(&command.key, clock);
        if existing.is_some_and(|fence| fence < command.incarnation) && command.lease_id.is_none() {
            let limit = self.state.settings.max_fences;
            self.state.fences.raise(&command.key, command.incarnation, clock, limit);
        }
    }

    fn grant_lease(&mut self, lease_id: Option<LeaseId>, ttl: Ttl) -> Result<LeaseInfo, Rejection> {
        if lease_id.is_some_and(|id| !id.is_caller_chosen()) {
            return Err(Rejection::invalid("lease_id", FieldProblem::LeaseIdReserved));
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
                self.insert_lease(lease_id, LeaseKeys::Shared(Arc::default()), ttl);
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
    fn insert_lease(&mut self, id: LeaseId, keys: LeaseKeys, ttl: Ttl) {
        let deadline = self.state.clock.after(ttl.as_duration());
        self.state.leases.insert(id, keys, ttl, deadline);
        self.expiry_heap.push(deadline, id);
    }

    /// Renews a lease, and changes its TTL if it differs.
    fn renew_with_ttl(&mut self, id: LeaseId, ttl: Ttl) {
        if let Some(earlier_deadline) = self.state.leases.renew_with_ttl(id, ttl, self.state.clock) {
            self.expiry_heap.push(earlier_deadline, id);
        }
    }

    /// Returns the revision that the current command will create if it changes the state.
    pub(super) fn next_revision(&self) -> Revision {
        self.state.revision.next()
    }

    /// Writes a record at `revision`, replacing `before`. Drops the key's fence, because the record's own incarnation
    /// now rejects older ones.
    fn put(
        &mut self,
        revision: Revision,
        spec: InstanceSpec,
        lease: Option<(LeaseId, Ttl)>,
        before: Option<&Arc<Instance>>,
    ) -> Arc<Instance> {
        let instance = Arc::new(Instance {
            spec,
            lease,
            create_revision: before.map_or(revision, |before| before.create_revision),
            mod_revision: revision,
            registered_at_ms: before.map_or(self.wall_ms, |before| before.registered_at_ms),
            updated_at_ms: self.wall_ms,
            encoded: OnceLock::new(),
        });
        self.state.fences.remove(instance.key());
        self.changes.push(Change {
            revision,
            before: self.state.put(&instance),
            after: Some(Arc::clone(&instance)),
            reason: None,
        });
        instance
    }

    /// Removes a record at the current revision and leaves a fence. The record must already be detached from its lease.
    ///
    /// A deregistration passes its incarnation (0 if unset) as `deregistered`. The fence then rejects incarnations up
    /// to and including the greater of `deregistered` and the record's incarnation. After a lease expires or is
    /// revoked, the fence rejects only incarnations below the record's, because the owner may still be running and
    /// register again.
    fn remove(&mut self, key: &InstanceKey, reason: RemoveReason, deregistered: Option<Incarnation>) {
        let Some(before) = self.state.remove(key) else {
            return;
        };
        let fence = match deregistered {
            Some(incarnation) => Some(incarnation.max(before.spec.incarnation)).filter(|fence| fence.0 > 0),
            None => before.spec.incarnation.0.checked_sub(1).map(Incarnation),
        };
        if let Some(incarnation) = fence {
            let (clock, limit) = (self.state.clock, self.state.settings.max_fences);
            self.state.fences.raise(key, incarnation, clock, limit);
        }
        self.changes.push(Change {
            revision: self.state.revision,
            before: Some(before),
            after: None,
            reason: Some(reason),
        });
    }

    /// Removes a lease and its instances, in key order and in one revision. Returns the number of instances, or `None`
    /// if the lease doesn't exist.
    fn remove_lease(&mut self, id: LeaseId, reason: RemoveReason) -> Option<u32> {
        let keys = self.state.leases.remove(id)?;
        self.state.revision = self.next_revision();
        for key in keys.to_vec() {
            self.remove(&key, reason, None);
        }
        Some(keys.len())
    }
}

impl State {
    /// Rejects a stale incarnation. `record` is the key's current record. Update and Deregister must skip this check if
    /// their incarnation is 0 (unset).
    fn check_fence(
        &self,
        record: Option<&Instance>,
        key: &InstanceKey,
        incarnation: Incarnation,
    ) -> Result<(), Rejection> {
        let fence = match record {
            Some(record) => Some(record.spec.incarnation).filter(|current| incarnation < *current),
            None => self.fences.get(key, self.clock).filter(|fence| incarnation <= *fence),
        };
        let Some(current) = fence else { return Ok(()) };
        let key = key.clone();
        Err(Rejection::Fenced { key, current })
    }

    /// Reuses the record's dedicated lease if the incarnation is unchanged. A newer incarnation never inherits the
    /// lease, because the previous process may still renew it.
    fn resolve_own_lease(&self, before: Option<&Instance>, spec: &InstanceSpec, ttl: Ttl) -> TargetLease {
        let same_incarnation = before.filter(|before| before.spec.incarnation == spec.incarnation);
        match same_incarnation.and_then(Instance::lease_id) {
            Some(lease_id) if self.is_own_lease(lease_id) => TargetLease::ExistingOwn { lease_id, ttl },
            _ => TargetLease::NewOwn { ttl },
        }
    }

    fn resolve_shared_lease(&self, lease_id: LeaseId) -> Result<TargetLease, Rejection> {
        let ttl = self.leases.get(lease_id).ok_or(Rejection::LeaseNotFound(lease_id))?.ttl;
        if self.is_own_lease(lease_id) {
            return Err(Rejection::invalid("lease_id", FieldProblem::LeaseNotShared(lease_id)));
        }
        Ok(TargetLease::Shared { lease_id, ttl })
    }

    fn is_own_lease(&self, lease_id: LeaseId) -> bool {
        self.leases.keys(lease_id).is_some_and(LeaseKeys::is_own)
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
            TargetLease::ExistingOwn { .. } | TargetLease::Permanent => Ok(()),
            TargetLease::NewOwn { .. } => {
                // A takeover removes the instance's previous lease unless it is shared, which frees capacity for the
                // new one.
                let mut old_lease = records().flatten().filter_map(Instance::lease_id);
                let frees_lease = old_lease.any(|id| self.is_own_lease(id));
                if frees_lease { Ok(()) } else { self.check_lease_limit() }
            }
            TargetLease::Shared { lease_id, .. } => {
                let attached_count = self.leases.keys(lease_id).map_or(0, LeaseKeys::len) as usize;
                let unattached = records().filter(|record| record.and_then(Instance::lease_id) != Some(lease_id));
                let added_count = unattached.count();
                let limit = self.settings.max_instances_per_lease;
                if added_count > 0 && (attached_count + added_count) as u64 > limit {
                    let lease_id = Some(lease_id);
                    return Err(Rejection::TooManyInstances { lease_id, limit });
                }
                Ok(())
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
        return Err(Rejection::invalid(path, FieldProblem::DuplicateKey));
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

/// Checks the limits that depend on the existing record, which request validation can't see.
fn check_record_limits(spec: &InstanceSpec, command: &Update) -> Result<(), Rejection> {
    let invalid = |path: &str, problem| Err(Rejection::invalid(path, problem));
    let tags = spec.tags.len();
    if tags > TAGS_MAX {
        return invalid("add_tags", FieldProblem::TooManyTags(tags as u64));
    }
    let entries = spec.metadata.len();
    if entries > METADATA_MAX {
        return invalid("set_metadata", FieldProblem::TooManyMetadataEntries(entries as u64));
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
        return invalid(field, FieldProblem::RecordTooLarge(bytes as u64));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
