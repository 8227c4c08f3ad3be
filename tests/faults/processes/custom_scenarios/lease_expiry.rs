//! Tests the simultaneous expiry of a very large number of leases.

use std::{io, time::Duration};

use futures_util::{StreamExt as _, stream};
use roster_core::wire::v1::{
    GetLeaseRequest, GrantLeaseRequest, RenewRequest, leases_client::LeasesClient, renew_result,
};
use tokio::time::Instant;
use tonic::{Code, transport::Channel};

use super::print_detail;
use crate::{
    history::{Call, CallResult, Event, RenewOutcome, RenewResult, Reply, Request},
    processes::test_run::{HARNESS_CLIENT_ID, TestRun},
    recorder::Recorder,
};

/// The number of leases to grant.
const LEASE_COUNT: i64 = 100_000;
const TTL_MS: u64 = 12_000;
const TTL: Duration = Duration::from_millis(TTL_MS);
/// The first lease id. Ids from 2^62 upwards are reserved for clients to choose.
const FIRST_LEASE_ID: i64 = (1 << 62) + 2_000_000_000;
const GRANT_CONCURRENCY: usize = 128;
/// The number of leases in one renewal request.
const RENEW_BATCH_SIZE: usize = 10_000;
/// The number of leases granted between checks of the elapsed time.
const GRANT_BATCH_SIZE: usize = 1_000;
/// The time budget for granting leases.
const GRANT_BUDGET: Duration = Duration::from_secs(60);
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The time limit for expiring all leases once their TTL has elapsed. It is the sum of 1 s of allowed latency, 5 s to
/// expire them at the guaranteed rate of 20,000 per second, and 10 s of slack for a busy machine.
const EXPIRY_TIMEOUT: Duration = Duration::from_secs(1 + 5 + 10);

/// The scenario is skipped if it can't grant at least this many leases.
const LEASE_COUNT_MIN: usize = 50_000;

/// The result of looking up a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LeaseState {
    Exists,
    Gone,
    Unknown,
}

/// Grants a large number of leases, renews them all at once so that they share a deadline, and waits for them to
/// expire. Meanwhile the regular clients keep renewing their own leases, which must not expire.
pub(crate) async fn expiry_storm(test: &mut TestRun) -> io::Result<()> {
    let leader = test.cluster.wait_for_leader(Duration::from_secs(20)).await.unwrap_or(0);
    let client = LeasesClient::new(test.cluster.channel(leader));
    let Some(ids) = grant_many_leases(test, &client).await else {
        return Ok(());
    };
    let from = test.recorder.now();
    let renew_started_at = Instant::now();
    let mut alive = renew(&client, &test.recorder, &ids).await;
    if alive < ids.len() {
        // A node that stalls may leave renewals unconfirmed.
        alive = renew(&client, &test.recorder, &ids).await;
    }
    let renewed_at = Instant::now();
    // Leases expire in id order, so sample the whole id range.
    let mut remaining: Vec<i64> = ids.iter().copied().step_by(9_973).chain(ids.last().copied()).collect();
    let mut missing = 0;
    for &id in &remaining {
        missing += usize::from(lease_state(client.clone(), id).await == LeaseState::Gone);
    }
    if renew_started_at.elapsed() >= TTL {
        // Renewing took longer than one TTL, so the first leases may already have expired instead of expiring with the
        // rest. Skip the test.
        let reason = format!("renewing {} leases took longer than one TTL", ids.len());
        test.results.record_unsupported("expiry_storm", 1, &reason);
        return Ok(());
    }
    if alive < ids.len() || missing > 0 {
        let description = format!(
            "leases were lost before their deadline: renewed {alive} of {}; {missing} of {} sampled leases not found",
            ids.len(),
            remaining.len()
        );
        test.results.add_violation("many-leases-live", description);
    }
    let fault = test.begin_fault("expiry_storm", &[], false, from, "expiry_storm".to_owned());
    test.wait(TTL.saturating_sub(renewed_at.elapsed())).await;
    while !remaining.is_empty() && renewed_at.elapsed() < TTL + EXPIRY_TIMEOUT {
        let mut still_alive = Vec::new();
        for id in remaining {
            if lease_state(client.clone(), id).await != LeaseState::Gone {
                still_alive.push(id);
            }
        }
        remaining = still_alive;
        test.wait(Duration::from_millis(20)).await;
    }
    let expiry_delay = renewed_at.elapsed().saturating_sub(TTL);
    test.end_fault(fault);
    if remaining.is_empty() {
        print_detail(&format!(
            "all leases expired within {:.2} s of their deadline",
            expiry_delay.as_secs_f64()
        ));
    } else {
        let description = format!(
            "{} sampled leases still exist {expiry_delay:?} after their TTL",
            remaining.len()
        );
        test.results.add_violation("many-leases-end", description);
    }
    Ok(())
}

/// Grants up to `LEASE_COUNT` leases within `GRANT_BUDGET`, and keeps them alive in the meantime. Returns their ids, or
/// `None` after recording a skip or a violation if too few were granted.
async fn grant_many_leases(test: &mut TestRun, client: &LeasesClient<Channel>) -> Option<Vec<i64>> {
    let (started_at, mut renewed_at) = (Instant::now(), Instant::now());
    let (mut ids, mut attempted) = (Vec::new(), 0);
    for first in (FIRST_LEASE_ID..FIRST_LEASE_ID + LEASE_COUNT).step_by(GRANT_BATCH_SIZE) {
        if started_at.elapsed() > GRANT_BUDGET {
            // The test machine is slow. Continue with the leases granted so far.
            break;
        }
        let batch = (first..FIRST_LEASE_ID + LEASE_COUNT).take(GRANT_BATCH_SIZE);
        let recorder = test.recorder.clone();
        let grants = batch.map(|id| grant(client.clone(), recorder.clone(), id));
        let granted: Vec<Option<i64>> = stream::iter(grants).buffer_unordered(GRANT_CONCURRENCY).collect().await;
        attempted += granted.len();
        ids.extend(granted.into_iter().flatten());
        if renewed_at.elapsed() > TTL / 3 {
            renew(client, &test.recorder, &ids).await;
            renewed_at = Instant::now();
        }
        test.wait(Duration::ZERO).await;
    }
    print_detail(&format!(
        "{} leases granted in {:.1} s, {} grants failed",
        ids.len(),
        started_at.elapsed().as_secs_f64(),
        attempted - ids.len()
    ));
    if 2 * ids.len() < attempted {
        let description = format!(
            "only {} of {attempted} grants were acknowledged, with no faults active",
            ids.len()
        );
        test.results.add_violation("many-leases-are-granted", description);
        return None;
    }
    if ids.len() < LEASE_COUNT_MIN {
        let reason = format!("only {} leases could be granted within {GRANT_BUDGET:?}", ids.len());
        test.results.record_unsupported("expiry_storm", 1, &reason);
        return None;
    }
    Some(ids)
}

/// Grants a lease, and returns its id if that succeeded.
async fn grant(mut client: LeasesClient<Channel>, recorder: Recorder, lease: i64) -> Option<i64> {
    let ttl_ms = TTL_MS;
    let request = Request::Grant { lease, ttl_ms };
    let mut rpc = tonic::Request::new(GrantLeaseRequest {
        lease_id: lease,
        ttl: prost_types::Duration::try_from(TTL).ok(),
        ..Default::default()
    });
    rpc.set_timeout(CALL_TIMEOUT);
    let sent = recorder.now();
    let answer = match client.grant_lease(rpc).await {
        Ok(granted) => {
            let header = granted.into_inner().header.unwrap_or_default();
            CallResult::Done {
                revision: header.revision,
                term: header.term,
                reply: Reply::Lease { lease, ttl_ms },
            }
        }
        Err(status) => unknown_outcome(&status),
    };
    let granted = matches!(answer, CallResult::Done { .. });
    record_call(&recorder, sent, request, answer);
    granted.then_some(lease)
}

/// Renews leases, and returns how many of them were renewed.
async fn renew(client: &LeasesClient<Channel>, recorder: &Recorder, ids: &[i64]) -> usize {
    let mut alive = 0;
    for leases in ids.chunks(RENEW_BATCH_SIZE) {
        let mut rpc = tonic::Request::new(RenewRequest {
            lease_ids: leases.to_vec(),
            ..RenewRequest::default()
        });
        rpc.set_timeout(CALL_TIMEOUT);
        let sent = recorder.now();
        let answer = match client.clone().renew(rpc).await {
            Ok(answer) => {
                let answer = answer.into_inner();
                let header = answer.header.unwrap_or_default();
                let renewed: Vec<RenewResult> = answer
                    .results
                    .iter()
                    .map(|result| RenewResult {
                        lease: result.lease_id,
                        outcome: match result.outcome() {
                            renew_result::Outcome::Renewed => RenewOutcome::Renewed,
                            renew_result::Outcome::NotFound => RenewOutcome::NotFound,
                            _ => RenewOutcome::Unconfirmed,
                        },
                        instances: 0,
                        stale: Some(header.stale),
                    })
                    .collect();
                alive += renewed
                    .iter()
                    .filter(|renewal| renewal.outcome == RenewOutcome::Renewed)
                    .count();
                CallResult::Done {
                    revision: header.revision,
                    term: header.term,
                    reply: Reply::Renewed(renewed),
                }
            }
            Err(status) => unknown_outcome(&status),
        };
        let request = Request::Renew {
            leases: leases.to_vec(),
            stream: false,
        };
        record_call(recorder, sent, request, answer);
    }
    alive
}

async fn lease_state(mut client: LeasesClient<Channel>, lease_id: i64) -> LeaseState {
    let mut rpc = tonic::Request::new(GetLeaseRequest {
        lease_id,
        ..GetLeaseRequest::default()
    });
    rpc.set_timeout(CALL_TIMEOUT);
    match client.get_lease(rpc).await {
        Ok(_) => LeaseState::Exists,
        Err(status) if status.code() == Code::NotFound => LeaseState::Gone,
        Err(_) => LeaseState::Unknown,
    }
}

fn unknown_outcome(status: &tonic::Status) -> CallResult {
    CallResult::Unknown {
        reason: status.message().to_owned(),
    }
}

fn record_call(recorder: &Recorder, sent: u64, request: Request, answer: CallResult) {
    recorder.record(Event::Call(Call {
        id: recorder.next_id(),
        attempt: 0,
        client: HARNESS_CLIENT_ID,
        node: None,
        sent,
        ended: recorder.now(),
        request_id: None,
        deadline_ns: 0,
        request,
        request_digest: 0,
        answer,
    }));
}
