//! Tests for transactions. `tests/registry/properties.rs` also checks random transactions against a reference model.

use super::*;
use crate::{
    model::{LeaseTime, LockHolder},
    registry::{
        Command, Format, Outcome, REMOVALS_PER_ENTRY, SettingsChange,
        fixture::{RegistryHarness, dedicated_lease, key, shared_lease, spec, ttl},
    },
};

fn put(key: &str, value: &str, lease_id: Option<LeaseId>) -> KeyWrite {
    KeyWrite::Put(PutKey {
        key: key.as_bytes().into(),
        value: Some(value.to_owned().into()),
        lease_id: Some(lease_id),
        attributes: None,
        origin: None,
    })
}

fn range(start: &str, end: &str) -> KeyRange {
    KeyRange::new(start.as_bytes(), end.as_bytes())
}

fn txn(success: Vec<KeyWrite>) -> Command {
    Command::Txn(Txn {
        success,
        ..Txn::default()
    })
}

fn names(harness: &RegistryHarness) -> Vec<String> {
    let keys = harness.registry.state().keys().iter();
    keys.map(|stored| stored.key.escape_ascii().to_string()).collect()
}

fn reason(result: Result<Outcome, Rejection>) -> InvalidFieldReason {
    match result {
        Err(Rejection::InvalidField { reason, .. }) => reason,
        other => panic!("expected an invalid field, got {other:?}"),
    }
}

#[test]
fn only_the_first_creator_takes_a_lock() {
    let mut harness = RegistryHarness::default();
    let acquire = |lease_id| {
        Command::Txn(Txn {
            compares: vec![Compare {
                range: range("lock", ""),
                relation: Relation::Equal,
                target: CompareTarget::CreateRevision(Revision(0)),
            }],
            success: vec![put("lock", "", Some(lease_id))],
            failure: Vec::new(),
            min_revision: Default::default(),
        })
    };
    let (first, second) = (harness.grant(5), harness.grant(60));
    let succeeded = |result| matches!(result, Ok(Outcome::Txn { succeeded: true, .. }));
    assert!(succeeded(harness.run(acquire(first))));
    assert!(!succeeded(harness.run(acquire(second))));
    assert_eq!(
        harness.revision(),
        Revision(3),
        "a transaction without changes has no revision"
    );
    harness.advance_to(5_001);
    assert!(succeeded(harness.run(acquire(second))));
    let token = harness.registry.state().keys().get(b"lock").unwrap().create_revision;
    assert_eq!(token, Revision(5));
}

#[test]
fn repeated_put_changes_revision_and_version() {
    let mut harness = RegistryHarness::default();
    for _ in 0..2 {
        harness.run(txn(vec![put("a", "1", None)])).unwrap();
    }
    let stored = harness.registry.state().keys().get(b"a").unwrap();
    assert_eq!(
        (stored.create_revision.0, stored.mod_revision.0, stored.version),
        (1, 2, 2)
    );
}

#[test]
fn each_step_that_changes_a_key_has_a_revision() {
    let mut harness = RegistryHarness::default();
    let steps = [
        put("a", "1", None),
        KeyWrite::Delete(range("b", "")),
        put("a", "2", None),
    ];
    harness
        .run(txn(steps.map(|write| vec![write]).join(&KeyWrite::NextRevision)))
        .unwrap();
    let stored = harness.registry.state().keys().get(b"a").unwrap();
    assert_eq!(
        (stored.create_revision.0, stored.mod_revision.0, stored.version),
        (1, 2, 2)
    );
    assert_eq!(harness.revision(), Revision(2));
}

#[test]
fn rejected_step_undoes_the_earlier_ones() {
    let mut harness = RegistryHarness::default();
    let writes = vec![
        put("a", "", None),
        KeyWrite::NextRevision,
        put("b", "", Some(LeaseId(9))),
    ];
    assert_eq!(harness.run(txn(writes)), Err(Rejection::LeaseNotFound(LeaseId(9))));
    assert_eq!((names(&harness).len(), harness.revision()), (0, Revision(0)));
}

#[test]
fn overlapping_deletes_count_each_key_once() {
    let mut harness = RegistryHarness::default();
    harness
        .run(txn(["a", "b", "c"].map(|key| put(key, "", None)).into()))
        .unwrap();
    let writes = vec![
        KeyWrite::Delete(range("b", "")),
        put("0", "", None),
        KeyWrite::Delete(range("a", "\0")),
    ];
    let deleted = vec![1, 0, 2];
    assert_eq!(
        harness.run(txn(writes)),
        Ok(Outcome::Txn {
            succeeded: true,
            deleted,
            nested: Vec::new(),
        })
    );
    assert_eq!(names(&harness), ["0"]);
}

#[test]
fn rejected_write_undoes_the_whole_transaction() {
    let mut harness = RegistryHarness::default();
    harness.register(spec("api/a"), dedicated_lease(5)).unwrap();
    let (dedicated, unknown) = (harness.lease_of("api/a"), LeaseId(99));
    let mut run = |second| harness.run(txn(vec![put("a", "", None), second]));
    assert_eq!(run(put("b", "", Some(unknown))), Err(Rejection::LeaseNotFound(unknown)));
    assert_eq!(
        reason(run(put("b", "", Some(dedicated)))),
        InvalidFieldReason::LeaseNotShared(dedicated)
    );
    let keep_value = KeyWrite::Put(PutKey {
        key: b"b"[..].into(),
        value: None,
        lease_id: Some(None),
        attributes: None,
        origin: None,
    });
    assert_eq!(reason(run(keep_value)), InvalidFieldReason::KeyNotFound);
    assert_eq!((names(&harness).len(), harness.revision()), (0, Revision(1)));
}

#[test]
fn lease_ends_with_instances_and_keys_in_one_revision() {
    let mut harness = RegistryHarness::default();
    let lease = harness.grant(5);
    harness.register(spec("api/a"), shared_lease(lease)).unwrap();
    harness
        .run(txn(["a", "b"].map(|key| put(key, "", Some(lease))).into()))
        .unwrap();
    harness.run(txn(vec![put("b", "", None)])).unwrap();
    harness.now_ms = 5_001;
    let applied = harness.apply(&[], Vec::new());
    assert_eq!(
        (applied.changes[0].key(), applied.changes[0].revision),
        (&key("api/a"), Revision(5))
    );
    let deleted: Vec<_> = applied
        .key_changes
        .iter()
        .map(|it| (&it.key()[..], it.revision))
        .collect();
    assert_eq!(deleted, [(&b"a"[..], Revision(5))]);
    assert_eq!(names(&harness), ["b"]);
}

#[test]
fn keys_count_towards_the_removals_of_an_entry() {
    let mut harness = RegistryHarness::default();
    for owner in 0..2 {
        let lease = Some(harness.grant(5));
        let puts = (0..REMOVALS_PER_ENTRY).map(|index| put(&format!("{owner}/{index}"), "", lease));
        harness.run(txn(puts.collect())).unwrap();
    }
    for remaining in [REMOVALS_PER_ENTRY as usize, 0] {
        harness.advance_to(5_001);
        assert_eq!(names(&harness).len(), remaining);
    }
}

#[test]
fn full_store_accepts_writes_that_do_not_grow_it() {
    let mut harness = RegistryHarness::default();
    let change = SettingsChange {
        max_total_key_bytes: Some(260),
        ..SettingsChange::default()
    };
    harness.run(Command::ChangeSettings(change)).unwrap();
    harness.run(txn(vec![put("a", "123", None)])).unwrap();
    let result = harness.run(txn(vec![put("a", "1234", None)]));
    assert_eq!(reason(result), InvalidFieldReason::KeyQuotaExceeded(260));
    harness.run(txn(vec![put("a", "321", None)])).unwrap();
    harness.run(txn(vec![KeyWrite::Delete(range("a", ""))])).unwrap();
    harness.run(txn(vec![put("b", "123", None)])).unwrap();
}

#[test]
fn transaction_examines_a_limited_number_of_keys() {
    let mut harness = RegistryHarness::default();
    let puts = (0..EXAMINED_KEYS_MAX / 100).map(|index| put(&format!("k{index}"), "", None));
    harness.run(txn(puts.collect())).unwrap();
    let delete_all = |times| txn(vec![KeyWrite::Delete(range("k", "l")); times]);
    assert_eq!(
        reason(harness.run(delete_all(101))),
        InvalidFieldReason::TooManyKeysExamined
    );
    let single = txn(vec![KeyWrite::Delete(range("k0", ""))]);
    let mut replies = harness.apply(&[], vec![delete_all(101), delete_all(1), single]).replies;
    assert_eq!(reason(replies.remove(1).result), InvalidFieldReason::EntryBusy);
    assert!(replies[1].result.is_ok(), "a busy entry still has room for single keys");
    harness.run(delete_all(100)).unwrap();
    assert!(names(&harness).is_empty());
}

fn lock(key: &str, lease_id: LeaseId, keeps_key: bool) -> Command {
    let holder = LockHolder {
        session: "session".into(),
        delay_ms: 2_000,
        keeps_key,
    };
    Command::Txn(Txn {
        compares: vec![Compare {
            range: range(key, ""),
            relation: Relation::Equal,
            target: CompareTarget::LockDelayed(false),
        }],
        success: vec![KeyWrite::Put(PutKey {
            key: key.as_bytes().into(),
            value: Some("holder".into()),
            lease_id: Some(Some(lease_id)),
            attributes: Some(KeyAttributes {
                flags: 42,
                lock_index: 1,
                holder: Some(holder),
            }),
            origin: None,
        })],
        ..Txn::default()
    })
}

#[test]
fn end_of_a_lease_unlocks_and_delays() {
    let mut harness = RegistryHarness::default();
    let (first, second) = (harness.grant(5), harness.grant(60));
    harness.run(lock("kept", first, true)).unwrap();
    harness.run(lock("deleted", first, false)).unwrap();
    harness.advance_to(5_001);
    assert_eq!(names(&harness), ["kept"]);
    let kept = harness.registry.state().keys().get(b"kept").unwrap();
    assert_eq!(
        (kept.lease_id, kept.holder(), kept.mod_revision),
        (None, None, harness.revision())
    );
    assert_eq!(kept.attributes.as_ref().unwrap().flags, 42);
    assert_eq!(harness.registry.next_deadline(), Some(LeaseTime(7_001_000_000)));
    for (now_ms, is_free) in [(7_001, false), (7_002, true)] {
        harness.advance_to(now_ms);
        for key in ["kept", "deleted"] {
            let result = harness.run(lock(key, second, true));
            assert!(matches!(result, Ok(Outcome::Txn { succeeded, .. }) if succeeded == is_free));
        }
    }
}

#[test]
fn import_keeps_the_origin_and_raises_the_revision() {
    let mut harness = RegistryHarness::default();
    let import = |create_revision, version| {
        Command::Txn(Txn {
            success: vec![KeyWrite::Put(PutKey {
                key: b"a"[..].into(),
                value: Some("".into()),
                lease_id: Some(None),
                attributes: None,
                origin: Some(KeyOrigin {
                    create_revision: Some(Revision(create_revision)),
                    version,
                }),
            })],
            min_revision: Revision(100),
            ..Txn::default()
        })
    };
    for (create_revision, version) in [(102, 1), (100, 3), (5, 0), (u64::MAX, 1)] {
        let result = harness.run(import(create_revision, version));
        assert_eq!(reason(result), InvalidFieldReason::ImpossibleOrigin(101));
        assert_eq!(harness.revision(), Revision(0));
    }
    harness.run(import(40, 7)).unwrap();
    let stored = harness.registry.state().keys().get(b"a").unwrap();
    assert_eq!(
        (stored.create_revision.0, stored.mod_revision.0, stored.version),
        (40, 101, 7)
    );
}

#[test]
fn assigned_lease_ids_skip_imported_ones() {
    let mut harness = RegistryHarness::default();
    let import = Command::GrantLease {
        lease_id: Some(LeaseId(2)),
        ttl: ttl(5),
    };
    assert_eq!(reason(harness.run(import.clone())), InvalidFieldReason::LeaseIdReserved);
    harness
        .run(Command::SetFormat(Format::of_this_version(Format::SECOND)))
        .unwrap();
    harness.run(import).unwrap();
    assert_eq!([harness.grant(5), harness.grant(5)], [LeaseId(1), LeaseId(3)]);
}
