//! I5: an independent linearizability check, using the Wing & Gong search with Lowe's memoization (WGL).
//!
//! The search uses only the requests, the responses and their times. It ignores revisions, digests and the order of the
//! log.
//!
//! The log only supplies what clients can't know: which writes with an unknown outcome took effect, which instances
//! were removed with each lease (but not when), and the initial state of each window. As a heuristic, the search also
//! tries calls in log order first. This speeds up correct histories without changing the verdict.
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

use super::{Case, Findings};
use crate::description::Description;
use calls::{TimedStep, all, split};
use search::{Verdict, search};
use state::State;

pub(super) fn check(case: &Case<'_>, findings: &mut Findings<'_>) {
    // This uses the real clock, which only affects the result if the search times out.
    let until = Instant::now() + case.options.wgl_time_max;
    let (keys, mut calls) = all(case);
    // Sort each read after the write it observed, so that it can't land in an earlier window than the write.
    calls.sort_by_key(|call| (call.hint, call.step.is_read(), call.sent));
    let mut of_key: BTreeMap<u32, Vec<TimedStep>> = BTreeMap::new();
    for call in &calls {
        for (key, part) in split(call) {
            of_key.entry(key).or_default().push(part);
        }
    }
    for (key, calls) in of_key {
        findings.count_checked("I5", calls.len());
        let what = format!("the history of {}", keys.name(key));
        if !judge(case, &what, &State::default(), &calls, until, findings) {
            return;
        }
    }
    let mut state = State::default();
    for window in calls.chunks(case.options.wgl_window.max(1)) {
        findings.count_checked("I5", window.len());
        let (from, to) = (window[0].hint, window[window.len() - 1].hint);
        let what = format!("the whole-state window at log positions {from} to {to}");
        if !judge(case, &what, &state, window, until, findings) {
            return;
        }
        state = keys.state_at(case, to);
    }
}

/// Runs one search and reports any violation. Returns false if the time budget is exhausted.
fn judge(
    case: &Case<'_>,
    what: &str,
    start: &State,
    calls: &[TimedStep],
    until: Instant,
    findings: &mut Findings<'_>,
) -> bool {
    match search(start, calls, until) {
        Verdict::Linearizable => true,
        Verdict::NotLinearizable { placed, stuck } => {
            let story = Description::new(format!(
                "{what} is not linearizable: after {placed} of {} calls, none of these can follow",
                calls.len()
            ));
            findings.add_violation("I5", add_stuck_calls(case, story, calls, &stuck));
            true
        }
        Verdict::GaveUp { placed } => {
            let limit: Duration = case.options.wgl_time_max;
            let story = Description::new(format!(
                "the search of {what} timed out after {} s with {placed} of {} calls ordered; use smaller windows",
                limit.as_secs(),
                calls.len()
            ));
            findings.add_violation("I5", story);
            false
        }
    }
}

fn add_stuck_calls(case: &Case<'_>, story: Description, calls: &[TimedStep], stuck: &[usize]) -> Description {
    stuck.iter().take(6).fold(story, |story, at| match calls[*at].call {
        Some(call) => story.call(&case.history.calls[call]),
        None => story.event(case.witness, calls[*at].hint),
    })
}
