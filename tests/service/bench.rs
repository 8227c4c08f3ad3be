//! Tests of `roster bench` against real nodes. Each workload runs for about a second, only to show that it works.
//! Performance isn't checked.

use std::{
    io::{BufRead as _, BufReader, Read as _},
    process::{Command, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::time::{Duration, Instant};

use crate::service::{
    harness::processes::{Cluster, TIMEOUT},
    support::list_all_request,
};

fn command(cluster: &Cluster, arguments: &str) -> Command {
    let endpoints: Vec<String> = cluster
        .nodes
        .iter()
        .map(|node| node.addresses.client.to_string())
        .collect();
    let pids: Vec<String> = cluster.nodes.iter().map(|node| node.pid().to_string()).collect();
    let mut command = Command::new(env!("CARGO_BIN_EXE_roster"));
    command
        .arg("bench")
        .args(arguments.split(' '))
        .args(["--endpoints", &endpoints.join(",")])
        .args(["--server-pids", &pids.join(",")])
        .args(["-o", "json"])
        .stdin(Stdio::null());
    command
}

/// Runs a workload and returns its report, which must not contain errors.
fn bench(cluster: &Cluster, arguments: &str) -> Value {
    let report = run_workload(cluster, arguments);
    assert_eq!(report["errors"], 0, "{arguments}: {report:#}");
    let cpu = &report["server"]["cpu_us_per_operation"];
    assert!(cpu.as_f64().is_some(), "{arguments}: {report:#}");
    report
}

fn run_workload(cluster: &Cluster, arguments: &str) -> Value {
    let output = command(cluster, arguments).output().expect("the binary can be started");
    let (out, err) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(output.status.success(), "{arguments}: {} {out}{err}", output.status);
    let report: Value = serde_json::from_str(&out).unwrap_or_else(|error| panic!("{arguments}: {error}: {out}"));
    let number = |field: &str| {
        report[field]
            .as_f64()
            .unwrap_or_else(|| panic!("{arguments}: {field}: {report:#}"))
    };
    assert!(number("operations") > 0.0, "{arguments}: {report:#}");
    assert!(number("per_second") > 0.0, "{arguments}: {report:#}");
    let times = ["p50_us", "p99_us", "p999_us", "max_us"].map(number);
    assert!(times.is_sorted(), "{arguments}: {times:?}");
    assert_eq!(report["interrupted"], false);
    report
}

/// Waits until the registry is empty. Every workload either deregisters its instances or lets them expire.
async fn wait_until_empty(cluster: &Cluster) {
    let mut registry = cluster.nodes[0].registry().await;
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let remaining = registry
            .list(list_all_request())
            .await
            .expect("the list succeeds")
            .into_inner()
            .instances;
        if remaining.is_empty() {
            return;
        }
        assert!(
            Instant::now() < deadline,
            "{} instances are left, for example {:?}",
            remaining.len(),
            remaining[0]
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[tokio::test]
#[ignore = "full tier: needs the whole machine"]
async fn register_keepalive_and_list_workloads_run() {
    let cluster = Cluster::start(3).await;
    let one_second = "--seconds 1 --warmup 0";
    let report = bench(&cluster, &format!("register {one_second} --clients 4 --ttl 1s"));
    assert_eq!(report["parameters"]["nodes"].as_array().map(Vec::len), Some(3));
    assert!(report["let_go"].as_u64() >= report["operations"].as_u64());
    bench(&cluster, &format!("register-shared {one_second} --clients 4"));
    let report = bench(&cluster, &format!("batch-register {one_second} --clients 2 --batch 10"));
    assert_eq!(
        report["instances"].as_u64(),
        report["operations"].as_u64().map(|calls| calls * 10)
    );
    for target in ["leader", "follower", "all"] {
        let streams = "--leases 40 --streams 4 --in-flight 4";
        let report = bench(&cluster, &format!("keepalive {one_second} {streams} --to {target}"));
        assert_eq!(report["operations"], report["messages"]);
        let nodes = report["parameters"]["nodes"]
            .as_array()
            .expect("the report has nodes")
            .clone();
        let leaders = nodes.iter().filter(|node| node["leader"] == true).count();
        let expected = match target {
            "leader" => (1, 1),
            "follower" => (0, 2),
            _ => (1, 3),
        };
        assert_eq!((leaders, nodes.len()), expected, "{nodes:?}");
    }
    let report = bench(
        &cluster,
        &format!("keepalive {one_second} --leases 40 --streams 4 --ids-per-message 10"),
    );
    assert_eq!(
        report["operations"].as_u64(),
        report["messages"].as_u64().map(|messages| messages * 10)
    );
    for consistency in ["linearizable", "stale"] {
        bench(
            &cluster,
            &format!("list {one_second} --clients 4 --instances 20 --consistency {consistency}"),
        );
    }
    wait_until_empty(&cluster).await;
}

#[tokio::test]
#[ignore = "full tier: needs the whole machine"]
async fn watch_expiry_and_memory_workloads_run() {
    let cluster = Cluster::start(3).await;
    for flags in ["--rate 100", "--streams 2 --records 3"] {
        let watch = format!("watch --seconds 1 --warmup 0 --watchers 10 --writers 2 {flags}");
        let report = bench(&cluster, &watch);
        for field in ["lost_events", "doubled_events", "watchers_ended"] {
            assert_eq!(report[field], 0, "{field}: {report:#}");
        }
        let (events, writes) = (report["operations"].as_u64(), report["write"]["operations"].as_u64());
        let (events, writes) = (
            events.expect("the report has operations"),
            writes.expect("the report has writes"),
        );
        let coalesced = report["coalesced_events"].as_u64().expect("a valid number");
        assert!(events + coalesced >= writes * 10, "{report:#}");
    }
    let report = bench(&cluster, "watch --seconds 1 --warmup 0 --watchers 0 --writers 2");
    assert_eq!(report["lost_events"], Value::Null, "there were no watchers");

    let report = bench(&cluster, "expiry --leases 30 --ttl 2s --clients 2 --rate 50");
    assert_eq!(report["operations"], 30);
    assert_eq!((&report["early"], &report["missing"]), (&0.into(), &0.into()));
    assert!(report["renew_before"]["operations"].as_u64() > Some(0), "{report:#}");
    assert!(report["write_before"]["operations"].as_u64() > Some(0), "{report:#}");

    for lease_mode in ["own", "shared"] {
        let memory = format!("memory --instances 101 --clients 4 --settle 0s --lease-mode {lease_mode}");
        let report = bench(&cluster, &memory);
        assert_eq!(report["operations"], 101);
        assert_eq!(report["resident_bytes_per_instance"].as_array().map(Vec::len), Some(3));
    }
    wait_until_empty(&cluster).await;
    bench(
        &cluster,
        "memory --instances 8 --clients 4 --settle 0s --ttl 10s --keep",
    );
    let mut registry = cluster.nodes[0].registry().await;
    let kept = registry
        .list(list_all_request())
        .await
        .expect("the list succeeds")
        .into_inner();
    assert_eq!(kept.instances.len(), 8);
}

#[tokio::test]
#[ignore = "full tier: needs the whole machine"]
async fn interrupted_run_prints_report_and_cleans_up() {
    let cluster = Cluster::start(3).await;
    let arguments = "watch --seconds 600 --warmup 0 --watchers 4 --writers 2 --progress";
    let mut child = command(&cluster, arguments)
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary can be started");
    let stderr_lines = BufReader::new(child.stderr.take().expect("piped")).lines();
    let saw_progress = stderr_lines
        .map_while(Result::ok)
        .any(|line| line.contains("watch: 1 of 600 s"));
    assert!(saw_progress, "the command reported no progress");
    let id = Pid::from_raw(i32::try_from(child.id()).expect("a valid process id")).expect("not 0");
    kill_process(id, Signal::INT).expect("the process is running");
    let mut out = String::new();
    child
        .stdout
        .take()
        .expect("piped")
        .read_to_string(&mut out)
        .expect("the output is UTF-8");
    assert!(child.wait().expect("the process can be waited for").success(), "{out}");
    let report: Value = serde_json::from_str(&out).expect("the output is JSON");
    assert_eq!(report["interrupted"], true);
    assert_eq!(
        (&report["lost_events"], &report["errors"]),
        (&0.into(), &0.into()),
        "{report:#}"
    );
    assert!(report["operations"].as_u64() > Some(0), "{report:#}");
    wait_until_empty(&cluster).await;
}

#[tokio::test]
#[ignore = "full tier: needs the whole machine"]
async fn failover_workload_measures_downtime() {
    let cluster = Cluster::start(3).await;
    cluster.leader().await;
    let report = run_workload(&cluster, "failover --settle 1s --clients 2 --rate 100");
    let rounds = report["rounds"].as_array().expect("the report has rounds");
    assert_eq!(rounds.len(), 1, "{report:#}");
    for field in ["write_gap_us", "renewal_gap_us"] {
        // The gap in service includes an election, so it must be longer than the normal interval between calls.
        let gap = Duration::from_micros(rounds[0][field].as_u64().expect("a valid number"));
        assert!(gap > Duration::from_millis(20) && gap < TIMEOUT, "{field}: {gap:?}");
    }
    assert!(
        report["server"]["problem"].is_string(),
        "the report must mention the killed process: {report:#}"
    );
}
