//! Applies log entries: first lease time and renewals, then lease expiry, then the commands.

use super::{Applied, Entry, RemoveReason, State, applier::Applier, due::ExpiryHeap, requests::RequestIndex};
use crate::model::LeaseTime;

/// The maximum number of instances that one entry removes because their leases are due. A lease without instances
/// counts as one. At least one lease expires, however many instances it holds.
///
/// The other leases wait for the next entries, so that a mass expiry doesn't delay the entries behind it. With a limit
/// of 1,000, a renewal behind such an entry took three times as long as usual. The limit affects the state, so it must
/// be the same on all nodes.
pub const REMOVALS_PER_ENTRY: u32 = 250;

/// The state machine: the current [`State`], and indexes that are derived from it.
#[derive(Debug, Default)]
pub struct Registry {
    state: State,
    due: ExpiryHeap,
    index: RequestIndex,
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
        let due = ExpiryHeap::of(&state.leases);
        let index = RequestIndex::of(&state.requests);
        Self { state, due, index }
    }

    /// Applies an entry. The result depends on nothing but the state and the entry.
    ///
    /// 1. Lease time becomes the greater of its current value and the stamp. Renewals extend their leases from lease
    ///    time, not from the stamp, because a new leader's stamp can be lower.
    /// 2. Leases whose deadline is before lease time expire in the order of (deadline, id), within
    ///    [`REMOVALS_PER_ENTRY`]. A lease that has to wait is still alive: it is listed and can be renewed.
    /// 3. The commands run, except repeated attempts of requests that were applied before.
    pub fn apply(&mut self, entry: &Entry) -> Applied {
        let state = &mut self.state;
        state.clock = state.clock.max(entry.stamp);
        let renewals = state.leases.renew(&entry.renewals, state.clock);
        state.fences.drop_expired(state.clock);
        let (clock, limit) = (state.clock, state.settings.max_remembered_requests);
        state.requests.forget(&mut self.index, clock, limit);
        let mut applier = Applier {
            state,
            due: &mut self.due,
            index: &mut self.index,
            wall_ms: entry.wall_ms,
            changes: Vec::new(),
        };
        applier.expire_leases();
        let replies = entry.requests.iter().map(|request| applier.run_once(request)).collect();
        let changes = applier.changes;
        self.due.trim(&self.state.leases);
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
        self.due.earliest(&self.state.leases).map(|(deadline, _)| deadline)
    }
}

impl Applier<'_> {
    fn expire_leases(&mut self) {
        let mut left = REMOVALS_PER_ENTRY;
        while let Some((deadline, id)) = self.due.earliest(&self.state.leases) {
            let removals = self.state.leases.row(id).map_or(0, |row| row.instances).max(1);
            let is_first = left == REMOVALS_PER_ENTRY;
            if deadline >= self.state.clock || (removals > left && !is_first) {
                return;
            }
            self.end_lease(id, RemoveReason::Expired);
            left = left.saturating_sub(removals);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{Hold, LeaseId, Revision},
        registry::{
            Command, Register, RenewalOutcome,
            fixture::{RegistryHarness, key, own, shared, spec, ttl},
        },
    };

    #[test]
    fn lease_ends_after_its_deadline() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), own(5)).unwrap();
        assert_eq!(harness.registry.next_deadline(), Some(LeaseTime(5_000_000_000)));
        assert!(harness.advance_to(5_000).is_empty());
        assert_eq!(harness.advance_to(5_001), [key("api/a")]);
        assert_eq!(harness.registry.next_deadline(), None);
    }

    #[test]
    fn renewal_in_the_ending_entry_saves_the_lease() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), own(5)).unwrap();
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
    fn lower_stamp_never_moves_lease_time_back() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/a"), own(5)).unwrap();
        harness.advance_to(4_000);
        harness.now_ms = 1_000;
        harness.renew(LeaseId(1));
        assert_eq!(harness.registry.state().clock(), LeaseTime(4_000_000_000));
        assert!(harness.advance_to(9_000).is_empty());
        assert_eq!(harness.advance_to(9_001), [key("api/a")]);
    }

    #[test]
    fn due_leases_end_by_deadline_then_id() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("api/c"), own(3)).unwrap();
        harness.register(spec("api/b"), own(2)).unwrap();
        harness.register(spec("api/a"), own(3)).unwrap();
        assert_eq!(harness.advance_to(9_000), [key("api/b"), key("api/c"), key("api/a")]);
        let revisions: Vec<u64> = harness.changes.iter().map(|change| change.revision.0).collect();
        assert_eq!(revisions, [4, 5, 6]);
    }

    #[test]
    fn due_leases_beyond_the_limit_stay_alive() {
        let mut harness = RegistryHarness::default();
        let many = u64::from(REMOVALS_PER_ENTRY) + 1;
        let register = |n: u64| {
            Command::Register(Register {
                instance: spec(&format!("api/i{n:05}")),
                hold: own(2),
                expected_mod_revision: None,
            })
        };
        harness.apply(&[], (0..many).map(register).collect());
        assert_eq!(harness.advance_to(3_000).len(), REMOVALS_PER_ENTRY as usize);
        let last = LeaseId(many);
        assert!(
            harness
                .registry
                .next_deadline()
                .is_some_and(|next| next < LeaseTime(3_000_000_000))
        );
        assert!(
            matches!(harness.renew(last), RenewalOutcome::Renewed { .. }),
            "a due lease that hasn't ended can be renewed"
        );
        assert!(harness.advance_to(5_000).is_empty());
        assert_eq!(harness.advance_to(5_001).len(), 1);
    }

    #[test]
    fn large_lease_ends_in_one_revision() {
        let mut harness = RegistryHarness::default();
        let lease = harness.grant(2);
        let many = REMOVALS_PER_ENTRY as usize + 500;
        let register = |n: usize| {
            Command::Register(Register {
                instance: spec(&format!("api/i{n:05}")),
                hold: shared(lease),
                expected_mod_revision: None,
            })
        };
        harness.apply(&[], (0..many).map(register).collect());
        harness.register(spec("web/a"), own(2)).unwrap();
        assert_eq!(harness.advance_to(3_000).len(), many);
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
        let (limit, left) = (REMOVALS_PER_ENTRY as usize, 100);
        harness.apply(&[], vec![grant; limit + left]);
        assert!(harness.advance_to(3_000).is_empty());
        assert_eq!(harness.registry.state().lease_count(), left);
        // Each grant and each expiry creates a revision.
        let changes = 2 * limit + left;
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
                register(own(5)),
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
        harness.register(spec("api/a"), own(5)).unwrap();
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
