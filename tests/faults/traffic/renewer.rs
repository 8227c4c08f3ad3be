//! A client that renews many leases on one pipelined stream. Some of the leases have an instance attached. The client
//! abandons leases in groups so that they expire together, and races some of the expiries with a late renewal.

use std::{collections::BTreeMap, time::Duration};

use rand::{
    Rng as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    content,
    renewals::{KeptLeases, renew},
    session::Session,
};
use crate::history::{Answer, Hold, Request};

/// The maximum number of attempts for an idempotent call.
const TRIES: u32 = 2;

/// A late renewal is scheduled up to this long before or after the abandoned lease expires.
const AROUND_THE_END: Duration = Duration::from_millis(300);

/// The TTL of each lease that may still exist, and the times at which abandoned leases are renewed again.
#[derive(Default)]
struct Leases {
    ttl: BTreeMap<i64, Duration>,
    renew_again_at: BTreeMap<i64, Instant>,
}

/// Runs the client until it is stopped.
pub(super) async fn run(mut session: Session) {
    let kept = KeptLeases::default();
    let mut leases = Leases::default();
    let enough = CancellationToken::new();
    let period = session.options.ttl.start / 4;
    let renewing = renew(session.fork(), kept.clone(), period, enough.clone());
    let granting = async {
        while session.is_running() {
            change_leases(&mut session, &kept, &mut leases).await;
            session.think().await;
        }
        enough.cancel();
    };
    tokio::join!(renewing, granting);
}

/// Grants, revokes or abandons leases, and renews abandoned ones again when they are due.
async fn change_leases(session: &mut Session, kept: &KeptLeases, leases: &mut Leases) {
    let now = Instant::now();
    while let Some(lease) = first_due(&leases.renew_again_at, now) {
        leases.renew_again_at.remove(&lease);
        kept.add(lease);
    }
    let all = kept.all();
    leases
        .ttl
        .retain(|lease, _| all.contains(lease) || leases.renew_again_at.contains_key(lease));
    let wanted = usize::try_from(session.options.renewer_leases).unwrap_or(usize::MAX);
    if all.len() < wanted && session.rng.random_bool(0.8) {
        grant(session, kept, leases).await;
    } else if let Some(&lease) = all.choose(&mut session.rng) {
        if session.rng.random_bool(0.3) {
            // The stream continues to renew the lease until a response says that it doesn't exist.
            let mut revoke = session.call(Request::Revoke { lease });
            session.call_until_settled(&mut revoke, TRIES).await;
        } else if session.rng.random_bool(0.3) {
            abandon_some(session, kept, leases, all);
        }
    }
}

fn first_due(remembered: &BTreeMap<i64, Instant>, now: Instant) -> Option<i64> {
    let mut due = remembered.iter().filter(|(_, at)| **at <= now);
    due.next().map(|(&lease, _)| lease)
}

/// Abandons several leases at once, and schedules about half of them for a renewal that races with their expiry.
fn abandon_some(session: &mut Session, kept: &KeptLeases, leases: &mut Leases, mut all: Vec<i64>) {
    all.shuffle(&mut session.rng);
    all.truncate(session.rng.random_range(1..=all.len()));
    for lease in all {
        kept.abandon(lease);
        if let Some(ttl) = leases.ttl.get(&lease)
            && session.rng.random_bool(0.5)
        {
            let late = session.rng.random_range(Duration::ZERO..AROUND_THE_END * 2);
            let at = Instant::now() + *ttl + late;
            leases.renew_again_at.insert(lease, at - AROUND_THE_END);
        }
    }
}

async fn grant(session: &mut Session, kept: &KeptLeases, leases: &mut Leases) {
    let (lease, ttl_ms) = (session.lease_id(), session.ttl_ms());
    let mut grant = session.call(Request::Grant { lease, ttl_ms });
    let answer = session.call_until_settled(&mut grant, TRIES).await;
    if !matches!(answer, Answer::Done { .. }) {
        return;
    }
    kept.add(lease);
    leases.ttl.insert(lease, Duration::from_millis(ttl_ms));
    if session.rng.random_bool(0.5) {
        let service = content::random_service(&mut session.rng, &session.options);
        let key = content::key(
            &service,
            &format!("r{}-{}", session.number, session.rng.random_range(0..20)),
        );
        let incarnation = session.incarnation();
        let mut register = session.register(&key, incarnation, Hold::Lease(lease), None);
        session.call_until_settled(&mut register, TRIES).await;
    }
}
