//! A client that renews many leases on one pipelined stream. Some of the leases have an instance attached. The client
//! abandons leases in groups so that they expire together, and renews some of them just as they expire.

use std::{collections::BTreeMap, time::Duration};

use rand::{
    Rng as _,
    seq::{IndexedRandom as _, SliceRandom as _},
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    keep_alive_stream::{ActiveLeases, renew},
    session::Session,
    test_data,
};
use crate::history::{CallResult, LeaseMode, Request};

/// The maximum number of attempts for an idempotent call.
const ATTEMPTS_MAX: u32 = 2;

/// To provoke a race with expiry, the client sometimes renews an abandoned lease near the lease's deadline. This is the
/// maximum offset from the deadline, in either direction.
const EXPIRY_JITTER: Duration = Duration::from_millis(300);

/// The TTLs and scheduled renewal times of this client's leases, by lease id.
#[derive(Default)]
struct LeaseSchedule {
    /// The TTL of each lease that the client is renewing or plans to renew again.
    ttl: BTreeMap<i64, Duration>,
    /// The time at which to resume renewing each abandoned lease. It is chosen so that the renewal races with the
    /// lease's expiry.
    renew_again_at: BTreeMap<i64, Instant>,
}

/// Runs the client until it is stopped.
pub(super) async fn run(mut session: Session) {
    let active_leases = ActiveLeases::default();
    let mut leases = LeaseSchedule::default();
    let stop_renewals = CancellationToken::new();
    let period = session.options.ttl.start / 4;
    let renew_loop = renew(session.fork(), active_leases.clone(), period, stop_renewals.clone());
    let grant_loop = async {
        while session.is_running() {
            grant_revoke_or_abandon_leases(&mut session, &active_leases, &mut leases).await;
            session.think().await;
        }
        stop_renewals.cancel();
    };
    tokio::join!(renew_loop, grant_loop);
}

/// Randomly grants a lease, revokes one, or stops renewing some. Also resumes the renewals that were stopped earlier,
/// once their scheduled time has come.
async fn grant_revoke_or_abandon_leases(
    session: &mut Session,
    active_leases: &ActiveLeases,
    leases: &mut LeaseSchedule,
) {
    let now = Instant::now();
    while let Some(lease) = first_due_lease(&leases.renew_again_at, now) {
        leases.renew_again_at.remove(&lease);
        active_leases.add(lease);
    }
    let lease_ids = active_leases.all();
    leases
        .ttl
        .retain(|lease, _| lease_ids.contains(lease) || leases.renew_again_at.contains_key(lease));
    let target_count = usize::try_from(session.options.renewer_leases).unwrap_or(usize::MAX);
    if lease_ids.len() < target_count && session.rng.random_bool(0.8) {
        grant(session, active_leases, leases).await;
    } else if let Some(&lease) = lease_ids.choose(&mut session.rng) {
        if session.rng.random_bool(0.3) {
            // Keep the lease in `active_leases`, so that the stream keeps renewing it after the revocation, until the
            // server returns "not found".
            let mut revoke = session.new_call(Request::Revoke { lease });
            session.call_with_retries(&mut revoke, ATTEMPTS_MAX).await;
        } else if session.rng.random_bool(0.3) {
            abandon_random_leases(session, active_leases, leases, lease_ids);
        }
    }
}

fn first_due_lease(schedule: &BTreeMap<i64, Instant>, now: Instant) -> Option<i64> {
    let mut due = schedule.iter().filter(|(_, at)| **at <= now);
    due.next().map(|(&lease, _)| lease)
}

/// Abandons several leases at once, and schedules about half of them for a renewal that races with their expiry.
fn abandon_random_leases(
    session: &mut Session,
    active_leases: &ActiveLeases,
    leases: &mut LeaseSchedule,
    mut lease_ids: Vec<i64>,
) {
    lease_ids.shuffle(&mut session.rng);
    lease_ids.truncate(session.rng.random_range(1..=lease_ids.len()));
    for lease in lease_ids {
        active_leases.abandon(lease);
        if let Some(ttl) = leases.ttl.get(&lease)
            && session.rng.random_bool(0.5)
        {
            let jitter = session.rng.random_range(Duration::ZERO..EXPIRY_JITTER * 2);
            let at = Instant::now() + *ttl + jitter;
            leases.renew_again_at.insert(lease, at - EXPIRY_JITTER);
        }
    }
}

async fn grant(session: &mut Session, active_leases: &ActiveLeases, leases: &mut LeaseSchedule) {
    let (lease, ttl_ms) = (session.next_lease_id(), session.random_ttl_ms());
    let mut grant = session.new_call(Request::Grant { lease, ttl_ms });
    let answer = session.call_with_retries(&mut grant, ATTEMPTS_MAX).await;
    if !matches!(answer, CallResult::Done { .. }) {
        return;
    }
    active_leases.add(lease);
    leases.ttl.insert(lease, Duration::from_millis(ttl_ms));
    if session.rng.random_bool(0.5) {
        let service = test_data::random_service(&mut session.rng, &session.options);
        let key = test_data::key(
            &service,
            &format!("r{}-{}", session.client_id, session.rng.random_range(0..20)),
        );
        let incarnation = session.next_incarnation();
        let mut register = session.new_register(&key, incarnation, LeaseMode::Lease(lease), None);
        session.call_with_retries(&mut register, ATTEMPTS_MAX).await;
    }
}
