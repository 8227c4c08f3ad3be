//! Runs simulations, process scenarios and checkers as child processes. Bugs are enabled through the child's
//! environment, and violations are parsed from its output.

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use rustix::process::Signal;

use super::{InjectedBug, MAX_OUTPUT_LINES, SimulationVariant, single_node::SetupError};
use crate::simulate::{
    Seed, SeedRun,
    child::{self, FAILPOINTS_VAR, ProgramOutput, ScratchDirs},
    run_seed,
};

/// The number of nodes in a simulated cluster.
const NODES: usize = 3;
/// The length of the phase with random faults, in simulated seconds.
const FAULT_PHASE_SECONDS: u64 = 12;
/// The timeout for checking a history.
const CHECK_TIMEOUT: Duration = Duration::from_secs(180);
/// The prefix of a violation in the output of `check` and `run`.
const VIOLATION_PREFIX: &str = "VIOLATION ";

/// A violation that a checker reported.
#[derive(Clone, Debug)]
pub(super) struct ReportedViolation {
    pub(super) checker: String,
    pub(super) description: String,
}

/// Simulates one seed, with or without an injected bug, and runs the checkers. If a violation aborted the run, skips
/// the checkers and returns just that violation.
pub(super) fn simulate(
    bug: Option<&InjectedBug>,
    seed: u64,
    variant: SimulationVariant,
    dirs: &ScratchDirs,
) -> Result<Vec<ReportedViolation>, SetupError> {
    let number = Seed {
        number: seed,
        nodes: NODES,
        members: variant.members,
    };
    let program = sibling_program("simulation")?;
    let seed_run = run_seed(
        &program,
        number,
        FAULT_PHASE_SECONDS,
        variant.delay_rounds,
        dirs,
        bug.map(failpoints_env_value).as_deref(),
    )
    .map_err(|error| format!("seed {seed}: {error}"))?;
    let violations = seed_run.report.violations.iter();
    let mut findings: Vec<ReportedViolation> = violations
        .map(|(checker, description)| ReportedViolation {
            checker: checker.clone(),
            description: description
                .lines()
                .take(MAX_OUTPUT_LINES)
                .collect::<Vec<_>>()
                .join("\n"),
        })
        .collect();
    if let SeedRun {
        history: Some(history),
        report,
        ..
    } = &seed_run
        && !report.aborted
    {
        findings.extend(check_history(history, &dirs.disk)?);
    }
    Ok(findings)
}

/// Runs a scenario with real processes, built with the `failpoints` feature, with or without an injected bug.
pub(super) fn run_processes(
    bug: Option<&InjectedBug>,
    scenario: &str,
    seed: u64,
    timeout: Duration,
    dir: &Path,
) -> Result<Vec<ReportedViolation>, SetupError> {
    // If this process dies, send the child SIGTERM rather than SIGKILL so that it can unmount its disks.
    let mut command = child::command(&std::env::current_exe()?, Signal::TERM);
    command.args(["run", "--seed", &seed.to_string(), "--only", scenario, "--binary"]);
    command.arg(sibling_program("roster-fault-injection")?);
    run_command(scenario, with_bug(&mut command, bug), dir, timeout)
}

fn check_history(history: &Path, disk: &Path) -> Result<Vec<ReportedViolation>, SetupError> {
    let dir = tempfile::tempdir_in(disk)?;
    let mut command = child::command(&std::env::current_exe()?, Signal::KILL);
    command.arg("check").arg(history);
    run_command(
        "`faults check`",
        with_bug(&mut command, None),
        dir.path(),
        CHECK_TIMEOUT,
    )
}

/// Runs a `faults` subcommand and parses the violations it prints.
fn run_command(
    label: &str,
    command: &mut Command,
    dir: &Path,
    timeout: Duration,
) -> Result<Vec<ReportedViolation>, SetupError> {
    let result: ProgramOutput = child::run_with_timeout(command, dir, timeout)?;
    let findings = parse_violations(&result.stdout);
    if findings.is_empty() && !result.succeeded() {
        return Err(format!("{label} exited with {}", result.describe_exit(MAX_OUTPUT_LINES)).into());
    }
    Ok(findings)
}

/// Returns the path of a binary in the same directory as the current executable.
fn sibling_program(name: &str) -> Result<PathBuf, SetupError> {
    let path = std::env::current_exe()?.with_file_name(name);
    if path.exists() {
        return Ok(path);
    }
    Err(format!("can't find {}: run scripts/faults --injected-bugs", path.display()).into())
}

/// Returns the `FAILPOINTS` value that enables the bug.
fn failpoints_env_value(bug: &InjectedBug) -> String {
    format!("{}={}", bug.name, bug.actions)
}

fn with_bug<'c>(command: &'c mut Command, bug: Option<&InjectedBug>) -> &'c mut Command {
    match bug {
        Some(bug) => command.env(FAILPOINTS_VAR, failpoints_env_value(bug)),
        None => command.env_remove(FAILPOINTS_VAR),
    }
}

/// Parses `VIOLATION NAME: DESCRIPTION`. The description ends at the next violation or an empty line.
fn parse_violations(output: &str) -> Vec<ReportedViolation> {
    let mut findings: Vec<ReportedViolation> = Vec::new();
    let mut in_description = false;
    for line in output.lines() {
        if let Some((checker, description)) = line
            .strip_prefix(VIOLATION_PREFIX)
            .and_then(|rest| rest.split_once(": "))
        {
            findings.push(ReportedViolation {
                checker: checker.to_owned(),
                description: description.to_owned(),
            });
            in_description = true;
        } else if line.trim().is_empty() {
            in_description = false;
        } else if let Some(last) = findings.last_mut().filter(|_| in_description)
            && last.description.lines().count() < MAX_OUTPUT_LINES
        {
            last.description.push('\n');
            last.description.push_str(line);
        }
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn violations_are_parsed_with_descriptions() {
        let result = "checked: I1 4\n\nVIOLATION I4a: a read\n  at 7\n  seed 3\n\nVIOLATION D1: lost\nno more\n";
        let findings = parse_violations(result);
        let names: Vec<_> = findings.iter().map(|finding| finding.checker.as_str()).collect();
        assert_eq!(names, ["I4a", "D1"]);
        assert_eq!(findings[0].description, "a read\n  at 7\n  seed 3");
        assert!(parse_violations("no violation\n").is_empty());
    }
}
