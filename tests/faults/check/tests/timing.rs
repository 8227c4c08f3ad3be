//! Checker tests that need specific timings, faults or fields: late or missing responses, stale views and dropped
//! request fields.

use super::generate::generate;
use crate::{
    check::{CheckOptions, check},
    history::{CallResult, ClientImpact, Fault, History, LeaseHeldPeriod, Reply, Request, RunNanos, Sample, StepKind},
    replay::{LogReplay, ReplayOptions},
};

const ITERATIONS: usize = 600;
const SECOND: RunNanos = 1_000_000_000;
const MILLISECOND: RunNanos = 1_000_000;
const NO_VIOLATIONS: [&str; 0] = [];

fn rejecting_checkers(history: &History) -> Vec<&'static str> {
    let options = CheckOptions {
        min_success_rate: None,
        ..CheckOptions::default()
    };
    check(history, &options).rejected_by()
}

fn is_register(request: &Request) -> bool {
    matches!(request, Request::Register { .. })
}

fn fault(kind: &str, node: &str, from: RunNanos, until: RunNanos) -> Fault {
    Fault {
        kind: kind.into(),
        nodes: vec![node.into()],
        hit_leader: false,
        majority_left: true,
        from,
        until: Some(until),
        client_impact: Default::default(),
        details: String::new(),
    }
}

/// Returns a history in which one call took `elapsed`, along with that call's node and send time.
fn history_with_slow_call(predicate: fn(&Request) -> bool, elapsed: RunNanos) -> (History, String, RunNanos) {
    let mut history = generate(3, ITERATIONS);
    let call = history.calls.iter_mut().find(|call| {
        let unknown = matches!(call.answer, CallResult::Unknown { .. });
        unknown && call.node.is_some() && predicate(&call.request)
    });
    let call = call.unwrap();
    call.ended = call.sent + elapsed;
    let (node, sent) = (call.node.clone().unwrap(), call.sent);
    (history, node, sent)
}

#[test]
fn slow_response_from_reachable_node_is_reported() {
    let (mut history, node, sent) = history_with_slow_call(is_register, 7 * SECOND);
    assert_eq!(rejecting_checkers(&history), ["A2"]);
    // A node that is partitioned from its peers must still respond. A node that is dead or that clients can't reach is
    // exempt.
    history.faults = vec![fault("partition", &node, sent, sent + 8 * SECOND)];
    assert_eq!(rejecting_checkers(&history), ["A2"]);
    history.faults[0].client_impact = ClientImpact::Isolated;
    assert_eq!(rejecting_checkers(&history), NO_VIOLATIONS);
    history.faults = vec![fault("kill", &node, sent, sent + 8 * SECOND)];
    assert_eq!(rejecting_checkers(&history), NO_VIOLATIONS);
    assert_eq!(
        rejecting_checkers(&history_with_slow_call(is_register, 5 * SECOND).0),
        NO_VIOLATIONS
    );
}

#[test]
fn renewals_have_a_shorter_time_limit() {
    let renewal = |request: &Request| matches!(request, Request::Renew { .. });
    assert_eq!(
        rejecting_checkers(&history_with_slow_call(renewal, 5 * SECOND).0),
        ["A2"]
    );
}

#[test]
fn dropped_request_field_is_reported() {
    let mut history = generate(4, ITERATIONS);
    let is_first_attempt = |call: &&mut crate::history::Call| {
        is_register(&call.request) && call.attempt == 0 && matches!(call.answer, CallResult::Done { .. })
    };
    history.calls.iter_mut().find(is_first_attempt).unwrap().request_digest = 7;
    assert_eq!(rejecting_checkers(&history), ["I2"]);
}

#[test]
fn lease_reported_as_held_after_ttl_is_a_violation() {
    let mut history = generate(5, ITERATIONS);
    let end = history.calls.iter().map(|call| call.ended).max().unwrap();
    let replay = LogReplay::new(&history, ReplayOptions::default());
    let (lease, _) = replay.leases.iter().find(|(_, lease)| lease.end.is_none()).unwrap();
    let held = |until| LeaseHeldPeriod {
        client: 1,
        key: "default/web/1".into(),
        incarnation: 1,
        lease,
        ttl_ms: 1_000,
        from: 0,
        until,
    };
    history.held_periods = vec![held(end + 3_600 * SECOND)];
    assert_eq!(rejecting_checkers(&history), ["L6"]);
}

#[test]
fn invalid_revision_is_reported_without_panic() {
    for invalid_revision in [-1, i64::MIN, i64::MAX] {
        let mut history = generate(6, ITERATIONS);
        let list = history.calls.iter_mut().rev().find(|call| {
            matches!(call.request, Request::List { stale: false, .. }) && matches!(call.answer, CallResult::Done { .. })
        });
        if let CallResult::Done {
            revision,
            reply: Reply::Read { .. },
            ..
        } = &mut list.unwrap().answer
        {
            *revision = invalid_revision;
        }
        let stream = history.watches.iter_mut().rev().find(|stream| !stream.steps.is_empty());
        stream.unwrap().steps.last_mut().unwrap().revision = invalid_revision;
        assert!(!rejecting_checkers(&history).is_empty(), "{invalid_revision}");
    }
}

/// Returns a history with an idle watch whose node is partitioned after the last call. The watch ends `ends_after`
/// nanoseconds into the partition.
fn history_with_partitioned_watch(max_age: RunNanos, ends_after: RunNanos) -> History {
    let mut history = generate(7, ITERATIONS);
    let end = history.calls.iter().map(|call| call.ended).max().unwrap();
    let mut stream = history
        .watches
        .iter()
        .find(|stream| !stream.steps.is_empty())
        .unwrap()
        .clone();
    stream.id += 1_000_000;
    stream.watcher += 1_000_000;
    stream.steps.truncate(1);
    stream.max_age_ns = Some(max_age);
    stream.ended = Some(crate::history::StreamEnd {
        at: end + ends_after,
        reason: "NO_QUORUM".into(),
    });
    let node = stream.node.clone().unwrap();
    history.faults = vec![fault("partition", &node, end, end + 9 * SECOND)];
    history.watches.push(stream);
    history
}

#[test]
fn watch_on_isolated_node_must_end_in_time() {
    assert_eq!(
        rejecting_checkers(&history_with_partitioned_watch(2 * SECOND, 3 * SECOND)),
        NO_VIOLATIONS
    );
    assert_eq!(
        rejecting_checkers(&history_with_partitioned_watch(2 * SECOND, 12 * SECOND)),
        ["W11"]
    );
    let mut slow = history_with_partitioned_watch(2 * SECOND, 12 * SECOND);
    slow.watches.last_mut().unwrap().slow = true;
    assert_eq!(rejecting_checkers(&slow), NO_VIOLATIONS);
}

#[test]
fn view_older_than_max_age_is_reported() {
    let mut history = history_with_partitioned_watch(2 * SECOND, 3 * SECOND);
    let stream = history.watches.last_mut().unwrap();
    stream.steps[0].age_ns = Some(9 * SECOND);
    assert_eq!(rejecting_checkers(&history), NO_VIOLATIONS);
    let stream = history.watches.last_mut().unwrap();
    let mut progress = stream.steps[0].clone();
    (progress.at, progress.kind) = (progress.at + 2 * SECOND, StepKind::Progress);
    progress.changes.clear();
    stream.steps.push(progress);
    assert_eq!(rejecting_checkers(&history), ["W11"]);
}

/// Returns a status sample of `n1`. Its revision and applied index are far beyond the end of the log, so the node never
/// appears to lag, and only the monotonicity check (R1) can fail.
fn sample(sent: RunNanos, restart_count: u32, revision_offset: i64) -> Sample {
    Sample {
        node: "n1".into(),
        sent,
        ended: sent + MILLISECOND,
        term: 1,
        leader: String::new(),
        revision: 1_000_000 + revision_offset,
        log_index: 1_000_000,
        applied_index: 1_000_000,
        restart_count,
    }
}

#[test]
fn kill_may_only_lose_recently_applied_entries() {
    let mut history = generate(8, ITERATIONS);
    let end = history.calls.iter().map(|call| call.ended).max().unwrap();
    for (kind, before, restart_offset, expected) in [
        ("kill", 40 * MILLISECOND, 1, &NO_VIOLATIONS[..]),
        ("kill", 60 * MILLISECOND, 1, &["R1"]),
        ("kill", 60 * MILLISECOND, 2, &NO_VIOLATIONS),
        ("power_cut", 60 * MILLISECOND, 1, &NO_VIOLATIONS),
    ] {
        let last = end + SECOND;
        history.samples = vec![
            sample(end, 0, 1),
            sample(last, 0, 2),
            sample(end + 4 * SECOND, 1, restart_offset),
        ];
        history.faults = vec![fault(kind, "n1", last + MILLISECOND + before, end + 3 * SECOND)];
        assert_eq!(
            rejecting_checkers(&history),
            expected,
            "{kind} after {before} ns, restarted at revision offset {restart_offset}"
        );
    }
}

#[test]
fn revision_regression_after_second_kill_is_reported() {
    let mut history = generate(8, ITERATIONS);
    let end = history.calls.iter().map(|call| call.ended).max().unwrap();
    let fault = |kind, from, until| fault(kind, "n1", end + from * MILLISECOND, end + until * MILLISECOND);
    history.faults = vec![
        fault("kill", 1_000, 1_100),
        fault("kill_recovery", 1_100, 1_300),
        fault("kill", 2_100, 2_200),
        fault("kill_recovery", 2_200, 2_400),
    ];
    for (restart_offset, expected) in [(2, &NO_VIOLATIONS[..]), (1, &["R1"])] {
        history.samples = vec![
            sample(end, 0, 1),
            sample(end + 1_200 * MILLISECOND, 1, 1),
            sample(end + 1_900 * MILLISECOND, 1, 2),
            sample(end + 2_300 * MILLISECOND, 2, restart_offset),
        ];
        assert_eq!(
            rejecting_checkers(&history),
            expected,
            "restarted at revision offset {restart_offset}"
        );
    }
}

/// A history in which a Register with a 1 s TTL succeeds on a retry at 0.9 s, and a list at 1.5 s lacks the instance.
const RETRIED_REGISTER_HISTORY: &str = r#"
{"run":{"harness":"test","seed":1,"nodes":3,"replay":"none"}}
{"call":{"id":1,"client":1,"sent":0,"ended":100000000,"request":{"register":{"key":"default/web/a","incarnation":1,"hold":{"own":{"ttl_ms":1000}},"mark":"a1"}},"answer":{"unknown":{"reason":"DEADLINE"}},"node":"n1","request_id":"r1"}}
{"call":{"id":1,"client":1,"sent":900000000,"ended":910000000,"request":{"register":{"key":"default/web/a","incarnation":1,"hold":{"own":{"ttl_ms":1000}},"mark":"a1"}},"answer":{"done":{"revision":1,"reply":{"record":{"key":"default/web/a","incarnation":1,"mark":"a1","create_revision":1,"mod_revision":1,"lease":1}}}},"node":"n1","attempt":1,"request_id":"r1"}}
{"call":{"id":2,"client":1,"sent":1400000000,"ended":1500000000,"request":{"list":{"selector":{"services":["web"],"serving":true}}},"answer":{"done":{"revision":2,"reply":{"read":{"records":[]}}}},"node":"n1"}}
{"log":{"node":"n1","index":0,"term":1,"payload":{"membership":{}}}}
{"log":{"node":"n1","index":1,"term":1,"payload":"blank"}}
{"log":{"node":"n1","index":2,"term":1,"payload":{"entry":{"stamp_ns":5000000,"commands":[{"register":{"key":"default/web/a","incarnation":1,"hold":{"own":{"ttl_ms":1000}},"mark":"a1"}}],"request_ids":["r1"]}}}}
{"log":{"node":"n1","index":3,"term":1,"payload":{"entry":{"stamp_ns":905000000,"commands":[{"register":{"key":"default/web/a","incarnation":1,"hold":{"own":{"ttl_ms":1000}},"mark":"a1"}}],"request_ids":["r1"]}}}}
{"log":{"node":"n1","index":4,"term":1,"payload":{"entry":{"stamp_ns":1910000000}}}}
"#;

#[test]
fn ttl_starts_at_the_acknowledged_retry() {
    let lines = RETRIED_REGISTER_HISTORY.lines().filter(|line| !line.is_empty());
    let mut history = History::from_events(lines.map(|line| serde_json::from_str(line).unwrap())).unwrap();
    assert_eq!(rejecting_checkers(&history), ["L1"]);
    let list = history.calls.last_mut().unwrap();
    (list.sent, list.ended) = (1_900 * MILLISECOND, 1_910 * MILLISECOND);
    assert_eq!(rejecting_checkers(&history), NO_VIOLATIONS);
}
