//! Crash points: a node crashes at each step of writing, installing and purging for a snapshot, and must still have
//! everything that it acknowledged when it restarts (`docs/reliability.md`, rows 27 to 29).
//!
//! The node runs in a child process: this program again, with `FAILPOINTS` in its environment. The child registers
//! instances, prints how many were acknowledged, writes a snapshot, and repeats this until it hits the crash point.
//! Or it crashes while starting from the files of an earlier child. Then a child without crash points uses the same
//! directory and prints how many instances there are.

use std::{os::unix::process::ExitStatusExt as _, path::Path, time::Duration};

use rustix::process::Signal;

use super::{
    OUTPUT_LINES,
    single_node::{SetupError, SingleNode},
};
use crate::simulate::child::{self, FAILPOINTS_VAR, ProgramOutput};

/// The number of instances that are registered between two snapshots.
const REGISTERS: u64 = 30;
/// The number of snapshots after which a node stops that should have hit a crash point.
const SNAPSHOTS: u64 = 3;
/// The maximum duration of one child process, on a busy machine.
const CHILD_TIMEOUT: Duration = Duration::from_secs(120);

/// A step at which the process may crash.
#[derive(Clone, Copy, Debug)]
pub(super) struct CrashPoint {
    /// The name of the crash point in `src/`.
    pub(super) name: &'static str,
    /// The operation that reaches it.
    pub(super) phase: Phase,
}

/// The operation during which a node reaches a crash point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Writing a snapshot and purging the log up to it.
    Writing,
    /// Replacing the state with a snapshot. A node does this also when it starts.
    Installing,
}

/// All crash points, in the order in which a node reaches them.
pub(super) const CRASH_POINTS: &[CrashPoint] = &[
    CrashPoint {
        name: "crash-before-snapshot-sync",
        phase: Phase::Writing,
    },
    CrashPoint {
        name: "crash-before-snapshot-rename",
        phase: Phase::Writing,
    },
    CrashPoint {
        name: "crash-after-snapshot-rename",
        phase: Phase::Writing,
    },
    CrashPoint {
        name: "crash-before-older-snapshot-removed",
        phase: Phase::Writing,
    },
    CrashPoint {
        name: "crash-before-purge",
        phase: Phase::Writing,
    },
    CrashPoint {
        name: "crash-after-purge",
        phase: Phase::Writing,
    },
    CrashPoint {
        name: "crash-before-snapshot-settled",
        phase: Phase::Installing,
    },
    CrashPoint {
        name: "crash-after-snapshot-settled",
        phase: Phase::Installing,
    },
];

/// Tests one crash point. Returns a summary, or a description of what was lost.
pub(super) fn test_crash_point(point: &CrashPoint, folder: &Path) -> Result<Result<String, String>, SetupError> {
    let mut acknowledged = 0;
    // Crash twice: only the second time is there an older snapshot.
    for round in 1..=2_u64 {
        let failpoints = format!("{}={}*off->1*panic", point.name, round - 1);
        let output = match point.phase {
            Phase::Writing => child("write", folder, Some(&failpoints))?,
            Phase::Installing => {
                let whole = child("write", folder, None)?;
                acknowledged = acknowledged.max(last_acknowledged(&whole));
                child("list", folder, Some(&format!("{}=1*panic", point.name)))?
            }
        };
        acknowledged = acknowledged.max(last_acknowledged(&output));
        if !crashed_at(point, &output) {
            return Ok(Err(format!(
                "{}, crash {round}: the process should have crashed at this point, but ended with {}",
                point.name,
                output.describe_end(OUTPUT_LINES)
            )));
        }
        if acknowledged == 0 {
            return Ok(Err(format!(
                "{}, crash {round}: nothing was acknowledged before the crash, so this run proves nothing",
                point.name
            )));
        }
        let after = child("list", folder, None)?;
        let lines = after.output.lines();
        let mut listed = lines.filter_map(|line| line.strip_prefix("listed ")?.parse::<u64>().ok());
        match listed.next_back() {
            Some(listed) if listed >= acknowledged => {}
            Some(listed) => {
                return Ok(Err(format!(
                    "{}, crash {round}: {acknowledged} registrations were acknowledged, but only {listed} instances are \
                     left",
                    point.name
                )));
            }
            None => {
                return Ok(Err(format!(
                    "{}, crash {round}: the node doesn't restart: {}",
                    point.name,
                    after.describe_end(OUTPUT_LINES)
                )));
            }
        }
    }
    Ok(Ok(format!(
        "crashed twice and kept all {acknowledged} acknowledged instances"
    )))
}

/// Returns whether the process crashed at the crash point: it aborts on a panic, and `fail` puts the name into the
/// message.
fn crashed_at(point: &CrashPoint, child_output: &ProgramOutput) -> bool {
    let signal = child_output.status.and_then(|status| status.signal());
    let panic_message = format!("failpoint {} panic", point.name);
    signal == Some(Signal::ABORT.as_raw()) && child_output.errors.contains(&panic_message)
}

fn last_acknowledged(child_output: &ProgramOutput) -> u64 {
    let lines = child_output.output.lines();
    let acknowledged = lines.filter_map(|line| line.strip_prefix("acknowledged ")?.parse().ok());
    acknowledged.max().unwrap_or(0)
}

fn child(part: &str, folder: &Path, failpoints: Option<&str>) -> Result<ProgramOutput, SetupError> {
    let output_dir = tempfile::tempdir_in(folder)?;
    let mut command = child::command(&std::env::current_exe()?, Signal::KILL);
    command
        .args(["injected-bugs", "--child", part, "--folder"])
        .arg(folder.join("node"))
        .env_remove(FAILPOINTS_VAR)
        .envs(failpoints.map(|failpoints| (FAILPOINTS_VAR, failpoints)));
    Ok(child::run_to_end(&mut command, output_dir.path(), CHILD_TIMEOUT)?)
}

/// Runs the child's part.
pub(super) fn run_child(part: &str, folder: &Path) -> Result<(), SetupError> {
    let _switched = fail::FailScenario::setup();
    roster::telemetry::abort_on_panic();
    if part == "power" {
        return super::power::write_snapshot(folder);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let single_node = match part {
            "write" => SingleNode::start_for_snapshots(folder).await?,
            _ => SingleNode::start(folder).await?,
        };
        let term = single_node.wait_until_leader().await?;
        if part == "write" {
            for _ in 0..SNAPSHOTS {
                let first = single_node.hub.view().state.instance_count() as u64;
                for number in first..first + REGISTERS {
                    single_node.register(term, number).await?;
                }
                super::verdict::print_line(&format!("acknowledged {}", first + REGISTERS));
                single_node.snapshot(term).await?;
            }
        }
        super::verdict::print_line(&format!("listed {}", single_node.hub.view().state.instance_count()));
        single_node.stop().await
    })
}

#[cfg(test)]
mod tests {
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn only_abort_at_the_crash_point_counts() {
        let point = &CRASH_POINTS[0];
        let child_output = |status: i32, errors: &str| ProgramOutput {
            output: String::new(),
            errors: errors.to_owned(),
            status: Some(ExitStatus::from_raw(status)),
        };
        let there = format!("thread 'main' panicked at src/x.rs:\nfailpoint {} panic\n", point.name);
        assert!(crashed_at(point, &child_output(6, &there)));
        assert!(!crashed_at(
            point,
            &child_output(6, "thread 'main' panicked at src/x.rs:\nanother panic\n")
        ));
        assert!(!crashed_at(point, &child_output(9, &there)), "killed by another signal");
        assert!(
            !crashed_at(point, &child_output(1 << 8, &there)),
            "exited without a signal"
        );
        assert!(
            !crashed_at(
                point,
                &ProgramOutput {
                    status: None,
                    ..child_output(0, &there)
                }
            ),
            "hung"
        );
    }
}
