//! Tests for renewals, lease expiry, and the order in which the parts of an entry are applied. Each command is tested
//! in a submodule.

mod deregister;
mod history;
mod leases;
mod linger;
mod register;
mod update;
mod zookeeper;

use super::*;
use crate::{
    model::{
        LeaseId, LeaseMode, Revision,
        limits::{METADATA_ENTRIES_MAX, TAGS_MAX},
    },
    registry::{
        BatchRegister, Command, Deregister, REMOVALS_PER_ENTRY, Register, RegisterEffect, Rejection, RenewalOutcome,
        Update,
        fixture::{RegistryHarness, dedicated_lease, key, shared_lease, spec, ttl},
    },
};

#[test]
fn lease_expires_after_its_deadline() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    assert_eq!(harness.registry.next_deadline(), Some(LeaseTime(5_000_000_000)));
    assert!(harness.advance_to(5_000).is_empty());
    assert_eq!(harness.advance_to(5_001), [key("api/a")]);
    assert_eq!(harness.registry.next_deadline(), None);
}

#[test]
fn renewals_apply_before_expiry_within_an_entry() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    harness.now_ms = 7_000;
    let renewed = RenewalOutcome::Renewed {
        ttl: ttl(5),
        instances: 1,
    };
    assert_eq!(harness.renew(LeaseId(1)), renewed);
    assert_eq!(
        harness.advance_to(12_001),
        [key("api/a")],
        "the TTL is measured from the renewal"
    );
    assert_eq!(harness.renew(LeaseId(1)), RenewalOutcome::NotFound);
}

#[test]
fn older_timestamp_never_moves_lease_time_back() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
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
    harness.register(spec("api/c"), dedicated_lease(3)).unwrap();
    harness.register(spec("api/b"), dedicated_lease(2)).unwrap();
    harness.register(spec("api/a"), dedicated_lease(3)).unwrap();
    assert_eq!(harness.advance_to(9_000), [key("api/b"), key("api/c"), key("api/a")]);
    let revisions: Vec<u64> = harness.changes.iter().map(|change| change.revision.0).collect();
    assert_eq!(revisions, [4, 5, 6]);
}

#[test]
fn expiry_beyond_per_entry_limit_is_deferred() {
    let mut harness = RegistryHarness::default();
    let count = u64::from(REMOVALS_PER_ENTRY) + 1;
    let register = |n: u64| {
        Command::Register(Register {
            instance: spec(&format!("api/i{n:05}")),
            lease_mode: dedicated_lease(2),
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
            lease_mode: shared_lease(lease),
            expected_mod_revision: None,
        })
    };
    harness.apply(&[], (0..count).map(register).collect());
    harness.register(spec("web/a"), dedicated_lease(2)).unwrap();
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
fn empty_leases_count_towards_expiry_limit() {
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
fn commands_in_an_entry_apply_in_order() {
    let mut harness = RegistryHarness::default();
    let register = |lease_mode| {
        Command::Register(Register {
            instance: spec("api/a"),
            lease_mode,
            expected_mod_revision: None,
        })
    };
    let applied = harness.apply(
        &[LeaseId(1)],
        vec![
            register(dedicated_lease(5)),
            Command::RevokeLease { lease_id: LeaseId(1) },
            register(LeaseMode::Permanent),
        ],
    );
    assert_eq!(
        applied.renewals,
        [RenewalOutcome::NotFound],
        "renewals are applied before commands"
    );
    let revisions: Vec<u64> = applied.replies.iter().map(|reply| reply.revision.0).collect();
    assert_eq!(revisions, [1, 2, 3]);
    assert_eq!(applied.changes.len(), 3);
}

#[test]
fn restored_registry_keeps_lease_deadlines() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    harness.now_ms = 3_000;
    harness.renew(LeaseId(1));
    let mut restored = RegistryHarness {
        registry: Registry::from_state(harness.registry.state().clone()),
        ..RegistryHarness::default()
    };
    assert!(restored.advance_to(8_000).is_empty());
    assert_eq!(restored.advance_to(8_001), [key("api/a")]);
}
