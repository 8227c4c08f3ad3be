//! Runs every kind of client against a real cluster for a few seconds, restarting one node along the way. The traffic
//! must include every kind of request, response and watch step, or some checkers would pass vacuously.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    time::Duration,
};

use roster_core::wire::v1::{GetStateHashRequest, cluster_client::ClusterClient};
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{ClientKind, Options, Target, final_reads, run_client};
use crate::{
    check::{CheckOptions, check},
    harness::processes::{Cluster, Node},
    history::{
        Call, CallResult, Event, Fault, History, NodeHash, Overview, RenewOutcome, Reply, Request, Run, Start, hex,
    },
    processes::committed_log,
    recorder::Recorder,
};

/// Clients run for at least this long both before and after a node is killed.
const PHASE_DURATION: Duration = Duration::from_secs(6);
/// The maximum time to wait for all expected calls to occur. It is generous, to allow for busy machines.
const COVERAGE_TIMEOUT: Duration = Duration::from_secs(150);
/// The requests and results that must occur.
const EXPECTED_CALLS: [&str; 27] = [
    "register: done record",
    "register: rejected FENCED",
    "register: retried",
    "register expected: rejected REVISION_MISMATCH",
    "batch: done changed true",
    "update: done record",
    "update: rejected INSTANCE_NOT_FOUND",
    "update: rejected FENCED",
    "update expected: done record",
    "update expected: rejected REVISION_MISMATCH",
    "deregister: done existed true",
    "deregister: done existed false",
    "deregister: rejected FENCED",
    "grant: done lease",
    "revoke: done existed true",
    "renew: done renewed",
    "renew on a stream: done renewed",
    "renew on a stream: done some not found",
    "get: done records",
    "get: rejected INSTANCE_NOT_FOUND",
    "stale get: done records",
    "list: done records",
    "stale list: done records",
    "one lease: done records",
    "leases: done records",
    "services: done records",
    "namespaces: done records",
];
/// The watch events that must occur. The test can't wait for them as it does for calls, because a watch is only
/// recorded once it ends.
const EXPECTED_WATCH_EVENTS: [&str; 7] = [
    "slow watch",
    "watch from snapshot",
    "watch from after",
    "watch from now",
    "step Snapshot",
    "step Changes",
    "step Progress",
];
/// The changes that a watch must deliver. Some are rare, so the test waits until a watch with each has ended.
const EXPECTED_CHANGES: [&str; 5] = [
    "change put",
    "change DEREGISTERED",
    "change EXPIRED",
    "change REVOKED",
    "change LEFT_SELECTOR",
];

fn target(cluster: &Cluster) -> Target {
    let endpoint = |node: &Node| (node.name.clone(), node.url().parse().unwrap());
    Target {
        nodes: cluster.nodes.iter().map(endpoint).collect(),
        connector: Default::default(),
    }
}

async fn run(cluster: &mut Cluster, seed: u64) -> History {
    let recorder = Recorder::new(Run {
        harness: "traffic".into(),
        seed,
        nodes: 3,
        replay: "cargo nextest run --workspace traffic".into(),
    });
    let options = Options {
        seed,
        ..Options::default()
    };
    let (target, stop) = (target(cluster), CancellationToken::new());
    let mut clients = JoinSet::new();
    for (number, kind) in (1..).zip(ClientKind::mix(16)) {
        let (target, options, recorder, stop) = (target.clone(), options.clone(), recorder.clone(), stop.clone());
        clients.spawn(run_client(kind, number, target, options, recorder, stop));
    }
    tokio::time::sleep(PHASE_DURATION).await;
    let leader = cluster.leader().await;
    let from = recorder.now();
    cluster.nodes[leader].kill();
    tokio::time::sleep(PHASE_DURATION / 2).await;
    cluster.nodes[leader].start();
    recorder.record(Event::Fault(Fault {
        kind: "kill".into(),
        nodes: vec![target.nodes[leader].0.clone()],
        hit_leader: true,
        majority_left: true,
        from,
        until: Some(recorder.now()),
        client_impact: Default::default(),
        details: "kill -9 and restart".into(),
    }));
    tokio::time::sleep(PHASE_DURATION / 2).await;
    let until = Instant::now() + COVERAGE_TIMEOUT;
    let awaited = [&EXPECTED_CALLS[..], &EXPECTED_CHANGES].concat();
    while Instant::now() < until
        && !recorder.with_history(|history| missing_events(&event_counts(history), &awaited).is_empty())
    {
        tokio::time::sleep(PHASE_DURATION / 8).await;
    }
    stop.cancel();
    while let Some(ended) = clients.join_next().await {
        ended.unwrap();
    }
    assert_eq!(final_reads(target, options, recorder.clone()).await, [""; 0]);
    record_state_hash(&cluster.nodes[0], &recorder).await;
    record_logs(cluster, &recorder).await;
    recorder.finish().unwrap()
}

/// Returns the expected events that never occurred.
fn missing_events<'a>(event_counts: &BTreeMap<String, usize>, expected: &[&'a str]) -> Vec<&'a str> {
    let absent = expected.iter().filter(|&&name| !event_counts.contains_key(name));
    absent.copied().collect()
}

/// Records a node's state hash with the cluster id, from which the replay derives the first lease id.
async fn record_state_hash(node: &Node, recorder: &Recorder) {
    let mut client = ClusterClient::new(node.channel().await);
    let response = client.get_state_hash(GetStateHashRequest::default()).await;
    let response = response.unwrap().into_inner();
    let header = response.header.unwrap();
    recorder.record(Event::StateHash(NodeHash {
        node: node.name.clone(),
        applied_index: response.applied_index.unsigned_abs(),
        revision: header.revision,
        hash: hex(&response.hash),
        cluster_id: Some(header.cluster_id),
    }));
}

/// Kills the nodes and records their committed logs, so that the history can be checked.
async fn record_logs(cluster: &mut Cluster, recorder: &Recorder) {
    let status = cluster.nodes[0].status().await.unwrap();
    let through = status.applied_index.unsigned_abs();
    cluster.nodes.iter_mut().for_each(Node::kill);
    for node in &cluster.nodes {
        for entry in committed_log::read_committed_log(&node.name, &node.data_dir, 0, through)
            .unwrap()
            .records
        {
            recorder.record(Event::Log(entry));
        }
    }
}

/// Counts the events in a history by name.
fn event_counts(history: &History) -> BTreeMap<String, usize> {
    let mut counts = BTreeMap::new();
    let mut count = |name: String| *counts.entry(name).or_insert(0) += 1;
    for call in &history.calls {
        let request = request_name(&call.request);
        let answer = match &call.answer {
            CallResult::Done { reply, .. } => format!("done {}", describe_reply(reply)),
            CallResult::Rejected { reason, .. } => format!("rejected {reason}"),
            CallResult::Failed { reason } => format!("failed {}", reason_code(reason)),
            CallResult::Unknown { reason } => format!("unknown {}", reason_code(reason)),
        };
        count(format!("{request}: {answer}"));
        if call.attempt > 0 {
            count(format!("{request}: retried"));
        }
    }
    for watch in &history.watches {
        count(format!(
            "watch from {}",
            match watch.start {
                Start::Snapshot => "snapshot",
                Start::After(_) => "after",
                Start::Now => "now",
            }
        ));
        if watch.slow {
            count("slow watch".into());
        }
        match &watch.ended {
            Some(ended) => count(format!("watch ended {}", reason_code(&ended.reason))),
            None => count("watch open".into()),
        }
        for step in &watch.steps {
            count(format!("step {:?}", step.kind));
            step.reset.iter().for_each(|reset| count(format!("reset {reset}")));
            for change in &step.changes {
                count(format!("change {}", change.reason.as_deref().unwrap_or("put")));
            }
        }
    }
    count(format!("held: {}", history.held_periods.len()));
    counts
}

fn request_name(request: &Request) -> &'static str {
    match request {
        Request::Register { expected: None, .. } => "register",
        Request::Register { .. } => "register expected",
        Request::BatchRegister { .. } => "batch",
        Request::Update { expected: None, .. } => "update",
        Request::Update { .. } => "update expected",
        Request::Deregister { .. } => "deregister",
        Request::Grant { .. } => "grant",
        Request::Revoke { .. } => "revoke",
        Request::Renew { stream: true, .. } => "renew on a stream",
        Request::Renew { .. } => "renew",
        Request::Get { stale: true, .. } => "stale get",
        Request::Get { .. } => "get",
        Request::List { stale: true, .. } => "stale list",
        Request::List { .. } => "list",
        Request::Overview { kind, .. } => match kind {
            Overview::Lease(_) => "one lease",
            Overview::Leases => "leases",
            Overview::Services => "services",
            Overview::Namespaces => "namespaces",
        },
    }
}

fn describe_reply(reply: &Reply) -> String {
    match reply {
        Reply::Record(_) => "record".into(),
        Reply::Batch { changed } => format!("changed {changed}"),
        Reply::Removed { existed } => format!("existed {existed}"),
        Reply::Lease { .. } => "lease".into(),
        Reply::Renewed(results) => {
            let has_outcome = |outcome| results.iter().any(|result| result.outcome == outcome);
            match () {
                () if has_outcome(RenewOutcome::Unconfirmed) => "some unconfirmed".into(),
                () if has_outcome(RenewOutcome::NotFound) => "some not found".into(),
                () => "renewed".into(),
            }
        }
        Reply::Read { records, rows, .. } if records.is_empty() && rows.is_empty() => "empty".into(),
        Reply::Read { .. } => "records".into(),
    }
}

fn reason_code(reason: &str) -> &str {
    reason.split(':').next().unwrap_or(reason)
}

/// Asserts that the checkers can identify each write even without a request id. No two different requests may share a
/// mark (the tag in an instance's metadata), and only one call may deregister each incarnation.
fn assert_calls_identifiable(history: &History) {
    let mut marks: BTreeMap<&str, &Request> = BTreeMap::new();
    let mut deregistrations: BTreeMap<(&str, i64), u64> = BTreeMap::new();
    let mut attempts: BTreeSet<(u64, u32)> = BTreeSet::new();
    for Call {
        id,
        attempt,
        request,
        sent,
        ended,
        ..
    } in &history.calls
    {
        assert!(sent <= ended, "{request:?}");
        assert!(
            attempts.insert((*id, *attempt)),
            "attempt {attempt} of call {id} was recorded twice"
        );
        match request {
            Request::Register { mark, .. } | Request::BatchRegister { mark, .. } | Request::Update { mark, .. } => {
                assert_eq!(
                    *marks.entry(mark).or_insert(request),
                    request,
                    "two requests share the mark {mark}"
                );
            }
            Request::Deregister { key, incarnation, .. } => {
                let before = deregistrations.insert((key, *incarnation), *id).unwrap_or(*id);
                assert_eq!(before, *id, "two calls deregister {key} {incarnation}");
            }
            _ => {}
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: needs the whole machine"]
async fn traffic_covers_all_expected_events() {
    let seed = std::env::var("SEED")
        .ok()
        .and_then(|seed| seed.parse().ok())
        .unwrap_or(7);
    println!("seed {seed}");
    let mut cluster = Cluster::start(3).await;
    cluster.check_logs = false;
    let history = run(&mut cluster, seed).await;
    let counts = event_counts(&history);
    for (name, count) in &counts {
        println!("{count:7} {name}");
    }
    if let Some(path) = std::env::var_os("HISTORY") {
        history.write(Path::new(&path)).unwrap();
    }
    assert_calls_identifiable(&history);
    let expected = [&EXPECTED_CALLS[..], &EXPECTED_WATCH_EVENTS, &EXPECTED_CHANGES].concat();
    let missing = missing_events(&counts, &expected);
    assert!(missing.is_empty(), "expected events never occurred: {missing:?}");
    let unknown = history
        .calls
        .iter()
        .filter(|call| matches!(call.answer, CallResult::Unknown { .. }));
    assert!(
        unknown.count() > 0,
        "a node was killed, but no call has an unknown outcome"
    );
    assert!(
        !history.held_periods.is_empty(),
        "the client library never reported an instance as held"
    );
    let options = CheckOptions {
        // The run is too short for a meaningful success rate, given the kill and a possibly busy machine.
        min_success_rate: None,
        ..CheckOptions::default()
    };
    let report = check(&history, &options);
    println!("{report}");
    assert!(report.is_clean(), "seed {seed}: {:?}", report.rejected_by());
    let slowest = history
        .calls
        .iter()
        .map(|call| call.ended - call.sent)
        .max()
        .unwrap_or(0);
    println!("{} calls, the slowest {} ms", history.calls.len(), slowest / 1_000_000);
}
