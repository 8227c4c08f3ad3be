//! Attacks the client and peer ports of a real node with idle, slow and flooding connections. The node must keep its
//! memory use and log volume bounded, release its file descriptors, and remain the leader. Every node must keep serving
//! a well-behaved client (the canary).
//!
//! `ROSTER_ABUSE_S` sets the duration of each flood in seconds (default 1). `ROSTER_ABUSE` runs only the scenarios
//! whose name contains the given string.

mod canary;
mod file_descriptors;
mod flood;
mod frames;
mod idle;
mod slow;

use std::{
    env,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::time::Instant;

use self::canary::{Canary, CanaryStats};
use crate::service::harness::processes::{Cluster, Node, TIMEOUT, resident_kib};

/// The maximum number of lines that a node may log per second.
const LOG_LINES_PER_S_MAX: f64 = 20.0;
/// The maximum p99 latency of the canary's calls, if the machine isn't busy.
const CANARY_P99_MAX: Duration = Duration::from_secs(2);
/// The machine is considered busy if the canary's baseline p99 latency exceeds this.
const BUSY_MACHINE_P99: Duration = Duration::from_millis(50);
/// Tolerance of the file descriptor leak check, since the number of peer connections fluctuates.
const FD_LEAK_TOLERANCE: u64 = 20;

/// A port of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Port {
    Client,
    Peer,
}

/// A scenario in which clients misbehave, and the memory limit that the node must stay within.
struct Scenario {
    name: &'static str,
    ports: &'static [Port],
    /// The maximum growth of the node's memory, in MiB.
    max_memory_growth_mib: u64,
    run: fn(Target) -> BoxFuture<'static, ()>,
}

const BOTH_PORTS: &[Port] = &[Port::Client, Port::Peer];
const CLIENT_PORT_ONLY: &[Port] = &[Port::Client];

/// The port that a scenario attacks, and the duration of the attack.
#[derive(Clone, Copy, Debug)]
struct Target {
    port: Port,
    address: SocketAddr,
    duration: Duration,
}

impl Target {
    /// Returns the path of a method that the port serves.
    fn method(self) -> &'static str {
        match self.port {
            Port::Client => "/roster.v1.Registry/ListNamespaces",
            Port::Peer => "/roster.internal.v1.Peer/Hello",
        }
    }
}

/// The resources that a node uses.
#[derive(Clone, Copy, Debug)]
struct ResourceUsage {
    resident_kib: u64,
    descriptors: u64,
    log_lines: usize,
}

impl ResourceUsage {
    fn measure(node: &Node) -> Self {
        let resident_kib = node.resident_kib();
        assert!(resident_kib > 0, "{} is not running", node.name);
        Self {
            resident_kib,
            descriptors: node.open_fd_count(),
            log_lines: node.log().lines().count(),
        }
    }
}

async fn current_term(node: &Node) -> i64 {
    let status = node.status().await.expect("the node returns its status");
    status.header.expect("the response has a header").term
}

/// Records the peak of a node's resident memory until the task is aborted.
async fn track_peak_memory(pid: u32, peak_kib: Arc<AtomicU64>) {
    loop {
        peak_kib.fetch_max(resident_kib(pid), Ordering::Relaxed);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Measures the canary's latencies without any abuse.
async fn measure_baseline(cluster: &Cluster) -> CanaryStats {
    let canary = Canary::start(cluster).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    canary.stop().await
}

/// Runs a scenario against a node, checks the node's resource usage and latency, and returns a summary line.
async fn run_scenario(
    cluster: &Cluster,
    node_index: usize,
    scenario: &Scenario,
    port: Port,
    duration: Duration,
    is_busy: bool,
) -> String {
    let node = &cluster.nodes[node_index];
    let address = match port {
        Port::Client => node.addresses.client,
        Port::Peer => node.addresses.peer,
    };
    let target = Target {
        port,
        address,
        duration,
    };
    let (before, term_before) = (ResourceUsage::measure(node), current_term(node).await);
    let canary = Canary::start(cluster).await;
    let peak_kib = Arc::new(AtomicU64::new(0));
    let tracker = tokio::spawn(track_peak_memory(node.pid(), peak_kib.clone()));
    let started_at = Instant::now();
    (scenario.run)(target).await;
    let elapsed = started_at.elapsed();
    tracker.abort();
    let stats = canary.stop().await;

    let growth_mib = peak_kib.load(Ordering::Relaxed).saturating_sub(before.resident_kib) / 1_024;
    let lines = ResourceUsage::measure(node).log_lines - before.log_lines;
    let log_lines_per_second =
        f64::from(u32::try_from(lines).expect("the line count fits in a u32")) / elapsed.as_secs_f64().max(1.0);
    let summary = format!(
        "{} ({port:?} port): {:.1} s, {growth_mib} MiB more memory, {log_lines_per_second:.1} log lines/s; \
         canary: {} calls, {} failed, median {:?}, p99 {:?}, longest {:?}",
        scenario.name,
        elapsed.as_secs_f64(),
        stats.calls,
        stats.failures.len(),
        stats.median,
        stats.p99,
        stats.max_latency,
    );
    assert!(
        growth_mib <= scenario.max_memory_growth_mib,
        "{} ({port:?} port): memory grew by {growth_mib} MiB",
        scenario.name
    );
    assert!(
        log_lines_per_second <= LOG_LINES_PER_S_MAX,
        "{} ({port:?} port): logged {log_lines_per_second} lines/s",
        scenario.name
    );
    assert!(
        !node.log().contains("panicked at"),
        "{} ({port:?} port)\n{}",
        scenario.name,
        node.log()
    );
    let deadline = Instant::now() + TIMEOUT;
    while ResourceUsage::measure(node).descriptors > before.descriptors + FD_LEAK_TOLERANCE {
        let now = ResourceUsage::measure(node).descriptors;
        assert!(
            Instant::now() < deadline,
            "{} ({port:?} port): {now} descriptors are still open",
            scenario.name
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // Skip these checks on a busy machine, where unrelated load can cause slow calls, failures and elections.
    if !is_busy {
        assert!(stats.failures.is_empty(), "{summary}\n{:#?}", stats.failures);
        assert!(stats.p99 <= CANARY_P99_MAX, "{summary}");
        assert_eq!(current_term(node).await, term_before, "unexpected election: {summary}");
    }
    summary
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: floods a node"]
async fn well_behaved_clients_are_served_during_abuse() {
    run_scenarios(&Cluster::start(3).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full tier: floods a node"]
async fn clients_are_served_during_abuse_with_eight_threads() {
    let mut cluster = Cluster::stopped(3);
    for node in &mut cluster.nodes {
        node.flags.push("--threads=8".into());
        node.start();
    }
    for node in &cluster.nodes {
        node.wait_ready().await;
    }
    run_scenarios(&cluster).await;
}

#[expect(clippy::print_stdout, reason = "the results are part of the test's output")]
async fn run_scenarios(cluster: &Cluster) {
    let seconds = env::var("ROSTER_ABUSE_S").map_or(1, |text| text.parse().expect("ROSTER_ABUSE_S is a number"));
    let duration = Duration::from_secs(seconds);
    let name_filter = env::var("ROSTER_ABUSE").unwrap_or_default();
    let node_index = cluster.leader().await;
    let baseline = measure_baseline(cluster).await;
    let is_busy = baseline.p99 > BUSY_MACHINE_P99;
    println!(
        "baseline: {baseline:?}{}",
        if is_busy {
            "; this machine is busy, so latencies and failures aren't checked"
        } else {
            ""
        }
    );
    for scenario in idle::SCENARIOS.iter().chain(slow::SCENARIOS).chain(flood::SCENARIOS) {
        for &port in scenario.ports.iter().filter(|_| scenario.name.contains(&name_filter)) {
            println!(
                "{}",
                run_scenario(cluster, node_index, scenario, port, duration, is_busy).await
            );
        }
    }
}
