//! The command `faults injected-bugs`: injects each bug of the table, prints which checker caught it, and fails if one wasn't
//! caught.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::ExitCode,
    sync::Mutex,
    time::{Duration, Instant},
};

use super::{
    Harness, INJECTED_BUGS, InjectedBug, crash, directed, harnesses,
    single_node::SetupError,
    verdict::{Verdict, caught, not_caught, print_error, print_line, print_summary},
};
use crate::simulate::child::{self, Folders};

/// The minimum number of seeds that are simulated without an injected bug.
const CONTROL_SEEDS_MIN: u64 = 10;
/// The maximum duration of a scenario with real processes.
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(400);

/// The options of `faults injected-bugs`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct Arguments {
    /// Run only these injected bugs and crash points
    #[arg(long, num_args = 1.., value_name = "NAME")]
    only: Vec<String>,
    /// Run only those of one harness
    #[arg(long, value_parser = ["directed", "simulation", "processes", "crash"])]
    harness: Option<String>,
    /// First seed of each simulation and scenario
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of simulations to run in parallel
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Print the injected bugs and crash points, and run nothing
    #[arg(long)]
    list: bool,
    /// Skip the control runs, which verify that the checkers find nothing without an injected bug
    #[arg(long)]
    skip_control_runs: bool,
    #[arg(long, hide = true)]
    child: Option<String>,
    #[arg(long, hide = true)]
    folder: Option<PathBuf>,
}

/// Runs the chosen injected bugs and crash points.
pub(crate) fn run(arguments: &Arguments) -> ExitCode {
    if let (Some(part), Some(folder)) = (&arguments.child, &arguments.folder) {
        return match crash::run_child(part, folder) {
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
    let ended = child::with_scratch(move |folders| {
        let folders = folders.clone();
        Runner { arguments, folders }.run()
    });
    ended.unwrap_or_else(|error| {
        print_error(&error.to_string());
        ExitCode::from(2)
    })
}

/// One run of the command.
struct Runner {
    arguments: Arguments,
    folders: Folders,
}

impl Runner {
    fn run(&self) -> ExitCode {
        let began = Instant::now();
        let verdicts = self.all();
        print_summary(&verdicts, began.elapsed())
    }

    fn all(&self) -> Vec<Verdict> {
        let mut verdicts = self.directed();
        verdicts.extend(self.crash_points());
        verdicts.extend(self.simulations());
        verdicts.extend(self.processes());
        verdicts
    }

    fn wanted(&self, name: &str, harness: &str) -> bool {
        let arguments = &self.arguments;
        (arguments.only.is_empty() || arguments.only.iter().any(|only| only == name))
            && arguments.harness.as_ref().is_none_or(|only| only == harness)
    }

    fn bugs(&self, harness: &str) -> Vec<&'static InjectedBug> {
        INJECTED_BUGS
            .iter()
            .filter(|bug| kind(bug.harness) == harness && self.wanted(bug.name, harness))
            .collect()
    }

    /// Runs the directed tests in this process, one after another, because a bug is injected into the whole process.
    fn directed(&self) -> Vec<Verdict> {
        let bugs = self.bugs("directed");
        let tests: BTreeSet<&str> = bugs
            .iter()
            .filter_map(|bug| match bug.harness {
                Harness::Directed { test } => Some(test),
                Harness::Simulation { .. } | Harness::Processes { .. } => None,
            })
            .collect();
        let mut verdicts = Vec::new();
        for test in tests {
            let control = (!self.arguments.skip_control_runs).then(|| match self.run_directed(test) {
                Ok(Ok(summary)) => Verdict::of(
                    "no injected bug",
                    true,
                    format!("{test} found no violation: {summary}"),
                    "",
                ),
                Ok(Err(description)) => Verdict::of(
                    "no injected bug",
                    false,
                    format!("{test} reported a violation"),
                    &description,
                ),
                Err(error) => Verdict::not_run(test, &error),
            });
            verdicts.extend(control.map(Verdict::print));
            for bug in bugs.iter().filter(|bug| bug.caught_by == [test]) {
                let began = Instant::now();
                let switched = fail::FailGuard::new(bug.name, bug.actions);
                let found = self.run_directed(test);
                drop(switched);
                let verdict = match found {
                    Ok(Err(test)) => Verdict::of(
                        bug.name,
                        true,
                        format!("caught by {test} in {:.1?}", began.elapsed()),
                        &test,
                    ),
                    Ok(Ok(summary)) => {
                        Verdict::of(bug.name, false, format!("{test} found no violation: {summary}"), "")
                    }
                    Err(error) => Verdict::not_run(bug.name, &error),
                };
                verdicts.push(verdict.print());
            }
        }
        verdicts
    }

    fn crash_points(&self) -> Vec<Verdict> {
        let points = crash::CRASH_POINTS
            .iter()
            .filter(|point| self.wanted(point.name, "crash"));
        let walked = points.map(|point| {
            let began = Instant::now();
            let found = self.in_temporary_directory(|folder| crash::test_crash_point(point, folder));
            let verdict = match found {
                Ok(Ok(summary)) => Verdict::of(
                    point.name,
                    true,
                    format!("passed in {:.1?}: {summary}", began.elapsed()),
                    "",
                ),
                Ok(Err(test)) => Verdict::of(point.name, false, "failed".to_owned(), &test),
                Err(error) => Verdict::not_run(point.name, &error),
            };
            verdict.print()
        });
        walked.collect()
    }

    /// Simulates each seed in a process of its own, with several bugs in parallel but one per process. Then simulates
    /// as many seeds without a bug as the slowest bug needed.
    fn simulations(&self) -> Vec<Verdict> {
        let bugs = self.bugs("simulation");
        if bugs.is_empty() {
            return Vec::new();
        }
        let delays = bugs.iter().filter_map(|bug| match bug.harness {
            Harness::Simulation { delays, .. } => Some(delays),
            Harness::Directed { .. } | Harness::Processes { .. } => None,
        });
        let delays: BTreeSet<u32> = delays.collect();
        let (waiting, done) = (Mutex::new(bugs.into_iter()), Mutex::new(Vec::new()));
        let work = || {
            while let Some(bug) = waiting.lock().ok().and_then(|mut waiting| waiting.next()) {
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
            verdicts.extend(delays.into_iter().map(|delays| {
                let control = self.simulate_control(last, delays);
                control
                    .unwrap_or_else(|error| Verdict::not_run("no injected bug", &error))
                    .print()
            }));
        }
        verdicts
    }

    fn simulate(&self, bug: &'static InjectedBug) -> Result<Verdict, SetupError> {
        let Harness::Simulation { seeds, delays } = bug.harness else {
            return Err("this bug isn't for the simulation".into());
        };
        let began = Instant::now();
        let first = self.arguments.seed;
        let mut others = BTreeSet::new();
        for seed in first..first + u64::from(seeds) {
            let findings = harnesses::simulate(Some(bug), seed, delays, &self.folders)?;
            if let Some(mut verdict) = caught(bug, &findings, &mut others) {
                let tried = seed - first + 1;
                verdict.line = format!(
                    "{} with seed {seed} (attempt {tried} of at most {seeds}), in {:.0?}",
                    verdict.line,
                    began.elapsed()
                );
                verdict.seed = seed;
                return Ok(verdict);
            }
        }
        Ok(not_caught(bug, &format!("{seeds} seeds"), &others))
    }

    fn simulate_control(&self, last: u64, delays: u32) -> Result<Verdict, SetupError> {
        let first = self.arguments.seed;
        let last = last.max(first + CONTROL_SEEDS_MIN - 1);
        let began = Instant::now();
        for seed in first..=last {
            if let Some(finding) = harnesses::simulate(None, seed, delays, &self.folders)?
                .into_iter()
                .next()
            {
                let line = format!("seed {seed}: {} reported a violation", finding.checker);
                return Ok(Verdict::of("no injected bug", false, line, &finding.description));
            }
        }
        let line = format!(
            "{} simulated seeds without a violation, in {:.0?}",
            last - first + 1,
            began.elapsed()
        );
        Ok(Verdict::of("no injected bug", true, line, ""))
    }

    /// Runs the scenarios one after another, because each needs the whole machine. Then repeats every seed of a
    /// scenario without a bug.
    fn processes(&self) -> Vec<Verdict> {
        let first = self.arguments.seed;
        let mut verdicts = Vec::new();
        let mut control = BTreeSet::new();
        for bug in self.bugs("processes") {
            let Harness::Processes { faults, seconds } = bug.harness else {
                continue;
            };
            let longest = Duration::from_secs(u64::from(seconds));
            let verdict = self
                .in_temporary_directory(|folder| self.run_scenario(bug, faults, longest, folder))
                .unwrap_or_else(|error| Verdict::not_run(bug.name, &error))
                .print();
            let last = verdict.seed.max(first);
            verdicts.push(verdict);
            for seed in first..=last {
                if self.arguments.skip_control_runs || !control.insert((faults, seed)) {
                    continue;
                }
                let verdict = self
                    .in_temporary_directory(|folder| run_control_scenario(faults, seed, folder))
                    .unwrap_or_else(|error| Verdict::not_run(faults, &error));
                verdicts.push(verdict.print());
            }
        }
        verdicts
    }

    /// Repeats the scenario with other seeds until the bug is caught or the time is up.
    fn run_scenario(
        &self,
        bug: &'static InjectedBug,
        scenario: &str,
        longest: Duration,
        folder: &Path,
    ) -> Result<Verdict, SetupError> {
        let began = Instant::now();
        let mut others = BTreeSet::new();
        for seed in self.arguments.seed.. {
            let left = longest.saturating_sub(began.elapsed());
            if left.is_zero() {
                break;
            }
            // The last run may take its full time, so the budget may be exceeded.
            let findings = harnesses::run_processes(Some(bug), scenario, seed, SCENARIO_TIMEOUT, folder)?;
            if let Some(mut verdict) = caught(bug, &findings, &mut others) {
                verdict.line = format!(
                    "{} in scenario {scenario} with seed {seed}, in {:.0?}",
                    verdict.line,
                    began.elapsed()
                );
                verdict.seed = seed;
                return Ok(verdict);
            }
        }
        Ok(not_caught(bug, &format!("{longest:?} of scenario {scenario}"), &others))
    }

    fn run_directed(&self, test: &str) -> directed::TestResult {
        let test = directed::named(test).ok_or("unknown directed test")?;
        self.in_temporary_directory(|folder| directed::run_with_timeout(test, folder))
    }

    fn in_temporary_directory<T>(&self, work: impl FnOnce(&Path) -> Result<T, SetupError>) -> Result<T, SetupError> {
        if child::is_interrupted() {
            return Err("interrupted".into());
        }
        let folder = tempfile::tempdir_in(&self.folders.disk)?;
        work(folder.path())
    }
}

/// Runs the scenario with the same binary and no injected bug.
fn run_control_scenario(scenario: &str, seed: u64, folder: &Path) -> Result<Verdict, SetupError> {
    let found = harnesses::run_processes(None, scenario, seed, SCENARIO_TIMEOUT, folder)?;
    Ok(match found.into_iter().next() {
        None => {
            let line = format!("scenario {scenario} with seed {seed}: no violation");
            Verdict::of("no injected bug", true, line, "")
        }
        Some(finding) => {
            let line = format!(
                "scenario {scenario} with seed {seed}: {} reported a violation",
                finding.checker
            );
            Verdict::of("no injected bug", false, line, &finding.description)
        }
    })
}

fn kind(harness: Harness) -> &'static str {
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
        Harness::Processes { faults, seconds } => format!("{seconds} s of scenario {faults}"),
    };
    format!(
        "{:36} {:10} {} [to be caught by {} within {budget}]",
        bug.name,
        kind(bug.harness),
        bug.effect,
        bug.caught_by.join(" or ")
    )
}
