//! A task that acquires a lock and writes to a resource using the lock's fencing token. The task sometimes pauses for
//! longer than its lease's TTL and then continues to write, or simulates a crash by not releasing the lock.

use std::time::Duration;

use rand::Rng as _;

use super::{
    super::session::Session, create_revision_equals, lease::EtcdLease, send::call, think, unique_value, watch::Watcher,
};
use crate::history::{
    Event,
    keys::{KeyCallResult, KeyRange, KeyWatchResponse, LockHeldPeriod, Operation, Purpose, Txn},
};

const LOCK_KEY: &str = "locks/a";
/// The key that only the holder may write.
const RESOURCE_KEY: &str = "config/resource";
/// The number of writes that a client makes while it holds the lock.
const WRITE_COUNT: std::ops::Range<u32> = 1..4;

/// Runs the task until the client is stopped.
pub(super) async fn run(mut session: Session) {
    let mut previous_token = None;
    while session.is_running() {
        think(&mut session).await;
        let Some(mut lease) = EtcdLease::grant(&mut session).await else {
            continue;
        };
        let Some(token) = acquire(&mut session, &mut lease).await else {
            continue;
        };
        let stale_token = previous_token.replace(token);
        hold(&mut session, lease, token).await;
        if let Some(stale_token) = stale_token.filter(|_| session.rng.random_bool(0.2)) {
            write(&mut session, stale_token).await;
        }
    }
}

/// Waits for the lock, and returns its fencing token. Gives up if the lease may have expired.
async fn acquire(session: &mut Session, lease: &mut EtcdLease) -> Option<i64> {
    while session.is_running() && lease.keep_alive(session).await {
        let txn = Txn {
            compares: vec![create_revision_equals(LOCK_KEY, 0)],
            success: vec![Operation::put(LOCK_KEY, unique_value(session), lease.id)],
            failure: vec![Operation::get(KeyRange::key(LOCK_KEY))],
        };
        let KeyCallResult::Done { revision, reply } = call(session, txn, None).await else {
            continue;
        };
        if reply.succeeded {
            return Some(revision);
        }
        // An earlier attempt with an unknown outcome may have taken the lock.
        if let Some(own) = reply.pairs().find(|pair| pair.lease == lease.id) {
            return Some(own.create_revision);
        }
        let is_released = |response: &KeyWatchResponse| response.changes.iter().any(|it| it.after.is_none());
        let mut watcher = Watcher::after(KeyRange::key(LOCK_KEY), revision);
        let until_renewal = Duration::from_millis(lease.ttl_ms / 3);
        watcher.run_stream(session, until_renewal, is_released).await;
    }
    None
}

/// Writes to the resource that the lock protects, and records how long the client held the lock. Then does one of the
/// following at random: simulates a crash, pauses for longer than the TTL and writes again, revokes the lease, or
/// deletes the lock's key.
async fn hold(session: &mut Session, mut lease: EtcdLease, token: i64) {
    let from = session.recorder.now();
    for _ in 0..session.rng.random_range(WRITE_COUNT) {
        write(session, token).await;
        think(session).await;
        if !session.is_running() || !lease.keep_alive(session).await {
            break;
        }
    }
    let ending = session.rng.random_range(0..10);
    let is_released = ending >= 4;
    let released = if is_released { session.recorder.now() } else { u64::MAX };
    let until = lease.valid_until().min(released);
    if from < until {
        session.recorder.record(Event::LockHeld(LockHeldPeriod {
            client: session.client_id,
            lock: LOCK_KEY.to_owned(),
            token,
            ttl_ms: lease.ttl_ms,
            from,
            until,
        }));
    }
    match ending {
        // The holder crashes without releasing the lock.
        0 => {}
        // The holder pauses for longer than the TTL, and then writes as if it still held the lock.
        1..4 => {
            lease.pause_beyond_ttl(session).await;
            write(session, token).await;
        }
        4..7 => lease.revoke(session).await,
        _ => {
            let unlock = Txn {
                compares: vec![create_revision_equals(LOCK_KEY, token)],
                success: vec![Operation::Delete(KeyRange::key(LOCK_KEY))],
                failure: Vec::new(),
            };
            call(session, unlock, None).await;
        }
    }
}

/// Writes to the resource on the condition that `token` is current.
async fn write(session: &mut Session, token: i64) {
    let txn = Txn {
        compares: vec![create_revision_equals(LOCK_KEY, token)],
        success: vec![Operation::put(RESOURCE_KEY, unique_value(session), 0)],
        failure: Vec::new(),
    };
    let lock = LOCK_KEY.to_owned();
    call(session, txn, Some(Purpose::FencedWrite { lock, token })).await;
}
