//! Checks the lifetime of leases.
//!
//! - L1: no client sees a lease expire less than one TTL after its last acknowledged renewal was sent.
//! - L2: a lease expires at most TTL + 1 s after its last renewal, not counting time without a working leader.
//! - L6: the client library reports that a lease may be lost before any client can see it expire.
//!
//! L2 uses every linearizable call as evidence, not just lists: a response at a revision before the expiry shows that
//! the lease still existed when the call was sent. Any period in which no write or renewal completed is assumed to be
//! leaderless, so L2 is weak under light traffic.

use std::collections::BTreeMap;

use super::{Case, Findings, options::ns, order::NEVER};
use crate::{
    description::{Description, time},
    history::{Answer, HeldPeriod, Hold, RenewOutcome, Reply, Request, RunNanos},
    replay::{EventKind, Lease, LeaseEnd, Position},
};

/// Faults that can make the lease clock run ahead. Wall-clock jumps don't affect it.
const LEASE_CLOCKS_AHEAD: [&str; 2] = ["clock_rate", "clock_leap"];
/// Faults that can slow down or stop the lease clock.
const LEASE_CLOCKS_BEHIND: [&str; 3] = ["clock_rate", "clock_leap", "clock_still"];

/// An acknowledged renewal: the index of the call, and its position in the log.
type Acknowledged = (usize, Position);

pub(super) fn check(case: &Case<'_>, findings: &mut Findings<'_>) {
    let acknowledged = acknowledged(case);
    for (id, lease) in case.witness.leases.iter() {
        findings.count_checked("L2", 1);
        findings.count_checked("L4", usize::from(lease.end.is_some()));
        findings.count_checked("L5", 1);
        if let Some((end, LeaseEnd::Expired)) = lease.end {
            findings.count_checked("L1", 1);
            let renewals = acknowledged.get(&id).map_or(&[][..], Vec::as_slice);
            too_early(case, id, lease, end, renewals, findings);
        }
        too_late(case, id, lease, &acknowledged, findings);
    }
    for held in &case.history.held {
        findings.count_checked("L6", 1);
        held_for_too_long(case, held, findings);
        let Some((end, LeaseEnd::Expired)) = case.witness.leases.get(held.lease).and_then(|lease| lease.end) else {
            continue;
        };
        let seen = case.order.first_seen(end);
        if seen == NEVER {
            continue;
        }
        let slack = slack(case, held.until.saturating_sub(held.ttl_ms * 1_000_000), held.until);
        if seen + slack < held.until {
            let story = Description::new(format!(
                "at {}, the client library still reported {} as holding lease {}, which had expired by {}",
                time(held.until),
                held.key,
                held.lease,
                time(seen)
            ));
            findings.add_violation("L6", story.event(case.witness, end));
        }
    }
}

/// Checks that the client library stops reporting a lease as held within one TTL of its last committed renewal. The
/// time a client first observed that renewal serves as an upper bound on when it was sent.
///
/// This catches a library that keeps reporting the lease as held through a long loss of quorum. Comparing with the
/// expiry would miss that bug, because leases don't expire without a quorum.
fn held_for_too_long(case: &Case<'_>, held: &HeldPeriod, findings: &mut Findings<'_>) {
    let Some(lease) = case.witness.leases.get(held.lease) else {
        return;
    };
    let Some((last, ttl_ms)) = lease.renewals.last() else {
        return;
    };
    let seen = case.order.first_seen(*last);
    if seen == NEVER {
        return;
    }
    let until = seen + scaled(ttl_ms * 1_000_000, 1.0 + case.options.drift) + slack(case, seen, held.until);
    if held.until > until {
        let story = Description::new(format!(
            "at {}, the client library still reported {} as holding lease {}, but the last renewal (observed at {}) \
             was only valid until {}",
            time(held.until),
            held.key,
            held.lease,
            time(seen),
            time(until)
        ));
        findings.add_violation("L6", story.event(case.witness, *last));
    }
}

/// Returns the acknowledged renewals of each lease.
fn acknowledged(case: &Case<'_>) -> BTreeMap<i64, Vec<Acknowledged>> {
    let mut by_lease: BTreeMap<i64, Vec<Acknowledged>> = BTreeMap::new();
    for (number, call) in case.history.calls.iter().enumerate() {
        let (Some(place), Answer::Done { reply, .. }) = (case.order.place[number], &call.answer) else {
            continue;
        };
        let mut add = |lease: i64| by_lease.entry(lease).or_default().push((number, place));
        match (&call.request, reply) {
            (Request::Register { .. }, Reply::Record(record)) if record.lease != 0 => add(record.lease),
            (
                Request::BatchRegister {
                    hold: Hold::Lease(lease),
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

fn too_early(
    case: &Case<'_>,
    id: i64,
    lease: &Lease,
    end: Position,
    renewals: &[Acknowledged],
    findings: &mut Findings<'_>,
) {
    let seen = case.order.first_seen(end);
    if seen == NEVER {
        return;
    }
    let ttls = shortest_from_here_on(lease);
    for (number, place) in renewals.iter().filter(|(_, place)| *place < end) {
        let call = &case.history.calls[*number];
        // Every acknowledged retry has its own command, which renews the lease, so the TTL runs from the retry. But if
        // that command may have come after the expiry, it only returned the cached outcome, and the TTL runs from the
        // first attempt.
        let renewed_by = if case.matches.last_commands[*number] < end {
            *number
        } else {
            case.matches.first_attempts[*number]
        };
        let sent = case.history.calls[renewed_by].sent;
        let at = lease.renewals.partition_point(|(renewed, _)| renewed < place);
        let Some(ttl_ms) = ttls.get(at) else { continue };
        let slack = slack(case, sent, seen);
        let life = scaled(ttl_ms * 1_000_000, 1.0 - case.options.drift);
        if seen + slack < sent + life {
            let story = Description::new(format!(
                "lease {id} (TTL {ttl_ms} ms) had expired by {}, only {} after an acknowledged renewal was sent",
                time(seen),
                time(seen.saturating_sub(sent))
            ));
            let story = story.call(call).event(case.witness, *place).event(case.witness, end);
            return findings.add_violation("L1", story);
        }
    }
}

/// Returns how early a lease may appear to expire. Each clock fault in the period adds to the tolerance, because it may
/// have pushed the lease clock forward.
fn slack(case: &Case<'_>, from: RunNanos, until: RunNanos) -> u64 {
    let faults = case.timeline.faults_within(from, until);
    let jumps = faults
        .filter(|fault| LEASE_CLOCKS_AHEAD.contains(&fault.kind.as_str()))
        .count() as u64;
    ns(case.options.lease_slack) + jumps * ns(case.options.clock_jump_credit)
}

/// Returns, for each renewal, the minimum TTL of that renewal and all later ones. A later renewal can shorten the TTL.
fn shortest_from_here_on(lease: &Lease) -> Vec<u64> {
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
fn scaled(span_ns: u64, factor: f64) -> u64 {
    (span_ns as f64 * factor) as u64
}

/// Checks L2 for each interval between a renewal and the next renewal or the end of the lease.
fn too_late(
    case: &Case<'_>,
    id: i64,
    lease: &Lease,
    acknowledged: &BTreeMap<i64, Vec<Acknowledged>>,
    findings: &mut Findings<'_>,
) {
    let next = lease.renewals.iter().skip(1).map(|(place, _)| Some(*place));
    let next = next.chain([lease.end.map(|(place, _)| place)]);
    for ((place, ttl_ms), next) in lease.renewals.iter().zip(next) {
        let before = next.map_or(case.witness.last_revision() + 1, |next| {
            case.witness.event(next).revision
        });
        // Find the latest call that shows the lease was still alive.
        let Some((asked, call)) = case.order.last_sent_below(before) else {
            continue;
        };
        let life = scaled(ttl_ms * 1_000_000, 1.0 + case.options.drift);
        let first_guess = case.order.first_seen(*place);
        if first_guess == NEVER || asked <= first_guess.saturating_add(life + ns(case.options.expiry_max)) {
            continue;
        }
        let renewed = renewed_by(case, id, *place, first_guess, acknowledged);
        let due = renewed + life + allowance(case, *place, next, renewed, asked);
        if asked > due {
            let story = Description::new(format!(
                "lease {id} (TTL {ttl_ms} ms) was renewed no later than {}, but a call sent at {} shows that it still \
                 existed; it should have expired by {}",
                time(renewed),
                time(asked),
                time(due)
            ));
            let story = story.call(&case.history.calls[call]).event(case.witness, *place);
            findings.add_violation("L2", next.map_or(story.clone(), |next| story.event(case.witness, next)));
            return;
        }
    }
}

/// Returns an upper bound on the time a renewal took effect.
fn renewed_by(
    case: &Case<'_>,
    id: i64,
    place: Position,
    seen: RunNanos,
    acknowledged: &BTreeMap<i64, Vec<Acknowledged>>,
) -> RunNanos {
    let own = acknowledged
        .get(&id)
        .into_iter()
        .flatten()
        .filter(|(_, at)| *at == place);
    own.map(|(call, _)| case.history.calls[*call].ended)
        .fold(seen, RunNanos::min)
}

/// Returns how long a lease may outlive its TTL: the guaranteed limit of one second, plus allowances for leaderless
/// periods, leader changes, clock faults and the backlog of other expiring leases.
fn allowance(case: &Case<'_>, place: Position, next: Option<Position>, from: RunNanos, until: RunNanos) -> u64 {
    let options = case.options;
    let from_index = case.witness.event(place).index;
    let through = next.map_or(u64::MAX, |next| case.witness.event(next).index);
    let terms = &case.witness.terms;
    let changes = terms
        .iter()
        .filter(|(index, _)| *index > from_index && *index <= through)
        .count() as u64;
    let clocks: u64 = case
        .timeline
        .faults
        .iter()
        .filter(|(begin, end, fault)| {
            LEASE_CLOCKS_BEHIND.contains(&fault.kind.as_str()) && *begin <= until && *end >= from
        })
        .map(|(begin, end, _)| end.min(&until) - begin.max(&from))
        .sum();
    ns(options.expiry_max)
        + case.timeline.silence_within(from, until)
        + changes * ns(options.leader_change)
        + clocks
        + expired_between(case, place, next) * 1_000_000_000 / options.expiries_per_s.max(1)
}

/// Returns the number of leases that expired between two log positions.
fn expired_between(case: &Case<'_>, place: Position, next: Option<Position>) -> u64 {
    let events = &case.witness.events[place..next.unwrap_or(case.witness.end())];
    events
        .iter()
        .filter(|event| matches!(event.what, EventKind::Expired(_)))
        .count() as u64
}
