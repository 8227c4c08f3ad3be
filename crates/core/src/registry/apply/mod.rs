//! Applies log entries. Each entry advances the replicated clock, renews leases, expires overdue leases and then runs
//! its commands, in that order.
//!
//! Each submodule implements one kind of command.

mod access;
mod checks;
mod differences;
mod drains;
mod history;
mod instances;
mod leases;
mod linger;
mod outages;
mod requests;
mod rules;
mod settings;
pub(super) mod timeline;
mod txn;
mod znodes;
mod zookeeper;

use std::sync::{Arc, OnceLock};

use super::{
    ApplyResult, Change, Command, CommandReply, Deregister, Entry, Format, KeyChange, Outcome, RemoveReason, Request,
    State, expiry_guard::MassExpiryCache, expiry_heap::ExpiryHeap, requests::DedupIndex,
};
use crate::model::{
    Author, Incarnation, Instance, InstanceKey, InstanceSpec, LeaseId, LeaseTime, Marks, Revision, Ttl,
};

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
    ///
    /// [`REMOVALS_PER_ENTRY`]: super::REMOVALS_PER_ENTRY
    pub fn apply(&mut self, entry: &Entry) -> ApplyResult {
        let state = &mut self.state;
        state.clock = state.clock.max(entry.stamp);
        let renewals = state.leases.renew(&entry.renewals, state.clock);
        state.tombstones.drop_expired(state.clock);
        state.drains.drop_expired(state.clock);
        state.weights.drop_expired(state.clock);
        state.service_history.drop_expired(state.clock);
        state.keys.lock_delays.drop_expired(state.clock);
        state.timeline.complete_pending(entry.wall_ms);
        // Any limit would let a retry take effect twice above some rate of writes.
        let limit = match state.format.number {
            Format::FIFTH.. => u64::MAX,
            _ => state.settings.max_remembered_requests,
        };
        state.requests.evict(&mut self.dedup_index, state.clock, limit);
        let mut applier = Applier {
            state,
            expiry_heap: &mut self.expiry_heap,
            dedup_index: &mut self.dedup_index,
            wall_ms: entry.wall_ms,
            author: Author::NONE,
            changes: Vec::with_capacity(entry.requests.len()),
            turns: Vec::new(),
            key_changes: Vec::new(),
            examined_keys: 0,
            mass_expiries: MassExpiryCache::default(),
        };
        applier.stop_keeping(&entry.renewals);
        applier.clear_kept_marks();
        applier.expire_leases();
        applier.settle_outages();
        let replies = entry
            .requests
            .iter()
            .map(|request| applier.apply_request(request))
            .collect();
        applier.settle_splits();
        let (changes, key_changes) = (applier.changes, applier.key_changes);
        self.state.drains.evict_excess();
        self.state.weights.evict_excess();
        self.state.service_history.evict_excess();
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
        let has_work = !state.leases_to_unmark.is_empty() || state.timeline.has_pending();
        [
            lease,
            has_work.then_some(state.clock),
            state.drains.next_expiry(),
            state.weights.next_expiry(),
            state.keys.lock_delays.next_end(),
        ]
        .into_iter()
        .flatten()
        .min()
    }
}

/// Applies a single entry and collects its changes.
///
/// A command must finish all checks that can reject it before it changes the state. Only a transaction with several steps
/// and the start of a ZooKeeper session are rolled back.
#[derive(Debug)]
pub(super) struct Applier<'a> {
    pub(super) state: &'a mut State,
    pub(super) expiry_heap: &'a mut ExpiryHeap,
    pub(super) dedup_index: &'a mut DedupIndex,
    /// The leader's wall-clock time, in Unix milliseconds. Only used for the timestamps in records.
    pub(super) wall_ms: u64,
    /// The author of the current command. Leases expire before the first one.
    author: &'a Author,
    changes: Vec<Change>,
    turns: Vec<outages::Turn>,
    pub(super) key_changes: Vec<KeyChange>,
    /// The number of keys that the entry's transactions have examined in range scans so far.
    pub(super) examined_keys: usize,
    pub(super) mass_expiries: MassExpiryCache,
}

impl<'a> Applier<'a> {
    /// Applies a request's command. If the request is a retry, returns the cached reply instead.
    fn apply_request(&mut self, request: &'a Request) -> CommandReply {
        if let Some(reply) = self.cached_reply(request) {
            return reply;
        }
        self.author = &request.author;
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
            Command::Zookeeper(command) => self.zookeeper(command),
            Command::Compact(revision) => Ok(self.compact(*revision)),
            Command::EraseKeyVersions(key) => Ok(self.erase_key_versions(key)),
            Command::ChangeAccess(change) => self.change_access(change),
            Command::GrantOwnedLease { lease_id, ttl, owner } => self.grant_owned_lease(*lease_id, *ttl, *owner),
            Command::Drain(key) => self.drain(key),
            Command::Undrain(key) => self.undrain(key),
            Command::SetRule { spec, force, expected } => self.set_rule(spec, *force, *expected),
            Command::ClearRule { target, expected } => self.clear_rule(target, *expected),
            Command::Dismiss(service) => Ok(self.dismiss(service)),
            Command::AnnounceMemberChange(members) => Ok(self.announce_member_change(members)),
        };
        self.settle_outages();
        let revision = self.state.revision;
        let reply = CommandReply { revision, result };
        self.cache_reply(request, &reply);
        reply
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
    /// against the record's incarnation. The rules decide their part of `marks`.
    fn put(
        &mut self,
        revision: Revision,
        spec: InstanceSpec,
        lease: Option<(LeaseId, Ttl)>,
        marks: Marks,
        before: Option<&Arc<Instance>>,
    ) -> Arc<Instance> {
        let instance = Arc::new(Instance {
            marks: self.state.rules.mark(&spec, marks),
            spec,
            lease,
            create_revision: before.map_or(revision, |before| before.create_revision),
            mod_revision: revision,
            registered_at_ms: before.map_or(self.wall_ms, |before| before.registered_at_ms),
            updated_at_ms: self.wall_ms,
            encoded: OnceLock::new(),
        });
        self.state.tombstones.remove(instance.key());
        let services = self.state.summaries.services.len();
        self.changes.push(Change {
            revision,
            before: self.state.put(&instance),
            after: Some(Arc::clone(&instance)),
            reason: None,
            wall_ms: self.wall_ms,
        });
        self.note_put(before, &instance);
        if self.state.summaries.services.len() > services {
            self.record_first_instance(&instance);
        }
        instance
    }

    /// Removes a record at the current revision, and adds a tombstone that rejects stale incarnations. The
    /// record must already be detached from its lease.
    ///
    /// After a Deregister `command`, the tombstone rejects the command's incarnation, the record's incarnation, and all
    /// older ones. For an expired or revoked lease, `command` is `None`. The tombstone then still allows the record's
    /// incarnation, because that process may be alive and register again.
    fn remove(&mut self, key: &InstanceKey, reason: RemoveReason, command: Option<&Deregister>) {
        let services = self.state.summaries.services.len();
        let Some(before) = self.state.remove(key) else {
            return;
        };
        if reason == RemoveReason::Expired && self.may_linger(&before) {
            return self.linger(before);
        }
        let was_last = self.state.summaries.services.len() < services;
        self.record_removal(&before, reason, was_last, command.and_then(|it| it.failure.as_ref()));
        let tombstone = match command.map(|it| it.incarnation) {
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
}

#[cfg(test)]
mod tests;
