//! Tests for the Register and BatchRegister commands.

use super::*;
use crate::{
    model::{Incarnation, InstanceKey, Status},
    registry::{
        Command, Deregister, RemoveReason, RenewalOutcome, Settings,
        fixture::{RegistryHarness, dedicated_lease, deregister, key, shared_lease, spec, spec_with_incarnation, ttl},
    },
};

fn conditional_register(instance: InstanceSpec, revision: u64) -> Command {
    Command::Register(Register {
        instance,
        lease_mode: LeaseMode::Permanent,
        expected_mod_revision: Some(Revision(revision)),
    })
}

fn batch(
    harness: &mut RegistryHarness,
    instances: Vec<InstanceSpec>,
    lease_mode: LeaseMode,
) -> Result<bool, Rejection> {
    match harness.run(Command::BatchRegister(BatchRegister { instances, lease_mode }))? {
        Outcome::BatchRegistered { changed } => Ok(changed),
        other => panic!("unexpected result of BatchRegister: {other:?}"),
    }
}

fn with_settings(change: impl FnOnce(&mut Settings)) -> RegistryHarness {
    let mut state = State::default();
    change(&mut state.settings);
    RegistryHarness {
        registry: crate::registry::Registry::from_state(state),
        ..RegistryHarness::default()
    }
}

#[test]
fn new_instance_gets_its_own_lease() {
    let mut harness = RegistryHarness::default();
    assert_eq!(
        harness.register(spec("api/a"), dedicated_lease(5)),
        Ok(RegisterEffect::Created)
    );
    assert_eq!(harness.revision(), Revision(1));
    let instance = harness.instance("api/a").unwrap();
    assert_eq!(instance.lease, Some((LeaseId(1), ttl(5))));
    assert_eq!(instance.create_revision, Revision(1));
    assert_eq!(instance.registered_at_ms, 1_700_000_000_000);
    assert_eq!(harness.changes.len(), 1);
    assert!(harness.registry.state().lease(LeaseId(1)).unwrap().own);
}

#[test]
fn repeated_register_renews_without_new_revision() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    harness.now_ms = 4_000;
    assert_eq!(
        harness.register(spec("api/a"), dedicated_lease(5)),
        Ok(RegisterEffect::Unchanged)
    );
    assert_eq!(harness.revision(), Revision(1));
    assert!(harness.changes.is_empty());
    assert_eq!(harness.lease_of("api/a"), LeaseId(1));
    assert!(
        harness.advance_to(9_000).is_empty(),
        "the second Register renewed the lease"
    );
    assert_eq!(harness.advance_to(9_001), [key("api/a")]);
}

#[test]
fn reregistering_with_changed_fields_keeps_the_lease() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    let mut other = spec("api/a");
    other.status = Status::Draining;
    harness.now_ms = 10;
    assert_eq!(harness.register(other, dedicated_lease(5)), Ok(RegisterEffect::Changed));
    let instance = harness.instance("api/a").unwrap();
    assert_eq!(instance.lease_id(), Some(LeaseId(1)));
    assert_eq!(
        (instance.create_revision, instance.mod_revision),
        (Revision(1), Revision(2))
    );
    assert_eq!(instance.registered_at_ms + 10, instance.updated_at_ms);
}

#[test]
fn new_ttl_applies_immediately() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(60)).unwrap();
    assert_eq!(
        harness.register(spec("api/a"), dedicated_lease(2)),
        Ok(RegisterEffect::Changed)
    );
    assert_eq!(harness.instance("api/a").unwrap().lease, Some((LeaseId(1), ttl(2))));
    assert!(harness.advance_to(2_000).is_empty());
    assert_eq!(harness.advance_to(2_001), [key("api/a")], "the shorter TTL applies");
}

#[test]
fn switching_leases_removes_old_lease_in_same_revision() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    let lease = harness.grant(5);
    assert_eq!(
        harness.register(spec("api/a"), shared_lease(lease)),
        Ok(RegisterEffect::TookOver)
    );
    assert_eq!(harness.revision(), Revision(3));
    assert_eq!(harness.registry.state().lease(LeaseId(1)), None);
    assert_eq!(harness.changes.len(), 1);
    assert_eq!(
        harness.register(spec("api/a"), LeaseMode::Permanent),
        Ok(RegisterEffect::TookOver)
    );
    let lease_info = harness.registry.state().lease(lease).unwrap();
    assert_eq!(
        lease_info.instances, 0,
        "the instance is detached, but the shared lease remains"
    );
    assert!(
        harness.advance_to(60_000).is_empty(),
        "a permanent instance never expires"
    );
}

#[test]
fn newer_incarnation_gets_new_lease() {
    let mut harness = RegistryHarness::default();
    harness
        .register(spec_with_incarnation("api/a", 7), dedicated_lease(5))
        .unwrap();
    assert_eq!(
        harness.register(spec_with_incarnation("api/a", 8), dedicated_lease(5)),
        Ok(RegisterEffect::TookOver)
    );
    assert_eq!(harness.lease_of("api/a"), LeaseId(2));
    assert_eq!(
        harness.renew(LeaseId(1)),
        RenewalOutcome::NotFound,
        "the old process can't renew the lease any more"
    );
    assert_eq!(
        harness.register(spec_with_incarnation("api/a", 8), dedicated_lease(5)),
        Ok(RegisterEffect::Unchanged)
    );
}

#[test]
fn older_incarnation_is_rejected() {
    let mut harness = RegistryHarness::default();
    harness
        .register(spec_with_incarnation("api/a", 7), dedicated_lease(5))
        .unwrap();
    for stale_incarnation in [6, 0] {
        harness.now_ms += 1;
        let rejection = Rejection::Fenced {
            key: key("api/a"),
            current: Incarnation(7),
        };
        assert_eq!(
            harness.register(spec_with_incarnation("api/a", stale_incarnation), dedicated_lease(5)),
            Err(rejection)
        );
    }
    assert_eq!(harness.revision(), Revision(1));
    assert_eq!(
        harness.advance_to(5_001),
        [key("api/a")],
        "a rejected Register doesn't renew the lease"
    );
}

#[test]
fn deregistered_incarnation_cannot_register_again() {
    let mut harness = RegistryHarness::default();
    harness
        .register(spec_with_incarnation("api/a", 7), dedicated_lease(5))
        .unwrap();
    harness.run(Command::Deregister(deregister("api/a", 7))).unwrap();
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
fn expired_incarnation_can_register_again() {
    let mut harness = RegistryHarness::default();
    harness
        .register(spec_with_incarnation("api/a", 7), dedicated_lease(5))
        .unwrap();
    assert_eq!(harness.advance_to(5_001), [key("api/a")]);
    assert!(matches!(
        harness.register(spec_with_incarnation("api/a", 6), dedicated_lease(5)),
        Err(Rejection::Fenced { .. })
    ));
    assert!(matches!(
        harness.register(spec_with_incarnation("api/a", 0), dedicated_lease(5)),
        Err(Rejection::Fenced { .. })
    ));
    assert_eq!(
        harness.register(spec_with_incarnation("api/a", 7), dedicated_lease(5)),
        Ok(RegisterEffect::Created)
    );
}

#[test]
fn instance_without_incarnation_leaves_no_tombstone() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    harness.run(Command::Deregister(deregister("api/a", 0))).unwrap();
    assert_eq!(
        harness.register(spec("api/a"), dedicated_lease(5)),
        Ok(RegisterEffect::Created)
    );
    assert_eq!(harness.registry.state().tombstones.len(), 0);
}

#[test]
fn tombstone_expires_after_a_day() {
    let mut harness = RegistryHarness::default();
    harness
        .register(spec_with_incarnation("api/a", 7), LeaseMode::Permanent)
        .unwrap();
    harness.run(Command::Deregister(deregister("api/a", 0))).unwrap();
    harness.now_ms = 24 * 60 * 60 * 1_000;
    assert!(
        harness
            .register(spec_with_incarnation("api/a", 7), dedicated_lease(5))
            .is_err()
    );
    harness.now_ms += 1;
    assert_eq!(
        harness.register(spec_with_incarnation("api/a", 7), dedicated_lease(5)),
        Ok(RegisterEffect::Created)
    );
}

#[test]
fn unexpected_revision_is_rejected() {
    let mut harness = RegistryHarness::default();
    let mismatch = |current| {
        Err(Rejection::RevisionMismatch {
            key: key("api/a"),
            current: Revision(current),
        })
    };
    assert_eq!(harness.run(conditional_register(spec("api/a"), 3)), mismatch(0));
    assert!(harness.run(conditional_register(spec("api/a"), 0)).is_ok());
    assert_eq!(harness.run(conditional_register(spec("api/a"), 0)), mismatch(1));
    assert!(
        harness
            .run(conditional_register(spec_with_incarnation("api/a", 1), 1))
            .is_ok()
    );
}

#[test]
fn register_requires_an_existing_shared_lease() {
    let mut harness = RegistryHarness::default();
    let missing = harness.register(spec("api/a"), shared_lease(LeaseId(9)));
    assert_eq!(missing, Err(Rejection::LeaseNotFound(LeaseId(9))));
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    for name in ["api/a", "api/b"] {
        let result = harness.register(spec(name), shared_lease(LeaseId(1)));
        assert!(matches!(result, Err(Rejection::InvalidField { path, .. }) if path == "lease_id"));
    }
}

#[test]
fn register_renews_the_shared_lease() {
    let mut harness = RegistryHarness::default();
    let lease = harness.grant(5);
    harness.now_ms = 4_000;
    harness.register(spec("api/a"), shared_lease(lease)).unwrap();
    assert!(harness.advance_to(9_000).is_empty());
    assert_eq!(harness.advance_to(9_001), [key("api/a")]);
    assert_eq!(harness.changes[0].reason, Some(RemoveReason::Expired));
}

#[test]
fn replicated_limits_are_enforced() {
    let mut harness = with_settings(|settings| {
        settings.max_instances = 2;
        settings.max_leases = 1;
        settings.max_instances_per_lease = 1;
    });
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    let second = harness.register(spec("api/b"), dedicated_lease(5));
    assert_eq!(second, Err(Rejection::TooManyLeases { limit: 1 }));
    harness
        .register(spec_with_incarnation("api/a", 1), dedicated_lease(5))
        .expect("the new lease replaces the old one");
    harness.register(spec("api/b"), LeaseMode::Permanent).unwrap();
    let third = harness.register(spec("api/c"), LeaseMode::Permanent);
    assert!(matches!(
        third,
        Err(Rejection::TooManyInstances {
            lease_id: None,
            limit: 2
        })
    ));
    harness
        .register(spec("api/b"), LeaseMode::Permanent)
        .expect("an existing instance needs no extra capacity");
    harness.run(Command::Deregister(deregister("api/a", 0))).unwrap();
    let lease = harness.grant(5);
    harness.register(spec("api/b"), shared_lease(lease)).unwrap();
    let full = harness.register(spec("api/c"), shared_lease(lease));
    let lease_id = Some(lease);
    assert_eq!(full, Err(Rejection::TooManyInstances { lease_id, limit: 1 }));
}

#[test]
fn batch_creates_one_revision_with_sorted_changes() {
    let mut harness = RegistryHarness::default();
    let lease = harness.grant(5);
    let names = ["web/b", "api/z", "web/a"];
    let instances: Vec<_> = names.iter().map(|name| spec(name)).collect();
    assert_eq!(batch(&mut harness, instances.clone(), shared_lease(lease)), Ok(true));
    assert_eq!(harness.revision(), Revision(2));
    let keys: Vec<&InstanceKey> = harness.changes.iter().map(crate::registry::Change::key).collect();
    assert_eq!(keys, [&key("api/z"), &key("web/a"), &key("web/b")]);
    assert!(harness.changes.iter().all(|change| change.revision == Revision(2)));
    harness.now_ms = 4_000;
    assert_eq!(batch(&mut harness, instances, shared_lease(lease)), Ok(false));
    assert_eq!(harness.revision(), Revision(2));
    assert!(harness.advance_to(9_000).is_empty(), "the batch renewed its lease");
    assert_eq!(batch(&mut harness, Vec::new(), shared_lease(lease)), Ok(false));
    assert!(
        harness.advance_to(14_000).is_empty(),
        "an empty batch renews its lease, too"
    );
    assert_eq!(harness.advance_to(14_001), [key("api/z"), key("web/a"), key("web/b")]);
    assert_eq!(harness.revision(), Revision(3));
}

#[test]
fn invalid_batch_is_rejected_atomically() {
    let mut harness = RegistryHarness::default();
    harness
        .register(spec_with_incarnation("web/b", 9), LeaseMode::Permanent)
        .unwrap();
    let fenced = batch(
        &mut harness,
        vec![spec("web/a"), spec_with_incarnation("web/b", 8)],
        LeaseMode::Permanent,
    );
    assert!(matches!(fenced, Err(Rejection::Fenced { .. })));
    let duplicates = vec![spec("web/c"), spec("web/a"), spec("web/c"), spec("web/a")];
    let result = batch(&mut harness, duplicates, LeaseMode::Permanent);
    assert!(matches!(result, Err(Rejection::InvalidField { path, .. }) if path == "instances[2].key"));
    let result = batch(&mut harness, vec![spec("web/a")], dedicated_lease(5));
    assert!(matches!(result, Err(Rejection::InvalidField { path, .. }) if path == "hold"));
    assert_eq!(harness.revision(), Revision(1));
    assert_eq!(harness.registry.state().instance_count(), 1);
    assert!(harness.changes.is_empty());
}

#[test]
fn service_names_are_interned() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    harness.register(spec("api/b"), dedicated_lease(5)).unwrap();
    let name_ptr = |name| harness.instance(name).unwrap().key().service.as_str().as_ptr();
    assert_eq!(name_ptr("api/a"), name_ptr("api/b"));
}

#[test]
fn deregister_fences_earlier_incarnations() {
    let mut harness = RegistryHarness::default();
    harness
        .register(spec_with_incarnation("api/a", 7), dedicated_lease(5))
        .unwrap();
    let command = Deregister {
        incarnation: Incarnation(9),
        ..deregister("api/a", 0)
    };
    harness.run(Command::Deregister(command)).unwrap();
    assert!(
        harness
            .register(spec_with_incarnation("api/a", 9), dedicated_lease(5))
            .is_err()
    );
    assert_eq!(
        harness.register(spec_with_incarnation("api/a", 10), dedicated_lease(5)),
        Ok(RegisterEffect::Created)
    );
}
