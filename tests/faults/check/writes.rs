//! Checks the responses to writes against the log.
//!
//! - I2: every completed write is in the log exactly once, with the request and response that the client recorded. The
//!   log contains no writes that were reported as not applied, or that no client sent.
//! - D1: no acknowledged write is missing from the log.
//! - N2: no write with an outdated incarnation was acknowledged.
//!
//! Duplicate writes from the client library aren't detected. The library retries internally, so one of its calls may
//! legitimately appear in the log any number of times.

use std::collections::BTreeMap;

use roster_core::registry::Rejection;

use super::{CheckInput, Findings};
use crate::{
    description::Description,
    history::{Call, CallResult},
    replay::{EventKind, Position, WriteGroup, WriteIdentity},
};

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    for (identity, group) in &input.matches.groups {
        findings.count_checked("I2", group.attempts.len());
        let acknowledged = group
            .attempts
            .iter()
            .filter(|it| matches!(it.call.answer, CallResult::Done { .. }));
        findings.count_checked("D1", acknowledged.clone().count());
        findings.count_checked("N2", acknowledged.count());
        check_responses(input, identity, group, findings);
        check_command_count(input, identity, group, findings);
        check_request_contents(input, group, findings);
    }
}

/// Checks that every response matches a command in the log.
fn check_responses(
    input: &CheckInput<'_>,
    identity: &WriteIdentity,
    group: &WriteGroup<'_>,
    findings: &mut Findings<'_>,
) {
    // Attempts that share a request id are deduplicated, so they all get the same command's outcome.
    let share_outcome = matches!(identity, WriteIdentity::Request(_));
    let mut response_counts: BTreeMap<(Position, usize), usize> = BTreeMap::new();
    for attempt in &group.attempts {
        let is_done = matches!(attempt.call.answer, CallResult::Done { .. });
        if !is_done && !matches!(attempt.call.answer, CallResult::Rejected { .. }) {
            continue;
        }
        if let (Some(first), candidates) = (attempt.matching_commands.first(), attempt.matching_commands.len()) {
            *response_counts.entry((*first, candidates)).or_default() += 1;
            continue;
        }
        let (checker, headline) = if group.commands.is_empty() && is_done {
            ("D1", "an acknowledged write is missing from the log")
        } else if is_done && group.commands.iter().any(|position| is_fenced(input, *position)) {
            ("N2", "a write with an outdated incarnation was acknowledged")
        } else {
            ("I2", "the response to a write does not match the log")
        };
        let description = Description::new(headline).call(attempt.call);
        findings.add_violation(checker, describe_commands(input, group, description));
    }
    for ((_, commands), responses) in response_counts {
        if responses > commands && !share_outcome && !group.may_have_unrecorded_retries() {
            let description = Description::new(format!(
                "{responses} attempts received the same response, but the log has only {commands} matching commands"
            ));
            let description = group
                .attempts
                .iter()
                .take(4)
                .fold(description, |description, it| description.call(it.call));
            findings.add_violation("I2", describe_commands(input, group, description));
        }
    }
}

fn is_fenced(input: &CheckInput<'_>, position: Position) -> bool {
    let EventKind::Command { reply, .. } = &input.replay.event(position).kind else {
        return false;
    };
    matches!(reply.result, Err(Rejection::Fenced { .. }))
}

fn describe_commands(input: &CheckInput<'_>, group: &WriteGroup<'_>, description: Description) -> Description {
    let commands = group.commands.iter().take(4);
    commands.fold(description, |description, position| {
        description.event(input.replay, *position)
    })
}

/// Checks that a write appears in the log at most once for each attempt that may have been applied.
fn check_command_count(
    input: &CheckInput<'_>,
    identity: &WriteIdentity,
    group: &WriteGroup<'_>,
    findings: &mut Findings<'_>,
) {
    let may_be_applied = |call: &Call| !matches!(call.answer, CallResult::Failed { .. });
    let sent = group.attempts.iter().filter(|it| may_be_applied(it.call)).count();
    let commands = group.commands.len();
    let headline = if group.attempts.is_empty() {
        if input.history.truncated {
            return;
        }
        format!("the log contains a write that no client sent: {identity:?}")
    } else if commands > 0 && sent == 0 {
        "a write was reported as not applied, but it is in the log".to_owned()
    } else if commands > sent && !group.may_have_unrecorded_retries() {
        format!("a write appears {commands} times in the log, but only {sent} attempts could have been applied")
    } else {
        return;
    };
    let description = Description::new(headline);
    let description = group
        .attempts
        .iter()
        .take(4)
        .fold(description, |description, it| description.call(it.call));
    findings.add_violation("I2", describe_commands(input, group, description));
}

/// Checks that each command contains what one of the attempts requested.
fn check_request_contents(input: &CheckInput<'_>, group: &WriteGroup<'_>, findings: &mut Findings<'_>) {
    for position in &group.commands {
        let EventKind::Command {
            request,
            request_digest,
            ..
        } = &input.replay.event(*position).kind
        else {
            continue;
        };
        let matches_command = |call: &Call| {
            call.request == **request && (call.request_digest == 0 || call.request_digest == *request_digest)
        };
        if let Some(first) = group.attempts.first()
            && !group.attempts.iter().any(|attempt| matches_command(attempt.call))
        {
            let description = Description::new("a command in the log differs from what was requested").call(first.call);
            findings.add_violation("I2", description.event(input.replay, *position));
        }
    }
}
