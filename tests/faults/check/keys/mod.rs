//! Checks key-value calls, and the locks and queues that clients build on top of them.
//!
//! - K1: a write that changed a key is in the log exactly once. The log contains no transaction that was reported as
//!   not applied, or that no client sent.
//! - K2: every response matches the reference model's reply at the response's revision.
//! - K3: the revisions of key-value calls respect real-time order, relative to each other and to all other calls.
//!
//! K4 is checked in `watches`, K5 and K6 in `locks`, and K7 and K8 in `queues`. The availability and latency of
//! key-value calls aren't checked.

mod coverage;
mod locks;
mod queues;
mod watches;

use std::collections::BTreeMap;

use super::{CheckInput, Findings};
use crate::{
    description::Description,
    history::keys::{KeyCall, KeyCallResult, KeyRejection, Txn},
    replay::{EventKind, Position},
};

pub use coverage::KeyCoverage;

/// An executed transaction. Its outcome is taken from the response, or from the log if the client didn't receive a
/// successful response.
struct ExecutedTxn<'a> {
    call: &'a KeyCall,
    /// The revision after the call.
    revision: i64,
    /// True if all comparisons held.
    succeeded: bool,
}

/// A transaction in the log.
#[derive(Clone, Copy)]
struct LoggedTxn {
    position: Position,
    /// `Ok(true)` if all comparisons held, `Ok(false)` if any failed, or an error if the transaction was rejected.
    result: Result<bool, KeyRejection>,
}

/// Runs checkers K1 to K8, and returns the coverage counts for key-value calls.
pub(super) fn check(input: &CheckInput<'_>, findings: &mut Findings<'_>) -> KeyCoverage {
    let mut unmatched = logged_transactions(input, findings);
    let mut executed = Vec::new();
    for call in &input.history.key_calls {
        let logged = call.txn.without_reads().and_then(|txn| unmatched.remove(&txn));
        check_response(input, call, logged, findings);
        check_order(input, call, logged, findings);
        let outcome = match (&call.answer, logged) {
            (KeyCallResult::Done { revision, reply }, _) => Some((*revision, reply.succeeded)),
            (_, Some(LoggedTxn { position, result })) => {
                result.ok().map(|held| (input.replay.revision_at(position), held))
            }
            (_, None) => None,
        };
        executed.extend(outcome.map(|(revision, succeeded)| ExecutedTxn {
            call,
            revision,
            succeeded,
        }));
    }
    if !input.history.truncated {
        for logged in unmatched.values() {
            let description = Description::new("the log contains a transaction that no client sent");
            findings.add_violation("K1", description.event(input.replay, logged.position));
        }
    }
    // Sort by revision. Within a revision, writes sort before reads.
    executed.sort_by_key(|it| (it.revision, it.call.txn.without_reads().is_none()));
    watches::check(input, findings);
    locks::check(input, &executed, findings);
    queues::check(input, &executed, findings);
    KeyCoverage::measure(input, &executed)
}

/// Returns the transactions in the log, keyed by their contents. Reports duplicates as violations.
fn logged_transactions<'a>(input: &CheckInput<'a>, findings: &mut Findings<'_>) -> BTreeMap<&'a Txn, LoggedTxn> {
    let mut transactions = BTreeMap::new();
    for (position, event) in (1..).zip(&input.replay.events) {
        let EventKind::Txn { txn, result } = &event.kind else {
            continue;
        };
        let result = *result;
        let first = transactions.entry(&**txn).or_insert(LoggedTxn { position, result });
        if first.position != position {
            let description = Description::new("a transaction that was sent once is in the log twice");
            let description = description.event(input.replay, first.position);
            findings.add_violation("K1", description.event(input.replay, position));
        }
    }
    transactions
}

/// Checks K1 and K2 for one call.
fn check_response(input: &CheckInput<'_>, call: &KeyCall, logged: Option<LoggedTxn>, findings: &mut Findings<'_>) {
    let is_write = call.txn.without_reads().is_some();
    findings.count_checked("K1", usize::from(is_write));
    findings.count_checked("K2", usize::from(matches!(call.answer, KeyCallResult::Done { .. })));
    let replay = input.replay;
    let (checker, headline) = match (&call.answer, logged) {
        (KeyCallResult::Failed(_), Some(_)) => {
            ("K1", "a write was reported as not applied, but it is in the log".into())
        }
        (KeyCallResult::Done { .. }, None) if is_write => {
            ("K1", "an acknowledged write is missing from the log".into())
        }
        (KeyCallResult::Rejected(reason), _) if logged.is_none_or(|it| it.result != Err(*reason)) => {
            ("K2", "a write was rejected, but not in the log".into())
        }
        (KeyCallResult::Done { revision, .. }, Some(LoggedTxn { position, result }))
            if result.is_err() || *revision != replay.revision_at(position) =>
        {
            ("K2", "the response to a write does not match the log".into())
        }
        (KeyCallResult::Done { revision, reply }, _) => {
            let before = logged.map_or(*revision, |it| replay.revision_at(it.position - 1));
            let expected = replay.keys.reply_at(&call.txn, before, call.with_previous);
            if *reply == expected {
                return;
            }
            ("K2", format!("a response differs from the model's: {expected:?}"))
        }
        _ => return,
    };
    let description = Description::new(headline).key_call(call);
    findings.add_violation(checker, description.event(replay, logged.map_or(0, |it| it.position)));
}

/// Checks that a call took effect after everything that clients had observed when it was sent (K3).
fn check_order(input: &CheckInput<'_>, call: &KeyCall, logged: Option<LoggedTxn>, findings: &mut Findings<'_>) {
    // The highest log position that clients could have observed before the call took effect.
    let preceding = match (&call.answer, logged) {
        (_, Some(logged)) => logged.position - 1,
        (KeyCallResult::Done { revision, .. }, None) => input.replay.last_position_at(*revision),
        (_, None) => return,
    };
    findings.count_checked("K3", 1);
    if let Some((floor, observer)) = input.order.observed_before(call.sent)
        && floor > preceding
    {
        let description = Description::new(format!(
            "a call on keys ran at revision {}, but a later part of the log had been observed before it was sent",
            input.replay.revision_at(preceding)
        ));
        let description = description.key_call(call).event(input.replay, floor);
        findings.add_violation("K3", observer.describe(input.history, description));
    }
}
