//! A client that does read-modify-write updates. Each update has the correct expected revision, an outdated one, or
//! none.

use rand::{Rng as _, seq::IndexedRandom as _};

use super::{
    session::{Session, first_record},
    test_data,
};
use crate::history::{CallResult, Key, Record, Reply, Request, Selector};

/// Runs the client until it is stopped.
pub(super) async fn run(mut session: Session) {
    let mut known_keys: Vec<Key> = Vec::new();
    while session.is_running() {
        if known_keys.is_empty() || session.rng.random_bool(0.05) {
            known_keys = list_keys(&mut session).await;
        }
        let shared = test_data::contended_key(&mut session.rng, &session.options);
        let key = match known_keys.choose(&mut session.rng) {
            Some(key) if session.rng.random_bool(0.6) => key.clone(),
            _ => shared,
        };
        if session.rng.random_bool(0.1) {
            // A blind update: the record may not even exist.
            let mut update = session.new_update(&key, 0, None);
            session.call_with_retries(&mut update, 1).await;
        } else {
            read_and_update(&mut session, key).await;
        }
        session.think().await;
    }
}

/// Lists the keys of a random service.
async fn list_keys(session: &mut Session) -> Vec<Key> {
    let services = vec![test_data::random_service(&mut session.rng, &session.options)];
    let mut list = session.new_call(Request::List {
        selector: Selector {
            services,
            ..Selector::default()
        },
        stale: false,
        max_age_ns: None,
        min_revision: 0,
    });
    match session.call_with_retries(&mut list, 2).await {
        CallResult::Done {
            reply: Reply::Read { records, .. },
            ..
        } => records.into_iter().map(|record| record.key).collect(),
        _ => Vec::new(),
    }
}

async fn read_and_update(session: &mut Session, key: Key) {
    let mut get = session.new_call(Request::Get {
        key: key.clone(),
        stale: false,
        max_age_ns: None,
        min_revision: 0,
    });
    let answer = session.attempt(&mut get).await;
    let Some(record) = first_record(&answer).cloned() else {
        return;
    };
    // Give other clients time to change the record.
    if session.rng.random_bool(0.3) {
        session.think().await;
    }
    let changed = update_record(session, &record).await;
    if changed && session.rng.random_bool(0.3) {
        // Reuse the now outdated revision, to provoke a mismatch.
        let mut stale_update = session.new_update(&key, record.incarnation, Some(record.mod_revision));
        session.call_with_retries(&mut stale_update, 1).await;
    }
}

/// Updates the record. Returns true on success.
async fn update_record(session: &mut Session, record: &Record) -> bool {
    let (incarnation, expected) = match session.rng.random_range(0..10) {
        0..5 => (record.incarnation, Some(record.mod_revision)),
        5..7 => (record.incarnation, None),
        // Incarnation 0 skips the incarnation check.
        7 => (0, None),
        // Use an earlier incarnation.
        8 => ((record.incarnation - 1).max(0), None),
        _ => (record.incarnation, Some(record.create_revision)),
    };
    let mut update = session.new_update(&record.key, incarnation, expected);
    matches!(session.call_with_retries(&mut update, 1).await, CallResult::Done { .. })
}
