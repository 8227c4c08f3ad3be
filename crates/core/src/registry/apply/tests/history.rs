//! The limits of the history. `tests/registry` compares its other rules with a model.

use bytes::Bytes;

use crate::{
    model::{LeaseMode, ServiceKey},
    registry::{
        BatchRegister, Command, Format, KeyWrite, PutKey, ServiceHistory, Txn,
        fixture::{RegistryHarness, dedicated_lease, deregister, key, spec},
        key_versions::ALL_VERSIONS_MAX_BYTES,
        service_history::{EVENTS_AFTER_EVICTION, EVENTS_MAX},
    },
};

fn upgrade(harness: &mut RegistryHarness) {
    harness
        .run(Command::SetFormat(Format::of_this_version(Format::THIRD)))
        .unwrap();
}

fn with_lost_service() -> RegistryHarness {
    let mut harness = RegistryHarness::default();
    upgrade(&mut harness);
    harness.register(spec("lost/a"), dedicated_lease(1)).unwrap();
    harness.advance_to(1_001);
    harness
}

fn service(name: &str) -> ServiceKey {
    key(&format!("{name}/0")).service_key()
}

fn history(harness: &RegistryHarness) -> &ServiceHistory {
    harness.registry.state().service_history()
}

fn come_and_go(harness: &mut RegistryHarness, names: impl Iterator<Item = String>) {
    let commands = names.flat_map(|name| {
        let (instances, lease_mode) = (vec![spec(&name)], LeaseMode::Permanent);
        [
            Command::BatchRegister(BatchRegister { instances, lease_mode }),
            Command::Deregister(deregister(&name, 0)),
        ]
    });
    harness.apply(&[], commands.collect());
}

fn put(key: &str, value: impl Into<Bytes>) -> Command {
    let put = PutKey {
        key: key.as_bytes().into(),
        value: Some(value.into()),
        lease_id: Some(None),
        attributes: None,
        origin: None,
    };
    Command::Txn(Txn {
        success: vec![KeyWrite::Put(put)],
        ..Txn::default()
    })
}

/// Returns the `version` of each version, and whether its time is known.
fn versions(harness: &RegistryHarness, key: &str) -> Vec<(u64, bool)> {
    let versions = harness.registry.state().versions_of(key.as_bytes());
    versions.map(|it| (it.version, it.wall_ms.is_some())).collect()
}

#[test]
fn service_is_lost_for_72_hours() {
    let mut harness = with_lost_service();
    harness.advance_to(1_001 + 72 * 3_600_000);
    assert!(history(&harness).loss(&service("lost")).is_some());
    harness.advance_to(harness.now_ms + 60_000);
    assert_eq!(history(&harness).count(), 0);
    assert_eq!(history(&harness).next_tick(harness.registry.state().clock()), None);
}

#[test]
fn busy_services_only_push_out_their_own_events() {
    let mut harness = with_lost_service();
    come_and_go(&mut harness, (0..10).map(|id| format!("quiet/{id}")));
    come_and_go(&mut harness, (0..150).map(|id| format!("busy0/{id}")));
    assert_eq!(history(&harness).of_service(&service("busy0")).count(), 100);
    come_and_go(&mut harness, (0..EVENTS_MAX).map(|id| format!("busy{}/{id}", id % 250)));
    let counts = ["lost", "quiet", "busy0"].map(|name| history(&harness).of_service(&service(name)).count());
    assert_eq!(counts, [1, 10, 59]);
    let newest = history(&harness).of_service(&service("busy0")).next().cloned();
    assert_eq!(newest.unwrap().key, key("busy0/19750"));
}

#[test]
fn too_many_services_push_out_the_oldest_that_are_not_lost() {
    let mut harness = with_lost_service();
    come_and_go(&mut harness, (0..EVENTS_MAX).map(|number| format!("s{number}/a")));
    assert_eq!(history(&harness).count(), EVENTS_AFTER_EVICTION);
    let counts = ["lost", "s5000", "s5001"].map(|name| history(&harness).of_service(&service(name)).count());
    assert_eq!(counts, [1, 0, 1]);
}

#[test]
fn value_from_before_the_upgrade_is_the_first_of_20_versions() {
    let mut harness = RegistryHarness::default();
    harness.run(put("config/a", "old")).unwrap();
    assert_eq!(versions(&harness, "config/a"), []);
    upgrade(&mut harness);
    assert_eq!(versions(&harness, "config/a"), [(1, false)]);
    harness.run(put("config/a", "new")).unwrap();
    assert_eq!(versions(&harness, "config/a"), [(2, true), (1, false)]);
    harness.apply(&[], vec![put("config/a", "newer"); 19]);
    assert_eq!(
        versions(&harness, "config/a"),
        Vec::from_iter((2..=21).rev().map(|it| (it, true)))
    );
}

#[test]
fn full_history_keeps_the_value_that_was_just_replaced() {
    let (mut harness, large) = (RegistryHarness::default(), Bytes::from(vec![0; 1 << 20]));
    upgrade(&mut harness);
    harness.run(put("config/stable", large.clone())).unwrap();
    harness.apply(
        &[],
        (0..70)
            .map(|number| put(&format!("config/{}", number / 10), large.clone()))
            .collect(),
    );
    harness.run(put("config/stable", large)).unwrap();
    assert_eq!(versions(&harness, "config/stable"), [(2, true), (1, false)]);
    assert_eq!(versions(&harness, "config/0"), [(10, true)]);
    assert_eq!(versions(&harness, "config/1").len(), 10);
    assert!(harness.registry.state().key_versions().size_bytes() <= ALL_VERSIONS_MAX_BYTES);
}
