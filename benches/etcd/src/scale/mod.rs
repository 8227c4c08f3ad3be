//! Measures Roster with a million instances.
//!
//! The benchmark fills a cluster and keeps the instances alive under load for several minutes. During that time it
//! kills a follower and leaves it down long enough to need a snapshot to catch up. Latency and per-call cost are measured
//! twice: at 10,000 instances and at full size.

mod load;
mod report;
mod samples;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use clap::Args;
use roster_client::{Client, Endpoint, Options};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use self::{
    load::{LoadGenerator, register_instances},
    samples::{CallKind, LatencySamples, TimeRange},
};
use crate::{
    compare::{
        cluster::{self, Cluster},
        remove_dir_if_exists, wait_for_signal,
    },
    error::{Error, ResultExt as _},
};

/// The number of instances per service.
const INSTANCES_PER_SERVICE: usize = 100;
/// The number of instances for the baseline measurement.
const BASELINE_INSTANCES: usize = 10_000;
const BASELINE_DURATION: Duration = Duration::from_secs(30);
/// The number of renewal tasks. The leases are sharded across them.
const RENEWER_COUNT: usize = 10;
const WRITER_COUNT: usize = 16;
const LISTER_COUNT: usize = 16;
/// The number of watchers that each watch one service. One additional watcher watches all services.
const WATCHER_COUNT: usize = 100;
/// The interval between calls for each writer and lister.
const CALL_INTERVAL: Duration = Duration::from_millis(80);
/// A server flag that retains fewer log entries than the default, so that the killed follower can only catch up from a
/// snapshot.
const LOG_RETENTION_FLAG: &str = "--log-kept-entries=5000";
/// The delay between starting the load and killing the follower.
const KILL_DELAY: Duration = Duration::from_secs(20);
/// The time by which the leases of `roster bench register` outlast its measurement, and then the wait outlasts them.
const LEFTOVER_MARGIN_S: u64 = 5;
/// The load goes on for up to this long, until there has been a snapshot for the killed follower.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval for polling the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// State hashes are requested for a log index this far ahead of the current applied index. A node can only hash its
/// current state, so the request must arrive before the node applies that entry.
const HASH_INDEX_MARGIN: i64 = 30;
/// The maximum time to wait for the nodes to converge.
const CONVERGENCE_TIMEOUT: Duration = Duration::from_secs(60);

/// Fills a cluster with a million instances, keeps them alive under load, and measures how performance scales
#[derive(Args, Debug)]
pub(crate) struct ScaleArgs {
    /// Path of the roster binary
    #[arg(long)]
    roster: PathBuf,
    /// Directory for the nodes' data
    #[arg(long)]
    dir: PathBuf,
    /// Number of instances
    #[arg(long, default_value_t = 1_000_000)]
    instances: usize,
    /// Number of leases to spread the instances across
    #[arg(long, default_value_t = 100_000)]
    leases: usize,
    /// Duration of the load, in minutes
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=24 * 60))]
    minutes: u64,
    /// Duration of each cost measurement, in seconds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// File to write the JSON result to
    #[arg(long)]
    results: Option<PathBuf>,
}

/// The events observed during the load phase.
#[derive(Default)]
struct LoadEvents {
    /// The node index and time range of each snapshot that was built or received.
    snapshots: Vec<(usize, TimeRange)>,
    /// The killed follower's downtime and catch-up time.
    follower_outage: Option<(Duration, Duration)>,
    catch_up: Option<TimeRange>,
    caught_up_by_snapshot: bool,
}

impl ScaleArgs {
    pub(crate) async fn run(self) -> Result<(), Error> {
        let instances_per_lease = self.instances.checked_div(self.leases).unwrap_or_default();
        if instances_per_lease == 0
            || !INSTANCES_PER_SERVICE.is_multiple_of(instances_per_lease)
            || !self.instances.is_multiple_of(INSTANCES_PER_SERVICE)
        {
            return Err(Error(format!(
                "--leases: instances per lease must divide {INSTANCES_PER_SERVICE}, and \
                 --instances must be a multiple of {INSTANCES_PER_SERVICE}"
            )));
        }
        if self.instances < 2 * BASELINE_INSTANCES {
            return Err(Error(format!(
                "--instances: must be at least {}",
                2 * BASELINE_INSTANCES
            )));
        }
        let result = tokio::select! {
            result = self.measure(instances_per_lease) => result?,
            interrupted = wait_for_signal() => {
                interrupted?;
                return Err(Error("interrupted".into()));
            }
        };
        if let Some(path) = &self.results {
            fs::write(path, format!("{result}\n")).context(path.display())?;
        }
        report::print(&result);
        match result["broken"].as_array().filter(|failures| !failures.is_empty()) {
            None => Ok(()),
            Some(failures) => Err(Error(format!("{} checks failed, see above", failures.len()))),
        }
    }

    async fn measure(&self, instances_per_lease: usize) -> Result<Value, Error> {
        remove_dir_if_exists(&self.dir)?;
        let (kind, dir) = (cluster::System::Roster, self.dir.clone());
        let setup = cluster::Setup {
            options: &[LOG_RETENTION_FLAG],
            ..Default::default()
        };
        let mut cluster = Cluster::start_with(kind, &self.roster, dir, setup).await?;
        // A random node would make runs incomparable, because a follower forwards each write.
        let client = Client::new(cluster.find_leader().await?.0.parse()?, Options::default());
        let load = load_generator(client, Arc::default(), self.instances);
        let leases: Vec<Arc<Mutex<Vec<i64>>>> = (0..RENEWER_COUNT).map(|_| Arc::default()).collect();
        let mut renewers = JoinSet::new();
        for (index, shard) in leases.iter().enumerate() {
            renewers.spawn(load.clone().keep_alive((index, RENEWER_COUNT), shard.clone()));
        }

        let baseline_services = BASELINE_INSTANCES / INSTANCES_PER_SERVICE;
        self.print_progress(format_args!("registering {BASELINE_INSTANCES} instances"));
        let initial_rss = resident_bytes(&cluster)?;
        register_instances(
            &load.client,
            0..baseline_services,
            INSTANCES_PER_SERVICE,
            instances_per_lease,
            &leases,
        )
        .await?;
        self.print_progress(format_args!("running the load on {BASELINE_INSTANCES} instances"));
        let baseline = run_baseline(&load).await?;
        let costs_small = self.measure_costs(&cluster).await?;
        self.print_progress(format_args!("registering {} instances", self.instances));
        let (started_at, before) = (Instant::now(), disk_bytes_written(&cluster)?);
        register_instances(
            &load.client,
            baseline_services..load.services,
            INSTANCES_PER_SERVICE,
            instances_per_lease,
            &leases,
        )
        .await?;
        let fill_stats = FillStats {
            elapsed: started_at.elapsed(),
            bytes: bytes_written_between(&disk_bytes_written(&cluster)?, &before),
            instances: self.instances - BASELINE_INSTANCES,
        };
        let costs_large = self.measure_costs(&cluster).await?;

        self.print_progress(format_args!("running {} minutes of load", self.minutes));
        let not_found = load.not_found.load(Ordering::Relaxed);
        let written_before = disk_bytes_written(&cluster)?;
        let (load_start, mut tasks) = (Instant::now(), start_clients(&load));
        let events = self.run_load(&mut cluster).await?;
        let under_load = TimeRange::since(load_start);
        let written_after = disk_bytes_written(&cluster)?;
        let final_rss = resident_bytes(&cluster)?;
        load.stop.store(true, Ordering::Relaxed);
        let mut failures = Vec::new();
        while let Some(result) = tasks.join_next().await {
            if let Err(Error(error)) = result? {
                failures.push(error);
            }
        }
        let state_check = self.wait_for_equal_state(&cluster).await;
        renewers.shutdown().await;
        drop(cluster);
        if failures.is_empty() && state_check.is_ok() {
            // Delete the data directory, which can hold gigabytes. After a failed run, keep it for debugging.
            remove_dir_if_exists(&self.dir)?;
        }
        report::to_json(report::RunData {
            args: self,
            load: &load,
            events,
            baseline,
            under_load,
            fill_stats,
            costs: [costs_small, costs_large],
            initial_rss,
            final_rss,
            written_bytes: bytes_written_between(&written_after, &written_before),
            not_found_before_load: not_found,
            state_check,
            failures,
        })
    }

    fn print_progress(&self, action: std::fmt::Arguments<'_>) {
        eprintln!("bench-etcd: {action} …");
    }

    /// Runs each of the `COST_WORKLOADS`, waits for their leftover instances to expire, and returns their reports.
    /// `register` runs last, because the expiry of its instances would skew any workload that followed.
    async fn measure_costs(&self, cluster: &Cluster) -> Result<Value, Error> {
        let (mut costs, ttl_s) = (json!({}), self.seconds + LEFTOVER_MARGIN_S);
        for (name, arguments) in report::COST_WORKLOADS {
            self.print_progress(format_args!("measuring the cost of {name}"));
            let mut command = tokio::process::Command::new(&self.roster);
            command.args(["bench", "-o", "json"]).args(arguments);
            command.args((name == "register").then(|| format!("--ttl={ttl_s}s")));
            command.args(["--seconds", &self.seconds.to_string()]);
            command.args(["--endpoints", &cluster.endpoints(), "--server-pids", &cluster.pids()]);
            let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
            let output = output.context(name)?;
            if !output.status.success() {
                let stderr = String::from_utf8_lossy(&output.stderr);
                return Err(Error(format!("{name}: {}: {}", output.status, stderr.trim())));
            }
            costs[name] = serde_json::from_slice(&output.stdout).context(name)?;
        }
        self.print_progress(format_args!("waiting for the remaining instances to expire"));
        tokio::time::sleep(Duration::from_secs(ttl_s + LEFTOVER_MARGIN_S)).await;
        Ok(costs)
    }

    /// Monitors the cluster during the load phase and records every snapshot. Also kills a follower and restarts it
    /// once the log entries it needs have been purged.
    async fn run_load(&self, cluster: &mut Cluster) -> Result<LoadEvents, Error> {
        let start = Instant::now();
        let end = start + Duration::from_secs(60 * self.minutes);
        let mut events = LoadEvents::default();
        let mut snapshot_starts: Vec<Option<Instant>> = vec![None; cluster.nodes().count()];
        let mut killed_node: Option<(usize, Instant)> = None;
        let mut recovering_node: Option<(usize, Instant)> = None;
        while Instant::now() < end + killed_node.map_or(Duration::ZERO, |_| SNAPSHOT_TIMEOUT)
            || recovering_node.is_some()
        {
            tokio::time::sleep(POLL_INTERVAL).await;
            let now = Instant::now();
            for (node, since) in snapshot_starts.iter_mut().enumerate() {
                match (is_writing_snapshot(&self.dir, node), *since) {
                    (true, None) => *since = Some(now),
                    (false, Some(from)) => {
                        events.snapshots.push((node, TimeRange { from, to: now }));
                        *since = None;
                    }
                    _ => {}
                }
            }
            if killed_node.is_none()
                && recovering_node.is_none()
                && events.follower_outage.is_none()
                && now > start + KILL_DELAY
            {
                self.print_progress(format_args!("killing a follower"));
                killed_node = Some((cluster.kill_follower().await?, now));
            }
            if let Some((node, since)) = killed_node {
                let purged = events
                    .snapshots
                    .iter()
                    .any(|(snapshot_node, range)| *snapshot_node != node && range.from > since);
                let no_snapshot_running = snapshot_starts.iter().all(Option::is_none);
                // A node purges its log after building a snapshot. Restart the follower only after that has happened,
                // so that it has to catch up from a snapshot.
                if purged && no_snapshot_running {
                    self.print_progress(format_args!("restarting the follower"));
                    cluster.restart_node(node)?;
                    (killed_node, recovering_node) = (None, Some((node, now)));
                    events.follower_outage = Some((now - since, Duration::ZERO));
                }
            }
            if let Some((node, since)) = recovering_node {
                if is_caught_up(cluster, node).await.unwrap_or(false) {
                    events.follower_outage = events.follower_outage.map(|(downtime, _)| (downtime, since.elapsed()));
                    events.caught_up_by_snapshot = cluster.log_output(node)?.contains("snapshot installed");
                    events.catch_up = Some(TimeRange::since(since));
                    recovering_node = None;
                } else if now > end.max(since) + CONVERGENCE_TIMEOUT {
                    return Err(Error("the follower did not catch up".into()));
                }
            }
        }
        if let Some((node, _)) = killed_node {
            // The follower is still down, because no snapshot was built during the load phase. The report counts this
            // as a failure.
            cluster.restart_node(node)?;
        }
        Ok(events)
    }

    /// Waits until all nodes reach the same log index, and fails if their state hashes differ at that index.
    async fn wait_for_equal_state(&self, cluster: &Cluster) -> Result<(), Error> {
        let mut clients = Vec::new();
        for (address, _) in cluster.nodes() {
            clients.push(node_client(address)?.with_timeout(CONVERGENCE_TIMEOUT));
        }
        let deadline = Instant::now() + CONVERGENCE_TIMEOUT;
        loop {
            let hashes = async {
                // Pick a future index, because a node can't hash its state as of an earlier index.
                let index = clients[0].node_status().await?.applied_index + HASH_INDEX_MARGIN;
                let requests = clients.iter().map(|client| client.state_hash(index));
                futures_util::future::try_join_all(requests).await
            };
            match hashes.await {
                Ok(responses) if responses.iter().all(|response| response.hash == responses[0].hash) => return Ok(()),
                Ok(responses) => {
                    let index = responses[0].applied_index;
                    return Err(Error(format!("state hashes differ between nodes at index {index}")));
                }
                // The request fails if a node has already passed the index or doesn't reach it in time. Retry until the
                // deadline.
                Err(error) if Instant::now() > deadline => return Err(error.into()),
                Err(_) => {}
            }
        }
    }
}

fn load_generator(client: Client, samples: Arc<LatencySamples>, instances: usize) -> Arc<LoadGenerator> {
    Arc::new(LoadGenerator {
        client,
        samples,
        full_loads: Mutex::default(),
        stop: AtomicBool::new(false),
        instances_per_service: INSTANCES_PER_SERVICE,
        services: instances / INSTANCES_PER_SERVICE,
        watched_services: WATCHER_COUNT,
        not_found: 0.into(),
        expired: 0.into(),
        error_counts: Mutex::default(),
    })
}

/// Starts the writers, listers and watchers.
fn start_clients(load: &Arc<LoadGenerator>) -> JoinSet<Result<(), Error>> {
    let mut tasks = JoinSet::new();
    for index in 0..WRITER_COUNT {
        let load = load.clone();
        tasks.spawn(async move {
            load.write((index, WRITER_COUNT), CALL_INTERVAL).await;
            Ok(())
        });
    }
    for index in 0..LISTER_COUNT {
        let load = load.clone();
        tasks.spawn(async move {
            load.list((index, LISTER_COUNT), CALL_INTERVAL).await;
            Ok(())
        });
    }
    for index in 0..load.watched_services {
        tasks.spawn(load.clone().watch(index));
    }
    tasks.spawn(load.clone().watch_all());
    tasks
}

/// Runs the clients on the first instances, and returns the time in which they did.
async fn run_baseline(main: &LoadGenerator) -> Result<TimeRange, Error> {
    let load = load_generator(main.client.clone(), Arc::clone(&main.samples), BASELINE_INSTANCES);
    let (start, tasks) = (Instant::now(), start_clients(&load));
    tokio::time::sleep(BASELINE_DURATION).await;
    let range = TimeRange::since(start);
    load.stop.store(true, Ordering::Relaxed);
    tasks.join_all().await.into_iter().try_for_each(|result| result)?;
    let errors = load.error_counts.lock()?;
    if !errors.is_empty() {
        return Err(Error(format!(
            "calls failed with {BASELINE_INSTANCES} instances: {errors:?}"
        )));
    }
    Ok(range)
}

struct FillStats {
    elapsed: Duration,
    bytes: u64,
    instances: usize,
}

fn node_client(address: &str) -> Result<Client, Error> {
    let endpoint: Endpoint = address.parse()?;
    Ok(Client::new(endpoint.into(), Options::default()))
}

/// Returns true if the node's applied index is close to the highest in the cluster.
async fn is_caught_up(cluster: &Cluster, node: usize) -> Result<bool, Error> {
    let mut applied = Vec::new();
    for (address, _) in cluster.nodes() {
        let client = node_client(address)?.with_timeout(Duration::from_secs(1));
        applied.push(client.node_status().await?.applied_index);
    }
    let max_applied = applied.iter().copied().max().unwrap_or_default();
    // Allow some slack: the nodes are polled sequentially while they keep applying entries.
    Ok(applied[node] > 0 && max_applied - applied[node] < 1_000)
}

/// Returns true if a node is writing a snapshot.
fn is_writing_snapshot(dir: &Path, node: usize) -> bool {
    let snapshot_dir = dir.join(format!("n{}", node + 1)).join("snapshots");
    let files = fs::read_dir(snapshot_dir).into_iter().flatten().flatten();
    files
        .map(|file| file.file_name())
        .any(|name| name.to_string_lossy().ends_with(".partial"))
}

/// Returns the resident memory of each node, in bytes.
fn resident_bytes(cluster: &Cluster) -> Result<Vec<u64>, Error> {
    let sizes_kib = cluster.nodes().map(|(_, pid)| read_proc_field(pid, "status", "VmRSS:"));
    let sizes_kib: Result<Vec<u64>, Error> = sizes_kib.collect();
    Ok(sizes_kib?.into_iter().map(|kib| kib * 1_024).collect())
}

/// Returns the number of bytes that each node's process has written to the disk.
fn disk_bytes_written(cluster: &Cluster) -> Result<WrittenBytes, Error> {
    let totals = cluster
        .nodes()
        .map(|(_, pid)| Ok((pid, read_proc_field(pid, "io", "write_bytes:")?)));
    totals.collect()
}

/// Each node's PID, and the total number of bytes that its process has written.
type WrittenBytes = Vec<(u32, u64)>;

/// Returns the total bytes written by all nodes between two samples. For a node that restarted in between, only the new
/// process's writes are included.
fn bytes_written_between(after: &WrittenBytes, before: &WrittenBytes) -> u64 {
    let pairs = after.iter().zip(before);
    pairs
        .map(|(after, before)| after.1 - if after.0 == before.0 { before.1 } else { 0 })
        .sum()
}

fn read_proc_field(pid: u32, file: &str, name: &str) -> Result<u64, Error> {
    let path = format!("/proc/{pid}/{file}");
    let text = fs::read_to_string(&path).context(&path)?;
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let value = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    value.ok_or_else(|| Error(format!("{path}: missing field {name}")))
}
