//! Runs the same workloads on Roster and etcd in turn, and prints one table.

pub(crate) mod cluster;
mod table;
mod workloads;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Instant,
};

use clap::Args;
pub(crate) use cluster::KillAndRestartArgs;
use serde_json::Value;
use tokio::signal::unix::{SignalKind, signal};

use self::{
    cluster::{Cluster, System},
    workloads::{Baseline, KEYS_OPTION, SLOW_DISKS_ID, WORKLOADS, WorkloadSpec},
};
use crate::error::{Error, ResultExt as _};

/// Runs the same workloads on clusters of Roster and etcd in turn, and prints one table
#[derive(Args, Debug)]
pub(crate) struct CompareArgs {
    /// Path of the roster binary
    #[arg(long)]
    roster: PathBuf,
    /// Path of the etcd binary
    #[arg(long)]
    etcd: PathBuf,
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
    /// File to append the results to, one JSON object per line
    #[arg(long)]
    results: Option<PathBuf>,
}

/// The results of all rounds, keyed by workload id and system name.
type Results = BTreeMap<(&'static str, &'static str), Vec<Value>>;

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
        let mut results = Results::new();
        let outcome = tokio::select! {
            outcome = self.run_rounds(&mut results) => outcome,
            // An interrupt cancels `run_rounds`, which drops the current cluster and kills its nodes.
            interrupted = wait_for_signal() => Err(match interrupted {
                Ok(()) => Error("interrupted: results are partial".into()),
                Err(error) => error,
            }),
        };
        println!("{}", table::results_table(&results));
        outcome
    }

    fn is_selected(&self, workload: &WorkloadSpec) -> bool {
        self.only.is_empty() || self.only.iter().any(|id| workload.matches(id))
    }

    /// Runs each workload, alternating between Roster and etcd so that changes in machine performance over time affect
    /// both equally.
    async fn run_rounds(&self, results: &mut Results) -> Result<(), Error> {
        let started_at = Instant::now();
        for workload in WORKLOADS.iter().filter(|workload| self.is_selected(workload)) {
            for round in 1..=self.rounds {
                let mut systems = vec![System::Roster];
                if let Baseline::Etcd = workload.baseline
                    && !self.roster_only
                {
                    systems.push(System::Etcd);
                }
                for system in systems {
                    let minutes = started_at.elapsed().as_secs() / 60;
                    eprintln!(
                        "{minutes:3} min  {} on {}, {round} of {}",
                        workload.id,
                        system.name(),
                        self.rounds
                    );
                    let result = self.run_workload(system, workload.id, workload.arguments).await;
                    let result = result.context(format_args!("{} on {}", workload.id, system.name()))?;
                    self.save_result(workload.id, system, &result)?;
                    results.entry((workload.id, system.name())).or_default().push(result);
                }
            }
        }
        Ok(())
    }

    /// Runs a workload on a fresh cluster, to isolate it from earlier workloads.
    async fn run_workload(&self, system: System, id: &str, arguments: &[&str]) -> Result<Value, Error> {
        let dir = self.dir.join(format!("{}-{id}", system.name().to_lowercase()));
        remove_dir_if_exists(&dir)?;
        let binary = match system {
            System::Roster => &self.roster,
            System::Etcd => &self.etcd,
        };
        let mut cluster = match id {
            SLOW_DISKS_ID => Cluster::start_with_slow_syncs(system, binary, dir.clone()).await?,
            _ => Cluster::start(system, binary, dir.clone()).await?,
        };
        let mut result = self.run_load_generator(system, &cluster, arguments).await?;
        result["disk_bytes"] = cluster.disk_bytes().into();
        if arguments.first() == Some(&"memory") {
            for (field, all) in [("restart_one_us", false), ("restart_all_us", true)] {
                let elapsed = cluster.restart(all).await?;
                result[field] = u64::try_from(elapsed.as_micros())?.into();
            }
        }
        drop(cluster);
        remove_dir_if_exists(&dir)?;
        Ok(result)
    }

    /// Runs the load generator against the cluster and returns its JSON report.
    async fn run_load_generator(&self, system: System, cluster: &Cluster, arguments: &[&str]) -> Result<Value, Error> {
        let current_exe = std::env::current_exe()?;
        let mut command = match system {
            System::Roster if !arguments.contains(&KEYS_OPTION) => {
                let mut command = tokio::process::Command::new(&self.roster);
                command.args(["bench", "-o", "json"]);
                command
            }
            System::Roster | System::Etcd => {
                let mut command = tokio::process::Command::new(&current_exe);
                command.arg("etcd");
                command
            }
        };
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

    fn save_result(&self, id: &str, system: System, result: &Value) -> Result<(), Error> {
        use std::io::Write as _;
        let Some(path) = &self.results else { return Ok(()) };
        let file = fs::OpenOptions::new().append(true).create(true).open(path);
        let line = serde_json::json!({ "row": id, "of": system.name(), "result": result });
        writeln!(file.context(path.display())?, "{line}").context(path.display())
    }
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
