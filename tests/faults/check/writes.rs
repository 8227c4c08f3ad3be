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

use roster::registry::Rejection;

use super::{Case, Findings};
use crate::{
    description::Description,
    history::{Answer, Call},
    replay::{EventKind, Group, Position, WriteIdentity},
};

pub(super) fn check(case: &Case<'_>, findings: &mut Findings<'_>) {
    for (contents, group) in &case.matches.groups {
        findings.count_checked("I2", group.attempts.len());
        let acknowledged = group
            .attempts
            .iter()
            .filter(|it| matches!(it.call.answer, Answer::Done { .. }));
        findings.count_checked("D1", acknowledged.clone().count());
        findings.count_checked("N2", acknowledged.count());
        answered(case, contents, group, findings);
        count(case, contents, group, findings);
        arguments(case, group, findings);
    }
}

/// Checks that the log explains every response.
fn answered(case: &Case<'_>, contents: &WriteIdentity, group: &Group<'_>, findings: &mut Findings<'_>) {
    // Attempts that share a request id are deduplicated, so they all get the same command's outcome.
    let share_outcome = matches!(contents, WriteIdentity::Request(_));
    let mut from_one: BTreeMap<(Position, usize), usize> = BTreeMap::new();
    for attempt in &group.attempts {
        let is_done = matches!(attempt.call.answer, Answer::Done { .. });
        if !is_done && !matches!(attempt.call.answer, Answer::Rejected { .. }) {
            continue;
        }
        if let (Some(first), last) = (attempt.answered_by.first(), attempt.answered_by.len()) {
            *from_one.entry((*first, last)).or_default() += 1;
            continue;
        }
        let (checker, headline) = if group.commands.is_empty() && is_done {
            ("D1", "an acknowledged write is missing from the log")
        } else if is_done && group.commands.iter().any(|place| is_fenced(case, *place)) {
            ("N2", "a write with an outdated incarnation was acknowledged")
        } else {
            ("I2", "the response to a write does not match the log")
        };
        let story = Description::new(headline).call(attempt.call);
        findings.add_violation(checker, add_commands(case, group, story));
    }
    for ((_, commands), answers) in from_one {
        if answers > commands && !share_outcome && !group.may_hide_retries() {
            let story = Description::new(format!(
                "{answers} attempts received the same response, but the log has only {commands} matching commands"
            ));
            let story = group
                .attempts
                .iter()
                .take(4)
                .fold(story, |story, it| story.call(it.call));
            findings.add_violation("I2", add_commands(case, group, story));
        }
    }
}

fn is_fenced(case: &Case<'_>, place: Position) -> bool {
    let EventKind::Command { reply, .. } = &case.witness.event(place).what else {
        return false;
    };
    matches!(reply.result, Err(Rejection::Fenced { .. }))
}

fn add_commands(case: &Case<'_>, group: &Group<'_>, story: Description) -> Description {
    let commands = group.commands.iter().take(4);
    commands.fold(story, |story, place| story.event(case.witness, *place))
}

/// Checks that there are no more commands than attempts that may have caused them.
fn count(case: &Case<'_>, contents: &WriteIdentity, group: &Group<'_>, findings: &mut Findings<'_>) {
    let may_be_there = |call: &Call| !matches!(call.answer, Answer::Failed { .. });
    let sent = group.attempts.iter().filter(|it| may_be_there(it.call)).count();
    let commands = group.commands.len();
    let headline = if group.attempts.is_empty() {
        if case.history.cut_short {
            return;
        }
        format!("the log has a write that no client sent: {contents:?}")
    } else if commands > 0 && sent == 0 {
        "a write was reported as not applied, but the log has it".to_owned()
    } else if commands > sent && !group.may_hide_retries() {
        format!("the log has a write {commands} times, but only {sent} attempts may have caused it")
    } else {
        return;
    };
    let story = Description::new(headline);
    let story = group
        .attempts
        .iter()
        .take(4)
        .fold(story, |story, it| story.call(it.call));
    findings.add_violation("I2", add_commands(case, group, story));
}

/// Checks that each command contains what one of the attempts requested.
fn arguments(case: &Case<'_>, group: &Group<'_>, findings: &mut Findings<'_>) {
    for place in &group.commands {
        let EventKind::Command {
            request,
            request_digest,
            ..
        } = &case.witness.event(*place).what
        else {
            continue;
        };
        let is_it = |call: &Call| {
            call.request == **request && (call.request_digest == 0 || call.request_digest == *request_digest)
        };
        if let Some(first) = group.attempts.first()
            && !group.attempts.iter().any(|attempt| is_it(attempt.call))
        {
            let story = Description::new("a command in the log differs from what was requested").call(first.call);
            findings.add_violation("I2", story.event(case.witness, *place));
        }
    }
}
