//! Applies log entries: first lease time and renewals, then lease expiry, then the commands.

use std::sync::{Arc, OnceLock};

use super::{
    Applied, Change, Command, CommandReply, Entry, Outcome, Rejection, RemoveReason, Request, State,
    expiry_heap::ExpiryHeap, requests::RequestIndex,
};
use crate::model::{Incarnation, Instance, InstanceKey, InstanceSpec, LeaseId, LeaseTime, Revision, Ttl};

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
    /// Creates an empty registry.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Creates a registry that continues from a restored state.
    #[must_use]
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

    /// Returns the current state, which is cheap to clone.
    #[must_use]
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
    pub(super) expiry_heap: &'a mut ExpiryHeap,
    pub(super) request_index: &'a mut RequestIndex,
    /// The leader's wall clock, in Unix milliseconds. For information only.
    wall_ms: u64,
    changes: Vec<Change>,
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

    /// Returns the revision that the current command will create if it changes the state.
    pub(super) fn next_revision(&self) -> Revision {
        self.state.revision.next()
    }

    /// Writes a record at `revision`, replacing `before`. Drops the key's fence, because the record's own incarnation
    /// now rejects older ones.
    pub(super) fn put(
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
    pub(super) fn remove(&mut self, key: &InstanceKey, reason: RemoveReason, deregistered: Option<Incarnation>) {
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
    pub(super) fn remove_lease(&mut self, id: LeaseId, reason: RemoveReason) -> Option<u32> {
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
    pub(super) fn check_fence(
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
}

/// Rejects a command if the record's `mod_revision` differs from `expected`. A missing record has revision 0.
pub(super) fn check_revision(
    record: Option<&Instance>,
    key: &InstanceKey,
    expected: Option<Revision>,
) -> Result<(), Rejection> {
    let current = record.map_or(Revision(0), |record| record.mod_revision);
    match expected {
        Some(expected) if expected != current => Err(Rejection::RevisionMismatch {
            key: key.clone(),
            current,
        }),
        Some(_) | None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{Hold, LeaseId, Revision},
        registry::{
            Command, Register, RenewalOutcome,
            fixture::{RegistryHarness, key, own_lease, shared_lease, spec, ttl},
        },
    };

    #[test]
    fn lease_expires_after_its_deadline() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), own_lease(5)).unwrap();
        assert_eq!(harness.registry.next_deadline(), Some(LeaseTime(5_000_000_000)));
        assert!(harness.advance_to(5_000).is_empty());
        assert_eq!(harness.advance_to(5_001), [key("api/a")]);
        assert_eq!(harness.registry.next_deadline(), None);
    }

    #[test]
    fn renewals_apply_before_expiry_within_an_entry() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), own_lease(5)).unwrap();
        harness.now_ms = 7_000;
        let renewed = RenewalOutcome::Renewed {
            ttl: ttl(5),
            instances: 1,
        };
        assert_eq!(harness.renew(LeaseId(1)), renewed);
        assert_eq!(
            harness.advance_to(12_001),
            [key("api/a")],
            "the TTL counts from the entry with the renewal"
        );
        assert_eq!(harness.renew(LeaseId(1)), RenewalOutcome::NotFound);
    }

    #[test]
    fn older_timestamp_never_moves_lease_time_back() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), own_lease(5)).unwrap();
        harness.advance_to(4_000);
        harness.now_ms = 1_000;
        harness.renew(LeaseId(1));
        assert_eq!(harness.registry.state().clock(), LeaseTime(4_000_000_000));
        assert!(harness.advance_to(9_000).is_empty());
        assert_eq!(harness.advance_to(9_001), [key("api/a")]);
    }

    #[test]
    fn leases_expire_by_deadline_then_id() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/c"), own_lease(3)).unwrap();
        harness.register(spec("api/b"), own_lease(2)).unwrap();
        harness.register(spec("api/a"), own_lease(3)).unwrap();
        assert_eq!(harness.advance_to(9_000), [key("api/b"), key("api/c"), key("api/a")]);
        let revisions: Vec<u64> = harness.changes.iter().map(|change| change.revision.0).collect();
        assert_eq!(revisions, [4, 5, 6]);
    }

    #[test]
    fn expiry_beyond_the_limit_is_deferred() {
        let mut harness = RegistryHarness::default();
        let count = u64::from(REMOVALS_PER_ENTRY) + 1;
        let register = |n: u64| {
            Command::Register(Register {
                instance: spec(&format!("api/i{n:05}")),
                hold: own_lease(2),
                expected_mod_revision: None,
            })
        };
        harness.apply(&[], (0..count).map(register).collect());
        assert_eq!(harness.advance_to(3_000).len(), REMOVALS_PER_ENTRY as usize);
        let last = LeaseId(count);
        assert!(
            harness
                .registry
                .next_deadline()
                .is_some_and(|next| next < LeaseTime(3_000_000_000))
        );
        assert!(
            matches!(harness.renew(last), RenewalOutcome::Renewed { .. }),
            "an overdue lease can be renewed until it is removed"
        );
        assert!(harness.advance_to(5_000).is_empty());
        assert_eq!(harness.advance_to(5_001).len(), 1);
    }

    #[test]
    fn large_lease_expires_in_one_revision() {
        let mut harness = RegistryHarness::default();
        let lease = harness.grant(2);
        let count = REMOVALS_PER_ENTRY as usize + 500;
        let register = |n: usize| {
            Command::Register(Register {
                instance: spec(&format!("api/i{n:05}")),
                hold: shared_lease(lease),
                expected_mod_revision: None,
            })
        };
        harness.apply(&[], (0..count).map(register).collect());
        harness.register(spec("web/a"), own_lease(2)).unwrap();
        assert_eq!(harness.advance_to(3_000).len(), count);
        assert!(
            harness
                .changes
                .iter()
                .all(|change| change.revision == harness.changes[0].revision)
        );
        assert_eq!(harness.advance_to(3_000), [key("web/a")]);
    }

    #[test]
    fn leases_without_instances_count_towards_the_limit() {
        let mut harness = RegistryHarness::default();
        let grant = Command::GrantLease {
            lease_id: None,
            ttl: ttl(2),
        };
        let (limit, excess) = (REMOVALS_PER_ENTRY as usize, 100);
        harness.apply(&[], vec![grant; limit + excess]);
        assert!(harness.advance_to(3_000).is_empty());
        assert_eq!(harness.registry.state().lease_count(), excess);
        // Each grant and each expiry creates a revision.
        let changes = 2 * limit + excess;
        assert_eq!(harness.revision(), Revision(changes as u64));
    }

    #[test]
    fn commands_see_the_effects_of_earlier_ones() {
        let mut harness = RegistryHarness::default();
        let register = |hold| {
            Command::Register(Register {
                instance: spec("api/a"),
                hold,
                expected_mod_revision: None,
            })
        };
        let applied = harness.apply(
            &[LeaseId(1)],
            vec![
                register(own_lease(5)),
                Command::RevokeLease { lease_id: LeaseId(1) },
                register(Hold::Permanent),
            ],
        );
        assert_eq!(
            applied.renewals,
            [RenewalOutcome::NotFound],
            "renewals come before commands"
        );
        let revisions: Vec<u64> = applied.replies.iter().map(|reply| reply.revision.0).collect();
        assert_eq!(revisions, [1, 2, 3]);
        assert_eq!(applied.changes.len(), 3);
    }

    #[test]
    fn restored_registry_continues_with_the_same_deadlines() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), own_lease(5)).unwrap();
        harness.now_ms = 3_000;
        harness.renew(LeaseId(1));
        let mut restored = RegistryHarness {
            registry: Registry::from_state(harness.registry.state().clone()),
            ..RegistryHarness::default()
        };
        assert!(restored.advance_to(8_000).is_empty());
        assert_eq!(restored.advance_to(8_001), [key("api/a")]);
    }
}
