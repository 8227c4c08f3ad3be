//! Checks linearizability (I5) independently of the other checkers, using the Wing & Gong search with Lowe's
//! memoization (WGL).
//!
//! The search uses only the requests, the responses and their times. It ignores revisions, digests and the order of the
//! log.
//!
//! The log only supplies what clients can't know: which writes with an unknown outcome took effect, which instances
//! were removed when each lease ended, and the state at the start of each window of calls. As a heuristic, the search
//! also tries calls in log order first. This is faster on correct histories and doesn't change the verdict.
//!
//! The first pass checks each key separately over the whole run. That misses cross-key anomalies, so a second pass
//! checks the whole state, including lists and batches, in fixed-size windows. A timeout fails the check.

mod calls;
mod search;
mod state;

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use super::{CheckInput, Findings};
use crate::description::Description;
use calls::{TimedOperation, operations, split_by_key};
use search::{Verdict, search};
use state::State;

pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    // This uses the real clock, which only affects the result if the search times out.
    let deadline = Instant::now() + input.options.linearizability_timeout;
    let (keys, mut calls) = operations(input);
    // The search checks consecutive windows of calls. Sort each read after the write that it observed, so that the read
    // is never in an earlier window than that write.
    calls.sort_by_key(|call| (call.position_hint, call.operation.is_read(), call.sent));
    let mut by_key: BTreeMap<u32, Vec<TimedOperation>> = BTreeMap::new();
    for call in &calls {
        for (key, part) in split_by_key(call) {
            by_key.entry(key).or_default().push(part);
        }
    }
    for (key, calls) in by_key {
        findings.count_checked("I5", calls.len());
        let subject = format!("the history of {}", keys.name(key));
        if !check_linearizable(input, &subject, &State::default(), &calls, deadline, findings) {
            return;
        }
    }
    let mut state = State::default();
    for window in calls.chunks(input.options.linearizability_window.max(1)) {
        findings.count_checked("I5", window.len());
        let (from, to) = (window[0].position_hint, window[window.len() - 1].position_hint);
        let subject = format!("the history of all keys from log position {from} to {to}");
        if !check_linearizable(input, &subject, &state, window, deadline, findings) {
            return;
        }
        state = keys.state_at(input, to);
    }
}

/// Runs one search and reports any violation. Returns false if the time budget is exhausted.
fn check_linearizable(
    input: &CheckInput<'_>,
    subject: &str,
    start: &State,
    calls: &[TimedOperation],
    deadline: Instant,
    findings: &mut Findings<'_>,
) -> bool {
    match search(start, calls, deadline) {
        Verdict::Linearizable => true,
        Verdict::NotLinearizable { linearized, stuck } => {
            let description = Description::new(format!(
                "{subject} is not linearizable: ordered {linearized} of {} calls, but none of these can be next",
                calls.len()
            ));
            findings.add_violation("I5", describe_unlinearizable_calls(input, description, calls, &stuck));
            true
        }
        Verdict::TimedOut { linearized } => {
            let limit: Duration = input.options.linearizability_timeout;
            let description = Description::new(format!(
                "the search of {subject} timed out after {} s with {linearized} of {} calls ordered; reduce \
                 `linearizability_window`",
                limit.as_secs(),
                calls.len()
            ));
            findings.add_violation("I5", description);
            false
        }
    }
}

fn describe_unlinearizable_calls(
    input: &CheckInput<'_>,
    description: Description,
    calls: &[TimedOperation],
    stuck: &[usize],
) -> Description {
    stuck
        .iter()
        .take(6)
        .fold(description, |description, at| match calls[*at].call {
            Some(call) => description.call(&input.history.calls[call]),
            None => description.event(input.replay, calls[*at].position_hint),
        })
}
