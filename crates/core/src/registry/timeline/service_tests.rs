//! The rows of services in log format 5: outages, folding, eviction and the migration.

use super::*;
use crate::{
    model::{InstanceSpec, LeaseMode, Status},
    registry::{
        BatchRegister, Command, Deregister, Failure, Update,
        fixture::{RegistryHarness, dedicated_lease, deregister, spec, update},
    },
};

fn upgrade(harness: &mut RegistryHarness, format: u32) {
    harness
        .run(Command::SetFormat(Format::of_this_version(format)))
        .unwrap();
}

fn with_instances(format: u32, names: &[&str]) -> RegistryHarness {
    let mut harness = RegistryHarness::default();
    upgrade(&mut harness, format);
    for name in names {
        harness.register(spec(name), dedicated_lease(60)).unwrap();
    }
    harness
}

/// Returns each row as `KIND IDS COUNT: DETAIL`, oldest first.
fn rows(harness: &RegistryHarness) -> Vec<String> {
    let page = harness.registry.state().timeline().page(&TimelineQuery::ALL, |_| true);
    let describe = |row: &TimelineRow| {
        let mut ids = Vec::new();
        for id in row.iter().rev().flat_map(|it| &it.ids) {
            if ids.len() < TIMELINE_NAMES_MAX && !ids.contains(&id.as_str()) {
                ids.push(id.as_str());
            }
        }
        let (kind, count) = (
            format!("{:?}", row[0].change.kind),
            row.iter().map(|it| it.count).sum::<u64>(),
        );
        let text = format!(
            "{} {} {count}: {}",
            kind.to_uppercase(),
            ids.join(","),
            row[0].change.detail
        );
        text.trim_end_matches([':', ' ']).to_owned()
    };
    page.rows.iter().rev().map(describe).collect()
}

fn report(name: &str, status: Status) -> Command {
    let instance = InstanceSpec { status, ..spec(name) };
    Command::Register(crate::registry::Register {
        instance,
        lease_mode: dedicated_lease(60),
        expected_mod_revision: None,
    })
}

fn stop(name: &str) -> Command {
    Command::Deregister(deregister(name, 0))
}

fn crash(name: &str) -> Command {
    let failure = Some(Failure {
        cause: "oom".into(),
        is_overdue: false,
    });
    Command::Deregister(Deregister {
        failure,
        ..deregister(name, 0)
    })
}

#[test]
fn outage_is_a_state() {
    use Status::{Down, Draining, Starting, Up};
    let no_weight = Command::Update(Update {
        weight: Some(0),
        ..update("web/a")
    });
    let cases: [(Vec<Command>, &[&str]); 11] = [
        (
            vec![report("web/a", Down), stop("web/a"), report("web/a", Up)],
            &["DEREGISTERED a 1"],
        ),
        (
            vec![stop("web/a"), report("web/b", Starting), report("web/b", Down)],
            &["DEREGISTERED a 1", "LOST b 1: status DOWN"],
        ),
        (
            vec![report("web/a", Down), report("web/a", Up)],
            &["LOST a 1: status DOWN", "RETURNED a 1"],
        ),
        (
            vec![report("web/b", Up), report("web/a", Down), report("web/a", Up)],
            &[],
        ),
        (
            vec![report("web/a", Draining), stop("web/a"), report("web/a", Up)],
            &["DEREGISTERED a 1"],
        ),
        (
            vec![report("web/a", Draining), crash("web/a")],
            &["FAILED a 1: oom", "LOST a 1: oom"],
        ),
        (
            vec![report("web/a", Down), crash("web/a")],
            &["LOST a 1: status DOWN", "FAILED a 1: oom"],
        ),
        (
            vec![crash("web/a"), report("web/b", Starting)],
            &["FAILED a 1: oom", "LOST a 1: oom"],
        ),
        (
            vec![report("web/b", Down), stop("web/a")],
            &["DEREGISTERED a 1", "LOST a 1: stopped while no other instance was up"],
        ),
        (
            vec![Command::Drain(spec("web/a").key)],
            &["DRAINED a 1", "LOST a 1: drained"],
        ),
        (vec![no_weight], &["UPDATED a 1: weight 100 -> 0", "LOST a 1: weight 0"]),
    ];
    for (commands, expected) in cases {
        let mut harness = with_instances(Format::FIFTH, &["web/a"]);
        harness.apply(&[], commands);
        assert_eq!(rows(&harness), expected);
    }
}

#[test]
fn batch_that_replaces_the_last_instance_is_no_outage() {
    let mut harness = with_instances(Format::FIFTH, &["web/a"]);
    let old = InstanceSpec {
        status: Status::Down,
        ..spec("web/a")
    };
    let (instances, lease_mode) = (vec![old, spec("web/b")], LeaseMode::Permanent);
    harness
        .run(Command::BatchRegister(BatchRegister { instances, lease_mode }))
        .unwrap();
    assert_eq!(
        rows(&harness),
        [
            "UPDATED a 1: permanent false -> true; status UP -> DOWN",
            "REGISTERED b 1"
        ]
    );
}

#[test]
fn first_row_of_an_instance_is_its_newest_change() {
    let mut harness = with_instances(Format::FIFTH, &[]);
    for (name, address) in [("web/a", "a"), ("web/b", "b"), ("web/c", "c")] {
        let address = address.into();
        harness
            .register(InstanceSpec { address, ..spec(name) }, dedicated_lease(60))
            .unwrap();
    }
    let (a, b) = (spec("web/a").key, spec("web/b").key);
    harness.apply(
        &[],
        vec![
            Command::Drain(a.clone()),
            Command::Undrain(a.clone()),
            Command::Drain(b.clone()),
        ],
    );
    assert_eq!(rows(&harness), ["DRAINED a 1", "UNDRAINED a 1", "DRAINED b 1"]);
    harness.apply(
        &[],
        vec![Command::Drain(a.clone()), Command::Undrain(a), Command::Undrain(b)],
    );
    assert_eq!(rows(&harness), ["DRAINED a,b 3", "UNDRAINED a,b 3"]);
}

#[test]
fn all_of_many_expiries_are_counted() {
    let names = Vec::from_iter((0..300).map(|number| format!("web/{number}")));
    let mut harness = with_instances(Format::FIFTH, &Vec::from_iter(names.iter().map(String::as_str)));
    harness.advance_to(61_000);
    harness.advance_to(61_001);
    let failures = harness
        .registry
        .state()
        .recent_failures(&spec("web/0").key.service_key());
    assert_eq!(failures.map(|(count, _)| count), Some(300));
    assert_eq!(
        rows(&harness),
        [
            "EXPIRED 0,1,2,3,4,5,6,7,8,9 300: lease expired",
            "LOST 299 1: lease expired"
        ]
    );
}

#[test]
fn failures_are_indexed_by_service_until_evicted() {
    let mut harness = with_instances(Format::FIFTH, &["db/a"]);
    harness.run(crash("db/a")).unwrap();
    let restart = [report("web/a", Status::Up), crash("web/a")];
    harness.apply(&[], restart.iter().cycle().take(ENTRIES_MAX[0]).cloned().collect());
    let timeline = harness.registry.state().timeline().clone().into_services();
    assert_eq!(timeline.failures_of(&spec("db/a").key.service_key()).count(), 1);
    let failed = timeline.iter().filter(|it| it.change.kind == TimelineKind::Failed);
    assert_eq!(timeline.failures.len(), failed.count());
}

#[test]
fn flapping_check_only_evicts_its_own_entries() {
    let mut harness = with_instances(Format::FIFTH, &["db/a", "web/a"]);
    harness.run(crash("db/a")).unwrap();
    let flap = [Status::Down, Status::Up].map(|status| report("web/a", status));
    harness.apply(&[], flap.iter().cycle().take(ENTRIES_MAX[0]).cloned().collect());
    harness.run(report("db/b", Status::Up)).unwrap();
    let expected = [
        "FAILED a 1: oom",
        "LOST a 1: oom",
        "LOST a 9500: status DOWN",
        "RETURNED a 9500",
        "RETURNED b 1",
    ];
    assert_eq!(rows(&harness), expected);
}

#[test]
fn migration_keeps_the_removals_of_format_3_and_the_rows_of_format_4() {
    let mut harness = with_instances(Format::THIRD, &["db/a", "db/b", "web/a"]);
    harness.run(stop("db/a")).unwrap();
    upgrade(&mut harness, Format::FOURTH);
    harness.apply(&[], vec![crash("web/a"), report("web/a", Status::Up), crash("web/a")]);
    upgrade(&mut harness, Format::FIFTH);
    harness.run(report("web/b", Status::Up)).unwrap();
    assert_eq!(rows(&harness), ["DEREGISTERED a 1", "LOST a 2: oom", "RETURNED a,b 2"]);
}
