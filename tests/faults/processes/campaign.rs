//! Runs the requested scenarios or random faults, each on a new cluster, and prints the results.

use std::{
    fs,
    io::{self, Write as _},
    path::{Path, PathBuf},
    process::ExitCode,
    time::{Duration, Instant},
};

use rand::{Rng as _, SeedableRng as _, rngs::StdRng};
use tokio::signal::unix::{SignalKind, signal};

use super::{
    cluster::ClusterConfig,
    disk::DiskBackend,
    gaps::AvailabilityGaps,
    injections::InjectionCheck,
    ledger::{LedgerRow, count_other_test_runs},
    load_monitor::LoadMonitor,
    random,
    results::{HARNESS_FAILURE, RunResults},
    run_kind::{ROUND_DURATION, RunKind},
    scenarios::{SCENARIOS, Scenario, VERBOSE_LOG_FLAGS},
    test_run::TestRun,
};
use crate::{
    check::{self, CheckOptions, RequiredCoverage},
    history::{HISTORY_FILE, History, Run},
    traffic,
};

/// The number of clients per cluster. This is enough to run every kind of client, and some kinds twice.
const CLIENT_COUNT: u32 = 15;
/// Possible paths of libfaketime's library for multi-threaded programs.
const LIBFAKETIME_PATHS: [&str; 3] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
];
/// The number of servers, including spares, in a random run with membership changes.
const SERVERS_WITH_SPARES: usize = 5;
const REPORT_FILE: &str = "report.txt";
/// A marker file that exists in a run's directory while the run is in progress. If `scripts/faults` finds a leftover
/// marker, the run was interrupted, and the script deletes its disk images.
const IN_PROGRESS_MARKER: &str = "under-way";
/// The time limit for all nodes to recover after the last fault. It can be short because nodes are down only for
/// seconds and never need a large snapshot. It isn't enforced on a busy machine.
const RECOVERY_TIME_MAX: Duration = Duration::from_secs(30);

/// Injects faults into real processes and checks what clients saw
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Arguments {
    /// Seed for all random choices [default: a random one, which is printed]
    #[arg(long)]
    seed: Option<u64>,
    /// Inject random faults for this many minutes, instead of running each scenario once
    #[arg(long)]
    minutes: Option<f64>,
    /// Also add, remove, wipe and move nodes while injecting random faults
    #[arg(long, requires = "minutes")]
    members: bool,
    /// Names of the scenarios to run [default: all]
    #[arg(long, num_args = 1.., value_name = "NAME")]
    only: Vec<String>,
    /// Number of nodes, unless the scenario needs five [default: 3; for random faults, 3 or 5]
    #[arg(long, value_parser = ["3", "5"])]
    nodes: Option<String>,
    /// Don't check success rates and failover times, and use the time limits for a busy machine
    #[arg(long)]
    untimed: bool,
    /// List the scenarios with their expected durations, and exit
    #[arg(long)]
    list: bool,
    /// Add this run to the totals in docs/faults-ledger.md
    #[arg(long)]
    ledger: bool,
    /// Keep histories, logs and disks even if there was no violation
    #[arg(long)]
    keep: bool,
    /// Directory for the histories, logs and disks; must not be on a tmpfs
    #[arg(long, env = "ROSTER_FAULTS_DIR", default_value = "/var/tmp/roster-faults")]
    dir: PathBuf,
    /// The `roster` binary to test
    #[arg(long, env = "ROSTER_BIN", default_value = "bin/roster")]
    binary: PathBuf,
}

/// The exit code that `scripts/test` reports as a skipped stage.
const EXIT_SKIPPED: u8 = 77;

/// Prints a line. Ignores write errors, because stdout may be a closed pipe.
pub(crate) fn print_line(line: impl AsRef<str>) {
    let mut out = io::stdout().lock();
    let _written = writeln!(out, "{}", line.as_ref()).and_then(|()| out.flush());
}

/// Runs the command. The exit code is 1 if there was a violation, 2 if the tool itself failed, and 77 if all
/// scenarios were skipped.
pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    if arguments.list {
        for scenario in SCENARIOS {
            let seconds = scenario.estimated_duration().as_secs();
            print_line(format!(
                "{:<28} {seconds:>4} s  {}",
                scenario.name, scenario.description
            ));
        }
        print_line(describe_scenarios(&SCENARIOS.iter().collect::<Vec<_>>()));
        return ExitCode::SUCCESS;
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return report_error(&error),
    };
    // The campaign must run on the main thread, because the kernel kills the nodes when the thread that started them
    // exits.
    let outcome = runtime.block_on(async {
        let mut interrupt = signal(SignalKind::interrupt())?;
        let mut terminate = signal(SignalKind::terminate())?;
        let mut hang_up = signal(SignalKind::hangup())?;
        tokio::select! {
            outcome = run_campaign(arguments) => outcome,
            _interrupted = interrupt.recv() => Err(io::ErrorKind::Interrupted.into()),
            _terminated = terminate.recv() => Err(io::ErrorKind::Interrupted.into()),
            _hung_up = hang_up.recv() => Err(io::ErrorKind::Interrupted.into()),
        }
    });
    match outcome {
        Ok(total) if !total.violations.is_empty() => ExitCode::FAILURE,
        Ok(total) if total.skipped_scenarios.len() as u64 == total.runs => ExitCode::from(EXIT_SKIPPED),
        Ok(_) => ExitCode::SUCCESS,
        Err(error) => report_error(&error),
    }
}

/// Formats the number of scenarios and their estimated total duration.
fn describe_scenarios(scenarios: &[&Scenario]) -> String {
    let all: Duration = scenarios.iter().map(|scenario| scenario.estimated_duration()).sum();
    let minutes = all.as_secs_f64() / 60.0;
    format!("{} scenarios, about {minutes:.0} minutes", scenarios.len())
}

fn report_error(error: &io::Error) -> ExitCode {
    print_line(format!("faults: {error}"));
    ExitCode::from(2)
}

/// A series of test runs, and the settings that they share.
struct Campaign<'a> {
    arguments: &'a Arguments,
    disks: DiskBackend,
    libfaketime: Option<PathBuf>,
    dir: PathBuf,
    binary: PathBuf,
}

/// Runs the requested fault tests and prints the summary.
async fn run_campaign(arguments: &Arguments) -> io::Result<RunResults> {
    let started_at = Instant::now();
    let seed = arguments
        .seed
        .unwrap_or_else(|| rand::rng().random_range(0..1_000_000_000));
    let scenarios = select_scenarios(&arguments.only)?;
    let dir = arguments.dir.join(format!("run-{}", std::process::id()));
    fs::create_dir_all(&dir)?;
    let binary = fs::canonicalize(&arguments.binary)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", arguments.binary.display())))?;
    let campaign = Campaign {
        arguments,
        disks: DiskBackend::detect(&dir),
        libfaketime: LIBFAKETIME_PATHS
            .iter()
            .map(PathBuf::from)
            .find(|library| library.exists()),
        dir,
        binary,
    };
    print_line(format!("seed {seed}"));
    if let DiskBackend::Directories(reason) = &campaign.disks {
        print_line(format!(
            "some disk faults will be skipped, because the nodes have no disk images: {reason}"
        ));
    }
    let mut total = RunResults::default();
    match arguments.minutes {
        Some(minutes) => {
            let duration = Duration::from_secs_f64(minutes * 60.0);
            for round in 0.. {
                // The length of a round decides which coverage it requires, so a replay must not shorten the first one.
                let elapsed = if round == 0 {
                    Duration::ZERO
                } else {
                    started_at.elapsed()
                };
                let remaining = duration.saturating_sub(elapsed);
                if remaining < ROUND_DURATION / 4 && round > 0 {
                    break;
                }
                let kind = RunKind::Random(remaining.min(ROUND_DURATION));
                total.merge(campaign.run_once(kind, seed.wrapping_add(round)).await?);
            }
        }
        None => {
            print_line(describe_scenarios(&scenarios));
            for scenario in scenarios {
                total.merge(campaign.run_once(RunKind::Scenario(scenario), seed).await?);
            }
        }
    }
    total.elapsed = started_at.elapsed();
    print_line(format!("\n{total}"));
    if arguments.ledger {
        LedgerRow::from_results("processes", &total, seed).append()?;
    }
    // Remove the parent directory of the runs. This succeeds only if it is empty, that is, if no run's files were kept.
    let _removed = fs::remove_dir(&campaign.dir);
    Ok(total)
}

fn select_scenarios(only: &[String]) -> io::Result<Vec<&'static Scenario>> {
    if only.is_empty() {
        return Ok(SCENARIOS.iter().collect());
    }
    let find = |name: &String| {
        let found = SCENARIOS.iter().find(|scenario| scenario.name == name);
        found.ok_or_else(|| io::Error::other(format!("unknown scenario {name:?}: see --list")))
    };
    only.iter().map(find).collect()
}

impl Campaign<'_> {
    fn cluster_config(&self, kind: RunKind, seed: u64) -> ClusterConfig {
        let requested_nodes = self.arguments.nodes.as_deref().and_then(|nodes| nodes.parse().ok());
        // A quarter of the random runs enable clock jumps, and another quarter pipe their log output. The others
        // have as many threads as a large server.
        let (clock_jumps, pipe_output) = match kind {
            RunKind::Scenario(scenario) => (scenario.needs_libfaketime(), scenario.needs_piped_output()),
            RunKind::Random(_) => (seed.is_multiple_of(4), seed % 4 == 2),
        };
        let (nodes, flags) = match kind {
            RunKind::Scenario(scenario) => (scenario.nodes.or(requested_nodes).unwrap_or(3), scenario.flags.to_vec()),
            // Every third cluster has five nodes.
            RunKind::Random(_) => (
                requested_nodes.unwrap_or(if seed.is_multiple_of(3) { 5 } else { 3 }),
                [
                    random::NODE_FLAGS,
                    if pipe_output { VERBOSE_LOG_FLAGS } else { &[] },
                    if seed % 2 == 1 { random::MANY_THREADS_FLAGS } else { &[] },
                ]
                .concat(),
            ),
        };
        ClusterConfig {
            nodes,
            spares: match kind {
                RunKind::Scenario(scenario) => scenario.spares,
                RunKind::Random(_) if self.arguments.members => SERVERS_WITH_SPARES - nodes,
                RunKind::Random(_) => 0,
            },
            clients: CLIENT_COUNT,
            binary: self.binary.clone(),
            disks: self.disks.clone(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            libfaketime: self.libfaketime.clone().filter(|_| clock_jumps),
            pipe_output,
            late_member: matches!(kind, RunKind::Scenario(scenario) if scenario.late_member),
            uses_names: matches!(kind, RunKind::Random(_)),
        }
    }

    /// Starts a cluster, injects the faults, and checks the history.
    async fn run_once(&self, kind: RunKind, seed: u64) -> io::Result<RunResults> {
        let started_at = Instant::now();
        let config = self.cluster_config(kind, seed);
        let dir = self.dir.join(format!("{}-{}-{seed}", kind.name(), config.nodes));
        fs::create_dir_all(&dir)?;
        fs::write(dir.join(IN_PROGRESS_MARKER), "")?;
        let replay = match kind {
            RunKind::Scenario(scenario) => format!("--seed {seed} --nodes {} --only {}", config.nodes, scenario.name),
            RunKind::Random(duration) => format!(
                "--seed {seed} --nodes {} --minutes {:.1}{}",
                config.nodes,
                duration.as_secs_f64() / 60.0,
                if self.arguments.members { " --members" } else { "" }
            ),
        };
        let untimed = if self.arguments.untimed { " --untimed" } else { "" };
        let run = Run {
            harness: "processes".to_owned(),
            seed,
            nodes: u32::try_from(config.nodes).unwrap_or(u32::MAX),
            replay: format!("scripts/faults {replay}{untimed}"),
        };
        print_line(format!(
            "\n{} ({} nodes, seed {seed}), faults by start time:",
            kind.name(),
            config.nodes
        ));
        let (load_monitor, others) = (LoadMonitor::start(), count_other_test_runs());
        let (history, mut results) = match self.execute(kind, &config, run.clone(), &dir).await {
            Ok(result) => result,
            Err(error) => {
                // Report the harness failure as a violation, and move on to the next run.
                let mut results = RunResults::default();
                results.add_violation(HARNESS_FAILURE, error.to_string());
                (History::new(run), results)
            }
        };
        let busy = load_monitor.busy_reason();
        drop(load_monitor);
        results.other_campaigns = others.max(count_other_test_runs());
        if let Some(busy) = &busy {
            // Violations fail the run even on a busy machine, but mention the load as a possible cause.
            for violation in &mut results.violations {
                violation.description = format!("{} (the machine was busy: {busy})", violation.description);
            }
            if !self.arguments.untimed {
                print_line(format!(
                    "  SKIPPED the strict time limits and the availability checks, because the machine was busy: {busy}"
                ));
            }
        }
        check_history(
            kind,
            &history,
            busy.is_some() || self.arguments.untimed,
            &dir,
            &mut results,
        )?;
        results.runs = 1;
        results.elapsed = started_at.elapsed();
        results.count_operations(&history);
        self.print_result(kind, &results, &dir, &history);
        if results.violations.is_empty() && !self.arguments.keep {
            fs::remove_dir_all(&dir)?;
        } else {
            fs::remove_file(dir.join(IN_PROGRESS_MARKER))?;
        }
        Ok(results)
    }

    /// Runs the cluster and returns its history. If the scenario fails partway through, records a violation and returns
    /// the partial history so that it is still checked.
    async fn execute(
        &self,
        kind: RunKind,
        config: &ClusterConfig,
        run: Run,
        dir: &Path,
    ) -> io::Result<(History, RunResults)> {
        let options = traffic::Options {
            seed: run.seed,
            ..traffic::Options::default()
        };
        let mut test = TestRun::start(config, run, options, dir).await?;
        test.wait(WARM_UP_DURATION).await;
        let result = match kind {
            RunKind::Scenario(scenario) => scenario.run(&mut test).await,
            RunKind::Random(duration) => random::run_round(&mut test, duration, self.arguments.members).await,
        };
        if let Err(error) = result {
            let description = format!("the run was aborted: {error}");
            test.results.add_violation(HARNESS_FAILURE, description);
        }
        test.finish(kind.cooldown()).await
    }

    fn print_result(&self, kind: RunKind, results: &RunResults, dir: &Path, history: &History) {
        let verdict = match (results.violations.is_empty(), results.skipped_scenarios.first()) {
            (true, None) => format!("ok {}", kind.name()),
            (true, Some((name, reason))) => format!("SKIPPED {name} ({reason})"),
            (false, _) => format!("FAILED {}", kind.name()),
        };
        print_line(format!(
            "{verdict} in {:.0} s: {} calls, {} acknowledged, {} watch steps, {} log entries, {} faults",
            results.elapsed.as_secs_f64(),
            results.calls,
            results.acknowledged,
            results.steps,
            history.logs.len(),
            results.fault_count(),
        ));
        for violation in &results.violations {
            print_line(format!("VIOLATION {}: {}", violation.checker, violation.description));
        }
        if !results.violations.is_empty() || self.arguments.keep {
            print_line(format!(
                "artifacts: {} ({HISTORY_FILE}, {REPORT_FILE}, logs, disks)",
                dir.display()
            ));
            print_line(format!("to reproduce: {}", history.run.replay));
        }
    }
}

/// The fault-free period before the first fault.
const WARM_UP_DURATION: Duration = Duration::from_secs(2);

/// Checks the history and adds any violations to `results`.
fn check_history(kind: RunKind, history: &History, busy: bool, dir: &Path, results: &mut RunResults) -> io::Result<()> {
    let injections = kind.check_injections(history, results);
    let mut required_coverage = kind.required_coverage();
    match &injections {
        InjectionCheck::All => {}
        InjectionCheck::Unsupported(reason) => {
            results.skipped_scenarios.push((kind.name().to_owned(), reason.clone()));
            // Some faults weren't injected, so don't require their effects to appear in the history.
            required_coverage = RequiredCoverage {
                completed_calls: required_coverage.completed_calls,
                ..RequiredCoverage::default()
            };
        }
        // Don't report missing faults if the run has already failed, because it may have stopped early.
        InjectionCheck::FaultsMissing(_) if !results.violations.is_empty() => {}
        InjectionCheck::FaultsMissing(details) => {
            results.add_violation(HARNESS_FAILURE, format!("{}: {details}", kind.name()));
        }
    }
    let gaps = AvailabilityGaps::from_history(history);
    if busy {
        results.unchecked_gaps = gaps;
    } else {
        for description in gaps.violations() {
            results.add_violation("gap", description.clone());
        }
        results.gaps = gaps;
        if results.recovery_time > RECOVERY_TIME_MAX {
            let description = format!(
                "recovery after the last fault took {:.1} s; the limit is {} s",
                results.recovery_time.as_secs_f64(),
                RECOVERY_TIME_MAX.as_secs()
            );
            results.add_violation("recovers-after-all-faults", description);
        }
    }
    if history.logs.is_empty() {
        if results.violations.is_empty() {
            results.add_violation(HARNESS_FAILURE, "cannot check the history: no node's log was readable");
        }
        return Ok(());
    }
    let mut options = CheckOptions {
        coverage: required_coverage,
        // Allow extra time for persisting the commit index, because that write may be queued behind an fsync.
        max_commit_marker_delay: Duration::from_millis(250),
        ..CheckOptions::default()
    };
    if busy {
        options = options.relaxed_for_busy_machine();
    }
    if !kind.requires_availability() {
        options.min_success_rate = None;
    }
    run_checkers(history, &options, dir, results)
}

/// Runs all checkers on the history, and writes their report to the run's directory.
fn run_checkers(history: &History, options: &CheckOptions, dir: &Path, results: &mut RunResults) -> io::Result<()> {
    options.save(&dir.join(HISTORY_FILE))?;
    let report = check::check(history, options);
    fs::write(dir.join(REPORT_FILE), report.to_string())?;
    print_line(format!("  {}", report.coverage));
    let changes = check::count_membership_changes(history);
    if !changes.is_empty() {
        let counts: Vec<String> = changes.iter().map(|(name, count)| format!("{name} {count}")).collect();
        print_line(format!("  membership: {}", counts.join(", ")));
    }
    for note in &report.notes {
        print_line(format!("  note: {note}"));
    }
    for violation in report.violations {
        results.add_violation(violation.checker, violation.description);
    }
    Ok(())
}

/// Returns the RNG that schedules random faults. Choices made while injecting a fault use a different RNG.
pub(super) fn schedule_rng(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed ^ 0x5eed_0f0f_5eed)
}
