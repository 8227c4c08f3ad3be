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
    cluster::Plan,
    disk::Disks,
    findings::{Findings, HARNESS},
    gaps::Gaps,
    injections::InjectionCheck,
    ledger::{Line, other_campaigns},
    load_monitor::LoadMonitor,
    random,
    run_kind::{ROUND, RunKind},
    scenarios::{SCENARIOS, Scenario, VERBOSE},
    test_run::TestRun,
};
use crate::{
    check::{self, CheckOptions, RequiredCoverage},
    history::{HISTORY_FILE, History, Run},
    traffic,
};

/// The number of clients of each cluster: two of most kinds.
const CLIENTS: u32 = 13;
/// Possible paths of libfaketime's library for multi-threaded programs.
const FAKE_CLOCKS: [&str; 3] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
];
const REPORT: &str = "report.txt";
/// A file in a run's folder that exists until the run has its verdict. If it is still there after the tool has exited,
/// the folder wasn't kept on purpose, and `scripts/faults` removes its disk images.
const UNDER_WAY: &str = "under-way";
/// The maximum time after the last fault until every node answers again, unless the machine is busy. The nodes were
/// down only for seconds, so none of them needs a large snapshot.
const HEALED_WITHIN: Duration = Duration::from_secs(30);

/// Injects faults into real processes and checks what clients saw
#[derive(clap::Args, Clone, Debug)]
pub(crate) struct Arguments {
    /// Seed of all random choices [default: a random one, which is printed]
    #[arg(long)]
    seed: Option<u64>,
    /// Inject random faults for so many minutes, instead of running each scenario once
    #[arg(long)]
    minutes: Option<f64>,
    /// Names of the scenarios to run [default: all]
    #[arg(long, num_args = 1.., value_name = "NAME")]
    only: Vec<String>,
    /// Number of nodes, unless the scenario needs five [default: 3; for random faults, 3 or 5]
    #[arg(long, value_parser = ["3", "5"])]
    nodes: Option<String>,
    /// List the scenarios with their expected durations, and exit
    #[arg(long)]
    list: bool,
    /// Append a line to docs/faults-ledger.md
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

/// Prints a line. Ignores errors, because the reader of the output may have gone.
pub(crate) fn say(line: impl AsRef<str>) {
    let mut out = io::stdout().lock();
    let _written = writeln!(out, "{}", line.as_ref()).and_then(|()| out.flush());
}

/// Runs the command. The exit code is 1 if there was a violation, and 2 if the tool itself failed.
pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    if arguments.list {
        for scenario in SCENARIOS {
            let seconds = scenario.expected().as_secs();
            say(format!("{:<28} {seconds:>4} s  {}", scenario.name, scenario.about));
        }
        say(expected(&SCENARIOS.iter().collect::<Vec<_>>()));
        return ExitCode::SUCCESS;
    }
    let runtime = match tokio::runtime::Builder::new_multi_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return failed(&error),
    };
    // This must run on the main thread, because the kernel kills the nodes when the thread that started them exits.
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
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => failed(&error),
    }
}

/// Returns a text with the number of scenarios and their total duration.
fn expected(scenarios: &[&Scenario]) -> String {
    let all: Duration = scenarios.iter().map(|scenario| scenario.expected()).sum();
    let minutes = all.as_secs_f64() / 60.0;
    format!("{} scenarios, about {minutes:.0} minutes", scenarios.len())
}

fn failed(error: &io::Error) -> ExitCode {
    say(format!("faults: {error}"));
    ExitCode::from(2)
}

/// The settings of all runs.
struct Campaign<'a> {
    arguments: &'a Arguments,
    disks: Disks,
    fake_clock: Option<PathBuf>,
    folder: PathBuf,
    binary: PathBuf,
}

/// Does all runs and prints the summary. Returns whether there was no violation.
async fn run_campaign(arguments: &Arguments) -> io::Result<bool> {
    let started_at = Instant::now();
    let seed = arguments
        .seed
        .unwrap_or_else(|| rand::rng().random_range(0..1_000_000_000));
    let chosen = chosen(&arguments.only)?;
    let folder = arguments.dir.join(format!("run-{}", std::process::id()));
    fs::create_dir_all(&folder)?;
    let binary = fs::canonicalize(&arguments.binary)
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", arguments.binary.display())))?;
    let campaign = Campaign {
        arguments,
        disks: Disks::find_out(&folder),
        fake_clock: FAKE_CLOCKS.iter().map(PathBuf::from).find(|library| library.exists()),
        folder,
        binary,
    };
    say(format!("seed {seed}"));
    if let Disks::Folders(reason) = &campaign.disks {
        say(format!(
            "some disk faults will be skipped, because the nodes have no disk images: {reason}"
        ));
    }
    let mut total = Findings::default();
    match arguments.minutes {
        Some(minutes) => {
            let duration = Duration::from_secs_f64(minutes * 60.0);
            for round in 0.. {
                let left = duration.saturating_sub(started_at.elapsed());
                if left < ROUND / 4 && round > 0 {
                    break;
                }
                let kind = RunKind::Random(left.min(ROUND));
                total.add(campaign.one(kind, seed.wrapping_add(round)).await?);
            }
        }
        None => {
            say(expected(&chosen));
            for scenario in chosen {
                total.add(campaign.one(RunKind::Scenario(scenario), seed).await?);
            }
        }
    }
    total.spent = started_at.elapsed();
    say(format!("\n{total}"));
    if arguments.ledger {
        Line::of("processes", &total, seed).append()?;
    }
    // This fails if the folder of a run was kept.
    let _kept = fs::remove_dir(&campaign.folder);
    Ok(total.violations.is_empty())
}

fn chosen(only: &[String]) -> io::Result<Vec<&'static Scenario>> {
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
    fn plan(&self, kind: RunKind, seed: u64) -> Plan {
        let requested_nodes = self.arguments.nodes.as_deref().and_then(|nodes| nodes.parse().ok());
        // Clocks jump in every fourth cluster, and another fourth logs into pipes.
        let (jumps, piped) = match kind {
            RunKind::Scenario(scenario) => (scenario.jumps_clocks(), scenario.leaves_output_unread()),
            RunKind::Random(_) => (seed.is_multiple_of(4), seed % 4 == 2),
        };
        let (nodes, flags) = match kind {
            RunKind::Scenario(scenario) => (scenario.nodes.or(requested_nodes).unwrap_or(3), scenario.flags.to_vec()),
            // Every third cluster has five nodes.
            RunKind::Random(_) => (
                requested_nodes.unwrap_or(if seed.is_multiple_of(3) { 5 } else { 3 }),
                [random::FLAGS, if piped { VERBOSE } else { &[] }].concat(),
            ),
        };
        Plan {
            nodes,
            clients: CLIENTS,
            binary: self.binary.clone(),
            disks: self.disks.clone(),
            flags: flags.iter().map(|&flag| flag.to_owned()).collect(),
            fake_clock: self.fake_clock.clone().filter(|_| jumps),
            piped,
            late_member: matches!(kind, RunKind::Scenario(scenario) if scenario.late_member),
        }
    }

    /// Starts a cluster, injects the faults, and checks the history.
    async fn one(&self, kind: RunKind, seed: u64) -> io::Result<Findings> {
        let started_at = Instant::now();
        let plan = self.plan(kind, seed);
        let folder = self.folder.join(format!("{}-{}-{seed}", kind.name(), plan.nodes));
        fs::create_dir_all(&folder)?;
        fs::write(folder.join(UNDER_WAY), "")?;
        let replay = match kind {
            RunKind::Scenario(scenario) => format!("--seed {seed} --nodes {} --only {}", plan.nodes, scenario.name),
            RunKind::Random(duration) => format!(
                "--seed {seed} --nodes {} --minutes {:.1}",
                plan.nodes,
                duration.as_secs_f64() / 60.0
            ),
        };
        let run = Run {
            harness: "processes".to_owned(),
            seed,
            nodes: u32::try_from(plan.nodes).unwrap_or(u32::MAX),
            replay: format!("scripts/faults {replay}"),
        };
        say(format!(
            "\n{} ({} nodes, seed {seed}), faults by start time:",
            kind.name(),
            plan.nodes
        ));
        let (machine, others) = (LoadMonitor::watch(), other_campaigns());
        let (history, mut findings) = match self.play(kind, &plan, run.clone(), &folder).await {
            Ok(result) => result,
            Err(error) => {
                // Continue with the next cluster. This one proved nothing, which counts as a violation.
                let mut findings = Findings::default();
                findings.violation(HARNESS, error.to_string());
                (History::new(run), findings)
            }
        };
        let busy = machine.was_busy();
        drop(machine);
        findings.other_campaigns = others.max(other_campaigns());
        if let Some(busy) = &busy {
            // The load may explain a violation, but it doesn't excuse one.
            for finding in &mut findings.violations {
                finding.description = format!("{} (the machine was busy: {busy})", finding.description);
            }
            say(format!(
                "  the machine was busy, so A1, gaps and recovery are not checked, and other limits are relaxed: {busy}"
            ));
        }
        judge(kind, &history, busy.is_some(), &folder, &mut findings)?;
        findings.runs = 1;
        findings.spent = started_at.elapsed();
        findings.count(&history);
        self.print_result(kind, &findings, &folder, &history);
        if findings.violations.is_empty() && !self.arguments.keep {
            fs::remove_dir_all(&folder)?;
        } else {
            fs::remove_file(folder.join(UNDER_WAY))?;
        }
        Ok(findings)
    }

    /// Runs the cluster and returns its history. A scenario that fails halfway is a violation, and the history up to
    /// that point is still checked.
    async fn play(&self, kind: RunKind, plan: &Plan, run: Run, folder: &Path) -> io::Result<(History, Findings)> {
        let options = traffic::Options {
            seed: run.seed,
            ..traffic::Options::default()
        };
        let mut test = TestRun::open(plan, run, options, folder).await?;
        test.wait(WARM_UP).await;
        let result = match kind {
            RunKind::Scenario(scenario) => scenario.run(&mut test).await,
            RunKind::Random(duration) => random::round(&mut test, duration).await,
        };
        if let Err(error) = result {
            let description = format!("the run failed halfway: {error}");
            test.findings.violation(HARNESS, description);
        }
        test.settle(kind.calm_end()).await
    }

    fn print_result(&self, kind: RunKind, findings: &Findings, folder: &Path, history: &History) {
        let verdict = match (findings.violations.is_empty(), findings.skipped_scenarios.first()) {
            (true, None) => format!("ok {}", kind.name()),
            (true, Some((name, reason))) => format!("SKIPPED {name} ({reason})"),
            (false, _) => format!("FAILED {}", kind.name()),
        };
        say(format!(
            "{verdict} in {:.0} s: {} calls, {} acknowledged, {} watch steps, {} log records, {} faults",
            findings.spent.as_secs_f64(),
            findings.calls,
            findings.acknowledged,
            findings.steps,
            history.logs.len(),
            findings.fault_count(),
        ));
        for finding in &findings.violations {
            say(format!("VIOLATION {}: {}", finding.checker, finding.description));
        }
        if !findings.violations.is_empty() || self.arguments.keep {
            say(format!(
                "evidence: {} ({HISTORY_FILE}, {REPORT}, logs, disks)",
                folder.display()
            ));
            say(format!("run it again: {}", history.run.replay));
        }
    }
}

/// The duration of traffic before the first fault.
const WARM_UP: Duration = Duration::from_secs(2);

/// Checks the history, and adds the results to what was found during the run.
fn judge(kind: RunKind, history: &History, busy: bool, folder: &Path, findings: &mut Findings) -> io::Result<()> {
    let injections = kind.check_injections(history, findings);
    let mut demands = kind.demands();
    match &injections {
        InjectionCheck::All => {}
        InjectionCheck::Unsupported(reason) => {
            findings
                .skipped_scenarios
                .push((kind.name().to_owned(), reason.clone()));
            // The history can't contain the effects of faults that weren't injected.
            demands = RequiredCoverage {
                done: demands.done,
                ..RequiredCoverage::default()
            };
        }
        // A scenario that failed halfway is already a violation.
        InjectionCheck::TooFew(_) if !findings.violations.is_empty() => {}
        InjectionCheck::TooFew(which) => findings.violation(HARNESS, format!("{}: {which}", kind.name())),
    }
    let gaps = Gaps::of(history);
    if busy {
        findings.busy_gaps = gaps;
    } else {
        for description in gaps.too_long() {
            findings.violation("gap", description.clone());
        }
        findings.gaps = gaps;
        if findings.healing > HEALED_WITHIN {
            let description = format!(
                "it took {:.1} s after the last fault until every node answered; the limit is {} s",
                findings.healing.as_secs_f64(),
                HEALED_WITHIN.as_secs()
            );
            findings.violation("whole-again-after-healing", description);
        }
    }
    if history.logs.is_empty() {
        if findings.violations.is_empty() {
            findings.violation(HARNESS, "no node's log could be read, so nothing could be checked");
        }
        return Ok(());
    }
    let mut options = CheckOptions {
        coverage: demands,
        // Writing a commit marker may have to wait for a sync.
        marker_max: Duration::from_millis(250),
        ..CheckOptions::default()
    };
    if busy {
        options = options.on_a_busy_machine();
    }
    if !kind.is_timely() {
        options.success_min = None;
    }
    run_checkers(history, &options, folder, findings)
}

/// Runs all checkers on the history, and writes their report to the run's folder.
fn run_checkers(history: &History, options: &CheckOptions, folder: &Path, findings: &mut Findings) -> io::Result<()> {
    options.save(&folder.join(HISTORY_FILE))?;
    let report = check::check(history, options);
    fs::write(folder.join(REPORT), report.to_string())?;
    say(format!("  {}", report.coverage));
    for note in &report.notes {
        say(format!("  note: {note}"));
    }
    for violation in report.violations {
        findings.violation(violation.checker, violation.description);
    }
    Ok(())
}

/// Returns the random number generator that chooses the faults of a round. The faults themselves use another one.
pub(super) fn chance(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed ^ 0x5eed_0f0f_5eed)
}
