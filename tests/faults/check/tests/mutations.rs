//! Tests that the checkers accept generated histories, and reject them once they are mutated to violate an invariant.

use rand::{Rng, SeedableRng, rngs::StdRng};

use super::generate::generate;
use crate::{
    check::{CheckOptions, check},
    history::{Call, CallResult, Entry, History, NodeLogEntry, Payload, RenewOutcome, Reply, Request, Row, StepKind},
    replay::{EventKind, LogReplay, ReplayOptions},
};

const SEED_COUNT: u64 = 40;
const ITERATIONS: usize = 600;

/// A way to corrupt a history. `apply` returns false if it found nothing to mutate. If it returns true, one of the
/// checkers in `caught_by` must reject the history.
struct Mutation {
    name: &'static str,
    caught_by: &'static [&'static str],
    apply: fn(&mut History, &mut StdRng) -> bool,
    /// True if the mutation may be invisible to all clients, and thus undetectable.
    may_go_undetected: bool,
}

const MUTATIONS: &[Mutation] = &[
    Mutation {
        name: "a change is dropped",
        caught_by: &["W4", "W6", "W7"],
        apply: drop_change,
        may_go_undetected: false,
    },
    Mutation {
        name: "a change is delivered twice",
        caught_by: &["W2", "W3"],
        apply: duplicate_change,
        may_go_undetected: false,
    },
    Mutation {
        name: "two steps are swapped",
        caught_by: &["W2", "W7", "W6", "W12"],
        apply: swap_adjacent_watch_steps,
        may_go_undetected: false,
    },
    Mutation {
        name: "a change has the wrong incarnation",
        caught_by: &["W13"],
        apply: change_incarnation,
        may_go_undetected: false,
    },
    Mutation {
        name: "a list is missing a record",
        caught_by: &["I4a", "I6"],
        apply: drop_list_record,
        may_go_undetected: false,
    },
    Mutation {
        name: "an overview counts one instance too many",
        caught_by: &["I4a", "I6"],
        apply: |history, rng| {
            mutate_overview_row(history, rng, |row| match row {
                Row::Lease { instances, .. }
                | Row::Namespace { instances, .. }
                | Row::Service {
                    by_status: [_, instances, ..],
                    ..
                } => {
                    *instances += 1;
                    true
                }
                Row::Instance(_) => false,
            })
        },
        may_go_undetected: false,
    },
    Mutation {
        name: "a lease has more time left than its TTL",
        caught_by: &["I4a", "I6"],
        apply: |history, rng| {
            mutate_overview_row(history, rng, |row| match row {
                Row::Lease {
                    ttl_ms, remaining_ns, ..
                } => {
                    *remaining_ns = *ttl_ms * 1_000_000 + 1;
                    true
                }
                _ => false,
            })
        },
        may_go_undetected: false,
    },
    Mutation {
        name: "a lease has almost no time left",
        caught_by: &["I4a", "I6"],
        apply: |history, rng| {
            mutate_overview_row(history, rng, |row| match row {
                // Pick a lease with most of its TTL left, so that the mutated value of 1 ns is unlikely to be valid at
                // this revision.
                Row::Lease { remaining_ns, .. } if *remaining_ns > 900_000_000 => {
                    *remaining_ns = 1;
                    true
                }
                _ => false,
            })
        },
        may_go_undetected: true,
    },
    Mutation {
        name: "an overview is missing its last row",
        caught_by: &["I4a", "I6"],
        apply: |history, rng| mutate_overview_rows(history, rng, |rows| rows.pop().is_some()),
        may_go_undetected: false,
    },
    Mutation {
        name: "a linearizable list is outdated",
        caught_by: &["I4b", "I5"],
        apply: make_list_stale,
        may_go_undetected: false,
    },
    Mutation {
        name: "an acknowledged write is not in the log",
        caught_by: &["D1"],
        apply: lose_write,
        may_go_undetected: false,
    },
    Mutation {
        name: "a write that definitely failed is in the log",
        caught_by: &["I2"],
        apply: report_applied_as_failed,
        may_go_undetected: false,
    },
    Mutation {
        name: "the log contains a write that no client sent",
        caught_by: &["I2"],
        apply: add_phantom_write,
        may_go_undetected: false,
    },
    Mutation {
        name: "an attempt is applied after its deadline",
        caught_by: &["I7"],
        apply: append_late_attempt,
        may_go_undetected: false,
    },
    Mutation {
        name: "the response to a write has the wrong revision",
        caught_by: &["I2", "I3", "I4c", "I6", "R1", "W9"],
        apply: decrement_register_revision,
        may_go_undetected: false,
    },
    Mutation {
        name: "an acknowledged renewal is not in the log",
        caught_by: &["L3"],
        apply: fake_renewal,
        may_go_undetected: false,
    },
    Mutation {
        name: "two nodes committed different entries",
        caught_by: &["I1"],
        apply: make_logs_diverge,
        may_go_undetected: false,
    },
    Mutation {
        name: "a log entry is missing on all nodes",
        caught_by: &["I1"],
        apply: drop_log_entry,
        may_go_undetected: false,
    },
    Mutation {
        name: "the age of a stale read is too low",
        caught_by: &["I6"],
        apply: understate_age,
        may_go_undetected: false,
    },
    Mutation {
        name: "the effect of a write is observed before the write is sent",
        caught_by: &["W9", "I4c", "I3", "I6", "R1"],
        apply: move_write_after_its_effect,
        may_go_undetected: false,
    },
    Mutation {
        name: "lease time jumps ahead",
        caught_by: &["L1", "L3", "I2", "I4a", "W10", "D1", "I6"],
        apply: jump_lease_time,
        may_go_undetected: true,
    },
];

/// Returns options without a minimum success rate, because generated histories contain many failed calls.
fn options() -> CheckOptions {
    CheckOptions {
        min_success_rate: None,
        ..CheckOptions::default()
    }
}

/// Returns options with a short timeout for the linearizability search. The search can be slow on a non-linearizable
/// history, and a timeout is reported as a violation anyway.
fn short_search_options() -> CheckOptions {
    CheckOptions {
        linearizability_timeout: std::time::Duration::from_millis(300),
        ..options()
    }
}

#[test]
fn correct_histories_are_accepted() {
    let (mut calls, mut changes, mut expiries) = (0, 0, 0);
    for seed in 0..SEED_COUNT {
        let report = check(&generate(seed, ITERATIONS), &options());
        assert!(report.is_clean(), "seed {seed}: {report}");
        calls += report.coverage.completed_calls;
        changes += report.coverage.changes;
        expiries += report.coverage.expiries;
    }
    assert!(
        calls > 3_000 && changes > 1_000 && expiries > 100,
        "too little activity: {calls} calls, {changes} changes, {expiries} expiries"
    );
}

#[test]
#[ignore = "full tier: checks many histories for each mutation"]
fn mutated_histories_are_rejected() {
    for mutation in MUTATIONS {
        let (mut mutated, mut undetected) = (0, 0);
        for seed in 0..SEED_COUNT {
            let mut history = generate(seed, ITERATIONS);
            let mut rng = StdRng::seed_from_u64(seed);
            if !(mutation.apply)(&mut history, &mut rng) {
                continue;
            }
            mutated += 1;
            let report = check(&history, &short_search_options());
            let rejected_by = report.rejected_by();
            // Some mutations are invisible to clients, e.g. the early expiry of a lease that nobody read or renewed.
            if mutation.may_go_undetected && rejected_by.is_empty() {
                undetected += 1;
                continue;
            }
            let is_caught = rejected_by.iter().any(|name| mutation.caught_by.contains(name));
            assert!(is_caught, "{}, seed {seed}: {rejected_by:?}\n{report}", mutation.name);
        }
        assert!(
            undetected * 4 <= mutated,
            "{}: {undetected} of {mutated} mutated histories were accepted",
            mutation.name
        );
        assert!(
            mutated > SEED_COUNT / 4,
            "{}: only {mutated} of {SEED_COUNT} histories could be mutated",
            mutation.name
        );
    }
}

#[test]
fn naive_model_adds_note_when_step_limit_is_reached() {
    let history = generate(1, ITERATIONS);
    let unlimited = LogReplay::new(&history, ReplayOptions::default());
    let limited = LogReplay::new(&history, ReplayOptions { max_naive_steps: 1_000 });
    assert!(unlimited.notes.is_empty() && limited.notes[0].contains("reached its step limit"));
    assert_eq!(unlimited.events.len(), limited.events.len());
}

#[test]
fn history_without_log_is_rejected() {
    let mut history = generate(1, ITERATIONS);
    history.logs.clear();
    let report = check(&history, &options());
    assert_eq!((report.rejected_by(), report.violation_count), (vec!["I1"], 1));
}

/// Run this test with `cargo test --workspace --lib -- --ignored large_history`.
#[test]
#[ignore = "takes a minute; measures the cost of checking"]
fn large_history_is_checked_within_a_minute() {
    let history = generate(1, 1_000_000);
    let changes: usize = history
        .watches
        .iter()
        .flat_map(|it| &it.steps)
        .map(|step| step.changes.len())
        .sum();
    let start = std::time::Instant::now();
    let report = check(&history, &options());
    assert!(report.is_clean(), "{report}");
    let elapsed = start.elapsed();
    assert!(
        elapsed.as_secs() < 60,
        "{} calls and {changes} changes took {elapsed:?}",
        history.calls.len()
    );
}

/// Returns a random element that meets a condition.
fn pick_random<'a, T>(items: &'a mut [T], rng: &mut StdRng, predicate: impl Fn(&T) -> bool) -> Option<&'a mut T> {
    let candidates: Vec<usize> = (0..items.len()).filter(|at| predicate(&items[*at])).collect();
    let at = *candidates.get(rng.random_range(0..candidates.len().max(1)))?;
    items.get_mut(at)
}

fn drop_change(history: &mut History, rng: &mut StdRng) -> bool {
    let changes = |kind: StepKind, count: usize| kind == StepKind::Changes && count > 0;
    let Some(stream) = pick_random(&mut history.watches, rng, |it| {
        it.steps.iter().any(|step| changes(step.kind, step.changes.len()))
    }) else {
        return false;
    };
    let step = pick_random(&mut stream.steps, rng, |step| changes(step.kind, step.changes.len())).unwrap();
    let at = rng.random_range(0..step.changes.len());
    step.changes.remove(at);
    true
}

fn duplicate_change(history: &mut History, rng: &mut StdRng) -> bool {
    for stream in &mut history.watches {
        let steps = &mut stream.steps;
        let pair = (1..steps.len()).find(|at| {
            let (previous, next) = (&steps[at - 1], &steps[*at]);
            next.revision > previous.revision
                && next.kind == StepKind::Changes
                && previous.changes.iter().any(is_ordinary_put)
        });
        if let Some(at) = pair {
            let duplicates: Vec<_> = steps[at - 1]
                .changes
                .iter()
                .filter(|it| is_ordinary_put(it))
                .cloned()
                .collect();
            steps[at]
                .changes
                .insert(0, duplicates[rng.random_range(0..duplicates.len())].clone());
            return true;
        }
    }
    false
}

/// Returns true if a change is an ordinary put, rather than part of the diff sent after a snapshot install.
fn is_ordinary_put(change: &crate::history::Change) -> bool {
    change
        .put
        .as_ref()
        .is_some_and(|record| record.mod_revision == change.revision)
}

fn swap_adjacent_watch_steps(history: &mut History, _rng: &mut StdRng) -> bool {
    for stream in &mut history.watches {
        let steps = &mut stream.steps;
        let at = (1..steps.len()).find(|at| {
            let (previous, next) = (&steps[at - 1], &steps[*at]);
            previous.kind == StepKind::Changes && next.kind == StepKind::Changes && previous.revision < next.revision
        });
        if let Some(at) = at {
            let (earlier, later) = (steps[at - 1].at, steps[at].at);
            steps.swap(at - 1, at);
            (steps[at - 1].at, steps[at].at) = (earlier.max(later), later);
            return true;
        }
    }
    false
}

fn change_incarnation(history: &mut History, rng: &mut StdRng) -> bool {
    let puts =
        |step: &crate::history::Step| step.kind == StepKind::Changes && step.changes.iter().any(|it| it.put.is_some());
    let Some(stream) = pick_random(&mut history.watches, rng, |it| it.steps.iter().any(puts)) else {
        return false;
    };
    let step = pick_random(&mut stream.steps, rng, puts).unwrap();
    let change = pick_random(&mut step.changes, rng, |it| it.put.is_some()).unwrap();
    change.put.as_mut().unwrap().incarnation += 1;
    true
}

fn read_result_mut(call: &mut Call) -> Option<(&mut i64, &mut Vec<crate::history::Record>)> {
    match &mut call.answer {
        CallResult::Done {
            revision,
            reply: Reply::Read { records, .. },
            ..
        } => Some((revision, records)),
        _ => None,
    }
}

fn is_successful_list(call: &Call) -> bool {
    matches!(call.request, Request::List { .. }) && matches!(call.answer, CallResult::Done { .. })
}

fn drop_list_record(history: &mut History, rng: &mut StdRng) -> bool {
    let full = |call: &Call| {
        is_successful_list(call) && read_result_mut(&mut call.clone()).is_some_and(|(_, it)| !it.is_empty())
    };
    let Some(call) = pick_random(&mut history.calls, rng, full) else {
        return false;
    };
    read_result_mut(call).unwrap().1.remove(0);
    true
}

/// Applies `change` to the rows of a random response that lists leases, services or namespaces. Returns false if there
/// is no suitable response.
fn mutate_overview_rows(history: &mut History, rng: &mut StdRng, change: impl Fn(&mut Vec<Row>) -> bool) -> bool {
    let rows = |call: &mut Call| match &mut call.answer {
        CallResult::Done {
            reply: Reply::Read { rows, .. },
            ..
        } => change(rows),
        _ => false,
    };
    pick_random(&mut history.calls, rng, |call| rows(&mut call.clone())).is_some_and(rows)
}

fn mutate_overview_row(history: &mut History, rng: &mut StdRng, change: fn(&mut Row) -> bool) -> bool {
    mutate_overview_rows(history, rng, |rows| rows.iter_mut().any(change))
}

/// Replaces the response to the last linearizable list with a much earlier response.
fn make_list_stale(history: &mut History, _rng: &mut StdRng) -> bool {
    let all = |call: &Call| {
        matches!(&call.request, Request::List { selector, stale: false, .. } if selector.services.is_empty())
            && matches!(call.answer, CallResult::Done { .. })
    };
    let first = history.calls.iter().position(all);
    let last = history.calls.iter().rposition(all);
    let (Some(first), Some(last)) = (first, last) else {
        return false;
    };
    let (previous, other) = (history.calls[first].clone(), &mut history.calls[last]);
    let changed = previous.answer != other.answer && previous.ended + 500_000_000 < other.sent;
    (other.request, other.answer) = (previous.request, previous.answer);
    changed
}

fn is_successful_register(call: &Call) -> bool {
    matches!(call.request, Request::Register { .. }) && matches!(call.answer, CallResult::Done { .. })
}

/// Simulates the loss of the Register call whose unique tag (mark) equals `lost`. Alters the mark in each matching
/// logged command and clears the request ids of its log entry, so that the command no longer matches the call.
fn simulate_lost_register(history: &mut History, lost: &str) {
    for record in &mut history.logs {
        if let Payload::Entry(Entry {
            commands, request_ids, ..
        }) = &mut record.payload
        {
            for command in commands {
                if let Request::Register { mark, .. } = command
                    && mark == lost
                {
                    *mark = format!("not-{lost}");
                    request_ids.clear();
                }
            }
        }
    }
}

fn lose_write(history: &mut History, rng: &mut StdRng) -> bool {
    let Some(call) = pick_random(&mut history.calls, rng, is_successful_register) else {
        return false;
    };
    let Request::Register { mark, .. } = call.request.clone() else {
        return false;
    };
    simulate_lost_register(history, &mark);
    true
}

fn report_applied_as_failed(history: &mut History, rng: &mut StdRng) -> bool {
    let Some(call) = pick_random(&mut history.calls, rng, is_successful_register) else {
        return false;
    };
    call.answer = CallResult::Failed {
        reason: "NO_LEADER".into(),
    };
    true
}

fn add_phantom_write(history: &mut History, rng: &mut StdRng) -> bool {
    let single = |call: &Call| is_successful_register(call) && call.attempt == 0;
    let Some(id) = pick_random(&mut history.calls, rng, single).map(|call| call.id) else {
        return false;
    };
    history.calls.retain(|call| call.id != id);
    true
}

/// Takes a write that its client gave up on, and appends it to the end of the log, long after its deadline.
fn append_late_attempt(history: &mut History, _rng: &mut StdRng) -> bool {
    let end = history.calls.iter().map(|call| call.sent).max().unwrap();
    let given_up = |call: &&Call| {
        let writes = !call.request.is_read() && !matches!(call.request, Request::Renew { .. });
        writes && matches!(call.answer, CallResult::Unknown { .. }) && call.sent + 3_000_000_000 < end
    };
    let Some(late) = history.calls.iter().find(given_up).cloned() else {
        return false;
    };
    for attempt in history.calls.iter_mut().filter(|call| call.id == late.id) {
        attempt.deadline_ns = 1_000_000_000;
    }
    let last = history.logs.last().unwrap().index;
    let payload = Payload::Entry(Entry {
        commands: vec![late.request],
        request_ids: late.request_id.into_iter().collect(),
        ..Entry::default()
    });
    for node in ["n1", "n2", "n3"] {
        history.logs.push(NodeLogEntry {
            node: node.into(),
            index: last + 1,
            term: 1_000,
            payload: payload.clone(),
        });
    }
    true
}

fn decrement_register_revision(history: &mut History, rng: &mut StdRng) -> bool {
    let Some(call) = pick_random(&mut history.calls, rng, is_successful_register) else {
        return false;
    };
    if let CallResult::Done { revision, .. } = &mut call.answer {
        *revision -= 1;
    }
    true
}

fn fake_renewal(history: &mut History, rng: &mut StdRng) -> bool {
    let refused = |call: &Call| match &call.answer {
        CallResult::Done {
            reply: Reply::Renewed(results),
            ..
        } => results.iter().any(|result| result.outcome == RenewOutcome::NotFound),
        _ => false,
    };
    let Some(call) = pick_random(&mut history.calls, rng, refused) else {
        return false;
    };
    if let CallResult::Done {
        reply: Reply::Renewed(results),
        ..
    } = &mut call.answer
    {
        results
            .iter_mut()
            .for_each(|result| result.outcome = RenewOutcome::Renewed);
    }
    true
}

fn make_logs_diverge(history: &mut History, rng: &mut StdRng) -> bool {
    let Some(record) = pick_random(&mut history.logs, rng, |it| it.node == "n2") else {
        return false;
    };
    record.term += 1;
    true
}

fn drop_log_entry(history: &mut History, rng: &mut StdRng) -> bool {
    let at = rng.random_range(2..history.logs.last().unwrap().index);
    history.logs.retain(|record: &NodeLogEntry| record.index != at);
    true
}

fn understate_age(history: &mut History, _rng: &mut StdRng) -> bool {
    let last = history.calls.iter().map(|call| call.ended).max().unwrap();
    let stale = |call: &&mut Call| {
        let stale = matches!(call.request, Request::List { stale: true, .. });
        stale && matches!(call.answer, CallResult::Done { .. }) && call.sent < last / 2
    };
    let Some(call) = history.calls.iter_mut().find(stale) else {
        return false;
    };
    (call.sent, call.ended) = (last, last);
    true
}

/// Moves an acknowledged write to the very end of the run, after its effect was observed.
fn move_write_after_its_effect(history: &mut History, _rng: &mut StdRng) -> bool {
    let last = history.calls.iter().map(|call| call.ended).max().unwrap();
    let moved = |call: &&mut Call| is_successful_register(call) && call.attempt == 0 && call.ended < last / 2;
    let Some(call) = history.calls.iter_mut().find(moved) else {
        return false;
    };
    (call.sent, call.ended) = (last + 1, last + 2);
    true
}

/// Adds 1.5 s to the timestamps that drive lease expiry, in the second half of the log. Returns true if any lease
/// expires at a different log index as a result.
fn jump_lease_time(history: &mut History, _rng: &mut StdRng) -> bool {
    let ends = |history: &History| -> Vec<(u64, i64)> {
        let events = LogReplay::new(history, ReplayOptions::default()).events;
        let ends = events.iter().filter_map(|event| match event.kind {
            EventKind::Expired(lease) => Some((event.index, lease)),
            _ => None,
        });
        ends.collect()
    };
    let before = ends(history);
    let middle = history.logs.last().unwrap().index / 2;
    for record in history.logs.iter_mut().filter(|record| record.index > middle) {
        if let Payload::Entry(entry) = &mut record.payload {
            entry.stamp_ns += 1_500_000_000;
        }
    }
    before != ends(history)
}
