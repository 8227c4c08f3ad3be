//! Tests that a state round-trips through snapshot items, and that inconsistent items are rejected.

use super::*;
use crate::registry::invariants::assert_invariants;
use crate::{
    model::{LeaseMode, RequestId},
    registry::{
        Command, Request,
        fixture::{RegistryHarness, dedicated_lease, deregister, key, shared_lease, spec, spec_with_incarnation, ttl},
    },
};

fn valid_items() -> Vec<SnapshotItem> {
    let mut harness = RegistryHarness::default();
    let lease = harness.grant(9);
    harness
        .run(Command::GrantLease {
            lease_id: Some(LeaseId(LeaseId::FIRST_CALLER_CHOSEN.0 + 3)),
            ttl: ttl(9),
        })
        .unwrap();
    for name in ["api/a", "web/b"] {
        harness
            .register(spec_with_incarnation(name, 5), shared_lease(lease))
            .unwrap();
    }
    harness.register(spec("api/c"), dedicated_lease(3)).unwrap();
    harness.register(spec("api/d"), LeaseMode::Permanent).unwrap();
    for name in ["old/a", "old/b"] {
        harness
            .register(spec_with_incarnation(name, 5), dedicated_lease(3))
            .unwrap();
        harness.run(Command::Deregister(deregister(name, 5))).unwrap();
    }
    for id in ["r1", "r2"] {
        let id = Some(RequestId::from_text(id));
        let command = Command::Deregister(deregister("old/a", 0));
        harness.request(Request { id, ..command.into() });
    }
    harness.advance_to(1_000);
    harness.registry.state().items().collect()
}

fn restore(items: Vec<SnapshotItem>) -> Result<State, InvalidSnapshot> {
    State::from_items(items.into_iter().map(Ok))
}

/// Returns valid snapshot items, with the item at `index` replaced by the result of `change`.
fn replace_item(index: usize, change: impl FnOnce(SnapshotItem) -> Vec<SnapshotItem>) -> Vec<SnapshotItem> {
    let mut items = valid_items();
    let item = items.remove(index);
    items.splice(index..index, change(item));
    items
}

fn modify_instance(item: SnapshotItem, change: impl FnOnce(&mut Instance)) -> Vec<SnapshotItem> {
    let SnapshotItem::Instance(mut record) = item else {
        panic!("expected an instance, got {item:?}");
    };
    let spec = record.spec.clone();
    if let Some(record) = Arc::get_mut(&mut record) {
        change(record);
        return vec![SnapshotItem::Instance(copy_instance(record, spec))];
    }
    panic!("the record is shared");
}

fn copy_instance(record: &Instance, spec: crate::model::InstanceSpec) -> Arc<Instance> {
    Arc::new(Instance {
        spec,
        lease: record.lease,
        marks: record.marks,
        create_revision: record.create_revision,
        mod_revision: record.mod_revision,
        registered_at_ms: record.registered_at_ms,
        updated_at_ms: record.updated_at_ms,
        encoded: std::sync::OnceLock::new(),
    })
}

#[test]
fn state_round_trips_through_snapshot_items() {
    let items = valid_items();
    let kinds: Vec<&str> = items
        .iter()
        .map(|item| match item {
            SnapshotItem::Format(_) => "format",
            SnapshotItem::Access(_) => "access",
            SnapshotItem::State { .. } => "state",
            SnapshotItem::Lease { .. } => "lease",
            SnapshotItem::Instance(_) => "instance",
            SnapshotItem::Tombstone { .. } => "tombstone",
            SnapshotItem::Drain { .. } => "drain",
            SnapshotItem::Rule(_) => "rule",
            SnapshotItem::Weight { .. } => "weight",
            SnapshotItem::Key(_) => "key",
            SnapshotItem::CompactRevision(_) => "compact revision",
            SnapshotItem::LockDelay { .. } => "lock delay",
            SnapshotItem::Request(_) => "request",
            SnapshotItem::ServiceEvent(_) => "service event",
            SnapshotItem::KeyVersion(_) => "key version",
            SnapshotItem::HistoryBounds(_) => "history bounds",
            SnapshotItem::Timeline(_) => "timeline",
        })
        .collect();
    let order = [
        "state",
        "lease",
        "lease",
        "lease",
        "instance",
        "instance",
        "instance",
        "instance",
        "tombstone",
        "tombstone",
        "request",
        "request",
    ];
    assert_eq!(kinds, order);
    let state = restore(items.clone()).unwrap();
    assert_invariants(&state);
    assert_eq!(state.items().collect::<Vec<_>>(), items);
}

#[test]
fn empty_state_has_one_snapshot_item() {
    let items: Vec<_> = State::default().items().collect();
    assert_eq!(items.len(), 1);
    assert_eq!(restore(items).unwrap().revision(), Revision(0));
}

#[test]
fn format_item_comes_first_in_snapshot() {
    let mut harness = RegistryHarness::default();
    let format = Format {
        number: 2,
        version: "0.2.0".into(),
    };
    harness.run(Command::SetFormat(format.clone())).unwrap();
    let items: Vec<_> = harness.registry.state().items().collect();
    assert_eq!(items[0], SnapshotItem::Format(format.clone()));
    assert_eq!(restore(items.clone()).unwrap().format(), &format);
    let (first, state) = (items[0].clone(), items[1].clone());
    assert_restore_result(vec![state.clone(), first.clone()], "must come before");
    assert_restore_result(
        vec![first.clone(), first, state.clone()],
        "expected the snapshot header",
    );
    assert_restore_result(
        vec![SnapshotItem::Format(Format::default()), state],
        "must be 2 or higher",
    );
}

#[test]
fn reader_errors_are_returned() {
    #[derive(Debug, PartialEq)]
    struct ReadError;
    impl From<InvalidSnapshot> for ReadError {
        fn from(_: InvalidSnapshot) -> Self {
            panic!("the items are valid");
        }
    }
    let items = valid_items().into_iter().take(3).map(Ok).chain([Err(ReadError)]);
    assert_eq!(State::from_items(items).err(), Some(ReadError));
}

#[test]
#[allow(clippy::too_many_lines, reason = "a table of cases")]
fn inconsistent_snapshot_items_are_rejected() {
    let items_with_counters = |revision: u64, next: u64| {
        replace_item(0, |_| {
            vec![SnapshotItem::State {
                revision: Revision(revision),
                clock: LeaseTime(1_000_000_000),
                next_lease_id: LeaseId(next),
                settings: Settings::default(),
            }]
        })
    };
    let lease = |id: u64, own: bool, deadline: u64| SnapshotItem::Lease {
        kept_until: None,
        restored_at: None,
        lease_id: LeaseId(id),
        ttl: ttl(3),
        own,
        deadline: LeaseTime(deadline),
    };
    let tombstone = |name: &str, expires_at: u64| SnapshotItem::Tombstone {
        key: key(name),
        incarnation: Incarnation(1),
        expires_at: LeaseTime(expires_at),
    };
    let kept_lease = |deadline: u64, until: u64| SnapshotItem::Lease {
        lease_id: LeaseId(2),
        ttl: ttl(3),
        own: true,
        deadline: LeaseTime(deadline),
        kept_until: Some(LeaseTime(until)),
        restored_at: None,
    };
    let drain = |name: &str, expires_at: u64| SnapshotItem::Drain {
        key: key(name),
        process: None,
        expires_at: LeaseTime(expires_at),
    };
    let day = 24 * 60 * 60 * 1_000_000_000_u64;
    let cases: Vec<(Vec<SnapshotItem>, &str)> = vec![
        (Vec::new(), "is empty"),
        (
            replace_item(2, |_| vec![kept_lease(2_000_000_000, 3_000_000_000)]),
            "invalid kept_until",
        ),
        (replace_item(2, |_| vec![kept_lease(1, day + 2)]), "invalid kept_until"),
        (replace_item(2, |_| vec![kept_lease(1, 2)]), "isn't marked as kept"),
        (
            replace_item(9, |item| vec![drain("old/a", 1), item]),
            "drains must follow tombstones",
        ),
        (
            replace_item(9, |_| vec![drain("old/b", 1), drain("old/a", 1)]),
            "is out of order",
        ),
        (
            replace_item(9, |_| vec![drain("api/a", 1)]),
            "both a record and a remembered drain",
        ),
        (replace_item(9, |_| vec![drain("old/a", day)]), "too far in the future"),
        (replace_item(0, |_| Vec::new()), "expected the snapshot header"),
        (
            replace_item(1, |item| vec![valid_items().remove(0), item]),
            "duplicate snapshot header",
        ),
        (items_with_counters(99, 0), "invalid next lease id"),
        (items_with_counters(99, (1 << 62) + 1), "invalid next lease id"),
        (items_with_counters(99, 2), "never allocated"),
        (items_with_counters(u64::MAX, 99), "is too large"),
        (items_with_counters(3, 99), "invalid revisions"),
        (replace_item(1, |_| Vec::new()), "which doesn't exist"),
        (replace_item(2, |item| vec![item.clone(), item]), "out of order"),
        (
            replace_item(2, |_| vec![lease(2, true, u64::MAX)]),
            "more than one TTL in the future",
        ),
        (replace_item(2, |_| vec![lease(2, false, 0)]), ""),
        (replace_item(1, |_| vec![lease(1, true, 0)]), "different TTLs"),
        (replace_item(1, |_| vec![lease(0, false, 0)]), "never allocated"),
        (replace_item(3, |_| vec![lease(1 << 62, true, 0)]), "never allocated"),
        (replace_item(3, |_| vec![lease(1 << 63, false, 0)]), "never allocated"),
        (
            replace_item(3, |item| vec![item, lease(u64::MAX, false, 0)]),
            "never allocated",
        ),
        (replace_item(5, |_| Vec::new()), "has no instance"),
        (replace_item(5, |item| vec![item.clone(), item]), "out of order"),
        (replace_item(5, |item| vec![item, lease(3, false, 0)]), "out of order"),
        (
            replace_item(5, |item| {
                modify_instance(item, |r| r.lease = Some((LeaseId(1), ttl(9))))
            }),
            "has no instance",
        ),
        (
            replace_item(5, |item| {
                modify_instance(item, |r| r.lease = Some((LeaseId(7), ttl(9))))
            }),
            "which doesn't exist",
        ),
        (
            replace_item(6, |item| {
                modify_instance(item, |r| r.lease = Some((LeaseId(2), ttl(3))))
            }),
            "has multiple instances",
        ),
        (
            replace_item(6, |item| modify_instance(item, |r| r.create_revision = Revision(0))),
            "invalid revisions",
        ),
        (
            replace_item(6, |item| modify_instance(item, |r| r.create_revision = Revision(90))),
            "invalid revisions",
        ),
        (replace_item(8, |item| vec![item.clone(), item]), "out of order"),
        (
            replace_item(8, |item| vec![valid_items().remove(6), item]),
            "out of order",
        ),
        (
            replace_item(8, |item| vec![item, tombstone("web/b", 0)]),
            "both a record and a tombstone",
        ),
        (
            replace_item(9, |_| vec![tombstone("old/b", 2 * day)]),
            "expires too far in the future",
        ),
        (replace_item(10, |item| vec![item.clone(), item]), "duplicate request"),
        (
            replace_item(10, |item| vec![item, tombstone("old/c", 0)]),
            "request ids must come last",
        ),
    ];
    for (items, expected_error) in cases {
        assert_restore_result(items, expected_error);
    }
}

/// Asserts that the items are rejected with `expected_error`, or accepted if `expected_error` is empty.
fn assert_restore_result(items: Vec<SnapshotItem>, expected_error: &str) {
    let dump = format!("{items:#?}");
    match restore(items) {
        Err(InvalidSnapshot(message)) => assert!(
            !expected_error.is_empty() && message.contains(expected_error),
            "{message}\n{dump}"
        ),
        Ok(state) => {
            assert_eq!(expected_error, "", "{dump}");
            assert_invariants(&state);
        }
    }
}

#[test]
fn too_many_tombstones_are_rejected() {
    let items = replace_item(0, |item| match item {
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
                max_tombstones: 1,
                ..Settings::default()
            },
        }],
        other => vec![other],
    });
    assert!(restore(items).is_err_and(|InvalidSnapshot(message)| message.contains("more than 1 tombstones")));
}

#[test]
fn restored_revisions_grow_with_time_and_keep_14_digits() {
    let year_us = |year: u64| (year - 1970) * 31_557_600_000_000;
    let restore = |revision, year| super::restored_revision(Revision(revision), year_us(year)).0;
    let first = restore(5, 2027);
    assert!(first > 5 + super::RESTORE_GAP && first < restore(5, 2028));
    let soon = |seconds: u64| super::restored_revision(Revision(first), year_us(2027) + seconds * 1_000_000);
    assert!(soon(60) < soon(61));
    assert!(restore(first, 2050) < 10_u64.pow(14));
    assert_eq!(restore(year_us(2026), 2027), year_us(2027));
}
