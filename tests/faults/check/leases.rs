//! Checks the lifetime of leases.
//!
//! - L1: no client sees a lease expire less than one TTL after its last acknowledged renewal was sent.
//! - L2: a lease expires at most TTL + 1 s after its last renewal, not counting time without a working leader.
//! - L6: the client library reports that a lease may be lost before any client can see it expire.
//!
//! L2 uses every linearizable call as evidence, not just lists: if a response's revision precedes the expiry, the lease
//! still existed when the call was sent. Any period in which no write or renewal completed is treated as leaderless and
//! isn't counted, so L2 is more likely to miss a late expiry when traffic is light.

use std::collections::BTreeMap;

use super::{CheckInput, Findings, options::ns, order::NEVER};
use crate::{
    description::{Description, format_time},
    history::{CallResult, LeaseHeldPeriod, LeaseMode, RenewOutcome, Reply, Request, RunNanos},
    replay::{EventKind, Lease, LeaseEnd, Position},
};

/// Faults that can make the lease clock run ahead. Wall-clock jumps don't affect it.
const FAST_LEASE_CLOCK_FAULTS: [&str; 2] = ["clock_rate", "clock_leap"];
/// Faults that can slow down or stop the lease clock.
const SLOW_LEASE_CLOCK_FAULTS: [&str; 3] = ["clock_rate", "clock_leap", "clock_still"];

/// An acknowledged renewal: the index of the call, and its position in the log.
type AcknowledgedRenewal = (usize, Position);

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    let acknowledged = acknowledged_renewals(input);
    for (id, lease) in input.replay.leases.iter() {
        findings.count_checked("L2", 1);
        findings.count_checked("L4", usize::from(lease.end.is_some()));
        findings.count_checked("L5", 1);
        if let Some((end, LeaseEnd::Expired)) = lease.end {
            findings.count_checked("L1", 1);
            let renewals = acknowledged.get(&id).map_or(&[][..], Vec::as_slice);
            check_early_expiry(input, id, lease, end, renewals, findings);
        }
        check_late_expiry(input, id, lease, &acknowledged, findings);
    }
    for period in &input.history.held_periods {
        findings.count_checked("L6", 1);
        check_held_period(input, period, findings);
        let Some((end, LeaseEnd::Expired)) = input.replay.leases.get(period.lease).and_then(|lease| lease.end) else {
            continue;
        };
        let observed_at = input.order.first_seen(end);
        if observed_at == NEVER {
            continue;
        }
        let slack = early_expiry_tolerance(
            input,
            period.until.saturating_sub(period.ttl_ms * 1_000_000),
            period.until,
        );
        if observed_at + slack < period.until {
            let description = Description::new(format!(
                "at {}, the client library still reported {} as holding lease {}, which had expired by {}",
                format_time(period.until),
                period.key,
                period.lease,
                format_time(observed_at)
            ));
            findings.add_violation("L6", description.event(input.replay, end));
        }
    }
}

/// Checks that the client library stops reporting a lease as held within one TTL of the last committed renewal. The
/// renewal's send time is unknown, so the check uses an upper bound: the time when a client first observed the renewal.
///
/// This check fails if the client library keeps reporting the lease as held during a long loss of quorum. A comparison
/// with the lease's actual expiry would miss that bug, because leases don't expire without a quorum.
fn check_held_period(input: &CheckInput<'_>, period: &LeaseHeldPeriod, findings: &mut Findings<'_>) {
    let Some(lease) = input.replay.leases.get(period.lease) else {
        return;
    };
    let Some((last, ttl_ms)) = lease.renewals.last() else {
        return;
    };
    let observed_at = input.order.first_seen(*last);
    if observed_at == NEVER {
        return;
    }
    let until = observed_at
        + scale_duration(ttl_ms * 1_000_000, 1.0 + input.options.drift)
        + early_expiry_tolerance(input, observed_at, period.until);
    if period.until > until {
        let description = Description::new(format!(
            "at {}, the client library still reported {} as holding lease {}, but the last renewal (observed at {}) \
             was only valid until {}",
            format_time(period.until),
            period.key,
            period.lease,
            format_time(observed_at),
            format_time(until)
        ));
        findings.add_violation("L6", description.event(input.replay, *last));
    }
}

/// Returns the acknowledged renewals of each lease.
fn acknowledged_renewals(input: &CheckInput<'_>) -> BTreeMap<i64, Vec<AcknowledgedRenewal>> {
    let mut by_lease: BTreeMap<i64, Vec<AcknowledgedRenewal>> = BTreeMap::new();
    for (call_index, call) in input.history.calls.iter().enumerate() {
        let (Some(position), CallResult::Done { reply, .. }) = (input.order.position[call_index], &call.answer) else {
            continue;
        };
        let mut add = |lease: i64| by_lease.entry(lease).or_default().push((call_index, position));
        match (&call.request, reply) {
            (Request::Register { .. }, Reply::Record(record)) if record.lease != 0 => add(record.lease),
            (
                Request::BatchRegister {
                    hold: LeaseMode::Lease(lease),
                    ..
                }
                | Request::Grant { lease, .. },
                _,
            ) => add(*lease),
            (Request::Renew { .. }, Reply::Renewed(results)) => {
                let renewed = results.iter().filter(|result| result.outcome == RenewOutcome::Renewed);
                renewed.for_each(|result| add(result.lease));
            }
            _ => {}
        }
    }
    by_lease
}

fn check_early_expiry(
    input: &CheckInput<'_>,
    id: i64,
    lease: &Lease,
    end: Position,
    renewals: &[AcknowledgedRenewal],
    findings: &mut Findings<'_>,
) {
    let observed_at = input.order.first_seen(end);
    if observed_at == NEVER {
        return;
    }
    let ttls = suffix_min_ttls(lease);
    for (call_index, position) in renewals.iter().filter(|(_, position)| *position < end) {
        let call = &input.history.calls[*call_index];
        // A retried call renews the lease again, so the TTL normally starts when the retry was sent. But if the call's
        // last command comes after the expiry in the log, the retry may have been too late. In that case, the TTL
        // starts when the first attempt was sent.
        let renewing_call = if input.matches.last_commands[*call_index] < end {
            *call_index
        } else {
            input.matches.first_attempts[*call_index]
        };
        let sent = input.history.calls[renewing_call].sent;
        let at = lease.renewals.partition_point(|(renewed, _)| renewed < position);
        let Some(ttl_ms) = ttls.get(at) else { continue };
        let slack = early_expiry_tolerance(input, sent, observed_at);
        let lifetime = scale_duration(ttl_ms * 1_000_000, 1.0 - input.options.drift);
        if observed_at + slack < sent + lifetime {
            let description = Description::new(format!(
                "lease {id} (TTL {ttl_ms} ms) had expired by {}, only {} after an acknowledged renewal was sent",
                format_time(observed_at),
                format_time(observed_at.saturating_sub(sent))
            ));
            let description = description
                .call(call)
                .event(input.replay, *position)
                .event(input.replay, end);
            return findings.add_violation("L1", description);
        }
    }
}

/// Returns how early a lease may appear to expire, in nanoseconds. Each clock fault in the period adds to the
/// tolerance, because the fault may have advanced the replicated clock that expires leases.
pub(super) fn early_expiry_tolerance(input: &CheckInput<'_>, from: RunNanos, until: RunNanos) -> u64 {
    let faults = input.timeline.faults_within(from, until);
    let jumps = faults
        .filter(|fault| FAST_LEASE_CLOCK_FAULTS.contains(&fault.kind.as_str()))
        .count() as u64;
    ns(input.options.early_expiry_slack) + jumps * ns(input.options.clock_jump_slack)
}

/// Returns, for each renewal, the minimum TTL (in milliseconds) of that renewal and all later ones. A later renewal can
/// shorten the TTL.
fn suffix_min_ttls(lease: &Lease) -> Vec<u64> {
    let mut shortest = u64::MAX;
    let backwards = lease.renewals.iter().rev().map(|(_, ttl_ms)| {
        shortest = shortest.min(*ttl_ms);
        shortest
    });
    let mut ttls: Vec<u64> = backwards.collect();
    ttls.reverse();
    ttls
}

#[allow(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "durations far below 2^52 ns"
)]
fn scale_duration(duration_ns: u64, factor: f64) -> u64 {
    (duration_ns as f64 * factor) as u64
}

/// Checks that the lease didn't expire late (L2). After each renewal, the lease must be renewed again or end within its
/// TTL, plus a tolerance.
fn check_late_expiry(
    input: &CheckInput<'_>,
    id: i64,
    lease: &Lease,
    acknowledged: &BTreeMap<i64, Vec<AcknowledgedRenewal>>,
    findings: &mut Findings<'_>,
) {
    let next = lease.renewals.iter().skip(1).map(|(position, _)| Some(*position));
    let next = next.chain([lease.end.map(|(position, _)| position)]);
    for ((position, ttl_ms), next) in lease.renewals.iter().zip(next) {
        let before = next.map_or(input.replay.last_revision() + 1, |next| {
            input.replay.event(next).revision
        });
        // Find the latest call that shows the lease was still alive.
        let Some((alive_at, call)) = input.order.last_call_served_before_revision(before) else {
            continue;
        };
        let lifetime = scale_duration(ttl_ms * 1_000_000, 1.0 + input.options.drift);
        let first_observed_at = input.order.first_seen(*position);
        if first_observed_at == NEVER
            || alive_at <= first_observed_at.saturating_add(lifetime + ns(input.options.max_expiry_delay))
        {
            continue;
        }
        let renewed = latest_renewal_time(input, id, *position, first_observed_at, acknowledged);
        let due = renewed + lifetime + late_expiry_tolerance(input, *position, next, renewed, alive_at);
        if alive_at > due {
            let description = Description::new(format!(
                "lease {id} (TTL {ttl_ms} ms) was renewed no later than {}, but a call sent at {} shows that it still \
                 existed; it should have expired by {}",
                format_time(renewed),
                format_time(alive_at),
                format_time(due)
            ));
            let description = description
                .call(&input.history.calls[call])
                .event(input.replay, *position);
            findings.add_violation(
                "L2",
                next.map_or(description.clone(), |next| description.event(input.replay, next)),
            );
            return;
        }
    }
}

/// Returns an upper bound on the time a renewal took effect.
fn latest_renewal_time(
    input: &CheckInput<'_>,
    id: i64,
    position: Position,
    observed_at: RunNanos,
    acknowledged: &BTreeMap<i64, Vec<AcknowledgedRenewal>>,
) -> RunNanos {
    let matching = acknowledged
        .get(&id)
        .into_iter()
        .flatten()
        .filter(|(_, at)| *at == position);
    matching
        .map(|(call, _)| input.history.calls[*call].ended)
        .fold(observed_at, RunNanos::min)
}

/// Returns how long a lease may outlive its TTL: the guaranteed limit of one second, plus allowances for leaderless
/// periods, leader changes, clock faults and the backlog of other expiring leases.
fn late_expiry_tolerance(
    input: &CheckInput<'_>,
    position: Position,
    next: Option<Position>,
    from: RunNanos,
    until: RunNanos,
) -> u64 {
    let options = input.options;
    let from_index = input.replay.event(position).index;
    let through = next.map_or(u64::MAX, |next| input.replay.event(next).index);
    let terms = &input.replay.terms;
    let changes = terms
        .iter()
        .filter(|(index, _)| *index > from_index && *index <= through)
        .count() as u64;
    let clocks: u64 = input
        .timeline
        .faults
        .iter()
        .filter(|(begin, end, fault)| {
            SLOW_LEASE_CLOCK_FAULTS.contains(&fault.kind.as_str()) && *begin <= until && *end >= from
        })
        .map(|(begin, end, _)| end.min(&until) - begin.max(&from))
        .sum();
    ns(options.max_expiry_delay)
        + input.timeline.time_without_progress(from, until)
        + changes * ns(options.leader_change_slack)
        + clocks
        + count_expiries_between(input, position, next) * 1_000_000_000 / options.expiries_per_s.max(1)
}

/// Returns the number of leases that expired between two log positions.
fn count_expiries_between(input: &CheckInput<'_>, position: Position, next: Option<Position>) -> u64 {
    let events = &input.replay.events[position..next.unwrap_or(input.replay.end())];
    events
        .iter()
        .filter(|event| matches!(event.kind, EventKind::Expired(_)))
        .count() as u64
}
