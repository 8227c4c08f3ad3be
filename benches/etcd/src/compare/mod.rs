//! Runs the same workloads on Roster and on etcd, Consul or ZooKeeper in turn, and prints one table.

pub(crate) mod cluster;
mod cores;
pub(crate) mod process;
mod security;
mod spec;
mod system;
mod table;
mod workloads;
mod zookeeper;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use clap::Args;
pub(crate) use cluster::KillAndRestartArgs;
use serde_json::Value;
use tokio::{
    process::Command,
    signal::unix::{SignalKind, signal},
};

use self::{
    cluster::{Cluster, Setup, System},
    spec::WorkloadSpec,
    workloads::{KEYS_OPTION, RECONNECT_OPTION, SECURE_OPTION, SLOW_DISKS_ID, WORKLOADS},
};
use crate::error::{Error, ResultExt as _};

/// Runs the same workloads on clusters of Roster and of etcd, Consul or ZooKeeper in turn, and prints one table
#[derive(Args, Debug)]
pub(crate) struct CompareArgs {
    /// Path of the roster binary
    #[arg(long)]
    roster: PathBuf,
    /// Path of an earlier roster binary, whose nodes and agents run each workload too, with the same clients
    #[arg(long)]
    before: Option<PathBuf>,
    /// Path of the etcd binary
    #[arg(long)]
    etcd: PathBuf,
    /// Path of the consul binary; without it, Roster runs those workloads alone
    #[arg(long)]
    consul: Option<PathBuf>,
    /// Path of the java binary for Debian's ZooKeeper; without it, Roster runs those workloads alone
    #[arg(long)]
    java: Option<PathBuf>,
    /// Data directory for both clusters
    #[arg(long)]
    dir: PathBuf,
    /// Number of rounds of each workload
    #[arg(long, default_value_t = 2)]
    rounds: usize,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// Run only these workloads; a name may end with `*`
    #[arg(long, value_delimiter = ',')]
    only: Vec<String>,
    /// Run only Roster
    #[arg(long)]
    roster_only: bool,
    /// Give the servers one core, and the clients another
    #[arg(long)]
    pin: bool,
    /// File to append the results to, one JSON object per line
    #[arg(long)]
    results: Option<PathBuf>,
}

const JVM_WARMUP_SECONDS: &str = "40";
/// The time without writes in which Roster's nodes notice that, and save a snapshot of a million instances.
const QUIET_TIME: Duration = Duration::from_secs(20);
/// The name of the binary of `--before` in the results.
const BEFORE: &str = "Roster-before";

/// The results of all rounds, keyed by workload id and contender name.
type Results = BTreeMap<(&'static str, &'static str), Vec<Value>>;

/// A binary whose servers are measured.
#[derive(Clone, Copy)]
struct Contender<'a> {
    name: &'static str,
    system: System,
    binary: &'a Path,
}

impl CompareArgs {
    pub(crate) async fn run(self) -> Result<(), Error> {
        for id in &self.only {
            if !WORKLOADS.iter().any(|workload| workload.matches(id)) {
                let known: Vec<&str> = WORKLOADS.iter().map(|workload| workload.id).collect();
                return Err(Error(format!(
                    "--only: unknown workload {id}: expected {}",
                    known.join(", ")
                )));
            }
        }
        let server_core = self.pin.then(cores::pin_clients).transpose()?;
        let mut results = Results::new();
        let outcome = tokio::select! {
            outcome = self.run_rounds(server_core, &mut results) => outcome,
            // An interrupt cancels `run_rounds`, which drops the current cluster and kills its nodes.
            interrupted = wait_for_signal() => Err(match interrupted {
                Ok(()) => Error("interrupted: results are partial".into()),
                Err(error) => error,
            }),
        };
        println!("{}", table::results_table(&results));
        outcome
    }

    fn contender(&self, system: System) -> Option<Contender<'_>> {
        let binary = match system {
            System::Roster => &self.roster,
            System::Etcd => &self.etcd,
            System::Consul => self.consul.as_ref()?,
            System::Zookeeper => self.java.as_ref()?,
        };
        let name = system.name();
        Some(Contender { name, system, binary })
    }

    /// Returns the contenders of one round, in order. Roster's two binaries take turns at going first.
    fn contenders(&self, workload: &WorkloadSpec, round: usize) -> Vec<Contender<'_>> {
        let mut contenders = Vec::from_iter(self.contender(System::Roster));
        contenders.extend(self.before.as_deref().map(|binary| Contender {
            name: BEFORE,
            system: System::Roster,
            binary,
        }));
        if round.is_multiple_of(2) {
            contenders.reverse();
        }
        let other = workload.baseline.system().filter(|_| !self.roster_only);
        contenders.extend(other.and_then(|system| self.contender(system)));
        contenders
    }

    fn is_selected(&self, workload: &WorkloadSpec) -> bool {
        self.only.is_empty() || self.only.iter().any(|id| workload.matches(id))
    }

    /// Runs each workload, alternating between the systems so that changes in machine performance over time affect
    /// both equally.
    async fn run_rounds(&self, server_core: Option<usize>, results: &mut Results) -> Result<(), Error> {
        let started_at = Instant::now();
        for workload in WORKLOADS.iter().filter(|workload| self.is_selected(workload)) {
            for round in 1..=self.rounds {
                for contender in self.contenders(workload, round) {
                    let (id, name) = (workload.id, contender.name);
                    let minutes = started_at.elapsed().as_secs() / 60;
                    eprintln!("{minutes:3} min  {id} on {name}, {round} of {}", self.rounds);
                    let result = self.run_workload(contender, workload, server_core).await;
                    let result = result.context(format_args!("{id} on {name}"))?;
                    self.save_result(id, name, &result)?;
                    results.entry((id, name)).or_default().push(result);
                }
            }
        }
        Ok(())
    }

    /// Runs a workload on a fresh cluster, to isolate it from earlier workloads.
    async fn run_workload(
        &self,
        contender: Contender<'_>,
        workload: &WorkloadSpec,
        server_core: Option<usize>,
    ) -> Result<Value, Error> {
        let WorkloadSpec { id, arguments, .. } = *workload;
        let Contender { name, system, binary } = contender;
        let dir = self.dir.join(format!("{}-{id}", name.to_lowercase()));
        remove_dir_if_exists(&dir)?;
        let roster = if system == System::Roster {
            binary
        } else {
            self.roster.as_path()
        };
        let setup = Setup {
            options: &[],
            has_slow_syncs: id == SLOW_DISKS_ID,
            agents_for: workload.baseline.system().filter(|it| *it != System::Etcd),
            core: server_core,
            secured_by: arguments.contains(&SECURE_OPTION).then_some(roster),
        };
        let mut cluster = Cluster::start_with(system, binary, dir.clone(), setup).await?;
        let command = match arguments.first().copied() {
            Some("fleet") => fleet_command(system, &cluster, setup, arguments).await?,
            Some("libraries") => {
                let mut command = own_command(&cluster, setup, arguments)?;
                command.args(["--library", &system.name().to_lowercase()]);
                command.args(["--leader-pid", &cluster.find_leader().await?.1.to_string()]);
                command
            }
            Some("lookup") => self.lookup_command(&cluster, setup, arguments)?,
            Some("zookeeper") => {
                let mut command = own_command(&cluster, setup, arguments)?;
                command.args([
                    "--warmup-seconds",
                    if system == System::Zookeeper {
                        JVM_WARMUP_SECONDS
                    } else {
                        "2"
                    },
                ]);
                command
            }
            _ => self.bench_command(system, &cluster, arguments)?,
        };
        let mut result = run_for_report(command).await?;
        result["disk_bytes"] = cluster.disk_bytes().into();
        if arguments.first() == Some(&"memory") {
            for (field, all) in [("restart_one_us", false), ("restart_all_us", true)] {
                let elapsed = cluster.restart(all).await?;
                result[field] = u64::try_from(elapsed.as_micros())?.into();
            }
            if system == System::Roster {
                tokio::time::sleep(QUIET_TIME).await;
                result["restart_quiet_us"] = u64::try_from(cluster.restart(true).await?.as_micros())?.into();
            }
        }
        drop(cluster);
        remove_dir_if_exists(&dir)?;
        Ok(result)
    }

    fn lookup_command(&self, cluster: &Cluster, setup: Setup<'_>, arguments: &[&str]) -> Result<Command, Error> {
        let mut command = own_command(cluster, setup, arguments)?;
        let [_, dns] = cluster.extra_endpoints();
        command.args(["--dns", &dns, "--seconds", &self.seconds.to_string()]);
        Ok(command)
    }

    /// Returns the command for a workload of `roster bench`.
    fn bench_command(&self, system: System, cluster: &Cluster, arguments: &[&str]) -> Result<Command, Error> {
        let current_exe = std::env::current_exe()?;
        let (program, subcommand) = if system == System::Roster && !arguments.contains(&KEYS_OPTION) {
            (&self.roster, &["bench", "-o", "json"][..])
        } else {
            (&current_exe, &["etcd"][..])
        };
        let mut command = Command::new(program);
        command.args(subcommand);
        let workload = arguments.first().copied().unwrap_or_default();
        command.args(arguments);
        command.args(["--endpoints", &cluster.endpoints()]);
        if !["expiry", "failover", "memory"].contains(&workload) {
            command.args(["--seconds", &self.seconds.to_string()]);
        }
        if workload == "failover" {
            let state = cluster.state_path();
            let kill = format!(
                "exec '{}' kill-and-restart --state '{}'",
                current_exe.display(),
                state.display()
            );
            command.args(["--kill-command", &kill]);
        } else {
            command.args(["--server-pids", &cluster.pids()]);
        }
        Ok(command)
    }

    fn save_result(&self, id: &str, name: &str, result: &Value) -> Result<(), Error> {
        use std::io::Write as _;
        let Some(path) = &self.results else { return Ok(()) };
        let file = fs::OpenOptions::new().append(true).create(true).open(path);
        let line = serde_json::json!({ "row": id, "of": name, "result": result });
        writeln!(file.context(path.display())?, "{line}").context(path.display())
    }
}

/// Returns the command for one of this program's own workloads.
fn own_command(cluster: &Cluster, setup: Setup<'_>, arguments: &[&str]) -> Result<Command, Error> {
    let [extra_endpoints, _] = cluster.extra_endpoints();
    let endpoints = if setup.agents_for.is_some() {
        extra_endpoints
    } else {
        cluster.endpoints()
    };
    let mut command = Command::new(std::env::current_exe()?);
    command.args(
        arguments
            .iter()
            .filter(|it| ![SECURE_OPTION, RECONNECT_OPTION].contains(it)),
    );
    command.args(["--endpoints", &endpoints, "--server-pids", &cluster.pids()]);
    if let Some((ca, token)) = &cluster.credentials {
        command.args(["--token", token, "--ca"]).arg(ca);
    }
    Ok(command)
}

async fn fleet_command(
    system: System,
    cluster: &Cluster,
    setup: Setup<'_>,
    arguments: &[&str],
) -> Result<Command, Error> {
    let mut command = own_command(cluster, setup, arguments)?;
    if !arguments.contains(&"--protocol") {
        command.args(["--protocol", &system.name().to_lowercase()]);
    }
    if arguments.contains(&RECONNECT_OPTION) {
        command.args(["--kill", &cluster.find_follower().await?.to_string()]);
    }
    Ok(command)
}

/// Runs a load generator, and returns its JSON report.
pub(crate) async fn run_for_report(mut command: Command) -> Result<Value, Error> {
    let output = command
        .stdin(Stdio::null())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .output();
    let output = output.await.context("cannot run the workload")?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    if !output.status.success() {
        return Err(Error(format!("{}: {}", output.status, stderr.trim())));
    }
    let text = String::from_utf8_lossy(&output.stdout);
    let object: Value = serde_json::from_str(text.trim()).context("cannot parse the workload's JSON report")?;
    let errors = object["errors"].as_u64().unwrap_or_default();
    if errors > 0 {
        eprintln!("         {errors} errors: {}", object["errors_by_reason"]);
    }
    Ok(object)
}

/// Waits for SIGINT, SIGTERM or SIGHUP.
pub(crate) async fn wait_for_signal() -> Result<(), Error> {
    let (mut term, mut hup) = (signal(SignalKind::terminate())?, signal(SignalKind::hangup())?);
    tokio::select! {
        interrupted = tokio::signal::ctrl_c() => interrupted?,
        _ = term.recv() => {}
        _ = hup.recv() => {}
    }
    Ok(())
}

pub(crate) fn remove_dir_if_exists(dir: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(error).context(dir.display()),
        _ => Ok(()),
    }
}
