//! Checker tests that need specific timings, faults or fields: late or missing responses, stale views and dropped
//! request fields.

use super::generate::generate;
use crate::{
    check::{CheckOptions, check},
    history::{Answer, ClientImpact, Fault, HeldPeriod, History, Reply, Request, RunNanos, Sample, StepKind},
    replay::{LogReplay, ReplayOptions},
};

const TURNS: usize = 600;
const S: RunNanos = 1_000_000_000;
const MS: RunNanos = 1_000_000;
const NONE: [&str; 0] = [];

fn rejecting_checkers(history: &History) -> Vec<&'static str> {
    let options = CheckOptions {
        success_min: None,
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
fn slow_call(predicate: fn(&Request) -> bool, elapsed: RunNanos) -> (History, String, RunNanos) {
    let mut history = generate(3, TURNS);
    let call = history.calls.iter_mut().find(|call| {
        let unknown = matches!(call.answer, Answer::Unknown { .. });
        unknown && call.node.is_some() && predicate(&call.request)
    });
    let call = call.unwrap();
    call.ended = call.sent + elapsed;
    let (node, sent) = (call.node.clone().unwrap(), call.sent);
    (history, node, sent)
}

#[test]
fn slow_response_of_reachable_node_is_reported() {
    let (mut history, node, sent) = slow_call(is_register, 7 * S);
    assert_eq!(rejecting_checkers(&history), ["A2"]);
    // A partitioned node must still respond. A node that is unreachable or dead is exempt.
    history.faults = vec![fault("partition", &node, sent, sent + 8 * S)];
    assert_eq!(rejecting_checkers(&history), ["A2"]);
    history.faults[0].client_impact = ClientImpact::Isolated;
    assert_eq!(rejecting_checkers(&history), NONE);
    history.faults = vec![fault("kill", &node, sent, sent + 8 * S)];
    assert_eq!(rejecting_checkers(&history), NONE);
    assert_eq!(rejecting_checkers(&slow_call(is_register, 5 * S).0), NONE);
}

#[test]
fn renewals_have_a_shorter_time_limit() {
    let renewal = |request: &Request| matches!(request, Request::Renew { .. });
    assert_eq!(rejecting_checkers(&slow_call(renewal, 5 * S).0), ["A2"]);
}

#[test]
fn dropped_request_field_is_reported() {
    let mut history = generate(4, TURNS);
    let is_first_attempt = |call: &&mut crate::history::Call| {
        is_register(&call.request) && call.attempt == 0 && matches!(call.answer, Answer::Done { .. })
    };
    history.calls.iter_mut().find(is_first_attempt).unwrap().request_digest = 7;
    assert_eq!(rejecting_checkers(&history), ["I2"]);
}

#[test]
fn lease_held_without_renewals_is_reported() {
    let mut history = generate(5, TURNS);
    let end = history.calls.iter().map(|call| call.ended).max().unwrap();
    let replay = LogReplay::of(&history, ReplayOptions::default());
    let (lease, _) = replay.leases.iter().find(|(_, lease)| lease.end.is_none()).unwrap();
    let held = |until| HeldPeriod {
        client: 1,
        key: "default/web/1".into(),
        incarnation: 1,
        lease,
        ttl_ms: 1_000,
        from: 0,
        until,
    };
    history.held = vec![held(end + 3_600 * S)];
    assert_eq!(rejecting_checkers(&history), ["L6"]);
}

#[test]
fn invalid_revision_is_reported_without_panic() {
    for invalid_revision in [-1, i64::MIN, i64::MAX] {
        let mut history = generate(6, TURNS);
        let list = history.calls.iter_mut().rev().find(|call| {
            matches!(call.request, Request::List { stale: false, .. }) && matches!(call.answer, Answer::Done { .. })
        });
        if let Answer::Done {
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
fn quiet_watch(max_age: RunNanos, ends_after: RunNanos) -> History {
    let mut history = generate(7, TURNS);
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
    stream.ended = Some(crate::history::Ended {
        at: end + ends_after,
        reason: "NO_QUORUM".into(),
    });
    let node = stream.node.clone().unwrap();
    history.faults = vec![fault("partition", &node, end, end + 9 * S)];
    history.watches.push(stream);
    history
}

#[test]
fn watch_on_isolated_node_must_end_in_time() {
    assert_eq!(rejecting_checkers(&quiet_watch(2 * S, 3 * S)), NONE);
    assert_eq!(rejecting_checkers(&quiet_watch(2 * S, 12 * S)), ["W11"]);
    let mut slow = quiet_watch(2 * S, 12 * S);
    slow.watches.last_mut().unwrap().slow = true;
    assert_eq!(rejecting_checkers(&slow), NONE);
}

#[test]
fn view_older_than_max_age_is_reported() {
    let mut history = quiet_watch(2 * S, 3 * S);
    let stream = history.watches.last_mut().unwrap();
    stream.steps[0].age_ns = Some(9 * S);
    assert_eq!(rejecting_checkers(&history), NONE);
    let stream = history.watches.last_mut().unwrap();
    let mut progress = stream.steps[0].clone();
    (progress.at, progress.kind) = (progress.at + 2 * S, StepKind::Progress);
    progress.changes.clear();
    stream.steps.push(progress);
    assert_eq!(rejecting_checkers(&history), ["W11"]);
}

/// Returns a status sample of `n1` after `life` restarts. Its applied index is beyond the end of the log, so only R1
/// applies.
fn sample(sent: RunNanos, life: u32, revision_offset: i64) -> Sample {
    Sample {
        node: "n1".into(),
        sent,
        ended: sent + MS,
        term: 1,
        leader: String::new(),
        revision: 1_000_000 + revision_offset,
        log_index: 1_000_000,
        applied_index: 1_000_000,
        life,
    }
}

#[test]
fn kill_may_only_lose_recently_applied_entries() {
    let mut history = generate(8, TURNS);
    let end = history.calls.iter().map(|call| call.ended).max().unwrap();
    for (kind, before, restart_offset, expected) in [
        ("kill", 40 * MS, 1, &NONE[..]),
        ("kill", 60 * MS, 1, &["R1"]),
        ("kill", 60 * MS, 2, &NONE),
        ("power_cut", 60 * MS, 1, &NONE),
    ] {
        let last = end + S;
        history.samples = vec![
            sample(end, 0, 1),
            sample(last, 0, 2),
            sample(end + 4 * S, 1, restart_offset),
        ];
        history.faults = vec![fault(kind, "n1", last + MS + before, end + 3 * S)];
        assert_eq!(
            rejecting_checkers(&history),
            expected,
            "{kind} after {before} ns, restarted at revision offset {restart_offset}"
        );
    }
}

#[test]
fn second_of_two_kills_is_checked() {
    let mut history = generate(8, TURNS);
    let end = history.calls.iter().map(|call| call.ended).max().unwrap();
    let fault = |kind, from, until| fault(kind, "n1", end + from * MS, end + until * MS);
    history.faults = vec![
        fault("kill", 1_000, 1_100),
        fault("kill_recovery", 1_100, 1_300),
        fault("kill", 2_100, 2_200),
        fault("kill_recovery", 2_200, 2_400),
    ];
    for (restart_offset, expected) in [(2, &NONE[..]), (1, &["R1"])] {
        history.samples = vec![
            sample(end, 0, 1),
            sample(end + 1_200 * MS, 1, 1),
            sample(end + 1_900 * MS, 1, 2),
            sample(end + 2_300 * MS, 2, restart_offset),
        ];
        assert_eq!(
            rejecting_checkers(&history),
            expected,
            "restarted at revision offset {restart_offset}"
        );
    }
}

/// A history in which a Register with a 1 s TTL succeeds on a retry at 0.9 s, and a list at 1.5 s lacks the instance.
const RETRIED_REGISTER: &str = r#"
{"run":{"harness":"test","seed":1,"nodes":3,"replay":"none"}}
{"call":{"id":1,"client":1,"sent":0,"ended":100000000,"request":{"register":{"key":"default/web/a","incarnation":1,"hold":{"own":{"ttl_ms":1000}},"mark":"a1"}},"answer":{"unknown":{"reason":"DEADLINE"}},"node":"n1","request_id":"r1"}}
{"call":{"id":1,"client":1,"sent":900000000,"ended":910000000,"request":{"register":{"key":"default/web/a","incarnation":1,"hold":{"own":{"ttl_ms":1000}},"mark":"a1"}},"answer":{"done":{"revision":1,"reply":{"record":{"key":"default/web/a","incarnation":1,"mark":"a1","create_revision":1,"mod_revision":1,"lease":1}}}},"node":"n1","attempt":1,"request_id":"r1"}}
{"call":{"id":2,"client":1,"sent":1400000000,"ended":1500000000,"request":{"list":{"selector":{"services":["web"],"serving":true}}},"answer":{"done":{"revision":2,"reply":{"read":{"records":[]}}}},"node":"n1"}}
{"log":{"node":"n1","index":0,"term":1,"payload":"membership"}}
{"log":{"node":"n1","index":1,"term":1,"payload":"blank"}}
{"log":{"node":"n1","index":2,"term":1,"payload":{"entry":{"stamp_ns":5000000,"commands":[{"register":{"key":"default/web/a","incarnation":1,"hold":{"own":{"ttl_ms":1000}},"mark":"a1"}}],"request_ids":["r1"]}}}}
{"log":{"node":"n1","index":3,"term":1,"payload":{"entry":{"stamp_ns":905000000,"commands":[{"register":{"key":"default/web/a","incarnation":1,"hold":{"own":{"ttl_ms":1000}},"mark":"a1"}}],"request_ids":["r1"]}}}}
{"log":{"node":"n1","index":4,"term":1,"payload":{"entry":{"stamp_ns":1910000000}}}}
"#;

#[test]
fn ttl_starts_at_the_acknowledged_retry() {
    let lines = RETRIED_REGISTER.lines().filter(|line| !line.is_empty());
    let mut history = History::from_events(lines.map(|line| serde_json::from_str(line).unwrap())).unwrap();
    assert_eq!(rejecting_checkers(&history), ["L1"]);
    let list = history.calls.last_mut().unwrap();
    (list.sent, list.ended) = (1_900 * MS, 1_910 * MS);
    assert_eq!(rejecting_checkers(&history), NONE);
}
