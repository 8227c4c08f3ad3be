//! Tests of the expiry guard's limits. The scripts in `tests/golden/leases` show its behaviour over time.

use super::*;
use crate::{
    model::{Instance, LeaseMode, Namespace},
    registry::{
        BatchRegister, Command, Entry, KeyWrite, PutKey, Register, Rejection, SettingsChange, Txn,
        fixture::{RegistryHarness, dedicated_lease, key, shared_lease, spec, ttl},
    },
};

/// Returns a registry in which each scope has a guard with the given `max_percent` and a `keep_for` of one minute.
fn guarded(guards: &[(Option<&str>, u32)]) -> RegistryHarness {
    let guards = guards.iter().map(|&(service, max_percent)| {
        let keep_for = ttl(60);
        let scope = (Namespace::default(), service.map(|name| name.parse().unwrap()));
        (scope, Some(ExpiryGuard { max_percent, keep_for }))
    });
    let change = SettingsChange {
        expiry_guards: guards.collect(),
        ..SettingsChange::default()
    };
    let mut harness = RegistryHarness::default();
    harness.run(Command::ChangeSettings(change)).unwrap();
    harness
}

/// Grants a lease with a TTL of 1 s, and registers the named instances under it.
fn lease_with(harness: &mut RegistryHarness, names: &[&str]) -> LeaseId {
    let id = harness.grant(1);
    for name in names {
        harness.register(spec(name), shared_lease(id)).unwrap();
    }
    id
}

fn put_key(lease_id: LeaseId) -> Command {
    Command::Txn(Txn {
        compares: Vec::new(),
        success: vec![KeyWrite::Put(PutKey {
            key: b"lock"[..].into(),
            value: Some("holder".into()),
            lease_id: Some(Some(lease_id)),
            attributes: None,
            origin: None,
        })],
        failure: Vec::new(),
        min_revision: Default::default(),
    })
}

fn counts(harness: &RegistryHarness) -> (usize, usize) {
    let state = harness.registry.state();
    let kept_by_service = state.services(None, None).map(|summary| summary.kept as usize);
    assert_eq!(kept_by_service.sum::<usize>(), state.kept_instance_count());
    (state.instance_count(), state.kept_instance_count())
}

#[test]
fn instances_are_kept_only_above_max_percent() {
    for (stopped, total, expected) in [(3, 10, (7, 0)), (4, 10, (10, 4)), (1, 1, (0, 0)), (2, 2, (2, 2))] {
        let mut harness = guarded(&[(None, 30)]);
        for number in 0..total {
            let lease = dedicated_lease(if number < stopped { 1 } else { 9 });
            harness.register(spec(&format!("api/{number}")), lease).unwrap();
        }
        harness.advance_to(1_001);
        assert_eq!(counts(&harness), expected, "{stopped} of {total}");
    }
}

#[test]
fn kept_instances_do_not_hide_a_second_mass_expiry() {
    let mut harness = guarded(&[(None, 30)]);
    for number in 0..10 {
        let lease = dedicated_lease(if number < 7 { 1 } else { 9 });
        harness.register(spec(&format!("api/{number}")), lease).unwrap();
    }
    harness.advance_to(1_001);
    assert_eq!(counts(&harness), (10, 7));
    harness.advance_to(9_001);
    assert_eq!(counts(&harness), (10, 10));
}

#[test]
fn guard_of_a_service_overrides_its_namespace() {
    let mut harness = guarded(&[(None, 30), (Some("batch"), 100)]);
    for name in ["api/1", "api/2", "batch/1", "batch/2", "other/api/1", "other/api/2"] {
        harness.register(spec(name), dedicated_lease(1)).unwrap();
    }
    harness.advance_to(1_001);
    let left: Vec<_> = harness.registry.state().instances().map(Instance::key).collect();
    assert_eq!(left, [&key("api/1"), &key("api/2")]);
}

#[test]
fn lease_with_an_unguarded_instance_expires() {
    let mut harness = guarded(&[(Some("api"), 30)]);
    lease_with(&mut harness, &["api/1", "api/2", "web/1"]);
    harness.advance_to(1_001);
    assert_eq!(counts(&harness), (0, 0));
}

#[test]
fn guard_never_prolongs_a_stored_key() {
    let mut harness = guarded(&[(None, 30)]);
    let with_key = lease_with(&mut harness, &["api/1", "api/2"]);
    let without_key = lease_with(&mut harness, &["api/3", "api/4"]);
    harness.run(put_key(with_key)).unwrap();
    harness.advance_to(1_001);
    assert_eq!(counts(&harness), (2, 2));
    assert_eq!(harness.registry.state().keys().count(), 0);

    assert_eq!(
        harness.run(put_key(without_key)),
        Err(Rejection::LeaseNotFound(without_key))
    );
    harness.renew(without_key);
    harness.run(put_key(without_key)).unwrap();
    harness.advance_to(2_002);
    assert_eq!(harness.registry.state().keys().count(), 0);
}

#[test]
fn entry_examines_a_limited_number_of_instances() {
    let mut harness = guarded(&[(None, 30)]);
    for name in ["large/a", "large/b", "other/unguarded/a", "small/a"] {
        harness.register(spec(name), dedicated_lease(1)).unwrap();
    }
    // The harness would check the invariants after each entry, which is slow with this many instances.
    let mut apply = |seconds: u64, requests| {
        let stamp = LeaseTime(seconds * 1_000_000_000);
        harness
            .registry
            .apply(&Entry {
                stamp,
                requests,
                ..Entry::default()
            })
            .changes
            .len()
    };
    let instances = (1..EXAMINED_INSTANCES_SOFT_LIMIT)
        .map(|number| spec(&format!("large/{number}")))
        .collect();
    let lease_mode = LeaseMode::Permanent;
    apply(
        0,
        vec![Command::BatchRegister(BatchRegister { instances, lease_mode }).into()],
    );
    assert_eq!([apply(2, Vec::new()), apply(2, Vec::new())], [3, 1]);
}

#[test]
fn keeping_and_restoring_are_spread_over_entries() {
    let mut harness = guarded(&[(None, 30)]);
    let register = |number| {
        Command::Register(Register {
            instance: spec(&format!("api/{number}")),
            lease_mode: dedicated_lease(1),
            expected_mod_revision: None,
        })
    };
    harness.apply(&[], (0..300).map(register).collect());
    assert_eq!(harness.advance_to(1_001).len(), 250);
    assert_eq!(harness.advance_to(1_001).len(), 50);
    assert_eq!(harness.registry.next_deadline(), Some(LeaseTime(61_000_000_000)));

    harness.apply(&Vec::from_iter((1..=300).map(LeaseId)), Vec::new());
    assert_eq!(counts(&harness), (300, 50));
    assert_eq!(harness.registry.next_deadline(), Some(LeaseTime(1_001_000_000)));
    harness.advance_to(1_002);
    assert_eq!(counts(&harness), (300, 0));
    assert_eq!(harness.registry.next_deadline(), Some(LeaseTime(2_001_000_000)));
}

#[test]
fn restored_lease_is_only_kept_after_the_cooldown() {
    for (renewals, expected) in [(1, (0, 0)), (4, (0, 0)), (5, (2, 2))] {
        let mut harness = guarded(&[(None, 30)]);
        let id = lease_with(&mut harness, &["api/1", "api/2"]);
        for number in 0..renewals {
            harness.advance_to(2_000 + number * 1_000);
            harness.renew(id);
        }
        assert_eq!(counts(&harness), (2, 0));
        harness.advance_to(20_000);
        assert_eq!(counts(&harness), expected, "{renewals} renewals");
    }
}

#[test]
fn large_service_is_judged_by_a_sample() {
    let mut registry = guarded(&[(None, 30)]).registry;
    let instances = (0..EXAMINED_INSTANCES_SOFT_LIMIT + 9)
        .map(|id| spec(&format!("api/{id}")))
        .collect();
    let lease_mode = LeaseMode::Permanent;
    let requests = vec![Command::BatchRegister(BatchRegister { instances, lease_mode }).into()];
    registry.apply(&Entry {
        requests,
        ..Entry::default()
    });
    let mut mass_expiries = MassExpiryCache::default();
    assert!(!mass_expiries.is_mass_expiry(registry.state(), &key("api/5"), LeaseTime(0)));
    assert_eq!(mass_expiries.examined_instances, EXAMINED_INSTANCES_SOFT_LIMIT);
}

#[test]
fn renewal_queues_a_lease_instead_of_its_instances() {
    let mut harness = guarded(&[(None, 30)]);
    let names = Vec::from_iter((0..300).map(|id| format!("api/{id}")));
    let id = lease_with(&mut harness, &Vec::from_iter(names.iter().map(String::as_str)));
    harness.advance_to(1_001);
    harness.apply(&[id], Vec::new());
    assert_eq!(
        (counts(&harness), harness.registry.state().leases_to_unmark.len()),
        ((300, 50), 1)
    );
    harness.advance_to(1_002);
    assert_eq!(
        (counts(&harness), harness.registry.state().leases_to_unmark.len()),
        ((300, 0), 0)
    );
}
