//! Measures Roster with a million instances.
//!
//! The run fills a cluster and keeps the instances alive under load for some minutes. Meanwhile, a follower is killed,
//! and restarted when it can only catch up with a snapshot. The cost of calls is measured twice: with the first 10,000
//! instances, and with all of them.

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
    load::{Load, fill},
    samples::{Kind, Samples, Span},
};
use crate::{
    compare::{
        clear,
        cluster::{self, Cluster},
        interrupted,
    },
    problem::{Problem, While as _},
};

/// The number of instances per service.
const PER_SERVICE: usize = 100;
/// The number of instances at the first measurement of costs.
const SMALL: usize = 10_000;
/// The number of tasks that renew the leases. Each renews its share.
const KEEPERS: usize = 10;
const WRITERS: usize = 16;
const LISTERS: usize = 16;
/// The number of watchers of single services. One more watches all services.
const WATCHERS: usize = 100;
/// The interval at which each writer writes, and each lister lists.
const CALL_INTERVAL: Duration = Duration::from_millis(80);
/// The number of log records that nodes keep after a snapshot. It is lower than the default, so that the log doesn't
/// reach back to the records that the killed follower has missed.
const KEPT_ENTRIES: &str = "--log-kept-entries=5000";
/// The time until the follower is killed.
const KILL_AFTER: Duration = Duration::from_secs(20);
/// The time after which all instances that `roster bench register` has left have expired.
const REMAINS_EXPIRE_AFTER: Duration = Duration::from_secs(75);
/// The interval at which the nodes are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The distance from the first node's applied index to the index at which all nodes are asked for the hash of their
/// state. No node may have passed that index when the request arrives.
const HASH_AHEAD: i64 = 30;
/// The maximum time until all nodes have the same state.
const EQUAL_STATE_TIMEOUT: Duration = Duration::from_secs(60);

/// Fills a cluster with a million instances, keeps them alive under load, and measures the cost of that size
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
    /// Number of leases that hold the instances
    #[arg(long, default_value_t = 100_000)]
    leases: usize,
    /// Duration of the load, in minutes
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=24 * 60))]
    minutes: u64,
    /// Duration of each cost measurement, in seconds
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// File for the result, as a JSON object
    #[arg(long)]
    results: Option<PathBuf>,
}

/// The events while the instances were kept alive.
#[derive(Default)]
struct LoadEvents {
    /// The snapshots that nodes built or received: the index of the node, and the time.
    snapshots: Vec<(usize, Span)>,
    /// The time for which the killed follower was down, and the time that it then needed to catch up.
    away: Option<(Duration, Duration)>,
    caught_up_by_snapshot: bool,
}

impl ScaleArgs {
    pub(crate) async fn run(self) -> Result<(), Problem> {
        let per_lease = self.instances.checked_div(self.leases).unwrap_or_default();
        if per_lease == 0 || !PER_SERVICE.is_multiple_of(per_lease) || !self.instances.is_multiple_of(PER_SERVICE) {
            return Err(Problem(format!(
                "--leases: each must hold the same number of instances, and {PER_SERVICE} must be a multiple of it"
            )));
        }
        if self.instances < 2 * SMALL {
            return Err(Problem(format!("--instances: must be at least {}", 2 * SMALL)));
        }
        let result = tokio::select! {
            result = self.measure(per_lease) => result?,
            interrupted = interrupted() => {
                interrupted?;
                return Err(Problem("interrupted".into()));
            }
        };
        if let Some(path) = &self.results {
            fs::write(path, format!("{result}\n")).when(path.display())?;
        }
        report::print(&result);
        match result["broken"].as_array().filter(|broken| !broken.is_empty()) {
            None => Ok(()),
            Some(broken) => Err(Problem(format!("{} checks failed, see above", broken.len()))),
        }
    }

    async fn measure(&self, per_lease: usize) -> Result<Value, Problem> {
        clear(&self.dir)?;
        let (kind, folder) = (cluster::Kind::Roster, self.dir.clone());
        let mut cluster = Cluster::start_with(kind, &self.roster, folder, &[KEPT_ENTRIES]).await?;
        let client =
            || -> Result<Client, Problem> { Ok(Client::new(cluster.endpoints().parse()?, Options::default())) };
        let load = Arc::new(Load {
            client: client()?,
            samples: Samples::default(),
            stop: AtomicBool::new(false),
            per_service: PER_SERVICE,
            services: self.instances / PER_SERVICE,
            watched: WATCHERS,
            not_found: 0.into(),
            expired: 0.into(),
            failed: Mutex::default(),
        });
        let leases: Vec<Arc<Mutex<Vec<i64>>>> = (0..KEEPERS).map(|_| Arc::default()).collect();
        let mut keepers = JoinSet::new();
        for (number, share) in leases.iter().enumerate() {
            keepers.spawn(load.clone().keep((number, KEEPERS), share.clone()));
        }

        let small = SMALL / PER_SERVICE;
        self.print_progress(format_args!("registering {SMALL} instances"));
        let empty = resident(&cluster)?;
        fill(&load.client, 0..small, PER_SERVICE, per_lease, &leases).await?;
        let costs_small = self.costs(&cluster).await?;
        self.print_progress(format_args!("registering {} instances", self.instances));
        let (began, before) = (Instant::now(), written(&cluster)?);
        fill(&load.client, small..load.services, PER_SERVICE, per_lease, &leases).await?;
        let filled = Filled {
            took: began.elapsed(),
            bytes: written_since(&written(&cluster)?, &before),
            instances: self.instances - SMALL,
        };
        let costs_large = self.costs(&cluster).await?;

        self.print_progress(format_args!("running {} minutes of load", self.minutes));
        let not_found = load.not_found.load(Ordering::Relaxed);
        let written_before = written(&cluster)?;
        let mut tasks = JoinSet::new();
        for number in 0..WRITERS {
            let load = load.clone();
            tasks.spawn(async move {
                load.write((number, WRITERS), CALL_INTERVAL).await;
                Ok(())
            });
        }
        for number in 0..LISTERS {
            let load = load.clone();
            tasks.spawn(async move {
                load.list((number, LISTERS), CALL_INTERVAL).await;
                Ok(())
            });
        }
        for number in 0..load.watched {
            tasks.spawn(load.clone().watch(number));
        }
        tasks.spawn(load.clone().watch_all());
        let happened = self.run_load(&mut cluster).await?;
        let under_load = written(&cluster)?;
        let sizes = resident(&cluster)?;
        load.stop.store(true, Ordering::Relaxed);
        let mut broken = Vec::new();
        while let Some(done) = tasks.join_next().await {
            if let Err(Problem(problem)) = done? {
                broken.push(problem);
            }
        }
        let equal = self.wait_for_equal_state(&cluster).await;
        keepers.shutdown().await;
        drop(cluster);
        if broken.is_empty() && equal.is_ok() {
            // The data takes gigabytes. After a failed run, it is kept for debugging.
            clear(&self.dir)?;
        }
        report::result(report::ScaleResult {
            args: self,
            load: &load,
            happened,
            filled,
            costs: [costs_small, costs_large],
            empty,
            sizes,
            written: written_since(&under_load, &written_before),
            not_found_before: not_found,
            equal,
            broken,
        })
    }

    fn print_progress(&self, what: std::fmt::Arguments<'_>) {
        eprintln!("bench-etcd: {what} …");
    }

    /// Measures the cost of calls, and returns the result of each workload. Before this returns, all instances that the
    /// workloads have left must expire. Their expiry would also distort the next workload, so the one that leaves most
    /// comes last.
    async fn costs(&self, cluster: &Cluster) -> Result<Value, Problem> {
        let mut costs = json!({});
        for (name, words) in report::COSTS {
            self.print_progress(format_args!("measuring the cost of {name}"));
            let mut command = tokio::process::Command::new(&self.roster);
            command.args(["bench", "-o", "json"]).args(words);
            command.args(["--seconds", &self.seconds.to_string()]);
            command.args(["--endpoints", &cluster.endpoints(), "--server-pids", &cluster.pids()]);
            let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await;
            let output = output.when(name)?;
            if !output.status.success() {
                let said = String::from_utf8_lossy(&output.stderr);
                return Err(Problem(format!("{name}: {}: {}", output.status, said.trim())));
            }
            costs[name] = serde_json::from_slice(&output.stdout).when(name)?;
        }
        self.print_progress(format_args!("waiting for the remaining instances to expire"));
        tokio::time::sleep(REMAINS_EXPIRE_AFTER).await;
        Ok(costs)
    }

    /// Waits until the load has lasted long enough, and records all snapshots. Meanwhile, it kills a follower, and
    /// restarts it when the log no longer contains the records that it needs.
    async fn run_load(&self, cluster: &mut Cluster) -> Result<LoadEvents, Problem> {
        let begin = Instant::now();
        let end = begin + Duration::from_secs(60 * self.minutes);
        let mut happened = LoadEvents::default();
        let mut building: Vec<Option<Instant>> = vec![None; cluster.nodes().count()];
        let mut away: Option<(usize, Instant)> = None;
        let mut back: Option<(usize, Instant)> = None;
        while Instant::now() < end || back.is_some() {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let now = Instant::now();
            for (at, since) in building.iter_mut().enumerate() {
                match (is_writing_snapshot(&self.dir, at), *since) {
                    (true, None) => *since = Some(now),
                    (false, Some(from)) => {
                        happened.snapshots.push((at, Span { from, to: now }));
                        *since = None;
                    }
                    _ => {}
                }
            }
            if away.is_none() && back.is_none() && happened.away.is_none() && now > begin + KILL_AFTER {
                self.print_progress(format_args!("killing a follower"));
                away = Some((cluster.kill_follower().await?, now));
            }
            if let Some((at, since)) = away {
                let purged = happened
                    .snapshots
                    .iter()
                    .any(|(of, span)| *of != at && span.from > since);
                let settled = building.iter().all(Option::is_none);
                // The other nodes now have a snapshot that is newer than the follower's log, and few records after it.
                if purged && settled {
                    self.print_progress(format_args!("restarting the follower"));
                    cluster.restart_node(at)?;
                    (away, back) = (None, Some((at, now)));
                    happened.away = Some((now - since, Duration::ZERO));
                }
            }
            if let Some((at, since)) = back {
                if caught_up(cluster, at).await.unwrap_or(false) {
                    happened.away = happened.away.map(|(dead, _)| (dead, since.elapsed()));
                    happened.caught_up_by_snapshot = cluster.log_output(at)?.contains("snapshot installed");
                    back = None;
                } else if now > end + EQUAL_STATE_TIMEOUT {
                    return Err(Problem("the follower did not catch up".into()));
                }
            }
        }
        if let Some((at, _)) = away {
            // No snapshot was built in time. The report counts this as a failure.
            cluster.restart_node(at)?;
        }
        Ok(happened)
    }

    /// Checks that all nodes reach the same state.
    async fn wait_for_equal_state(&self, cluster: &Cluster) -> Result<(), Problem> {
        let mut clients = Vec::new();
        for (address, _) in cluster.nodes() {
            clients.push(client_of(address)?);
        }
        let until = Instant::now() + EQUAL_STATE_TIMEOUT;
        loop {
            let hashes = async {
                // Use an index that no node has reached yet, because nodes can't return the hash of an earlier one.
                let at = clients[0].node_status().await?.applied_index + HASH_AHEAD;
                let each = clients.iter().map(|client| client.state_hash(at));
                futures_util::future::try_join_all(each).await
            };
            match hashes.await {
                Ok(answers) if answers.iter().all(|answer| answer.hash == answers[0].hash) => return Ok(()),
                Ok(answers) => {
                    let at = answers[0].applied_index;
                    return Err(Problem(format!("the nodes' states differ at index {at}")));
                }
                // A node had already passed the index, or didn't reach it in time.
                Err(error) if Instant::now() > until => return Err(error.into()),
                Err(_) => {}
            }
        }
    }
}

struct Filled {
    took: Duration,
    bytes: u64,
    instances: usize,
}

fn client_of(address: &str) -> Result<Client, Problem> {
    let endpoint: Endpoint = address.parse()?;
    Ok(Client::new(endpoint.into(), Options::default()))
}

/// Returns whether a node has applied nearly everything that the others have.
async fn caught_up(cluster: &Cluster, at: usize) -> Result<bool, Problem> {
    let mut applied = Vec::new();
    for (address, _) in cluster.nodes() {
        let asked = client_of(address)?.with_timeout(Duration::from_secs(1));
        applied.push(asked.node_status().await?.applied_index);
    }
    let most = applied.iter().copied().max().unwrap_or_default();
    // The nodes were called one after another, and continue to apply entries.
    Ok(applied[at] > 0 && most - applied[at] < 1_000)
}

/// Returns whether a node is writing a snapshot.
fn is_writing_snapshot(dir: &Path, at: usize) -> bool {
    let folder = dir.join(format!("n{}", at + 1)).join("snapshots");
    let files = fs::read_dir(folder).into_iter().flatten().flatten();
    files
        .map(|file| file.file_name())
        .any(|name| name.to_string_lossy().ends_with(".partial"))
}

/// Returns the resident memory of each node, in bytes.
fn resident(cluster: &Cluster) -> Result<Vec<u64>, Problem> {
    let each = cluster.nodes().map(|(_, pid)| field(pid, "status", "VmRSS:"));
    let each: Result<Vec<u64>, Problem> = each.collect();
    Ok(each?.into_iter().map(|kib| kib * 1_024).collect())
}

/// Returns the number of bytes that each node's process has written to the disk.
fn written(cluster: &Cluster) -> Result<WrittenBytes, Problem> {
    let each = cluster
        .nodes()
        .map(|(_, pid)| Ok((pid, field(pid, "io", "write_bytes:")?)));
    each.collect()
}

/// The process ids, each with its number of written bytes.
type WrittenBytes = Vec<(u32, u64)>;

/// Returns the number of bytes that all nodes have written since `then`. For a restarted node, only its new process
/// counts.
fn written_since(now: &WrittenBytes, then: &WrittenBytes) -> u64 {
    let each = now.iter().zip(then);
    each.map(|(now, then)| now.1 - if now.0 == then.0 { then.1 } else { 0 })
        .sum()
}

fn field(pid: u32, file: &str, name: &str) -> Result<u64, Problem> {
    let path = format!("/proc/{pid}/{file}");
    let text = fs::read_to_string(&path).when(&path)?;
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|line| line.split_whitespace().next()?.parse().ok());
    number.ok_or_else(|| Problem(format!("{path}: no {name}")))
}
