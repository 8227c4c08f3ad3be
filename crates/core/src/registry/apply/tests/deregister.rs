//! Tests for the Deregister command.

use super::*;
use crate::{
    model::{LeaseId, Revision},
    registry::{
        Command, RegisterEffect,
        fixture::{RegistryHarness, dedicated_lease, deregister, key, shared_lease, spec, spec_with_incarnation},
    },
};

fn run(harness: &mut RegistryHarness, command: Deregister) -> Result<bool, Rejection> {
    match harness.run(Command::Deregister(command))? {
        Outcome::Deregistered { existed } => Ok(existed),
        other => panic!("unexpected result of Deregister: {other:?}"),
    }
}

#[test]
fn deregister_removes_record_and_own_lease() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    assert_eq!(run(&mut harness, deregister("api/a", 0)), Ok(true));
    assert_eq!(harness.revision(), Revision(2));
    assert_eq!(harness.registry.state().lease_count(), 0);
    assert_eq!(harness.changes[0].reason, Some(RemoveReason::Deregistered));
    assert_eq!(run(&mut harness, deregister("api/a", 0)), Ok(false));
    assert_eq!(harness.revision(), Revision(2));
}

#[test]
fn deregister_keeps_the_shared_lease() {
    let mut harness = RegistryHarness::default();
    let lease = harness.grant(5);
    harness.register(spec("api/a"), shared_lease(lease)).unwrap();
    assert_eq!(run(&mut harness, deregister("api/a", 0)), Ok(true));
    assert_eq!(harness.registry.state().lease(lease).unwrap().instances, 0);
}

#[test]
fn stale_deregister_cannot_remove_newer_incarnation() {
    let mut harness = RegistryHarness::default();
    harness
        .register(spec_with_incarnation("api/a", 8), dedicated_lease(5))
        .unwrap();
    assert!(matches!(
        run(&mut harness, deregister("api/a", 7)),
        Err(Rejection::Fenced { .. })
    ));
    assert!(harness.instance("api/a").is_some());
}

#[test]
fn deregister_with_wrong_lease_id_is_noop() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    let with_lease = |lease| Deregister {
        lease_id: Some(LeaseId(lease)),
        ..deregister("api/a", 0)
    };
    assert_eq!(run(&mut harness, with_lease(9)), Ok(false));
    assert_eq!(run(&mut harness, with_lease(1)), Ok(true));
}

#[test]
fn unexpected_revision_is_rejected() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    let with_revision = |revision| Deregister {
        expected_mod_revision: Some(Revision(revision)),
        ..deregister("api/a", 0)
    };
    assert_eq!(
        run(&mut harness, with_revision(9)),
        Err(Rejection::RevisionMismatch {
            key: key("api/a"),
            current: Revision(1)
        })
    );
    assert_eq!(run(&mut harness, with_revision(1)), Ok(true));
}

#[test]
fn deregister_after_expiry_fences_the_incarnation() {
    let mut harness = RegistryHarness::default();
    harness
        .register(spec_with_incarnation("api/a", 7), dedicated_lease(5))
        .unwrap();
    assert_eq!(harness.advance_to(5_001), [key("api/a")]);
    assert_eq!(run(&mut harness, deregister("api/a", 7)), Ok(false));
    assert!(matches!(
        harness.register(spec_with_incarnation("api/a", 7), dedicated_lease(5)),
        Err(Rejection::Fenced { .. })
    ));
    assert_eq!(
        harness.register(spec_with_incarnation("api/a", 8), dedicated_lease(5)),
        Ok(RegisterEffect::Created)
    );
}

#[test]
fn deregister_of_unknown_instance_leaves_no_tombstone() {
    let mut harness = RegistryHarness::default();
    assert_eq!(run(&mut harness, deregister("api/a", 7)), Ok(false));
    assert_eq!(
        harness.register(spec_with_incarnation("api/a", 7), dedicated_lease(5)),
        Ok(RegisterEffect::Created)
    );
}
