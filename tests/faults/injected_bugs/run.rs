//! The `faults injected-bugs` command. Injects each bug in the table, prints which checker caught it, and fails if any
//! bug goes undetected.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Mutex,
    time::{Duration, Instant},
};

use super::{
    Harness, INJECTED_BUGS, InjectedBug, SimulationVariant, crash, directed, harnesses,
    single_node::SetupError,
    verdict::{Verdict, not_caught_verdict, print_error, print_line, print_summary, verdict_if_caught},
};
use crate::simulate::child::{self, ScratchDirs};

/// The minimum number of seeds that are simulated without an injected bug.
const MIN_CONTROL_SEEDS: u64 = 10;
/// The timeout for a scenario with real processes.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(400);

/// The options of `faults injected-bugs`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Run only these injected bugs and crash points
    #[arg(long, num_args = 1.., value_name = "NAME")]
    only: Vec<String>,
    /// Run only the tests that use this harness
    #[arg(long, value_parser = ["directed", "simulation", "processes", "crash"])]
    harness: Option<String>,
    /// First seed of each simulation and scenario
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of simulations to run in parallel
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// List the injected bugs and crash points, and exit
    #[arg(long)]
    list: bool,
    /// Skip the control runs, which verify that the checkers find nothing without an injected bug
    #[arg(long)]
    skip_control_runs: bool,
    #[arg(long, hide = true)]
    child: Option<String>,
    #[arg(long = "folder", hide = true)]
    dir: Option<PathBuf>,
}

/// Runs the chosen injected bugs and crash points.
pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    if let (Some(mode), Some(dir)) = (&arguments.child, &arguments.dir) {
        return match crash::run_child(mode, dir) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                print_error(&error.to_string());
                ExitCode::FAILURE
            }
        };
    }
    if arguments.list {
        INJECTED_BUGS.iter().for_each(|bug| print_line(&describe_bug(bug)));
        crash::CRASH_POINTS.iter().for_each(|point| {
            print_line(&format!(
                "{:36} crash      the node crashes at this point and must restart without losing acknowledged data",
                point.name
            ));
        });
        return ExitCode::SUCCESS;
    }
    if !fail::has_failpoints() {
        print_error("this build contains no injected bugs: run scripts/faults --injected-bugs");
        return ExitCode::from(2);
    }
    let arguments = arguments.clone();
    let result = child::with_scratch(move |dirs| {
        let dirs = dirs.clone();
        Runner { arguments, dirs }.run()
    });
    result.unwrap_or_else(|error| {
        print_error(&error.to_string());
        ExitCode::from(2)
    })
}

/// Runs the selected tests and collects their verdicts.
struct Runner {
    arguments: Arguments,
    dirs: ScratchDirs,
}

impl Runner {
    fn run(&self) -> ExitCode {
        let started_at = Instant::now();
        let verdicts = self.run_all();
        print_summary(&verdicts, started_at.elapsed())
    }

    fn run_all(&self) -> Vec<Verdict> {
        let mut verdicts = self.run_directed_tests();
        verdicts.extend(self.run_crash_tests());
        verdicts.extend(self.run_simulations());
        verdicts.extend(self.run_scenarios());
        verdicts
    }

    fn is_selected(&self, name: &str, harness: &str) -> bool {
        let arguments = &self.arguments;
        (arguments.only.is_empty() || arguments.only.iter().any(|only| only == name))
            && arguments.harness.as_ref().is_none_or(|only| only == harness)
    }

    fn selected_bugs(&self, harness: &str) -> Vec<&'static InjectedBug> {
        INJECTED_BUGS
            .iter()
            .filter(|bug| harness_name(bug.harness) == harness && self.is_selected(bug.name, harness))
            .collect()
    }

    /// Runs the tests in `directed.rs`, which each target one specific injected bug. They run in this process, one at a
    /// time, because failpoints are process-wide.
    fn run_directed_tests(&self) -> Vec<Verdict> {
        let bugs = self.selected_bugs("directed");
        let tests: BTreeSet<&str> = bugs
            .iter()
            .filter_map(|bug| match bug.harness {
                Harness::Directed { test } => Some(test),
                Harness::Simulation { .. } | Harness::Processes { .. } => None,
            })
            .collect();
        let mut verdicts = Vec::new();
        for test in tests {
            let control = (!self.arguments.skip_control_runs).then(|| match self.run_directed_test(test) {
                Ok(Ok(summary)) => Verdict::new(
                    "no injected bug",
                    true,
                    format!("{test} found no violation: {summary}"),
                    "",
                ),
                Ok(Err(description)) => Verdict::new(
                    "no injected bug",
                    false,
                    format!("{test} reported a violation"),
                    &description,
                ),
                Err(error) => Verdict::not_run(test, &error),
            });
            verdicts.extend(control.map(Verdict::print));
            for bug in bugs.iter().filter(|bug| bug.caught_by == [test]) {
                let started_at = Instant::now();
                let failpoint = fail::FailGuard::new(bug.name, bug.actions);
                let result = self.run_directed_test(test);
                drop(failpoint);
                let verdict = match result {
                    Ok(Err(description)) => Verdict::new(
                        bug.name,
                        true,
                        format!("caught by {test} in {:.1?}", started_at.elapsed()),
                        &description,
                    ),
                    Ok(Ok(summary)) => {
                        Verdict::new(bug.name, false, format!("{test} found no violation: {summary}"), "")
                    }
                    Err(error) => Verdict::not_run(bug.name, &error),
                };
                verdicts.push(verdict.print());
            }
        }
        verdicts
    }

    fn run_crash_tests(&self) -> Vec<Verdict> {
        let points = crash::CRASH_POINTS
            .iter()
            .filter(|point| self.is_selected(point.name, "crash"));
        let verdicts = points.map(|point| {
            let started_at = Instant::now();
            let result = self.in_temporary_directory(|dir| crash::test_crash_point(point, dir));
            let verdict = match result {
                Ok(Ok(summary)) => Verdict::new(
                    point.name,
                    true,
                    format!("passed in {:.1?}: {summary}", started_at.elapsed()),
                    "",
                ),
                Ok(Err(description)) => Verdict::new(point.name, false, "failed".to_owned(), &description),
                Err(error) => Verdict::not_run(point.name, &error),
            };
            verdict.print()
        });
        verdicts.collect()
    }

    /// Tests the bugs in parallel, with one process per bug and seed. Then rules out false positives by rerunning the
    /// seeds with no bug enabled, up to the highest seed that caught a bug.
    fn run_simulations(&self) -> Vec<Verdict> {
        let bugs = self.selected_bugs("simulation");
        if bugs.is_empty() {
            return Vec::new();
        }
        let variants = bugs.iter().filter_map(|bug| match bug.harness {
            Harness::Simulation { variant, .. } => Some(variant),
            Harness::Directed { .. } | Harness::Processes { .. } => None,
        });
        let variants: BTreeSet<SimulationVariant> = variants.collect();
        let (queue, done) = (Mutex::new(bugs.into_iter()), Mutex::new(Vec::new()));
        let work = || {
            while let Some(bug) = queue.lock().ok().and_then(|mut queue| queue.next()) {
                let verdict = self
                    .simulate(bug)
                    .unwrap_or_else(|error| Verdict::not_run(bug.name, &error))
                    .print();
                if let Ok(mut done) = done.lock() {
                    done.push(verdict);
                }
            }
        };
        std::thread::scope(|scope| {
            for _ in 0..self.arguments.jobs.max(1) {
                scope.spawn(work);
            }
        });
        let mut verdicts = done.into_inner().unwrap_or_default();
        if !self.arguments.skip_control_runs {
            let last = verdicts
                .iter()
                .filter(|verdict| verdict.passed)
                .map(|verdict| verdict.seed)
                .max()
                .unwrap_or(0);
            verdicts.extend(variants.into_iter().map(|variant| {
                let control = self.simulate_without_bug(last, variant);
                control
                    .unwrap_or_else(|error| Verdict::not_run("no injected bug", &error))
                    .print()
            }));
        }
        verdicts
    }

    fn simulate(&self, bug: &'static InjectedBug) -> Result<Verdict, SetupError> {
        let Harness::Simulation { seeds, variant } = bug.harness else {
            return Err("this bug doesn't use the simulation harness".into());
        };
        let started_at = Instant::now();
        let first = self.arguments.seed;
        let mut other_checkers = BTreeSet::new();
        for seed in first..first + u64::from(seeds) {
            let findings = harnesses::simulate(Some(bug), seed, variant, &self.dirs)?;
            if let Some(mut verdict) = verdict_if_caught(bug, &findings, &mut other_checkers) {
                let attempt = seed - first + 1;
                verdict.summary = format!(
                    "{} with seed {seed} (attempt {attempt} of at most {seeds}), in {:.0?}",
                    verdict.summary,
                    started_at.elapsed()
                );
                verdict.seed = seed;
                return Ok(verdict);
            }
        }
        Ok(not_caught_verdict(bug, &format!("{seeds} seeds"), &other_checkers))
    }

    fn simulate_without_bug(&self, last: u64, variant: SimulationVariant) -> Result<Verdict, SetupError> {
        let first = self.arguments.seed;
        let last = last.max(first + MIN_CONTROL_SEEDS - 1);
        let started_at = Instant::now();
        for seed in first..=last {
            if let Some(finding) = harnesses::simulate(None, seed, variant, &self.dirs)?.into_iter().next() {
                let line = format!("seed {seed}: {} reported a violation", finding.checker);
                return Ok(Verdict::new("no injected bug", false, line, &finding.description));
            }
        }
        let line = format!(
            "{} simulated seeds without a violation, in {:.0?}",
            last - first + 1,
            started_at.elapsed()
        );
        Ok(Verdict::new("no injected bug", true, line, ""))
    }

    /// Runs the scenarios sequentially, because each needs the whole machine. Repeats every seed with no bug enabled,
    /// to rule out false positives.
    fn run_scenarios(&self) -> Vec<Verdict> {
        let first = self.arguments.seed;
        let mut verdicts = Vec::new();
        let mut control = BTreeSet::new();
        for bug in self.selected_bugs("processes") {
            let Harness::Processes { scenario, seconds } = bug.harness else {
                continue;
            };
            let budget = Duration::from_secs(u64::from(seconds));
            let verdict = self
                .in_temporary_directory(|dir| self.run_scenario(bug, scenario, budget, dir))
                .unwrap_or_else(|error| Verdict::not_run(bug.name, &error))
                .print();
            let last = verdict.seed.max(first);
            verdicts.push(verdict);
            for seed in first..=last {
                if self.arguments.skip_control_runs || !control.insert((scenario, seed)) {
                    continue;
                }
                let verdict = self
                    .in_temporary_directory(|dir| run_control_scenario(scenario, seed, dir))
                    .unwrap_or_else(|error| Verdict::not_run(scenario, &error));
                verdicts.push(verdict.print());
            }
        }
        verdicts
    }

    /// Runs the scenario with successive seeds until the bug is caught or the time budget runs out.
    fn run_scenario(
        &self,
        bug: &'static InjectedBug,
        scenario: &str,
        budget: Duration,
        dir: &Path,
    ) -> Result<Verdict, SetupError> {
        let started_at = Instant::now();
        let mut other_checkers = BTreeSet::new();
        for seed in self.arguments.seed.. {
            let remaining = budget.saturating_sub(started_at.elapsed());
            if remaining.is_zero() {
                break;
            }
            // A run in progress isn't cut short, so the last one may exceed the budget.
            let findings = harnesses::run_processes(Some(bug), scenario, seed, SCENARIO_TIMEOUT, dir)?;
            if let Some(mut verdict) = verdict_if_caught(bug, &findings, &mut other_checkers) {
                verdict.summary = format!(
                    "{} in scenario {scenario} with seed {seed}, in {:.0?}",
                    verdict.summary,
                    started_at.elapsed()
                );
                verdict.seed = seed;
                return Ok(verdict);
            }
        }
        Ok(not_caught_verdict(
            bug,
            &format!("{budget:?} of scenario {scenario}"),
            &other_checkers,
        ))
    }

    fn run_directed_test(&self, test: &str) -> directed::TestResult {
        let test = directed::find_test(test).ok_or("unknown directed test")?;
        self.in_temporary_directory(|dir| directed::run_with_timeout(test, dir))
    }

    fn in_temporary_directory<T>(&self, work: impl FnOnce(&Path) -> Result<T, SetupError>) -> Result<T, SetupError> {
        if child::is_interrupted() {
            return Err("interrupted".into());
        }
        let dir = tempfile::tempdir_in(&self.dirs.disk)?;
        work(dir.path())
    }
}

/// Runs the scenario with the same binary and no injected bug.
fn run_control_scenario(scenario: &str, seed: u64, dir: &Path) -> Result<Verdict, SetupError> {
    let result = harnesses::run_processes(None, scenario, seed, SCENARIO_TIMEOUT, dir)?;
    Ok(match result.into_iter().next() {
        None => {
            let line = format!("scenario {scenario} with seed {seed}: no violation");
            Verdict::new("no injected bug", true, line, "")
        }
        Some(finding) => {
            let line = format!(
                "scenario {scenario} with seed {seed}: {} reported a violation",
                finding.checker
            );
            Verdict::new("no injected bug", false, line, &finding.description)
        }
    })
}

fn harness_name(harness: Harness) -> &'static str {
    match harness {
        Harness::Directed { .. } => "directed",
        Harness::Simulation { .. } => "simulation",
        Harness::Processes { .. } => "processes",
    }
}

fn describe_bug(bug: &InjectedBug) -> String {
    let budget = match bug.harness {
        Harness::Directed { .. } => "1 run".to_owned(),
        Harness::Simulation { seeds, .. } => format!("{seeds} seeds"),
        Harness::Processes { scenario, seconds } => format!("{seconds} s of scenario {scenario}"),
    };
    format!(
        "{:36} {:10} {} [must be caught by {} within {budget}]",
        bug.name,
        harness_name(bug.harness),
        bug.effect,
        bug.caught_by.join(" or ")
    )
}
