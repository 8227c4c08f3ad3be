//! I7: no attempt is proposed after its deadline, wherever it was delayed between two nodes.
//!
//! The log doesn't tell when a command was proposed, but that was after all earlier commands had been sent. So this
//! checker detects a late attempt only if a command of another call precedes it.
//!
//! A node counts the deadline from the arrival of the request. Attempts that a fault may have delayed on their way to
//! the first node therefore aren't checked.

use std::time::Duration;

use super::{Case, Findings, options::ns};
use crate::{
    description::{Description, time},
    history::{Answer, Call, ClientImpact, Fault, RunNanos},
    replay::{Attempt, Group, Position},
};

/// The maximum time for which a node waits for a quorum, whatever deadline the caller sets.
const CALL_MAX: Duration = Duration::from_secs(5);
/// The maximum age of the clock reading with which a node converts a deadline to the leader's clock. A clock fault
/// still matters for this long after its end.
const CLOCK_READING_MAX: Duration = Duration::from_secs(2);
/// Faults of the clocks that measure deadlines.
const CLOCKS: [&str; 3] = ["clock_rate", "clock_still", "clock_leap"];
/// Faults of a node that delay the requests of its clients. If a node ends, these are lost with their connections
/// instead.
const DELAYS_REQUESTS: [&str; 2] = ["pause", "no_files"];

pub(super) fn check(case: &Case<'_>, findings: &mut Findings<'_>) {
    let earliest = earliest_proposals(case);
    for group in case.matches.groups.values() {
        let is_recorded = |it: &Attempt<'_>| it.call.node.is_some() && it.call.deadline_ns > 0;
        if group.attempts.is_empty() || !group.attempts.iter().all(is_recorded) {
            continue;
        }
        let attempts = group.attempts.iter();
        let latest: Vec<RunNanos> = attempts.filter_map(|it| latest_proposal(case, it.call)).collect();
        let not_judged = latest.iter().filter(|latest| **latest == RunNanos::MAX).count();
        findings.count_checked("I7", group.commands.len().saturating_sub(not_judged));
        // The last n commands need n attempts that could still have been proposed then.
        let late = (1..).zip(group.commands.iter().rev()).find(|(needed, position)| {
            let in_time = latest.iter().filter(|latest| **latest >= earliest[**position].at);
            in_time.count() < *needed
        });
        if let Some((_, position)) = late {
            report_late_attempt(case, group, *position, earliest[*position], findings);
        }
    }
}

/// A time before which a command can't have been proposed.
#[derive(Clone, Copy, Default)]
struct EarliestProposal {
    at: RunNanos,
    /// The call that was sent at that time, and whose command isn't later in the log.
    call: Option<usize>,
}

/// Returns the earliest proposal at each position.
fn earliest_proposals(case: &Case<'_>) -> Vec<EarliestProposal> {
    let mut earliest = vec![EarliestProposal::default(); case.witness.end() + 1];
    for group in case.matches.groups.values() {
        let Some(first) = group.attempts.first() else { continue };
        for position in &group.commands {
            let attempt = own_attempt(group, *position).unwrap_or(first);
            earliest[*position] = EarliestProposal {
                at: attempt.call.sent,
                call: Some(attempt.at),
            };
        }
    }
    let mut last = EarliestProposal::default();
    for earliest in &mut earliest {
        if earliest.at < last.at {
            *earliest = last;
        }
        last = *earliest;
    }
    earliest
}

/// Returns the attempt that became this command, if its response proves it.
fn own_attempt<'g, 'h>(group: &'g Group<'h>, position: Position) -> Option<&'g Attempt<'h>> {
    let certain = |it: &&Attempt<'_>| it.call.request_id.is_none() && it.answered_by == [position];
    let mut own = group.attempts.iter().filter(certain);
    own.next().filter(|_| own.next().is_none() && !group.may_hide_retries())
}

/// Returns the latest time at which an attempt may have been proposed; `None` if it wasn't.
fn latest_proposal(case: &Case<'_>, call: &Call) -> Option<RunNanos> {
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "a few seconds"
    )]
    let allowed = (call.deadline_ns.min(ns(CALL_MAX)) as f64 * (1.0 + case.options.drift)) as u64;
    let until = call.sent + allowed + ns(case.options.late_slack);
    match call.answer {
        Answer::Failed { .. } => None,
        // A write that was answered had been proposed before.
        Answer::Done { .. } | Answer::Rejected { .. } => Some(call.ended),
        Answer::Unknown { .. } if may_be_delayed(case, call, until) => Some(RunNanos::MAX),
        Answer::Unknown { .. } => Some(until),
    }
}

/// Returns whether a fault may have delayed a request on its way to the first node, or affected a clock that measures
/// its deadline.
fn may_be_delayed(case: &Case<'_>, call: &Call, until: RunNanos) -> bool {
    let hits_node = |fault: &Fault| {
        let is_target = fault.nodes.is_empty() || fault.nodes.iter().any(|node| call.node.as_ref() == Some(node));
        let delays = DELAYS_REQUESTS.iter().any(|kind| fault.kind.starts_with(kind))
            || fault.client_impact != ClientImpact::None;
        is_target && delays
    };
    let mut faults = case.timeline.faults_within(call.sent, until);
    let before = call.sent.saturating_sub(ns(CLOCK_READING_MAX));
    let mut clocks = case.timeline.faults_within(before, until);
    faults.any(|fault| fault.kind.starts_with("client") || hits_node(fault))
        || clocks.any(|fault| CLOCKS.contains(&fault.kind.as_str()))
}

fn report_late_attempt(
    case: &Case<'_>,
    group: &Group<'_>,
    position: Position,
    earliest: EarliestProposal,
    findings: &mut Findings<'_>,
) {
    let description = Description::new(format!(
        "an attempt was proposed after its deadline: an earlier command in the log was sent at {}",
        time(earliest.at)
    ));
    let attempts = group.attempts.iter().take(4).map(|it| it.call);
    let proof = earliest.call.map(|call| &case.history.calls[call]);
    let description = attempts.chain(proof).fold(description, Description::call);
    let description = group.attempts.iter().fold(description, |description, it| {
        description.line(format!(
            "attempt {} had a timeout of {}",
            it.call.attempt,
            time(it.call.deadline_ns)
        ))
    });
    findings.add_violation("I7", description.event(case.witness, position));
}
