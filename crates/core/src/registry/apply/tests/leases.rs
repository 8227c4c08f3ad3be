//! Tests for the GrantLease and RevokeLease commands.

use super::*;
use crate::{
    model::Revision,
    registry::{
        Command, RenewalOutcome,
        fixture::{RegistryHarness, dedicated_lease, key, shared_lease, spec, ttl},
    },
};

const CHOSEN_ID: LeaseId = LeaseId(LeaseId::FIRST_CALLER_CHOSEN.0 + 5);

fn grant(harness: &mut RegistryHarness, lease_id: LeaseId, seconds: u64) -> Result<Outcome, Rejection> {
    harness.run(Command::GrantLease {
        lease_id: Some(lease_id),
        ttl: ttl(seconds),
    })
}

fn revoke(harness: &mut RegistryHarness, lease_id: LeaseId) -> (bool, u32) {
    match harness.run(Command::RevokeLease { lease_id }) {
        Ok(Outcome::Revoked { existed, removed }) => (existed, removed),
        other => panic!("unexpected result of RevokeLease: {other:?}"),
    }
}

#[test]
fn repeated_grant_renews_without_new_revision() {
    let mut harness = RegistryHarness::default();
    grant(&mut harness, CHOSEN_ID, 5).unwrap();
    assert_eq!(harness.revision(), Revision(1));
    harness.now_ms = 4_000;
    let Ok(Outcome::Granted(lease)) = grant(&mut harness, CHOSEN_ID, 5) else {
        panic!("the second grant must succeed");
    };
    assert_eq!(lease.remaining, ttl(5).as_duration());
    assert_eq!(harness.revision(), Revision(1));
    harness.advance_to(9_000);
    assert!(harness.registry.state().lease(CHOSEN_ID).is_some());
    harness.advance_to(9_001);
    assert_eq!(harness.registry.state().lease(CHOSEN_ID), None);
    assert_eq!(harness.revision(), Revision(2), "lease expiry creates a revision");
    assert!(
        grant(&mut harness, CHOSEN_ID, 7).is_ok(),
        "a caller-chosen id can be reused after expiry"
    );
}

#[test]
fn grant_with_different_ttl_is_rejected() {
    let mut harness = RegistryHarness::default();
    grant(&mut harness, CHOSEN_ID, 5).unwrap();
    let rejection = Rejection::LeaseExists {
        lease_id: CHOSEN_ID,
        ttl: ttl(5),
    };
    assert_eq!(grant(&mut harness, CHOSEN_ID, 6), Err(rejection));
}

#[test]
fn grant_with_reserved_lease_id_is_rejected() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    for id in [0, 1, 2, LeaseId::FIRST_CALLER_CHOSEN.0 - 1, 1 << 63, u64::MAX] {
        let result = grant(&mut harness, LeaseId(id), 5);
        assert!(matches!(result, Err(Rejection::InvalidField { path, .. }) if path == "lease_id"));
    }
}

#[test]
fn lease_ids_are_never_reused() {
    let mut harness = RegistryHarness::default();
    let first = harness.grant(5);
    assert_eq!(revoke(&mut harness, first), (true, 0));
    assert_eq!(harness.grant(5), LeaseId(first.0 + 1));
}

#[test]
fn revoke_removes_instances_in_one_revision() {
    let mut harness = RegistryHarness::default();
    let lease = harness.grant(5);
    for name in ["web/b", "api/z", "web/a"] {
        harness.register(spec(name), shared_lease(lease)).unwrap();
    }
    assert_eq!(revoke(&mut harness, lease), (true, 3));
    assert_eq!(harness.revision(), Revision(5));
    let keys: Vec<_> = harness.changes.iter().map(|change| change.key().clone()).collect();
    assert_eq!(keys, [key("api/z"), key("web/a"), key("web/b")]);
    assert!(
        harness
            .changes
            .iter()
            .all(|change| change.reason == Some(RemoveReason::Revoked))
    );
    assert_eq!(revoke(&mut harness, lease), (false, 0));
    assert_eq!(harness.revision(), Revision(5));
    assert_eq!(harness.renew(lease), RenewalOutcome::NotFound);
}
