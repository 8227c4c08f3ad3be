//! Tests that a state round-trips through snapshot items, and that inconsistent items are rejected.

use super::*;
use crate::registry::invariants::assert_invariants;
use crate::{
    model::{Hold, RequestId},
    registry::{
        Command, Request,
        fixture::{RegistryHarness, deregister, key, own, shared, spec, spec_with_incarnation, ttl},
    },
};

fn filled() -> Vec<SnapshotItem> {
    let mut harness = RegistryHarness::default();
    let lease = harness.grant(9);
    harness
        .run(Command::GrantLease {
            lease_id: Some(LeaseId(LeaseId::FIRST_CALLER_CHOSEN.0 + 3)),
            ttl: ttl(9),
        })
        .unwrap();
    for name in ["api/a", "web/b"] {
        harness.register(spec_with_incarnation(name, 5), shared(lease)).unwrap();
    }
    harness.register(spec("api/c"), own(3)).unwrap();
    harness.register(spec("api/d"), Hold::Permanent).unwrap();
    for name in ["old/a", "old/b"] {
        harness.register(spec_with_incarnation(name, 5), own(3)).unwrap();
        harness.run(Command::Deregister(deregister(name, 5))).unwrap();
    }
    for id in ["r1", "r2"] {
        let id = Some(RequestId::of(id));
        let command = Command::Deregister(deregister("old/a", 0));
        harness.request(Request {
            id,
            checksum: 0,
            command,
        });
    }
    harness.advance_to(1_000);
    harness.registry.state().items().collect()
}

fn read(items: Vec<SnapshotItem>) -> Result<State, InvalidSnapshot> {
    State::from_items(items.into_iter().map(Ok))
}

/// Returns valid snapshot items, with the item at `index` replaced by the result of `change`.
fn with(index: usize, change: impl FnOnce(SnapshotItem) -> Vec<SnapshotItem>) -> Vec<SnapshotItem> {
    let mut items = filled();
    let item = items.remove(index);
    items.splice(index..index, change(item));
    items
}

fn record(item: SnapshotItem, change: impl FnOnce(&mut Instance)) -> Vec<SnapshotItem> {
    let SnapshotItem::Instance(mut record) = item else {
        panic!("expected an instance, got {item:?}");
    };
    let spec = record.spec.clone();
    if let Some(record) = Arc::get_mut(&mut record) {
        change(record);
        return vec![SnapshotItem::Instance(record_of(record, spec))];
    }
    panic!("the record is shared");
}

fn record_of(record: &Instance, spec: crate::model::InstanceSpec) -> Arc<Instance> {
    Arc::new(Instance {
        spec,
        lease: record.lease,
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        registered_at_ms: record.registered_at_ms,
        updated_at_ms: record.updated_at_ms,
        encoded: std::sync::OnceLock::new(),
    })
}

#[test]
fn state_is_restored_from_its_items() {
    let items = filled();
    let kinds: Vec<&str> = items
        .iter()
        .map(|item| match item {
            SnapshotItem::Format(_) => "format",
            SnapshotItem::State { .. } => "state",
            SnapshotItem::Lease { .. } => "lease",
            SnapshotItem::Instance(_) => "instance",
            SnapshotItem::Fence { .. } => "fence",
            SnapshotItem::Request(_) => "request",
        })
        .collect();
    let order = [
        "state", "lease", "lease", "lease", "instance", "instance", "instance", "instance", "fence", "fence",
        "request", "request",
    ];
    assert_eq!(kinds, order);
    let state = read(items.clone()).unwrap();
    assert_invariants(&state);
    assert_eq!(state.items().collect::<Vec<_>>(), items);
}

#[test]
fn empty_state_has_one_item() {
    let items: Vec<_> = State::default().items().collect();
    assert_eq!(items.len(), 1);
    assert_eq!(read(items).unwrap().revision(), Revision(0));
}

#[test]
fn newer_format_comes_first() {
    let mut harness = RegistryHarness::default();
    let format = Format {
        number: 2,
        version: "0.2.0".into(),
    };
    harness.run(Command::SetFormat(format.clone())).unwrap();
    let items: Vec<_> = harness.registry.state().items().collect();
    assert_eq!(items[0], SnapshotItem::Format(format.clone()));
    assert_eq!(read(items.clone()).unwrap().format(), &format);
    let (first, state) = (items[0].clone(), items[1].clone());
    expect_problem(vec![state.clone(), first.clone()], "out of order");
    expect_problem(
        vec![first.clone(), first, state.clone()],
        "doesn't start with the state",
    );
    expect_problem(vec![SnapshotItem::Format(Format::default()), state], "first format");
}

#[test]
fn reader_errors_are_returned() {
    #[derive(Debug, PartialEq)]
    struct Torn;
    impl From<InvalidSnapshot> for Torn {
        fn from(_: InvalidSnapshot) -> Self {
            panic!("the items are valid");
        }
    }
    let items = filled().into_iter().take(3).map(Ok).chain([Err(Torn)]);
    assert_eq!(State::from_items(items).err(), Some(Torn));
}

#[test]
fn contradictory_items_are_rejected() {
    let state_at = |revision: u64, next: u64| {
        with(0, |_| {
            vec![SnapshotItem::State {
                revision: Revision(revision),
                clock: LeaseTime(1_000_000_000),
                next_lease_id: LeaseId(next),
                settings: Settings::default(),
            }]
        })
    };
    let lease = |id: u64, own: bool, deadline: u64| SnapshotItem::Lease {
        lease_id: LeaseId(id),
        ttl: ttl(3),
        own,
        deadline: LeaseTime(deadline),
    };
    let fence = |name: &str, until: u64| SnapshotItem::Fence {
        key: key(name),
        incarnation: Incarnation(1),
        until: LeaseTime(until),
    };
    let day = 24 * 60 * 60 * 1_000_000_000_u64;
    let cases: Vec<(Vec<SnapshotItem>, &str)> = vec![
        (Vec::new(), "is empty"),
        (with(0, |_| Vec::new()), "doesn't start with the state"),
        (with(1, |item| vec![filled().remove(0), item]), "two states"),
        (state_at(99, 0), "invalid next lease id"),
        (state_at(99, (1 << 62) + 1), "invalid next lease id"),
        (state_at(99, 2), "never assigned"),
        (state_at(u64::MAX, 99), "is too large"),
        (state_at(3, 99), "at revision 3"),
        (with(1, |_| Vec::new()), "which doesn't exist"),
        (with(2, |item| vec![item.clone(), item]), "out of order"),
        (with(2, |_| vec![lease(2, true, u64::MAX)]), "more than one TTL ahead"),
        (with(2, |_| vec![lease(2, false, 0)]), ""),
        (with(1, |_| vec![lease(1, true, 0)]), "different TTLs"),
        (with(1, |_| vec![lease(0, false, 0)]), "never assigned"),
        (with(3, |_| vec![lease(1 << 62, true, 0)]), "never assigned"),
        (with(3, |_| vec![lease(1 << 63, false, 0)]), "never assigned"),
        (with(3, |item| vec![item, lease(u64::MAX, false, 0)]), "never assigned"),
        (with(5, |_| Vec::new()), "holds no instance"),
        (with(5, |item| vec![item.clone(), item]), "out of order"),
        (with(5, |item| vec![item, lease(3, false, 0)]), "out of order"),
        (
            with(5, |item| record(item, |r| r.lease = Some((LeaseId(1), ttl(9))))),
            "holds no instance",
        ),
        (
            with(5, |item| record(item, |r| r.lease = Some((LeaseId(7), ttl(9))))),
            "which doesn't exist",
        ),
        (
            with(6, |item| record(item, |r| r.lease = Some((LeaseId(2), ttl(3))))),
            "holds two instances",
        ),
        (
            with(6, |item| record(item, |r| r.create_revision = Revision(0))),
            "at revision",
        ),
        (
            with(6, |item| record(item, |r| r.create_revision = Revision(90))),
            "at revision",
        ),
        (with(8, |item| vec![item.clone(), item]), "out of order"),
        (with(8, |item| vec![filled().remove(6), item]), "out of order"),
        (
            with(8, |item| vec![item, fence("web/b", 0)]),
            "both a record and a fence",
        ),
        (with(9, |_| vec![fence("old/b", 2 * day)]), "expires later"),
        (with(10, |item| vec![item.clone(), item]), "remembered twice"),
        (
            with(10, |item| vec![item, fence("old/c", 0)]),
            "after the remembered requests",
        ),
    ];
    for (items, problem) in cases {
        expect_problem(items, problem);
    }
}

/// Asserts that the items are rejected with `problem`, or accepted if `problem` is empty.
fn expect_problem(items: Vec<SnapshotItem>, problem: &str) {
    let shown = format!("{items:#?}");
    match read(items) {
        Err(InvalidSnapshot(found)) => assert!(!problem.is_empty() && found.contains(problem), "{found}\n{shown}"),
        Ok(state) => {
            assert_eq!(problem, "", "{shown}");
            assert_invariants(&state);
        }
    }
}

#[test]
fn too_many_fences_are_rejected() {
    let items = with(0, |item| match item {
        SnapshotItem::State {
            revision,
            clock,
            next_lease_id,
            ..
        } => vec![SnapshotItem::State {
            revision,
            clock,
            next_lease_id,
            settings: Settings {
                max_fences: 1,
                ..Settings::default()
            },
        }],
        other => vec![other],
    });
    assert!(read(items).is_err_and(|InvalidSnapshot(problem)| problem.contains("more than 1 fences")));
}
