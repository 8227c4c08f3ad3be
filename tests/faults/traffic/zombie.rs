//! A client that keeps sending Registers, Updates and Deregisters from outdated incarnations. These writes must not
//! affect newer incarnations.

use rand::Rng as _;

use super::{session::Session, test_data};
use crate::history::{CallResult, Key, LeaseMode, Request};

/// The maximum number of attempts for an idempotent call.
const ATTEMPTS_MAX: u32 = 3;

/// Runs the client until it is stopped.
pub(super) async fn run(mut session: Session) {
    while session.is_running() {
        let key = if session.rng.random_bool(0.3) {
            test_data::contended_key(&mut session.rng, &session.options)
        } else {
            let service = test_data::random_service(&mut session.rng, &session.options);
            test_data::key(&service, &format!("z{}", session.client_id))
        };
        send_late_writes(&mut session, key).await;
        session.think().await;
    }
}

/// Registers two incarnations of an instance, then keeps writing as the older one.
async fn send_late_writes(session: &mut Session, key: Key) {
    let first = session.next_incarnation();
    register(session, &key, first).await;
    session.think().await;
    let second = session.next_incarnation();
    register(session, &key, second).await;
    for _ in 0..session.rng.random_range(1..4) {
        session.switch_node();
        match session.rng.random_range(0..2) {
            0 => {
                let mut stale_update = session.new_update(&key, first, None);
                session.call_with_retries(&mut stale_update, 1).await;
            }
            _ => register(session, &key, first).await,
        }
        session.think().await;
    }
    // Deregister the incarnations in random order. Use at most one Deregister call for each, so that the checkers can
    // match the log entries to calls.
    let order = if session.rng.random_bool(0.5) {
        [first, second]
    } else {
        [second, first]
    };
    for incarnation in order {
        if session.rng.random_bool(0.8) {
            deregister(session, &key, incarnation).await;
        }
        if session.rng.random_bool(0.3) {
            // If this incarnation was deregistered, the server must also refuse to register it again.
            register(session, &key, incarnation).await;
        }
    }
}

async fn register(session: &mut Session, key: &str, incarnation: i64) {
    let ttl_ms = session.random_ttl_ms();
    let mut register = session.new_register(key, incarnation, LeaseMode::Own { ttl_ms }, None);
    session.call_with_retries(&mut register, ATTEMPTS_MAX).await;
}

async fn deregister(session: &mut Session, key: &str, incarnation: i64) {
    let mut deregister = session.new_call(Request::Deregister {
        key: key.to_owned(),
        incarnation,
        expected: None,
    });
    let answer = session.call_with_retries(&mut deregister, 1).await;
    if matches!(answer, CallResult::Unknown { .. }) && session.rng.random_bool(0.5) {
        // Retry, as a shutdown hook might.
        session.attempt(&mut deregister).await;
    }
}
