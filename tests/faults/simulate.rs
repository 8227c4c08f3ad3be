//! Simulates many seeds, each in its own process, and aggregates the results.

#![allow(clippy::print_stdout, reason = "failures are printed as they occur")]

pub mod child;
mod summary;

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

use rustix::process::Signal;
use serde::{Deserialize, Serialize};
use tempfile::TempDir;

use self::child::{FAILPOINTS_VAR, ScratchDirs};
pub use self::summary::Summary;
use crate::{
    check::{CheckOptions, Coverage, check},
    history::{HISTORY_FILE, History},
};

/// The limit on the time that one simulation computes or is blocked, which is normally a few seconds.
const SEED_TIMEOUT: Duration = Duration::from_secs(900);
/// The maximum number of lines printed per violation.
const MAX_DESCRIPTION_LINES: usize = 60;
/// The exit code for a simulation that couldn't be set up. This is a harness failure, not a violation.
pub const SETUP_FAILED_EXIT_CODE: i32 = 2;

/// The result of one seed, which its process prints as a line of JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// The number of nodes.
    pub nodes: usize,
    /// A hash of the simulation's event trace. Two runs with the same seed have the same hash.
    pub trace: String,
    /// The number of trace events, such as message deliveries, faults and elections.
    pub events: u64,
    /// The simulated time in milliseconds.
    pub simulated_ms: u64,
    /// The number of committed log entries.
    pub committed: u64,
    /// The number of elections won.
    pub leaders: u64,
    /// The number of snapshot transfers between nodes.
    pub snapshots_sent: u64,
    /// The total number of disk syncs.
    pub syncs: u64,
    /// The time from the end of the faults until a healthy majority committed a command, in milliseconds.
    pub recovered_ms: Option<u64>,
    /// The number of faults of each kind.
    pub faults: BTreeMap<String, u64>,
    /// The number of calls, by outcome. The `watches` entry counts watch streams.
    pub calls: BTreeMap<String, u64>,
    /// The number of checks performed by each checker.
    pub checked: BTreeMap<String, u64>,
    /// The number of occurrences of each notable event, such as a lease expiry. Across a large set of seeds, every such
    /// event must occur at least once.
    #[serde(rename = "seen")]
    pub coverage: BTreeMap<String, u64>,
    /// The number of membership changes of each kind. Empty if the members were fixed.
    pub membership: BTreeMap<String, u64>,
    /// True if a violation aborted the run, leaving an incomplete history that can't be checked.
    pub aborted: bool,
    /// The violations: the name of the checker and a description.
    pub violations: Vec<(String, String)>,
}

/// A seed and the size of its cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seed {
    /// The seed for all random choices.
    pub number: u64,
    /// The initial number of nodes.
    pub nodes: usize,
    /// True if the members change during the run.
    pub members: bool,
}

/// A set of seeds to simulate.
#[derive(Clone, Debug)]
pub struct Campaign {
    /// The program that simulates one seed.
    pub program: PathBuf,
    /// The seeds, in the order in which they are started.
    pub seeds: Vec<Seed>,
    /// The length of the phase with random faults, in simulated seconds.
    pub seconds: u64,
    /// The number of simulations to run in parallel.
    pub parallel: usize,
    /// The directory in which the histories of failed seeds are kept.
    pub keep: Option<PathBuf>,
    /// The directories for temporary files.
    pub dirs: ScratchDirs,
}

impl Seed {
    /// Returns the command that simulates this seed again.
    #[must_use]
    pub fn replay_command(&self) -> String {
        let members = if self.members { " --members" } else { "" };
        format!(
            "scripts/simulate --seed {} --nodes {}{members}",
            self.number, self.nodes
        )
    }
}

/// Simulates every seed, and calls `progress` after each one finishes.
pub fn run(campaign: &Campaign, progress: impl Fn(&Summary) + Sync) -> Summary {
    let (next, summary) = (AtomicUsize::new(0), Mutex::new(Summary::default()));
    let work = || {
        while let Some(&seed) = campaign.seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
            let report = simulate_and_check(campaign, seed);
            if child::is_interrupted() {
                return;
            }
            let report = report.unwrap_or_else(|error| failed_report(seed, "process", &error.to_string()));
            let mut summary = summary.lock().unwrap_or_else(PoisonError::into_inner);
            for (checker, description) in &report.violations {
                println!(
                    "{} failed: {checker}: {}",
                    seed.replay_command(),
                    description.lines().next().unwrap_or_default()
                );
            }
            summary.add(seed, report);
            progress(&summary);
        }
    };
    thread::scope(|scope| {
        for _ in 0..campaign.parallel.max(1) {
            scope.spawn(work);
        }
    });
    summary.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Simulates one seed in its own process and checks its history.
fn simulate_and_check(campaign: &Campaign, seed: Seed) -> io::Result<Report> {
    // Pass `FAILPOINTS` on to the child, so that a developer can simulate many seeds with injected bugs enabled.
    let injected_bugs = std::env::var(FAILPOINTS_VAR).ok();
    let seed_run = run_seed(
        &campaign.program,
        seed,
        campaign.seconds,
        0,
        &campaign.dirs,
        injected_bugs.as_deref(),
    )?;
    let mut report = seed_run.report;
    if let Some(history) = &seed_run.history
        && !report.aborted
    {
        check_history(&mut report, history)?;
    }
    if !report.violations.is_empty()
        && let (Some(keep), Some(history)) = (&campaign.keep, &seed_run.history)
    {
        fs::create_dir_all(keep)?;
        fs::copy(history, keep.join(format!("seed-{}-{}.jsonl", seed.number, seed.nodes)))?;
    }
    Ok(report)
}

/// The result of one simulation process.
#[derive(Debug)]
pub struct SeedRun {
    /// The report that the process printed. The history checkers haven't run yet.
    pub report: Report,
    /// The path of the history file, or `None` if the process exited before writing it.
    pub history: Option<PathBuf>,
    /// Keeps the history's temporary directory alive.
    _dir: TempDir,
}

/// Simulates one seed with exactly the bugs in `injected_bugs` enabled. Doesn't check the history.
///
/// # Errors
/// The simulation couldn't be set up, or this process was interrupted. Neither error indicates a violation.
pub fn run_seed(
    program: &Path,
    seed: Seed,
    seconds: u64,
    delays: u32,
    dirs: &ScratchDirs,
    injected_bugs: Option<&str>,
) -> io::Result<SeedRun> {
    let (dir, memory) = (tempfile::tempdir_in(&dirs.disk)?, tempfile::tempdir_in(&dirs.memory)?);
    let history = dir.path().join(HISTORY_FILE);
    let mut command = child::command(program, Signal::KILL);
    command
        .args(["--seed", &seed.number.to_string()])
        .args(["--nodes", &seed.nodes.to_string()])
        .args(seed.members.then_some("--members"))
        .args(["--seconds", &seconds.to_string()])
        .args(["--delays", &delays.to_string()])
        .arg("--history")
        .arg(&history)
        .arg("--folder")
        .arg(memory.path())
        .env_remove(FAILPOINTS_VAR)
        .envs(injected_bugs.map(|bugs| (FAILPOINTS_VAR, bugs)));
    let program_output = child::run_with_timeout(&mut command, dir.path(), SEED_TIMEOUT)?;
    let reported = program_output
        .stdout
        .lines()
        .find_map(|line| serde_json::from_str::<Report>(line).ok());
    let report = match (reported, program_output.status.map(|status| status.code())) {
        (Some(report), _) => report,
        (None, None) => failed_report(
            seed,
            "hang",
            &format!(
                "timed out after {SEED_TIMEOUT:?}: {}",
                program_output.describe_exit(MAX_DESCRIPTION_LINES)
            ),
        ),
        (None, Some(Some(SETUP_FAILED_EXIT_CODE))) => {
            return Err(io::Error::other(program_output.describe_exit(MAX_DESCRIPTION_LINES)));
        }
        (None, Some(_)) => failed_report(seed, "panic", &program_output.describe_exit(MAX_DESCRIPTION_LINES)),
    };
    Ok(SeedRun {
        report,
        history: history.exists().then_some(history),
        _dir: dir,
    })
}

/// Runs every checker on the history and adds the results to the report.
fn check_history(report: &mut Report, history: &Path) -> io::Result<()> {
    let history = History::read(history).map_err(io::Error::other)?;
    let checked = match std::panic::catch_unwind(|| check(&history, &CheckOptions::for_simulation())) {
        Ok(checked) => checked,
        // Treat a checker panic as a violation, because a corrupt history may have caused it. The panic hook has
        // already printed the location.
        Err(_panicked) => {
            let description = "a checker panicked".to_owned();
            report.violations.push(("check".to_owned(), description));
            return Ok(());
        }
    };
    for (checker, count) in &checked.checked {
        *report.checked.entry((*checker).to_owned()).or_default() += *count as u64;
    }
    report.coverage.extend(coverage_counters(&checked.coverage));
    let reported = checked.violations.into_iter();
    report
        .violations
        .extend(reported.map(|violation| (violation.checker.to_owned(), violation.description)));
    Ok(())
}

/// Returns the coverage counters, under the names that `summary.rs` expects.
fn coverage_counters(coverage: &Coverage) -> impl Iterator<Item = (String, u64)> {
    [
        ("expired leases", coverage.expiries),
        ("compacted watches", coverage.compaction_resets),
        ("installed snapshots", coverage.snapshots_installed),
        ("resumed watches", coverage.resumes),
        ("unknown writes applied", coverage.unknown_committed),
        ("unknown writes not applied", coverage.unknown_uncommitted),
        ("faults that hit the leader", coverage.leader_hit),
        ("faults without a majority", coverage.majority_lost),
        ("repeated attempts", coverage.deduplicated_retries),
    ]
    .into_iter()
    .chain(coverage.keys.counters().map(|(name, _, count)| (name, count)))
    .map(|(name, count)| (name.to_owned(), count as u64))
}

fn failed_report(seed: Seed, checker: &str, description: &str) -> Report {
    Report {
        seed: seed.number,
        nodes: seed.nodes,
        violations: vec![(checker.to_owned(), description.to_owned())],
        ..Report::default()
    }
}

#[cfg(test)]
mod tests;
