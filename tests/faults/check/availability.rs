//! Checks availability.
//!
//! - A1: while a majority is available, calls to unaffected nodes succeed.
//! - A2: without a majority, no call that needs a quorum succeeds. A reachable node always responds, possibly with an
//!   error, within 5 s, or within min(2 s, TTL / 4) for renewals, or min(5 s, TTL / 2) if commits are slow.
//! - A3: after the last fault, writes succeed again.
//!
//! A fault takes a moment to start or stop affecting the cluster, so calls near the start or end of a fault aren't
//! checked.

use std::{collections::BTreeSet, time::Duration};

use super::{CheckInput, Findings, options::ns, order::linearizable_revision, quorum};
use crate::{
    description::{Description, format_time},
    history::{Call, CallResult, ClientImpact, Request, RunNanos},
};

/// The availability check (A1) always tolerates this many failed calls, because healing a fault can break connections
/// too.
const MIN_TOLERATED_FAILURES: usize = 3;
/// The recovery check (A3) only applies if at least this many writes were attempted after the last fault.
const MIN_WRITES_AFTER_RECOVERY: usize = 10;
/// Faults during which a node can still respond to its clients, at least with an error.
const FAULTS_THAT_ALLOW_RESPONSES: [&str; 12] = [
    "partition",
    "bridge",
    "ring",
    "disk_frozen",
    "disk_slow",
    "disk_full",
    "slow_sync",
    "clock_jump",
    "clock_rate",
    "clock_leap",
    "wall_leap",
    "unread_log",
];
/// The maximum time a node waits for a renewal to commit before responding `UNCONFIRMED`. If a quarter of the lease's
/// TTL is shorter, that limit applies instead.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Replaces [`RENEWAL_TIMEOUT`] during one of the [`SLOWING_FAULTS`], and for the same time afterwards.
const SLOW_RENEWAL_TIMEOUT: Duration = Duration::from_secs(5);
const SLOWING_FAULTS: [&str; 4] = ["disk_slow", "slow_sync", "delay", "throttle"];
/// Faults during which the availability check (A1) is skipped, because the harness can't tell which nodes they affect,
/// or when. These are cluster-wide faults, client connection faults and disk faults.
const UNATTRIBUTABLE_FAULTS: [&str; 9] = [
    "client",
    "names",
    "delay",
    "resets",
    "throttle",
    "disk",
    "slow_sync",
    "sync_error",
    "no_files",
];

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    check_with_majority(input, &fault_periods(input, input.options.fault_margin), findings);
    check_without_majority(
        input,
        &fault_periods(input, input.options.fault_transition_time),
        findings,
    );
    check_latency(input, findings);
    check_recovery(input, findings);
}

/// A period in which the set of active faults doesn't change.
struct FaultPeriod<'a> {
    from: RunNanos,
    until: RunNanos,
    affected_nodes: BTreeSet<&'a str>,
    /// True if an active fault leaves the cluster without a majority.
    majority_lost: bool,
    /// True if the majority was lost only because of disk faults, which block writes but not reads.
    reads_available: bool,
    /// True if one of the [`UNATTRIBUTABLE_FAULTS`] is active.
    has_unattributable_fault: bool,
}

/// Splits the run at the start and end of every fault. Trims `margin` from both ends of each period, to give the
/// transitions time to take effect.
fn fault_periods<'a>(input: &'a CheckInput<'_>, margin: Duration) -> Vec<FaultPeriod<'a>> {
    let margin = ns(margin);
    let mut boundaries: Vec<RunNanos> = vec![0, input.timeline.end];
    for (from, until, _) in &input.timeline.faults {
        boundaries.extend([*from, *until]);
    }
    boundaries.sort_unstable();
    boundaries.dedup();
    let mut periods = Vec::new();
    for pair in boundaries.windows(2) {
        let (from, until) = (pair[0] + margin, pair[1].saturating_sub(margin));
        if from >= until {
            continue;
        }
        let active: Vec<_> = input.timeline.faults_within(from, until).collect();
        periods.push(FaultPeriod {
            from,
            until,
            affected_nodes: active
                .iter()
                .flat_map(|fault| &fault.nodes)
                .map(String::as_str)
                .collect(),
            majority_lost: active.iter().any(|fault| !fault.majority_left),
            reads_available: active
                .iter()
                .filter(|fault| !fault.majority_left)
                .all(|fault| fault.kind.starts_with("disk")),
            has_unattributable_fault: active
                .iter()
                .any(|fault| UNATTRIBUTABLE_FAULTS.iter().any(|kind| fault.kind.starts_with(kind))),
        });
    }
    periods
}

/// Returns the calls that begin and end within a period.
fn calls_during<'a>(input: &'a CheckInput<'_>, period: &FaultPeriod<'_>) -> impl Iterator<Item = &'a Call> {
    let (from, until) = (period.from, period.until);
    let calls = input.history.calls.iter();
    calls.filter(move |call| call.sent >= from && call.ended <= until)
}

fn check_with_majority(input: &CheckInput<'_>, periods: &[FaultPeriod<'_>], findings: &mut Findings<'_>) {
    let Some(min_success_rate) = input.options.min_success_rate else {
        return;
    };
    let (mut successes, mut failures) = (0_usize, Vec::new());
    let healthy = periods.iter().filter(|period| {
        quorum::is_minority(input.history, &period.affected_nodes, period.from, period.until)
            && !period.majority_lost
            && !period.has_unattributable_fault
    });
    for period in healthy {
        for call in calls_during(input, period) {
            // Calls made through the client library have no recorded node.
            let is_unaffected = call
                .node
                .as_deref()
                .is_some_and(|node| !period.affected_nodes.contains(node) && is_member(input, node, call));
            if !is_unaffected {
                continue;
            };
            match &call.answer {
                CallResult::Done { .. } | CallResult::Rejected { .. } => successes += 1,
                CallResult::Failed { reason } | CallResult::Unknown { reason } if is_expected_failure(reason) => {
                    successes += 1;
                }
                CallResult::Failed { .. } | CallResult::Unknown { .. } => failures.push(call),
            }
        }
    }
    let total = successes + failures.len();
    findings.count_checked("A1", total);
    #[allow(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "counts far below 2^52"
    )]
    let allowed = (total as f64 * (1.0 - min_success_rate)) as usize;
    if failures.len() > allowed.max(MIN_TOLERATED_FAILURES) {
        let description = Description::new(format!(
            "{} of {total} calls to unaffected nodes failed while a majority was available",
            failures.len()
        ));
        let description = failures.into_iter().take(5).fold(description, Description::call);
        findings.add_violation("A1", description);
    }
}

/// Returns true if a failure doesn't indicate unavailability, e.g. because the client gave up or requested something
/// that doesn't exist.
fn is_expected_failure(reason: &str) -> bool {
    const EXPECTED_REASONS: [&str; 9] = [
        "GIVEN_UP",
        "LEFT",
        "INSTANCE_NOT_FOUND",
        "LEASE_NOT_FOUND",
        "INVALID_FIELD",
        "PAGE_EXPIRED",
        "REVISION_IN_FUTURE",
        "TOO_STALE",
        "NOT_READY",
    ];
    EXPECTED_REASONS.contains(&reason)
}

fn check_without_majority(input: &CheckInput<'_>, periods: &[FaultPeriod<'_>], findings: &mut Findings<'_>) {
    for period in periods.iter().filter(|period| period.majority_lost) {
        let needs_quorum = |call: &&Call| !(period.reads_available && call.request.is_read());
        for call in calls_during(input, period).filter(needs_quorum) {
            findings.count_checked("A2", 1);
            if linearizable_revision(call).is_some() {
                let description = Description::new(format!(
                    "there was no majority from {} to {}, but a call that needs a quorum succeeded",
                    format_time(period.from),
                    format_time(period.until)
                ));
                let faults = input.timeline.faults_within(period.from, period.until);
                let description = faults.fold(description.call(call), Description::fault);
                findings.add_violation("A2", description);
            }
        }
    }
}

/// Checks that reachable nodes respond in time. Skips client library calls and paginated reads, which may consist of
/// several RPCs.
fn check_latency(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    for call in &input.history.calls {
        let Some(node) = &call.node else { continue };
        let limit = match &call.request {
            Request::List { .. } | Request::Overview { .. } => continue,
            Request::Renew { leases, .. } => match renewal_timeout(input, leases, call.sent) {
                Some(limit) => limit + ns(input.options.renewal_slack),
                None => continue,
            },
            _ => ns(input.options.max_call_latency),
        };
        if !is_reachable(input, node, call) || !is_member(input, node, call) {
            continue;
        }
        findings.count_checked("A2", 1);
        let elapsed = call.ended - call.sent.min(call.ended);
        if elapsed > limit && !client_gave_up(&call.answer) {
            let description = Description::new(format!(
                "{node} was reachable, but a call took {} (limit: {})",
                format_time(elapsed),
                format_time(limit)
            ));
            let faults = input.timeline.faults_within(call.sent, call.ended);
            findings.add_violation("A2", faults.fold(description.call(call), Description::fault));
        }
    }
}

/// Returns true if the client itself decided to stop waiting.
fn client_gave_up(answer: &CallResult) -> bool {
    matches!(answer, CallResult::Failed { reason } | CallResult::Unknown { reason }
        if ["GIVEN_UP", "LEFT", "NO_ROOM"].contains(&reason.as_str()))
}

/// Returns the response timeout for a renewal in nanoseconds, based on the shortest TTL among `leases`. Returns `None`
/// if none of the leases appears in the log.
fn renewal_timeout(input: &CheckInput<'_>, leases: &[i64], sent: RunNanos) -> Option<u64> {
    let known = leases.iter().filter_map(|id| input.replay.leases.get(*id));
    let ttls = known.flat_map(|lease| lease.renewals.iter().map(|(_, ttl_ms)| ttl_ms * 1_000_000));
    let mut faults = input
        .timeline
        .faults_within(sent.saturating_sub(ns(SLOW_RENEWAL_TIMEOUT)), sent);
    let is_slow = faults.any(|fault| SLOWING_FAULTS.iter().any(|kind| fault.kind.starts_with(kind)));
    let (limit, divisor) = if is_slow {
        (SLOW_RENEWAL_TIMEOUT, 2)
    } else {
        (RENEWAL_TIMEOUT, 4)
    };
    ttls.min().map(|shortest| ns(limit).min(shortest / divisor))
}

/// Returns true if the node was a member throughout the call, plus a margin on either side.
fn is_member(input: &CheckInput<'_>, node: &str, call: &Call) -> bool {
    let margin = ns(input.options.fault_margin);
    quorum::is_member(
        input.history,
        node,
        call.sent.saturating_sub(margin),
        call.ended + margin,
    )
}

/// Returns true if the node was running and reachable throughout the call, plus a margin on either side.
fn is_reachable(input: &CheckInput<'_>, node: &str, call: &Call) -> bool {
    let margin = ns(input.options.fault_margin);
    let mut faults = input
        .timeline
        .faults_within(call.sent.saturating_sub(margin), call.ended + margin);
    faults.all(|fault| {
        let harmless =
            FAULTS_THAT_ALLOW_RESPONSES.contains(&fault.kind.as_str()) && fault.client_impact == ClientImpact::None;
        let elsewhere = !fault.nodes.is_empty() && !fault.nodes.iter().any(|affected| affected == node);
        harmless || elsewhere && !fault.kind.starts_with("client")
    })
}

fn check_recovery(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    let Some(healed_at) = input.timeline.last_fault_end() else {
        return;
    };
    let deadline = healed_at + ns(input.options.max_recovery_time);
    if deadline > input.timeline.end {
        return;
    }
    findings.count_checked("A3", 1);
    let is_write = |call: &&Call| {
        let is_write = !call.request.is_read() && !matches!(call.request, Request::Renew { .. });
        is_write && call.sent >= healed_at && call.ended <= deadline
    };
    let attempts: Vec<&Call> = input.history.calls.iter().filter(is_write).collect();
    let any_succeeded = attempts
        .iter()
        .any(|call| matches!(call.answer, CallResult::Done { .. } | CallResult::Rejected { .. }));
    if attempts.len() >= MIN_WRITES_AFTER_RECOVERY && !any_succeeded {
        let description = Description::new(format!(
            "the last fault ended at {}, but none of the {} writes between then and {} succeeded",
            format_time(healed_at),
            attempts.len(),
            format_time(deadline)
        ));
        let description = attempts.into_iter().rev().take(3).fold(description, Description::call);
        findings.add_violation("A3", description);
    }
}
