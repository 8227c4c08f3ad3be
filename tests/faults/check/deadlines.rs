//! Checks I7: no write attempt is proposed after its deadline, even if it was delayed between nodes. In addition, an
//! attempt without a request id is never proposed after the client has received `LEADER_CHANGED` for it.
//!
//! The log doesn't record proposal times, but a command can't have been proposed before clients sent the commands that
//! precede it. So a late command is only detected if a preceding command was sent after the late command's deadline.
//!
//! A node starts the timeout when the request arrives, so an attempt isn't checked if a fault may have delayed it
//! between the client and the node that received it.

use std::time::Duration;

use roster_core::wire::Reason;

use super::{CheckInput, Findings, options::ns};
use crate::{
    description::{Description, format_time},
    history::{Call, CallResult, ClientImpact, Fault, RunNanos},
    replay::{Attempt, Position, WriteGroup},
};

/// The maximum time a server waits for a quorum, regardless of the caller's deadline.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// A node converts deadlines to the leader's clock using a clock reading that may be up to this old. A clock fault can
/// therefore affect deadlines for this long after it is healed.
const CLOCK_READING_MAX_AGE: Duration = Duration::from_secs(2);
/// Faults that affect the clocks used for deadlines.
const CLOCK_FAULTS: [&str; 3] = ["clock_rate", "clock_still", "clock_leap"];
/// Node faults that can delay a client's request. Killing a node isn't one of them, because it drops the request
/// instead.
const DELAYING_FAULTS: [&str; 2] = ["pause", "no_files"];

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    let earliest = earliest_proposals(input);
    for group in input.matches.groups.values() {
        let is_recorded = |it: &Attempt<'_>| it.call.node.is_some() && it.call.deadline_ns > 0;
        if group.attempts.is_empty() || !group.attempts.iter().all(is_recorded) {
            continue;
        }
        let attempts = group.attempts.iter();
        let latest: Vec<RunNanos> = attempts.filter_map(|it| latest_proposal_time(input, it.call)).collect();
        let unchecked = latest.iter().filter(|latest| **latest == RunNanos::MAX).count();
        findings.count_checked("I7", group.commands.len().saturating_sub(unchecked));
        // Each command comes from a different attempt. When a command was proposed, it and every later command
        // therefore each needed an attempt whose deadline hadn't passed. `needed` counts these commands.
        let late = (1..).zip(group.commands.iter().rev()).find(|(needed, position)| {
            let in_time = latest.iter().filter(|latest| **latest >= earliest[**position].at);
            in_time.count() < *needed
        });
        if let Some((_, position)) = late {
            report_late_attempt(input, group, *position, earliest[*position], findings);
        }
    }
}

/// A lower bound on the time a command was proposed.
#[derive(Clone, Copy, Default)]
struct EarliestProposal {
    at: RunNanos,
    /// The index of the call that was sent at time `at`. That call produced either this command or a command earlier in
    /// the log.
    call: Option<usize>,
}

/// Returns a lower bound on the proposal time for each log position.
fn earliest_proposals(input: &CheckInput<'_>) -> Vec<EarliestProposal> {
    let mut earliest = vec![EarliestProposal::default(); input.replay.end() + 1];
    for group in input.matches.groups.values() {
        let Some(first) = group.attempts.first() else { continue };
        for position in &group.commands {
            let attempt = source_attempt(group, *position).unwrap_or(first);
            earliest[*position] = EarliestProposal {
                at: attempt.call.sent,
                call: Some(attempt.call_index),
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

/// Returns the attempt that produced the command at `position`, if the responses identify it unambiguously.
fn source_attempt<'g, 'h>(group: &'g WriteGroup<'h>, position: Position) -> Option<&'g Attempt<'h>> {
    let is_source = |it: &&Attempt<'_>| it.call.request_id.is_none() && it.matching_commands == [position];
    let mut candidates = group.attempts.iter().filter(is_source);
    candidates
        .next()
        .filter(|_| candidates.next().is_none() && !group.may_have_unrecorded_retries())
}

/// Returns the latest time an attempt could legitimately have been proposed, or `None` if it definitely wasn't
/// proposed.
fn latest_proposal_time(input: &CheckInput<'_>, call: &Call) -> Option<RunNanos> {
    #[allow(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        clippy::cast_precision_loss,
        reason = "the duration is at most a few seconds"
    )]
    let allowed = (call.deadline_ns.min(ns(QUORUM_TIMEOUT)) as f64 * (1.0 + input.options.drift)) as u64;
    let until = call.sent + allowed + ns(input.options.deadline_slack);
    match &call.answer {
        CallResult::Failed { .. } => None,
        // A completed write was proposed before its response arrived.
        CallResult::Done { .. } | CallResult::Rejected { .. } => Some(call.ended),
        CallResult::Unknown { .. } if may_be_delayed(input, call, until) => Some(RunNanos::MAX),
        CallResult::Unknown { reason } if call.request_id.is_none() && reason == Reason::LeaderChanged.name() => {
            Some(until.min(call.ended + ns(input.options.deadline_slack)))
        }
        CallResult::Unknown { .. } => Some(until),
    }
}

/// Returns true if a fault may have delayed a request between the client and the node that it called, or affected a
/// clock that measures the request's deadline.
fn may_be_delayed(input: &CheckInput<'_>, call: &Call, until: RunNanos) -> bool {
    let hits_node = |fault: &Fault| {
        let is_target = fault.nodes.is_empty() || fault.nodes.iter().any(|node| call.node.as_ref() == Some(node));
        let delays = DELAYING_FAULTS.iter().any(|kind| fault.kind.starts_with(kind))
            || fault.client_impact != ClientImpact::None;
        is_target && delays
    };
    let mut faults = input.timeline.faults_within(call.sent, until);
    let before = call.sent.saturating_sub(ns(CLOCK_READING_MAX_AGE));
    let mut clocks = input.timeline.faults_within(before, until);
    faults.any(|fault| fault.kind.starts_with("client") || hits_node(fault))
        || clocks.any(|fault| CLOCK_FAULTS.contains(&fault.kind.as_str()))
}

fn report_late_attempt(
    input: &CheckInput<'_>,
    group: &WriteGroup<'_>,
    position: Position,
    earliest: EarliestProposal,
    findings: &mut Findings<'_>,
) {
    let description = Description::new(format!(
        "an attempt was proposed after its deadline: an earlier command in the log was not sent until {}",
        format_time(earliest.at)
    ));
    let attempts = group.attempts.iter().take(4).map(|it| it.call);
    let proof = earliest.call.map(|call| &input.history.calls[call]);
    let description = attempts.chain(proof).fold(description, Description::call);
    let description = group.attempts.iter().fold(description, |description, it| {
        description.line(format!(
            "attempt {} had a timeout of {}",
            it.call.attempt,
            format_time(it.call.deadline_ns)
        ))
    });
    findings.add_violation("I7", description.event(input.replay, position));
}
