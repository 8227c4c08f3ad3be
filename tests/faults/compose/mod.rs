//! Injects faults into the Docker Compose cluster, with the same clients and checkers as in the other harnesses.
//!
//! | file | contents |
//! |---|---|
//! | `docker` | the Docker commands that start, disturb and remove the project |
//! | `cluster` | requests to the nodes, and samples of their status |
//! | `fault_kind` | the faults: kill, pause, disconnect, a removed volume, `down` and `up` |
//! | `test_run` | one run, from the first start to collecting the evidence |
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
        findings::{Findings, HARNESS},
        gaps::Gaps,
        ledger::{Line, other_campaigns},
        load_monitor::LoadMonitor,
        say,
    },
};
use cluster::Cluster;
use docker::Project;
use fault_kind::FaultKind;
use test_run::TestRun;

/// The number of nodes in the compose file.
const NODES: usize = 3;
/// The duration of traffic before each fault.
const CALM: Duration = Duration::from_secs(3);

/// Injects faults into the compose cluster and checks what clients saw
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Arguments {
    /// Seed of all random choices [default: a random one, which is printed]
    #[arg(long)]
    seed: Option<u64>,
    /// Inject faults in random order for so many minutes, instead of each fault once
    #[arg(long)]
    minutes: Option<f64>,
    /// Image of the nodes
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
    /// Append a line to docs/faults-ledger.md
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
        Err(error) => return failed(&error),
    };
    match runtime.block_on(run_campaign(arguments)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => failed(&error),
    }
}

fn failed(error: &io::Error) -> ExitCode {
    say(format!("faults compose: {error}"));
    ExitCode::from(2)
}

/// Does the run and prints the summary. Returns whether there was no violation.
async fn run_campaign(arguments: &Arguments) -> io::Result<bool> {
    let started_at = Instant::now();
    let seed = arguments
        .seed
        .unwrap_or_else(|| rand::rng().random_range(0..1_000_000_000));
    let folder = arguments.dir.join(format!("compose-{}", std::process::id()));
    fs::create_dir_all(&folder)?;
    let own = || format!("roster-faults-{}", std::process::id());
    let name = arguments.project.clone().unwrap_or_else(own);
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
    say(format!("compose cluster (seed {seed}), faults by start time:"));
    let mut terminate = signal(SignalKind::terminate())?;
    let (machine, others) = (LoadMonitor::watch(), other_campaigns());
    let outcome = tokio::select! {
        outcome = play(arguments, project.clone(), run, &folder) => outcome,
        _interrupted = tokio::signal::ctrl_c() => Err(io::ErrorKind::Interrupted.into()),
        _terminated = terminate.recv() => Err(io::ErrorKind::Interrupted.into()),
    };
    let busy = machine.was_busy();
    drop(machine);
    let cleared = tokio::task::spawn_blocking(move || project.down(true)).await;
    let (history, mut findings) = outcome?;
    cleared.map_err(io::Error::other)??;
    let options = judge(arguments, &history, busy, &mut findings);
    options.save(&folder.join(HISTORY_FILE))?;
    findings.other_campaigns = others.max(other_campaigns());
    findings.spent = started_at.elapsed();
    say(format!("\n{findings}"));
    if arguments.ledger {
        Line::of("compose", &findings, seed).append()?;
    }
    let is_clean = findings.violations.is_empty();
    if is_clean && !arguments.keep {
        fs::remove_dir_all(&folder)?;
    } else {
        say(format!("evidence: {} ({HISTORY_FILE})", folder.display()));
        say(format!("run it again: {}", history.run.replay));
    }
    Ok(is_clean)
}

/// Starts the project, injects the faults, and returns the history.
async fn play(arguments: &Arguments, project: Project, run: Run, folder: &Path) -> io::Result<(History, Findings)> {
    let started_at = Instant::now();
    let mut order = StdRng::seed_from_u64(run.seed);
    let mut test = TestRun::open(Cluster::new(project, NODES), run, folder).await?;
    let duration = arguments.minutes.map(|minutes| Duration::from_secs_f64(minutes * 60.0));
    'rounds: loop {
        let mut kinds = FaultKind::ALL;
        kinds.shuffle(&mut order);
        for kind in kinds {
            test.wait(CALM).await;
            if duration.is_some_and(|duration| started_at.elapsed() >= duration) {
                break 'rounds;
            }
            kind.run(&mut test).await?;
        }
        if duration.is_none() {
            break;
        }
    }
    test.settle().await
}

/// Checks the history, and adds the results to what was found during the run. Returns the options of the checkers.
fn judge(arguments: &Arguments, history: &History, busy: Option<String>, findings: &mut Findings) -> CheckOptions {
    findings.runs = 1;
    findings.count(history);
    let gaps = Gaps::of(history);
    let mut options = CheckOptions::default();
    match busy {
        Some(busy) => {
            // The load may explain a violation, but it doesn't excuse one.
            for finding in &mut findings.violations {
                finding.description = format!("{} (the machine was busy: {busy})", finding.description);
            }
            say(format!(
                "the machine was busy, so time limits are relaxed, and A1 is not checked: {busy}"
            ));
            options = options.on_a_busy_machine();
            findings.busy_gaps = gaps;
        }
        None => findings.gaps = gaps,
    }
    if arguments.minutes.is_none() {
        // Each fault was injected once. If the history lacks their effects, the run proves nothing.
        options.coverage = RequiredCoverage {
            done: 500,
            done_during_faults: 50,
            leader_hit: true,
            majority_lost: true,
            leader_changes: 2,
            expiry: true,
            resume: true,
            ..RequiredCoverage::default()
        };
    }
    if history.logs.is_empty() && findings.violations.is_empty() {
        let description = "no node's log could be read, so nothing could be checked";
        findings.violation(HARNESS, description);
    }
    let report = check(history, &options);
    if report.is_clean() {
        say(report.to_string());
    }
    for violation in report.violations {
        findings.violation(violation.checker, violation.description);
    }
    options
}
