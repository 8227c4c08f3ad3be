//! A task that adds items to a queue, claims them and completes them. After claiming an item, the task sometimes
//! simulates a crash by abandoning its lease. At other times, it pauses for longer than the lease's TTL and then tries
//! to complete the item.

use rand::Rng as _;

use super::{super::session::Session, create_revision_equals, lease::EtcdLease, send::call, think, unique_value};
use crate::history::keys::{Compare, KeyCallResult, KeyRange, Operation, Purpose, Relation, Txn};

/// The common prefix of the items and their claims.
const DIRECTORY: &str = "queue";
/// The key that a worker writes whenever it completes an item.
const LAST_RESULT_KEY: &str = "results/last";
/// The suffix that is appended to an item's key to form the key of its claim.
const CLAIM_SUFFIX: &str = "/owner";
/// The task adds an item if fewer than this many are unclaimed.
const UNCLAIMED_MIN: usize = 2;

/// Runs the task until the client is stopped.
pub(super) async fn run(mut session: Session) {
    while session.is_running() {
        think(&mut session).await;
        let Some(mut lease) = EtcdLease::grant(&mut session).await else {
            continue;
        };
        while session.is_running() && lease.keep_alive(&mut session).await && work(&mut session, &lease).await {
            think(&mut session).await;
        }
    }
}

/// Handles at most one item. Returns false if the worker abandons its lease.
async fn work(session: &mut Session, lease: &EtcdLease) -> bool {
    let Some(unclaimed) = list_unclaimed(session).await else {
        return true;
    };
    if unclaimed.len() < UNCLAIMED_MIN {
        // This put is never retried, because a retry could re-enqueue an item that a worker has already completed.
        let value = unique_value(session);
        let item = format!("{DIRECTORY}/{value}");
        let put = Txn::single(Operation::put(&item, value, 0));
        call(session, put, Some(Purpose::Enqueue(item))).await;
    }
    let Some(item) = unclaimed.first() else { return true };
    let token = match claim(session, item, lease).await {
        KeyCallResult::Done { revision, reply } if reply.succeeded => revision,
        KeyCallResult::Done { .. } | KeyCallResult::Failed(_) => return true,
        // If the outcome is unknown, the claim may have succeeded. Abandon the lease, so that its expiry releases the
        // claim.
        KeyCallResult::Rejected(_) | KeyCallResult::Unknown(_) => return false,
    };
    match session.rng.random_range(0..10) {
        0 => return false,
        1 => lease.pause_beyond_ttl(session).await,
        _ => think(session).await,
    }
    // Retry after an error, and sometimes after a success too. If the first completion was applied, the second must
    // fail.
    let is_done = complete(session, item, token).await;
    if !is_done || session.rng.random_bool(0.1) {
        return complete(session, item, token).await;
    }
    true
}

async fn list_unclaimed(session: &mut Session) -> Option<Vec<String>> {
    let list = Txn::single(Operation::get(KeyRange::directory(DIRECTORY)));
    let KeyCallResult::Done { reply, .. } = call(session, list, Some(Purpose::ListQueue)).await else {
        return None;
    };
    let keys: Vec<String> = reply.pairs().map(|pair| pair.key.clone()).collect();
    let is_unclaimed = |key: &&String| !key.ends_with(CLAIM_SUFFIX) && !keys.contains(&format!("{key}{CLAIM_SUFFIX}"));
    Some(keys.iter().filter(is_unclaimed).cloned().collect())
}

async fn claim(session: &mut Session, item: &str, lease: &EtcdLease) -> KeyCallResult {
    let owner = format!("{item}{CLAIM_SUFFIX}");
    let exists = Compare {
        relation: Relation::Greater,
        ..create_revision_equals(item, 0)
    };
    let txn = Txn {
        compares: vec![exists, create_revision_equals(&owner, 0)],
        success: vec![Operation::put(&owner, unique_value(session), lease.id)],
        failure: Vec::new(),
    };
    call(session, txn, Some(Purpose::Claim(item.to_owned()))).await
}

/// Completes an item if the client's claim on it still exists. `token` is the `create_revision` of the claim's key.
/// Returns true if the call succeeded, whether or not the comparison held.
async fn complete(session: &mut Session, item: &str, token: i64) -> bool {
    let owner = format!("{item}{CLAIM_SUFFIX}");
    let txn = Txn {
        compares: vec![create_revision_equals(&owner, token)],
        success: vec![
            Operation::Delete(KeyRange::key(item)),
            Operation::Delete(KeyRange::key(&owner)),
            Operation::put(LAST_RESULT_KEY, unique_value(session), 0),
        ],
        failure: Vec::new(),
    };
    let answer = call(session, txn, Some(Purpose::Complete(item.to_owned()))).await;
    matches!(answer, KeyCallResult::Done { .. })
}
