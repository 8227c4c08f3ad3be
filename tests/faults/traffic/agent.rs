//! A client that acts like a per-host agent: it registers many instances under one shared lease and renews the lease
//! over a stream.

use std::time::Duration;

use rand::Rng as _;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    content,
    renewals::{KeptLeases, renew},
    session::Session,
};
use crate::history::{Answer, Hold, Key, Request};

/// The maximum number of attempts for an idempotent call.
const TRIES: u32 = 3;
/// The lifetime of each lease, in multiples of its TTL.
const KEEPS_TTLS: std::ops::Range<u32> = 1..6;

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
        if let Some(host) = register_instances(&mut session).await {
            keep_alive(&mut session, host).await;
        }
        session.think().await;
    }
}

/// Grants a lease and registers instances with it, in one revision.
async fn register_instances(session: &mut Session) -> Option<SharedLease> {
    let (lease, ttl_ms) = (session.lease_id(), session.ttl_ms());
    let mut grant = session.call(Request::Grant { lease, ttl_ms });
    let granted = session.call_until_settled(&mut grant, TRIES).await;
    if !matches!(granted, Answer::Done { .. }) {
        return None;
    }
    let incarnation = session.incarnation();
    let count = session.rng.random_range(session.options.lease_instances.clone());
    let mut keys: Vec<Key> = (0..count)
        .map(|id| {
            let service = content::random_service(&mut session.rng, &session.options);
            content::key(&service, &format!("a{}-{id}", session.number))
        })
        .collect();
    if session.rng.random_bool(0.5) {
        // This instance may exist already, so the registration may take it over.
        keys.push(content::contended_key(&mut session.rng, &session.options));
    }
    let mut batch = session.batch(keys.clone(), incarnation, Hold::Lease(lease));
    session.call_until_settled(&mut batch, TRIES).await;
    Some(SharedLease {
        lease,
        ttl: Duration::from_millis(ttl_ms),
        incarnation,
        keys,
    })
}

/// Keeps the lease alive and changes its instances. Finally revokes the lease or lets it expire.
async fn keep_alive(session: &mut Session, mut host: SharedLease) {
    let kept = KeptLeases::default();
    kept.add(host.lease);
    let enough = CancellationToken::new();
    let until = Instant::now() + host.ttl * session.rng.random_range(KEEPS_TTLS);
    let renewing = renew(session.fork(), kept.clone(), host.ttl / 4, enough.clone());
    let changing = async {
        while session.is_running() && kept.contains(host.lease) && Instant::now() < until {
            change(session, &mut host).await;
            session.think().await;
            let pause = session.rng.random_range(Duration::ZERO..host.ttl / 8);
            session.sleep(pause).await;
        }
        enough.cancel();
    };
    tokio::join!(renewing, changing);
    if session.rng.random_bool(0.5) {
        let mut revoke = session.call(Request::Revoke { lease: host.lease });
        session.call_until_settled(&mut revoke, TRIES).await;
    }
}

/// Changes one instance of the lease, or several in one batch.
async fn change(session: &mut Session, host: &mut SharedLease) {
    if host.keys.is_empty() {
        return;
    }
    let at = session.rng.random_range(0..host.keys.len());
    let key = host.keys[at].clone();
    match session.rng.random_range(0..10) {
        0..4 => {
            let mut update = session.update(&key, host.incarnation, None);
            session.call_until_settled(&mut update, 1).await;
        }
        4..6 => {
            let mut register = session.register(&key, host.incarnation, Hold::Lease(host.lease), None);
            session.call_until_settled(&mut register, TRIES).await;
        }
        6..8 => {
            let some = session.rng.random_range(1..=host.keys.len());
            let keys = host.keys[..some].to_vec();
            let mut batch = session.batch(keys, host.incarnation, Hold::Lease(host.lease));
            session.call_until_settled(&mut batch, TRIES).await;
        }
        8 => {
            host.keys.swap_remove(at);
            let mut deregister = session.call(Request::Deregister {
                key,
                incarnation: host.incarnation,
                expected: None,
            });
            session.call_until_settled(&mut deregister, TRIES).await;
        }
        _ => {}
    }
}
