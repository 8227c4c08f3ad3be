//! Tests the key checkers by adding one defect at a time to a correct hand-written history.

use super::fixtures::read_fixture;
use crate::{
    check::{CheckOptions, KeyCoverage, RequiredCoverage, check},
    history::{
        History,
        keys::{KeyCallResult, KeyRejection, KeyWatchResponse, Purpose, TxnReply},
    },
};

/// A defect: its description, the checker that must report it, and the mutation to apply to that checker's
/// `NAME.good.jsonl` history.
type Defect = (&'static str, &'static str, fn(&mut History));

const DEFECTS: &[Defect] = &[
    ("an acknowledged write is missing", "K1", |it| it.logs.truncate(2)),
    ("nobody sent a write", "K1", |it| it.key_calls.truncate(1)),
    ("a write is applied twice", "K1", |it| {
        it.logs.push(it.logs[3].clone());
        it.logs[4].index = 4;
    }),
    ("a write reports another revision", "K2", |it| {
        *txn_response_mut(it, 1).0 = 1;
    }),
    ("a write reports the wrong branch", "K2", |it| {
        txn_response_mut(it, 1).1.succeeded = false;
    }),
    ("a previous pair is missing", "K2", |it| {
        it.key_calls[1].with_previous = true;
    }),
    ("an applied write is rejected", "K2", |it| {
        it.key_calls[1].answer = KeyCallResult::Rejected(KeyRejection::LeaseNotFound);
    }),
    ("a write precedes an earlier one in the log", "K3", |it| {
        (it.key_calls[0].sent, it.key_calls[0].ended) = (50_000_000, 60_000_000);
    }),
    ("a change is repeated", "K4", |it| {
        watch_responses_mut(it)[1] = watch_responses_mut(it)[0].clone();
    }),
    ("changes are reordered", "K4", |it| {
        watch_responses_mut(it)[0].changes.reverse();
    }),
    ("a change has no previous pair", "K4", |it| {
        watch_responses_mut(it)[0].changes[1].before = None;
    }),
    ("progress skips changes", "K4", |it| {
        watch_responses_mut(it)[0].changes.clear();
    }),
    ("progress moves backwards", "K4", |it| {
        watch_responses_mut(it)[1].revision = 1;
    }),
    ("a change precedes the start", "K4", |it| {
        it.key_watches[0].start_revision = 2;
    }),
    ("a change is outside the range", "K4", |it| {
        it.key_watches[0].range.start = "b".into();
    }),
    ("two clients use one token", "K5", |it| {
        let (lock, token) = ("lock".into(), 3);
        it.key_calls[1].purpose = Some(Purpose::FencedWrite { lock, token });
    }),
    ("two holders have one token", "K6", |it| it.lock_periods[1].token = 1),
    ("a later holder has a lower token", "K6", |it| {
        it.lock_periods[0].token = 4;
    }),
];

fn txn_response_mut(history: &mut History, call: usize) -> (&mut i64, &mut TxnReply) {
    match &mut history.key_calls[call].answer {
        KeyCallResult::Done { revision, reply } => (revision, reply),
        other => panic!("the call didn't succeed: {other:?}"),
    }
}

fn watch_responses_mut(history: &mut History) -> &mut [KeyWatchResponse] {
    &mut history.key_watches[0].responses
}

#[test]
fn every_defect_is_reported_by_its_checker() {
    for (name, checker, mutate) in DEFECTS {
        let mut history = read_fixture(checker, "good");
        mutate(&mut history);
        let report = check(&history, &CheckOptions::default());
        assert!(report.rejected_by().contains(checker), "{name}: {report}");
    }
}

#[test]
fn revision_that_begins_a_response_may_lack_its_previous_pairs() {
    let mut history = read_fixture("K4", "good");
    let responses = watch_responses_mut(&mut history);
    responses[1].changes = responses[0].changes.split_off(1);
    (responses[0].revision, responses[1].changes[0].before) = (1, None);
    let report = check(&history, &CheckOptions::default());
    assert_eq!(report.violation_count, 0, "{report}");
}

#[test]
fn missing_key_events_fail_the_coverage() {
    let options = CheckOptions {
        coverage: RequiredCoverage {
            keys: true,
            ..RequiredCoverage::default()
        },
        ..CheckOptions::default()
    };
    let report = check(&read_fixture("K5", "good"), &options);
    let counters = report.coverage.keys.counters().filter(|(_, _, count)| *count > 0);
    let seen: Vec<_> = counters.map(|(name, _, count)| (name, count)).collect();
    assert_eq!(seen, [("accepted tokens", 1), ("rejected tokens", 1)]);
    assert_eq!(report.rejected_by(), ["coverage"]);
    assert_eq!(report.violation_count, KeyCoverage::EVENTS.len() - seen.len());
}
