//! A task that reads, puts, deletes and conditionally updates keys. All clients contend for the same few keys.

use rand::{Rng as _, seq::IndexedRandom as _};

use super::{super::session::Session, send::call, think, unique_value};
use crate::history::keys::{Compare, CompareTarget, KeyCallResult, KeyRange, KeyValue, Operation, Relation, Txn};

/// The common prefix of the keys.
pub(super) const DIRECTORY: &str = "config";
const KEY_COUNT: u32 = 3;

/// Runs the task until the client is stopped.
pub(super) async fn run(mut session: Session) {
    // The last key-value pair seen in a response, and the revision of the last response.
    let (mut seen, mut last_revision): (Option<KeyValue>, i64) = (None, 0);
    while session.is_running() {
        let txn = random_txn(&mut session, seen.as_ref(), last_revision);
        if let KeyCallResult::Done { revision, reply } = call(&mut session, txn, None).await {
            seen = reply.pairs().max_by_key(|pair| pair.mod_revision).cloned().or(seen);
            last_revision = revision;
        }
        // Switch nodes to expose stale reads: another node may not have applied the last response's revision yet.
        session.switch_node();
        think(&mut session).await;
    }
}

fn random_txn(session: &mut Session, seen: Option<&KeyValue>, last_revision: i64) -> Txn {
    let (key, value) = (random_key(session), unique_value(session));
    match (session.rng.random_range(0..12), seen) {
        (0..2, _) => Txn::single(Operation::get(random_range(session, &key))),
        (2, _) => Txn::single(Operation::Get {
            range: KeyRange::all_stored_keys(),
            revision: (last_revision - session.rng.random_range(0..100)).max(0),
        }),
        // The range end contains `value` only to make the request unique. No key other than `key` can exist in this
        // range.
        (3, _) => Txn::single(Operation::Delete(KeyRange::new(&key, format!("{key}!{value}")))),
        (4, _) => Txn::single(Operation::Put {
            key,
            value: Some(value),
            lease: None,
        }),
        (5..10, Some(seen)) => conditional_txn(session, seen, value),
        _ => Txn::single(Operation::put(&key, value, 0)),
    }
}

/// Returns a random transaction that usually compares against a field of `seen`. The transaction is read-only 20% of
/// the time.
fn conditional_txn(session: &mut Session, seen: &KeyValue, value: String) -> Txn {
    let targets = [
        CompareTarget::Version(seen.version),
        CompareTarget::CreateRevision(seen.create_revision),
        CompareTarget::ModRevision(seen.mod_revision),
        CompareTarget::Value(seen.value.clone()),
        CompareTarget::Lease(0),
    ];
    let target = targets[session.rng.random_range(0..targets.len())].clone();
    // Lease ids sort differently in etcd's API than in Roster's, so the model can't predict `Greater` or `Less`.
    let relations: &[Relation] = match target {
        CompareTarget::Lease(_) => &[Relation::NotEqual],
        _ => &[Relation::Equal, Relation::NotEqual, Relation::Greater, Relation::Less],
    };
    let relation = relations
        .choose(&mut session.rng)
        .filter(|_| session.rng.random_bool(0.5));
    let compares = vec![Compare {
        relation: relation.copied().unwrap_or(Relation::Equal),
        range: random_range(session, &seen.key),
        target,
    }];
    let read = || Operation::get(KeyRange::directory(DIRECTORY));
    let other_key = random_key(session);
    let mut success = vec![read()];
    let mut failure = vec![read()];
    if session.rng.random_bool(0.8) {
        let key = random_key(session);
        success.push(Operation::put(&key, value, 0));
        success.extend((other_key != key).then(|| Operation::Delete(KeyRange::key(&other_key))));
        success.push(read());
        if session.rng.random_bool(0.3) {
            let (value, lease) = (None, Some(0));
            failure.insert(0, Operation::Put { key, value, lease });
        }
    }
    Txn {
        compares,
        success,
        failure,
    }
}

fn random_key(session: &mut Session) -> String {
    format!("{DIRECTORY}/{}", session.rng.random_range(0..KEY_COUNT))
}

/// Returns a range that covers either just `key` or all keys under `DIRECTORY`, at random.
fn random_range(session: &mut Session, key: &str) -> KeyRange {
    if session.rng.random_bool(0.7) {
        return KeyRange::key(key);
    }
    KeyRange::directory(DIRECTORY)
}
