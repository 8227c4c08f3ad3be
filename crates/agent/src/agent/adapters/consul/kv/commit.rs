//! Runs Consul's operations as one of Roster's transactions (docs/design/keys.md).
//!
//! An attempt reads the keys, sessions and lock delays that the operations name, at one revision and with a quorum. If
//! the operations fail or change nothing, that read is their result. Otherwise, it writes the difference, on the
//! condition that those keys are unchanged and have no lock delay. A locked key is put with its session's lease, which
//! fails if the session has ended. So the cluster decides each lock.

use std::{collections::BTreeSet, mem, time::Duration};

use tokio::time::{Instant, sleep};

use super::{
    call::Call,
    entry::{Entry, ranges},
    operation::{Draft, Operation, Results, Verb},
    session::{Session, session_key},
};
use crate::{
    agent::{
        backend::{
            Access,
            keys::{KeyStore, range_request},
        },
        error::{Error, Result},
    },
    model::{KeyRange, limits::TXN_OPERATIONS_MAX},
    wire::{
        Reason,
        etcd::{
            Compare, DeleteRangeRequest, KeyAttributes, KeyOrigin, KeyValue, PutRequest, RangeRequest, RequestOp,
            ResponseOp, TxnRequest, TxnResponse, compare::CompareTarget, request_op::Request, response_op::Response,
        },
    },
};

/// The time for which a write is attempted again after conflicts.
const CONFLICT_TIMEOUT: Duration = Duration::from_secs(10);
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(200);
/// The index of changed entries until the cluster has assigned their revision.
const UNCOMMITTED: i64 = i64::MAX;

/// The changes of other clients that make a write start again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Conflicts {
    Any,
    /// For an unconditional write whose entry isn't returned. Any number of those can write a key at once.
    NewHolder,
}

/// The results of the operations, and the revision after them.
pub(super) struct Committed {
    pub(super) results: Results,
    pub(super) revision: i64,
}

pub(super) async fn commit(call: &Call<'_>, operations: &[Operation], conflicts: Conflicts) -> Result<Committed> {
    call.authorize_operations(operations).await?;
    let (deadline, mut backoff) = (Instant::now() + CONFLICT_TIMEOUT, BACKOFF_MIN);
    while Instant::now() < deadline {
        match attempt(call, operations, conflicts).await {
            Err(Error::Conflict) => {}
            Err(error) if error.reason() == Some(Reason::LeaseNotFound) => {}
            result => return result,
        }
        sleep(rand::random_range(Duration::ZERO..backoff)).await;
        backoff = BACKOFF_MAX.min(2 * backoff);
    }
    Err(Error::Failed(
        "other clients kept changing these keys; nothing was written".into(),
    ))
}

async fn attempt(call: &Call<'_>, operations: &[Operation], conflicts: Conflicts) -> Result<Committed> {
    let store = |needs_session| {
        if needs_session {
            &call.session_store
        } else {
            &call.store
        }
    };
    let takes_lock = operations.iter().any(|it| it.verb == Verb::Lock);
    let mut read = Read::run(store(takes_lock), call.access, operations).await?;
    let mut after = read.draft.clone();
    let results = after.run(operations);
    let writes = writes(operations, &read.draft, &after);
    if results.is_err() || writes.is_empty() {
        return Ok(Committed {
            results,
            revision: read.revision,
        });
    }
    // No decision depends on a tree, so it is read again with the write instead of being compared.
    let trees: Vec<_> = operations
        .iter()
        .filter(|it| it.verb == Verb::GetTree)
        .flat_map(|it| reads(it, call.access))
        .collect();
    let inner = TxnRequest {
        compare: keys_of(operations, |verb| verb == Verb::Lock)
            .into_iter()
            .map(has_no_delay)
            .collect(),
        success: vec![group(trees), group(writes)],
        ..Default::default()
    };
    let named = keys_of(operations, |verb| !verb.takes_prefix());
    let txn = TxnRequest {
        compare: named.iter().map(|key| read.is_unchanged(key, conflicts)).collect(),
        success: vec![nested(inner)],
        ..Default::default()
    };
    let puts_locked_key = after
        .entries
        .values()
        .any(|it| it.lock.is_some() && it.modify_index == UNCOMMITTED);
    let response = store(puts_locked_key).run_once(txn).await?;
    let revision = response.header.unwrap_or_default().revision;
    let inner = nested_responses(response)
        .find(|inner| inner.succeeded)
        .ok_or(Error::Conflict)?;
    read.draft.entries.retain(|key, _| named.contains(key.as_str()));
    read.draft
        .entries
        .extend(key_values(inner).into_iter().map(Entry::from_stored));
    let mut results = read.draft.run(operations);
    for (_, entry) in results.iter_mut().flatten() {
        entry.create_index = entry.create_index.min(revision);
        entry.modify_index = entry.modify_index.min(revision);
    }
    Ok(Committed { results, revision })
}

/// The state that an attempt is based on.
struct Read {
    draft: Draft,
    revision: i64,
}

impl Read {
    async fn run(store: &KeyStore, access: &Access, operations: &[Operation]) -> Result<Self> {
        let locked = keys_of(operations, |verb| verb == Verb::Lock);
        let response = store.run_idempotent(Self::request(access, operations, &locked)).await?;
        let revision = response.header.unwrap_or_default().revision;
        let mut parts = nested_responses(response);
        let [keys, sessions, delays] = [(); 3].map(|()| parts.next().unwrap_or_default());
        let keys = key_values(keys);
        let sessions = key_values(sessions);
        let delays = locked.into_iter().zip(nested_responses(delays));
        let draft = Draft {
            entries: keys.into_iter().map(Entry::from_stored).collect(),
            sessions: sessions
                .iter()
                .filter_map(Session::from_stored)
                .map(|it| (it.id.clone(), it.lock()))
                .collect(),
            delayed: delays
                .filter(|(_, test)| !test.succeeded)
                .map(|(key, _)| key.into())
                .collect(),
            index: UNCOMMITTED,
        };
        Ok(Self { draft, revision })
    }

    fn request(access: &Access, operations: &[Operation], locked: &BTreeSet<&str>) -> TxnRequest {
        // If a key is read twice, the later result counts, so the reads with values come last.
        let mut keys = Vec::from_iter(operations.iter().filter(|it| it.verb != Verb::DeleteTree));
        keys.sort_by_key(|it| it.verb.needs_value());
        let locks = operations.iter().filter(|it| it.verb == Verb::Lock);
        let sessions = locks.map(|lock| operation(Request::RequestRange(range_request(&session_key(&lock.session)))));
        let delay = |key: &&str| {
            nested(TxnRequest {
                compare: vec![has_no_delay(key)],
                ..Default::default()
            })
        };
        // This branch never runs. It makes the node check the caller's grants even if nothing will be written.
        let written = operations.iter().filter(|it| it.verb.is_write());
        let written = written.flat_map(|it| ranges(&it.key, it.verb.takes_prefix()));
        let grants = TxnRequest {
            failure: vec![group(written.map(delete).collect())],
            ..Default::default()
        };
        TxnRequest {
            success: vec![
                group(keys.into_iter().flat_map(|it| reads(it, access)).collect()),
                group(sessions.collect()),
                group(locked.iter().map(delay).collect()),
                nested(grants),
            ],
            ..Default::default()
        }
    }

    fn is_unchanged(&self, key: &str, conflicts: Conflicts) -> Compare {
        match conflicts {
            Conflicts::Any => Compare {
                mod_revision: self.draft.entries.get(key).map_or(0, |entry| entry.modify_index),
                ..equals(key, CompareTarget::Mod)
            },
            Conflicts::NewHolder => Compare {
                lease: self.draft.entries.get(key).map_or(0, |entry| entry.lease),
                ..equals(key, CompareTarget::Lease)
            },
        }
    }
}

fn keys_of(operations: &[Operation], is_selected: impl Fn(Verb) -> bool) -> BTreeSet<&str> {
    let selected = operations.iter().filter(|operation| is_selected(operation.verb));
    selected.map(|operation| operation.key.as_str()).collect()
}

/// Returns the writes that turn `before` into `after`. No two of them affect a key that is put.
fn writes(operations: &[Operation], before: &Draft, after: &Draft) -> Vec<RequestOp> {
    let (mut writes, mut put_keys) = (Vec::new(), Vec::new());
    for key in keys_of(operations, |verb| !verb.takes_prefix()) {
        match (before.entries.get(key), after.entries.get(key)) {
            (old, Some(entry)) if old != Some(entry) => {
                writes.push(put(key, old, entry));
                put_keys.push(key.as_bytes());
            }
            (Some(_), None) => writes.push(delete(KeyRange::new(key.as_bytes(), b""))),
            _ => {}
        }
    }
    let mut prefixes = Vec::from_iter(keys_of(operations, |verb| verb == Verb::DeleteTree));
    prefixes.dedup_by(|longer, shorter| longer.starts_with(*shorter));
    for mut rest in prefixes.into_iter().flat_map(|prefix| ranges(prefix, true)) {
        for key in &put_keys {
            if rest.contains(key) {
                let start = mem::replace(&mut rest.start, [*key, b"\0"].concat());
                writes.extend((start != *key).then(|| delete(KeyRange::new(&start, key))));
            }
        }
        writes.push(delete(rest));
    }
    writes
}

fn put(key: &str, old: Option<&Entry>, entry: &Entry) -> RequestOp {
    let is_recreated = old.is_some() && entry.create_index == UNCOMMITTED;
    // Without its value, a release is small enough for a cluster whose disks are full.
    let is_release = old.is_some_and(|old| old.lock.is_some() && entry.lock.is_none() && old.value == entry.value);
    operation(Request::RequestPut(PutRequest {
        key: key.into(),
        value: if is_release { Vec::new() } else { entry.value.to_vec() },
        ignore_value: is_release,
        lease: entry.lease,
        attributes: Some(KeyAttributes {
            flags: entry.flags,
            lock_index: entry.lock_index,
            holder: entry.lock.as_ref().map(|lock| lock.holder.clone()),
        }),
        origin: is_recreated.then_some(KeyOrigin {
            create_revision: 0,
            version: 1,
        }),
        ..Default::default()
    }))
}

fn delete(range: KeyRange) -> RequestOp {
    operation(Request::RequestDeleteRange(DeleteRangeRequest {
        key: range.start,
        range_end: range.end,
        prev_kv: false,
    }))
}

fn reads(Operation { key, verb, .. }: &Operation, access: &Access) -> Vec<RequestOp> {
    let mut ranges = ranges(key, verb.takes_prefix());
    if *verb == Verb::GetTree {
        ranges = access.readable_parts(&ranges);
    }
    ranges
        .iter()
        .map(|range| RangeRequest {
            keys_only: !verb.needs_value(),
            ..range_request(range)
        })
        .map(Request::RequestRange)
        .map(operation)
        .collect()
}

fn equals(key: &str, target: CompareTarget) -> Compare {
    Compare {
        key: key.into(),
        target: target.into(),
        ..Default::default()
    }
}

fn has_no_delay(key: &str) -> Compare {
    equals(key, CompareTarget::LockDelay)
}

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn nested(txn: TxnRequest) -> RequestOp {
    operation(Request::RequestTxn(txn))
}

/// Combines operations into one. Nests them further if they are too many for one branch.
fn group(mut success: Vec<RequestOp>) -> RequestOp {
    if success.len() > TXN_OPERATIONS_MAX {
        let rest = success.split_off(TXN_OPERATIONS_MAX - 1);
        success.push(group(rest));
    }
    nested(TxnRequest {
        success,
        ..Default::default()
    })
}

fn nested_responses(response: TxnResponse) -> impl Iterator<Item = TxnResponse> {
    response.responses.into_iter().filter_map(|part| match part.response {
        Some(Response::ResponseTxn(nested)) => Some(nested),
        _ => None,
    })
}

/// Returns the keys that all reads of a transaction have found.
fn key_values(response: TxnResponse) -> Vec<KeyValue> {
    let of_part = |part: ResponseOp| match part.response {
        Some(Response::ResponseRange(range)) => range.kvs,
        Some(Response::ResponseTxn(nested)) => key_values(nested),
        _ => Vec::new(),
    };
    response.responses.into_iter().flat_map(of_part).collect()
}
