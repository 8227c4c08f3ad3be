//! Checks availability.
//!
//! - A1: while a majority is available, calls to unaffected nodes succeed.
//! - A2: without a majority, no call that needs a quorum succeeds. A reachable node always responds, possibly with an
//!   error, within 5 s, or within min(2 s, TTL / 4) for renewals.
//! - A3: after the last fault, writes succeed again.
//!
//! Injecting or healing a fault takes a moment to have an effect, so calls close to either transition aren't checked.

use std::{collections::BTreeSet, time::Duration};

use super::{Case, Findings, options::ns, order::linearizable_revision};
use crate::{
    description::{Description, time},
    history::{Answer, Call, ClientImpact, Request, RunNanos},
};

/// A1 tolerates this many failures regardless of the call count, because healing a fault can also break connections.
const FAILURES_ALWAYS_ALLOWED: usize = 3;
/// A3 only requires a successful write if at least this many were attempted after the last fault.
const WRITES_MIN: usize = 10;
/// Faults during which a node can still respond to its clients, at least with an error.
const NODE_CAN_RESPOND: [&str; 12] = [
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
/// A node responds `UNCONFIRMED` if a renewal doesn't commit within this timeout or TTL / 4, whichever is shorter.
const RENEWAL_MAX: Duration = Duration::from_secs(2);
/// Faults whose effects A1 can't attribute to specific nodes: cluster-wide faults, client connection faults and disk
/// faults. For disk faults, the harness can't see when a node fsyncs or notices an error.
const UNATTRIBUTABLE: [&str; 8] = [
    "client",
    "delay",
    "resets",
    "throttle",
    "disk",
    "slow_sync",
    "sync_error",
    "no_files",
];

pub(super) fn check(case: &Case<'_>, findings: &mut Findings<'_>) {
    with_majority(case, &spans(case, case.options.fault_margin), findings);
    without_majority(case, &spans(case, case.options.fault_edge), findings);
    hangs(case, findings);
    recovery(case, findings);
}

/// A period in which the set of active faults doesn't change.
struct FaultPeriod<'a> {
    from: RunNanos,
    until: RunNanos,
    hit: BTreeSet<&'a str>,
    /// True if an active fault has cost the cluster its majority.
    none_left: bool,
    /// True if the majority was lost only to disk faults, which block writes but not reads.
    reads_go_on: bool,
    /// True if one of the [`UNATTRIBUTABLE`] faults is active.
    unclear: bool,
}

/// Splits the run at the start and end of every fault. Trims `margin` from both ends of each period, to give the
/// transitions time to take effect.
fn spans<'a>(case: &'a Case<'_>, margin: Duration) -> Vec<FaultPeriod<'a>> {
    let margin = ns(margin);
    let mut cuts: Vec<RunNanos> = vec![0, case.timeline.end];
    for (from, until, _) in &case.timeline.faults {
        cuts.extend([*from, *until]);
    }
    cuts.sort_unstable();
    cuts.dedup();
    let mut periods = Vec::new();
    for pair in cuts.windows(2) {
        let (from, until) = (pair[0] + margin, pair[1].saturating_sub(margin));
        if from >= until {
            continue;
        }
        let active: Vec<_> = case.timeline.faults_within(from, until).collect();
        periods.push(FaultPeriod {
            from,
            until,
            hit: active
                .iter()
                .flat_map(|fault| &fault.nodes)
                .map(String::as_str)
                .collect(),
            none_left: active.iter().any(|fault| !fault.majority_left),
            reads_go_on: active
                .iter()
                .filter(|fault| !fault.majority_left)
                .all(|fault| fault.kind.starts_with("disk")),
            unclear: active
                .iter()
                .any(|fault| UNATTRIBUTABLE.iter().any(|kind| fault.kind.starts_with(kind))),
        });
    }
    periods
}

/// Returns the calls that begin and end within a period.
fn calls_during<'a>(case: &'a Case<'_>, period: &FaultPeriod<'_>) -> impl Iterator<Item = &'a Call> {
    let (from, until) = (period.from, period.until);
    let calls = case.history.calls.iter();
    calls.filter(move |call| call.sent >= from && call.ended <= until)
}

fn with_majority(case: &Case<'_>, periods: &[FaultPeriod<'_>], findings: &mut Findings<'_>) {
    let Some(least) = case.options.success_min else { return };
    let nodes = case.history.run.nodes as usize;
    let (mut good, mut bad) = (0_usize, Vec::new());
    let healthy = periods
        .iter()
        .filter(|period| 2 * period.hit.len() < nodes && !period.none_left && !period.unclear);
    for period in healthy {
        for call in calls_during(case, period) {
            // Calls made through the client library have no recorded node.
            let unhit = call.node.as_deref().is_some_and(|node| !period.hit.contains(node));
            if !unhit {
                continue;
            };
            match &call.answer {
                Answer::Done { .. } | Answer::Rejected { .. } => good += 1,
                Answer::Failed { reason } | Answer::Unknown { reason } if is_expected_failure(reason) => good += 1,
                Answer::Failed { .. } | Answer::Unknown { .. } => bad.push(call),
            }
        }
    }
    let all = good + bad.len();
    findings.count_checked("A1", all);
    #[allow(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "counts far below 2^52"
    )]
    let allowed = (all as f64 * (1.0 - least)) as usize;
    if bad.len() > allowed.max(FAILURES_ALWAYS_ALLOWED) {
        let description = Description::new(format!(
            "{} of {all} calls to unaffected nodes failed while a majority was available",
            bad.len()
        ));
        let description = bad.into_iter().take(5).fold(description, Description::call);
        findings.add_violation("A1", description);
    }
}

/// Returns true if a failure isn't the cluster's fault: the client stopped, or requested something that doesn't exist.
fn is_expected_failure(reason: &str) -> bool {
    const FINE: [&str; 9] = [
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
    FINE.contains(&reason)
}

fn without_majority(case: &Case<'_>, periods: &[FaultPeriod<'_>], findings: &mut Findings<'_>) {
    for period in periods.iter().filter(|period| period.none_left) {
        let needs_it = |call: &&Call| !(period.reads_go_on && call.request.is_read());
        for call in calls_during(case, period).filter(needs_it) {
            findings.count_checked("A2", 1);
            if linearizable_revision(call).is_some() {
                let description = Description::new(format!(
                    "there was no majority from {} to {}, but a call that needs a quorum succeeded",
                    time(period.from),
                    time(period.until)
                ));
                let faults = case.timeline.faults_within(period.from, period.until);
                let description = faults.fold(description.call(call), Description::fault);
                findings.add_violation("A2", description);
            }
        }
    }
}

/// Checks that reachable nodes respond in time. Skips client library calls, lists and overviews, because each of them
/// may consist of several RPCs.
fn hangs(case: &Case<'_>, findings: &mut Findings<'_>) {
    for call in &case.history.calls {
        let Some(node) = &call.node else { continue };
        let longest = match &call.request {
            Request::List { .. } | Request::Overview { .. } => continue,
            Request::Renew { leases, .. } => match renewal_max(case, leases) {
                Some(longest) => longest + ns(case.options.renewal_slack),
                None => continue,
            },
            _ => ns(case.options.call_max),
        };
        if !can_answer(case, node, call) {
            continue;
        }
        findings.count_checked("A2", 1);
        let elapsed = call.ended - call.sent.min(call.ended);
        if elapsed > longest && !client_gave_up(&call.answer) {
            let description = Description::new(format!(
                "{node} was reachable, but a call took {} (limit: {})",
                time(elapsed),
                time(longest)
            ));
            let faults = case.timeline.faults_within(call.sent, call.ended);
            findings.add_violation("A2", faults.fold(description.call(call), Description::fault));
        }
    }
}

/// Returns true if the client itself decided to stop waiting.
fn client_gave_up(answer: &Answer) -> bool {
    matches!(answer, Answer::Failed { reason } | Answer::Unknown { reason }
        if ["GIVEN_UP", "LEFT", "NO_ROOM"].contains(&reason.as_str()))
}

/// Returns the response timeout for a renewal in nanoseconds, based on the shortest TTL among `leases`. Returns `None`
/// if none of the leases appears in the log.
fn renewal_max(case: &Case<'_>, leases: &[i64]) -> Option<u64> {
    let known = leases.iter().filter_map(|id| case.witness.leases.get(*id));
    let ttls = known.flat_map(|lease| lease.renewals.iter().map(|(_, ttl_ms)| ttl_ms * 1_000_000));
    ttls.min().map(|shortest| ns(RENEWAL_MAX).min(shortest / 4))
}

/// Returns true if the node was running and reachable throughout the call, plus a margin on either side.
fn can_answer(case: &Case<'_>, node: &str, call: &Call) -> bool {
    let margin = ns(case.options.fault_margin);
    let mut faults = case
        .timeline
        .faults_within(call.sent.saturating_sub(margin), call.ended + margin);
    faults.all(|fault| {
        let harmless = NODE_CAN_RESPOND.contains(&fault.kind.as_str()) && fault.client_impact == ClientImpact::None;
        let elsewhere = !fault.nodes.is_empty() && !fault.nodes.iter().any(|hit| hit == node);
        harmless || elsewhere && !fault.kind.starts_with("client")
    })
}

fn recovery(case: &Case<'_>, findings: &mut Findings<'_>) {
    let Some(over) = case.timeline.last_fault_over() else {
        return;
    };
    let by = over + ns(case.options.recovery_max);
    if by > case.timeline.end {
        return;
    }
    findings.count_checked("A3", 1);
    let writes = |call: &&Call| {
        let writes = !call.request.is_read() && !matches!(call.request, Request::Renew { .. });
        writes && call.sent >= over && call.ended <= by
    };
    let tried: Vec<&Call> = case.history.calls.iter().filter(writes).collect();
    let worked = tried
        .iter()
        .any(|call| matches!(call.answer, Answer::Done { .. } | Answer::Rejected { .. }));
    if tried.len() >= WRITES_MIN && !worked {
        let description = Description::new(format!(
            "the last fault ended at {}, but none of the {} writes between then and {} succeeded",
            time(over),
            tried.len(),
            time(by)
        ));
        let description = tried.into_iter().rev().take(3).fold(description, Description::call);
        findings.add_violation("A3", description);
    }
}
