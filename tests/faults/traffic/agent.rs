//! A client that acts like a per-host agent: it registers many instances under one shared lease and renews the lease
//! over a stream.

use std::time::Duration;

use rand::Rng as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    keep_alive_stream::{ActiveLeases, renew},
    keys::attach_key,
    session::Session,
    test_data,
};
use crate::history::{CallResult, Key, LeaseMode, Request};

/// The maximum number of attempts for an idempotent call.
const ATTEMPTS_MAX: u32 = 3;
/// The lifetime of each lease, in multiples of its TTL.
const LEASE_LIFETIME_IN_TTLS: std::ops::Range<u32> = 1..6;

/// A lease and the instances that the agent registered with it.
struct SharedLease {
    lease: i64,
    ttl: Duration,
    incarnation: i64,
    keys: Vec<Key>,
}

/// Runs the client until it is stopped, using one lease at a time.
pub(super) async fn run(mut session: Session) {
    while session.is_running() {
        if let Some(shared) = register_instances(&mut session).await {
            keep_alive(&mut session, shared).await;
        }
        session.think().await;
    }
}

/// Grants a lease and registers a batch of instances and a key under it.
async fn register_instances(session: &mut Session) -> Option<SharedLease> {
    let (lease, ttl_ms) = (session.next_lease_id(), session.random_ttl_ms());
    let mut grant = session.new_call(Request::Grant { lease, ttl_ms });
    let granted = session.call_with_retries(&mut grant, ATTEMPTS_MAX).await;
    if !matches!(granted, CallResult::Done { .. }) {
        return None;
    }
    let incarnation = session.next_incarnation();
    let count = session.rng.random_range(session.options.lease_instances.clone());
    let mut keys: Vec<Key> = (0..count)
        .map(|id| {
            let service = test_data::random_service(&mut session.rng, &session.options);
            test_data::key(&service, &format!("a{}-{id}", session.client_id))
        })
        .collect();
    if session.rng.random_bool(0.5) {
        // Another client may already have registered this key. If so, the batch takes the instance over.
        keys.push(test_data::contended_key(&mut session.rng, &session.options));
    }
    let mut batch = session.new_batch_register(keys.clone(), incarnation, LeaseMode::Lease(lease));
    session.call_with_retries(&mut batch, ATTEMPTS_MAX).await;
    attach_key(session, lease).await;
    Some(SharedLease {
        lease,
        ttl: Duration::from_millis(ttl_ms),
        incarnation,
        keys,
    })
}

/// Keeps the lease alive and changes its instances. Finally revokes the lease or lets it expire.
async fn keep_alive(session: &mut Session, mut shared: SharedLease) {
    let active_leases = ActiveLeases::default();
    active_leases.add(shared.lease);
    let stop_renewals = CancellationToken::new();
    let until = Instant::now() + shared.ttl * session.rng.random_range(LEASE_LIFETIME_IN_TTLS);
    let renew_loop = renew(
        session.fork(),
        active_leases.clone(),
        shared.ttl / 4,
        stop_renewals.clone(),
    );
    let change_loop = async {
        while session.is_running() && active_leases.contains(shared.lease) && Instant::now() < until {
            send_random_write(session, &mut shared).await;
            session.think().await;
            let pause = session.rng.random_range(Duration::ZERO..shared.ttl / 8);
            session.sleep(pause).await;
        }
        stop_renewals.cancel();
    };
    tokio::join!(renew_loop, change_loop);
    if session.rng.random_bool(0.5) {
        let mut revoke = session.new_call(Request::Revoke { lease: shared.lease });
        session.call_with_retries(&mut revoke, ATTEMPTS_MAX).await;
    }
}

/// Changes one of the instances attached to the lease, or several of them in one batch.
async fn send_random_write(session: &mut Session, shared: &mut SharedLease) {
    if shared.keys.is_empty() {
        return;
    }
    let index = session.rng.random_range(0..shared.keys.len());
    let key = shared.keys[index].clone();
    match session.rng.random_range(0..10) {
        0..4 => {
            let mut update = session.new_update(&key, shared.incarnation, None);
            session.call_with_retries(&mut update, 1).await;
        }
        4..6 => {
            let mut register = session.new_register(&key, shared.incarnation, LeaseMode::Lease(shared.lease), None);
            session.call_with_retries(&mut register, ATTEMPTS_MAX).await;
        }
        6..8 => {
            let count = session.rng.random_range(1..=shared.keys.len());
            let keys = shared.keys[..count].to_vec();
            let mut batch = session.new_batch_register(keys, shared.incarnation, LeaseMode::Lease(shared.lease));
            session.call_with_retries(&mut batch, ATTEMPTS_MAX).await;
        }
        8 => {
            shared.keys.swap_remove(index);
            let mut deregister = session.new_call(Request::Deregister {
                key,
                incarnation: shared.incarnation,
                expected: None,
            });
            session.call_with_retries(&mut deregister, ATTEMPTS_MAX).await;
        }
        _ => {}
    }
}
