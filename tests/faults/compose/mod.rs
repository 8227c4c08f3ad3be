//! Injects faults into a Docker Compose cluster. Uses the same clients and checkers as the other test harnesses.
//!
//! | file | contents |
//! |---|---|
//! | `docker` | the Docker commands that manage the project and inject faults |
//! | `cluster` | requests to the nodes, and samples of their status |
//! | `fault_kind` | the faults: kill, pause, disconnect, a removed volume, `down` and `up` |
//! | `test_run` | one run, from the first start to collecting its history and logs |
//!
//! Each run creates a project with its own network and volumes, and removes it at the end, even if the run fails. The
//! history is kept only if there was a violation. `scripts/compose-test` builds the image.

mod cluster;
mod docker;
mod fault_kind;
mod test_run;

use std::{
    fs, io,
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use tokio::signal::unix::{SignalKind, signal};

use crate::{
    check::{CheckOptions, RequiredCoverage, check},
    history::{HISTORY_FILE, History, Run},
    processes::{
        gaps::AvailabilityGaps,
        ledger::{LedgerRow, count_other_test_runs},
        load_monitor::LoadMonitor,
        print_line,
        results::{HARNESS_FAILURE, RunResults},
    },
};
use cluster::Cluster;
use docker::Project;
use fault_kind::FaultKind;
use test_run::TestRun;

/// The number of nodes in the compose file.
const NODES: usize = 3;
/// The fault-free interval before each fault.
const FAULT_INTERVAL: Duration = Duration::from_secs(3);

/// Injects faults into the compose cluster and checks what clients saw
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Arguments {
    /// Seed for all random choices [default: a random one, which is printed]
    #[arg(long)]
    seed: Option<u64>,
    /// Inject faults in random order for this many minutes, instead of each fault once
    #[arg(long)]
    minutes: Option<f64>,
    /// Container image to run
    #[arg(long, env = "ROSTER_IMAGE", default_value = "roster:local")]
    image: String,
    #[arg(long, default_value = "cluster/docker-compose.yml", help = "The compose file")]
    file: PathBuf,
    /// Name of the compose project, which must not exist yet [default: a unique name]
    #[arg(long, env = "COMPOSE_PROJECT_NAME")]
    project: Option<String>,
    /// Directory for the history and for copies of the nodes' data
    #[arg(long, env = "ROSTER_FAULTS_DIR", default_value = "/var/tmp/roster-faults")]
    dir: PathBuf,
    /// Add this run to the totals in docs/faults-ledger.md
    #[arg(long)]
    ledger: bool,
    /// Keep the history even if there was no violation
    #[arg(long)]
    keep: bool,
}

/// Runs the command. The exit code is 1 if there was a violation, and 2 if the tool itself failed.
pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_error(&error),
    };
    match runtime.block_on(run_campaign(arguments)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => report_error(&error),
    }
}

fn report_error(error: &io::Error) -> ExitCode {
    print_line(format!("faults compose: {error}"));
    ExitCode::from(2)
}

/// Runs the test and prints the summary. Returns true if there were no violations.
async fn run_campaign(arguments: &Arguments) -> io::Result<bool> {
    let started_at = Instant::now();
    let seed = arguments
        .seed
        .unwrap_or_else(|| rand::rng().random_range(0..1_000_000_000));
    let dir = arguments.dir.join(format!("compose-{}", std::process::id()));
    fs::create_dir_all(&dir)?;
    let default_name = || format!("roster-faults-{}", std::process::id());
    let name = arguments.project.clone().unwrap_or_else(default_name);
    let project = Project::new(name, &arguments.file, &arguments.image, NODES)?;
    let minutes = arguments.minutes.map(|minutes| format!(" --minutes {minutes}"));
    let run = Run {
        harness: "compose".to_owned(),
        seed,
        nodes: u32::try_from(NODES).unwrap_or(u32::MAX),
        replay: format!(
            "scripts/compose-test --faults --seed {seed}{}",
            minutes.unwrap_or_default()
        ),
    };
    print_line(format!("compose cluster (seed {seed}), faults by start time:"));
    let mut terminate = signal(SignalKind::terminate())?;
    let (load_monitor, others) = (LoadMonitor::start(), count_other_test_runs());
    let outcome = tokio::select! {
        outcome = execute(arguments, project.clone(), run, &dir) => outcome,
        _interrupted = tokio::signal::ctrl_c() => Err(io::ErrorKind::Interrupted.into()),
        _terminated = terminate.recv() => Err(io::ErrorKind::Interrupted.into()),
    };
    let busy = load_monitor.busy_reason();
    drop(load_monitor);
    let cleanup = tokio::task::spawn_blocking(move || project.down(true)).await;
    let (history, mut results) = outcome?;
    cleanup.map_err(io::Error::other)??;
    let options = check_history(arguments, &history, busy, &mut results);
    options.save(&dir.join(HISTORY_FILE))?;
    results.other_campaigns = others.max(count_other_test_runs());
    results.elapsed = started_at.elapsed();
    print_line(format!("\n{results}"));
    if arguments.ledger {
        LedgerRow::from_results("compose", &results, seed).append()?;
    }
    let is_clean = results.violations.is_empty();
    if is_clean && !arguments.keep {
        fs::remove_dir_all(&dir)?;
    } else {
        print_line(format!("artifacts: {} ({HISTORY_FILE})", dir.display()));
        print_line(format!("to reproduce: {}", history.run.replay));
    }
    Ok(is_clean)
}

/// Starts the project, injects the faults, and returns the history.
async fn execute(arguments: &Arguments, project: Project, run: Run, dir: &Path) -> io::Result<(History, RunResults)> {
    let started_at = Instant::now();
    let mut rng = StdRng::seed_from_u64(run.seed);
    let mut test = TestRun::start(Cluster::new(project, NODES), run, dir).await?;
    let duration = arguments.minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0));
    'rounds: loop {
        let mut kinds = FaultKind::ALL;
        kinds.shuffle(&mut rng);
        for kind in kinds {
            test.wait(FAULT_INTERVAL).await;
            if duration.is_some_and(|duration| started_at.elapsed() >= duration) {
                break 'rounds;
            }
            kind.run(&mut test).await?;
        }
        if duration.is_none() {
            break;
        }
    }
    test.finish().await
}

/// Checks the history and adds any violations to `results`. Returns the checker options it used.
fn check_history(
    arguments: &Arguments,
    history: &History,
    busy: Option<String>,
    results: &mut RunResults,
) -> CheckOptions {
    results.runs = 1;
    results.count_operations(history);
    let gaps = AvailabilityGaps::from_history(history);
    let mut options = CheckOptions::default();
    match busy {
        Some(busy) => {
            // The test machine's load may explain the violations, so mention the load. The violations still fail the
            // run.
            for violation in &mut results.violations {
                violation.description = format!("{} (the machine was busy: {busy})", violation.description);
            }
            print_line(format!(
                "SKIPPED the strict time limits and the availability check (A1), because the machine was busy: {busy}"
            ));
            options = options.relaxed_for_busy_machine();
            results.unchecked_gaps = gaps;
        }
        None => results.gaps = gaps,
    }
    if arguments.minutes.is_none() {
        // This run injected each kind of fault once. Require the history to show their effects, so that the run can't
        // pass without testing anything.
        options.coverage = RequiredCoverage {
            completed_calls: 500,
            completed_during_faults: 50,
            leader_hit: true,
            majority_lost: true,
            leader_changes: 2,
            lease_expiry: true,
            watch_resume: true,
            ..RequiredCoverage::default()
        };
    }
    if history.logs.is_empty() && results.violations.is_empty() {
        let description = "cannot check the history: no node's log was readable";
        results.add_violation(HARNESS_FAILURE, description);
    }
    let report = check(history, &options);
    if report.is_clean() {
        print_line(report.to_string());
    }
    for violation in report.violations {
        results.add_violation(violation.checker, violation.description);
    }
    options
}
