//! Abuses both ports of a real node with idle, slow and flooding connections. In each case, the node must keep its
//! memory and log volume bounded and release its file descriptors, and no election may occur. A well-behaved client
//! (the canary) must be served on every node throughout.
//!
//! `ROSTER_ABUSE_S` sets the duration of each flood in seconds (default 1). `ROSTER_ABUSE` runs only the scenarios
//! whose name contains the given string.

mod canary;
mod files;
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
use crate::harness::processes::{Cluster, Node, TIMEOUT, resident_kib};

/// The maximum number of lines that a node may log per second.
const LOG_LINES_PER_S_MAX: f64 = 20.0;
/// The maximum p99 latency of the canary's calls, if the machine isn't busy.
const P99_MAX: Duration = Duration::from_secs(2);
/// The machine is considered busy if the canary's baseline p99 latency exceeds this.
const BUSY_P99: Duration = Duration::from_millis(50);
/// Tolerance of the file descriptor leak check, since the number of peer connections fluctuates.
const FD_LEAK_TOLERANCE: u64 = 20;

/// A port of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Port {
    Client,
    Peer,
}

/// A kind of abuse.
struct Abuse {
    name: &'static str,
    ports: &'static [Port],
    /// The maximum growth of the node's memory, in MiB.
    max_growth_mib: u64,
    run: fn(Target) -> BoxFuture<'static, ()>,
}

const BOTH: &[Port] = &[Port::Client, Port::Peer];
const CLIENT: &[Port] = &[Port::Client];

/// The port to abuse, and for how long.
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
struct Usage {
    resident_kib: u64,
    descriptors: u64,
    log_lines: usize,
}

impl Usage {
    fn of(node: &Node) -> Self {
        let resident_kib = node.resident_kb();
        assert!(resident_kib > 0, "{} is not running", node.name);
        Self {
            resident_kib,
            descriptors: node.open_files(),
            log_lines: node.log().lines().count(),
        }
    }
}

async fn term(node: &Node) -> i64 {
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

/// Abuses a node, checks the limits and returns a summary.
async fn run_abuse(
    cluster: &Cluster,
    at: usize,
    abuse: &Abuse,
    port: Port,
    duration: Duration,
    is_busy: bool,
) -> String {
    let node = &cluster.nodes[at];
    let address = match port {
        Port::Client => node.addresses.client,
        Port::Peer => node.addresses.peer,
    };
    let target = Target {
        port,
        address,
        duration,
    };
    let (before, term_before) = (Usage::of(node), term(node).await);
    let canary = Canary::start(cluster).await;
    let peak_kib = Arc::new(AtomicU64::new(0));
    let tracker = tokio::spawn(track_peak_memory(node.pid(), peak_kib.clone()));
    let started_at = Instant::now();
    (abuse.run)(target).await;
    let elapsed = started_at.elapsed();
    tracker.abort();
    let stats = canary.stop().await;

    let grown_mib = peak_kib.load(Ordering::Relaxed).saturating_sub(before.resident_kib) / 1_024;
    let lines = Usage::of(node).log_lines - before.log_lines;
    let per_second = f64::from(u32::try_from(lines).expect("it fits into 32 bits")) / elapsed.as_secs_f64().max(1.0);
    let line = format!(
        "{} ({port:?} port): {:.1} s, {grown_mib} MiB more memory, {per_second:.1} log lines/s; canary: {} calls, {} \
         failed, median {:?}, p99 {:?}, longest {:?}",
        abuse.name,
        elapsed.as_secs_f64(),
        stats.calls,
        stats.failed.len(),
        stats.median,
        stats.p99,
        stats.longest,
    );
    assert!(
        grown_mib <= abuse.max_growth_mib,
        "{} ({port:?} port): {grown_mib} MiB",
        abuse.name
    );
    assert!(
        per_second <= LOG_LINES_PER_S_MAX,
        "{} ({port:?} port): {per_second} lines/s",
        abuse.name
    );
    assert!(
        !node.log().contains("panicked at"),
        "{} ({port:?} port)\n{}",
        abuse.name,
        node.log()
    );
    let deadline = Instant::now() + TIMEOUT;
    while Usage::of(node).descriptors > before.descriptors + FD_LEAK_TOLERANCE {
        let now = Usage::of(node).descriptors;
        assert!(
            Instant::now() < deadline,
            "{} ({port:?} port): {now} descriptors are still open",
            abuse.name
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // Skip these checks on a busy machine, where unrelated load can cause slow calls, failures and elections.
    if !is_busy {
        assert!(stats.failed.is_empty(), "{line}\n{:#?}", stats.failed);
        assert!(stats.p99 <= P99_MAX, "{line}");
        assert_eq!(term(node).await, term_before, "an election: {line}");
    }
    line
}

#[tokio::test(flavor = "multi_thread")]
async fn well_behaved_clients_are_served_during_abuse() {
    let seconds = env::var("ROSTER_ABUSE_S").map_or(1, |text| text.parse().expect("ROSTER_ABUSE_S is a number"));
    let duration = Duration::from_secs(seconds);
    let name_filter = env::var("ROSTER_ABUSE").unwrap_or_default();
    let cluster = Cluster::start(3).await;
    let at = cluster.leader().await;
    let baseline = measure_baseline(&cluster).await;
    let is_busy = baseline.p99 > BUSY_P99;
    println!(
        "at rest: {baseline:?}{}",
        if is_busy {
            "; this machine is busy, so latencies and failures aren't checked"
        } else {
            ""
        }
    );
    for abuse in idle::ABUSES.iter().chain(slow::ABUSES).chain(flood::ABUSES) {
        for &port in abuse.ports.iter().filter(|_| abuse.name.contains(&name_filter)) {
            println!("{}", run_abuse(&cluster, at, abuse, port, duration, is_busy).await);
        }
    }
}
