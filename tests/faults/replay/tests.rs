//! Tests the replay with entries that the test clients never produce.

use roster_core::{
    model::{InstanceKey, LeaseId, LeaseTime},
    registry::REMOVALS_PER_ENTRY,
    wire::{
        command::{Write, WriteRequest},
        instance::key_to_proto,
        internal::{self, log_record},
        log::Proposal,
        v1,
    },
};

use super::{EventKind, LeaseEnd, LogReplay, ReplayOptions, decode::parse_key};
use crate::history::{
    Entry, History, LeaseMode, NodeLogEntry, Payload, Request, Run,
    keys::{KeyRejection, Operation, Txn},
};

const SHARED_LEASE_ID: i64 = LeaseId::FIRST_CALLER_CHOSEN.0.cast_signed();
const TTL_MS: u64 = 1_000;

/// Replays entries, and asserts that the registry agrees with all models.
fn replay(payloads: impl IntoIterator<Item = Payload>) -> LogReplay {
    let mut history = History::new(Run {
        harness: "test".into(),
        seed: 1,
        nodes: 1,
        replay: String::new(),
    });
    history
        .logs
        .extend((1..).zip(payloads).map(|(index, payload)| NodeLogEntry {
            node: "n1".into(),
            index,
            term: 1,
            payload,
        }));
    let replay = LogReplay::new(&history, ReplayOptions::default());
    assert!(replay.violations.is_empty(), "{:?}", replay.violations);
    replay
}

fn entry(stamp_ns: u64, commands: Vec<Request>, txns: Vec<Txn>) -> Payload {
    Payload::Entry(Entry {
        stamp_ns,
        commands,
        txns,
        ..Entry::default()
    })
}

fn register(key: &str) -> Request {
    Request::Register {
        key: key.into(),
        incarnation: 1,
        hold: LeaseMode::Own { ttl_ms: TTL_MS },
        mark: key.into(),
        expected: None,
    }
}

fn put(key: &str, lease: i64) -> Txn {
    Txn::single(Operation::put(key, "value".into(), lease))
}

#[test]
fn keys_count_towards_the_expiry_budget() {
    let grants = [SHARED_LEASE_ID, SHARED_LEASE_ID + 1].map(|lease| Request::Grant { lease, ttl_ms: TTL_MS });
    let puts = (0..REMOVALS_PER_ENTRY).map(|number| put(&number.to_string(), SHARED_LEASE_ID));
    let overdue = || entry(2 * TTL_MS * 1_000_000, vec![], vec![]);
    let replay = replay([entry(0, grants.into(), puts.collect()), overdue(), overdue()]);
    let ends =
        [SHARED_LEASE_ID, SHARED_LEASE_ID + 1].map(|id| replay.event(replay.leases.get(id).unwrap().end.unwrap().0));
    assert_eq!(ends.map(|end| end.index), [2, 3]);
    let deleted = replay.keys.changes(ends[0].revision, ends[0].revision);
    assert_eq!(deleted.len(), REMOVALS_PER_ENTRY as usize);
}

#[test]
fn puts_need_a_shared_lease() {
    let replay = replay([entry(
        0,
        vec![register("a/b/c")],
        vec![put("a", 1), put("a", SHARED_LEASE_ID)],
    )]);
    let results = replay.events.iter().filter_map(|event| match event.kind {
        EventKind::Txn { result, .. } => result.err(),
        _ => None,
    });
    let expected = [KeyRejection::LeaseNotShared, KeyRejection::LeaseNotFound];
    assert_eq!(results.collect::<Vec<_>>(), expected);
}

#[test]
fn batch_deregister_releases_leases_in_one_revision() {
    let keys = ["a/b/c", "a/b/d"];
    let deregister = |key: InstanceKey| v1::DeregisterRequest {
        key: Some(key_to_proto(&key)),
        ..v1::DeregisterRequest::default()
    };
    let instances = keys.map(|key| deregister(parse_key(key).unwrap())).into();
    let request = WriteRequest::BatchDeregister(internal::BatchDeregister { instances });
    let write = Write::new(request, || panic!("the keys have ids")).unwrap();
    let batch = log_record::Payload::Entry(Proposal::new(LeaseTime(0), 0, vec![], vec![write]).message);
    let replay = replay([entry(0, keys.map(register).into(), vec![]), batch.into()]);
    assert_eq!((replay.last_revision(), replay.event(3).changes.len()), (3, 2));
    let ends = [1, 2].map(|id| replay.leases.get(id).unwrap().end);
    assert_eq!(ends, [Some((3, LeaseEnd::Released)); 2]);
}
