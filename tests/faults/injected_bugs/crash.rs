//! Crashes a node at each step of writing a snapshot, installing it and purging the log, and checks that no
//! acknowledged write is lost after a restart (`tests/failure-modes.md`, rows 27 to 29).
//!
//! The node runs in a child process, which is this binary with `FAILPOINTS` set. The child loops until it hits the
//! crash point: it registers instances, prints how many were acknowledged, and writes a snapshot. For crash points in
//! snapshot installation, the child instead crashes while loading the snapshot that a previous child wrote. Finally, a
//! child without failpoints opens the same directory and prints its instance count.

use std::{os::unix::process::ExitStatusExt as _, path::Path, time::Duration};

use rustix::process::Signal;

use super::{
    MAX_OUTPUT_LINES,
    single_node::{SetupError, SingleNode},
};
use crate::simulate::child::{self, FAILPOINTS_VAR, ProgramOutput};

/// The number of instances that are registered between two snapshots.
const INSTANCES_PER_SNAPSHOT: u64 = 30;
/// The child exits normally after this many snapshots if it hasn't hit a crash point.
const MAX_SNAPSHOTS: u64 = 3;
/// The timeout for a child process. It is generous to allow for a busy machine.
const CHILD_TIMEOUT: Duration = Duration::from_secs(120);

/// A place in the code at which a test can make the process crash.
#[derive(Clone, Copy, Debug)]
pub(super) struct CrashPoint {
    /// The name of the failpoint in `injected-bugs.patch`.
    pub(super) name: &'static str,
    /// The operation that reaches the crash point.
    pub(super) phase: Phase,
}

/// The operation during which a node reaches a crash point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    /// Writing a snapshot and purging the log up to it.
    Writing,
    /// Replacing the state with a snapshot, which also happens at startup.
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

/// Tests one crash point. The inner result holds a summary on success, or a description of the failure.
pub(super) fn test_crash_point(point: &CrashPoint, dir: &Path) -> Result<Result<String, String>, SetupError> {
    let mut acknowledged = 0;
    // Crash twice, so that the second round covers the case where an older snapshot exists.
    for round in 1..=2_u64 {
        let failpoints = format!("{}={}*off->1*panic", point.name, round - 1);
        let output = match point.phase {
            Phase::Writing => spawn_and_wait("write", dir, Some(&failpoints))?,
            Phase::Installing => {
                let clean_run = spawn_and_wait("write", dir, None)?;
                acknowledged = acknowledged.max(last_acknowledged(&clean_run));
                spawn_and_wait("list", dir, Some(&format!("{}=1*panic", point.name)))?
            }
        };
        acknowledged = acknowledged.max(last_acknowledged(&output));
        if !crashed_at(point, &output) {
            return Ok(Err(format!(
                "{}, crash {round}: expected a crash, but the process exited with {}",
                point.name,
                output.describe_exit(MAX_OUTPUT_LINES)
            )));
        }
        if acknowledged == 0 {
            return Ok(Err(format!(
                "{}, crash {round}: nothing was acknowledged before the crash, so the run is inconclusive",
                point.name
            )));
        }
        let after = spawn_and_wait("list", dir, None)?;
        let lines = after.stdout.lines();
        let mut listed = lines.filter_map(|line| line.strip_prefix("listed ")?.parse::<u64>().ok());
        match listed.next_back() {
            Some(listed) if listed >= acknowledged => {}
            Some(listed) => {
                return Ok(Err(format!(
                    "{}, crash {round}: {acknowledged} registrations were acknowledged, but only {listed} instances \
                     remain",
                    point.name
                )));
            }
            None => {
                return Ok(Err(format!(
                    "{}, crash {round}: the node failed to restart: {}",
                    point.name,
                    after.describe_exit(MAX_OUTPUT_LINES)
                )));
            }
        }
    }
    Ok(Ok(format!(
        "crashed twice and kept all {acknowledged} acknowledged instances"
    )))
}

/// Returns true if the process crashed at this crash point. A panic aborts the process, and the `fail` crate includes
/// the failpoint name in the panic message.
fn crashed_at(point: &CrashPoint, child_output: &ProgramOutput) -> bool {
    let signal = child_output.status.and_then(|status| status.signal());
    let panic_message = format!("failpoint {} panic", point.name);
    signal == Some(Signal::ABORT.as_raw()) && child_output.stderr.contains(&panic_message)
}

fn last_acknowledged(child_output: &ProgramOutput) -> u64 {
    let lines = child_output.stdout.lines();
    let acknowledged = lines.filter_map(|line| line.strip_prefix("acknowledged ")?.parse().ok());
    acknowledged.max().unwrap_or(0)
}

fn spawn_and_wait(mode: &str, dir: &Path, failpoints: Option<&str>) -> Result<ProgramOutput, SetupError> {
    let output_dir = tempfile::tempdir_in(dir)?;
    let mut command = child::command(&std::env::current_exe()?, Signal::KILL);
    command
        .args(["injected-bugs", "--child", mode, "--folder"])
        .arg(dir.join("node"))
        .env_remove(FAILPOINTS_VAR)
        .envs(failpoints.map(|failpoints| (FAILPOINTS_VAR, failpoints)));
    Ok(child::run_with_timeout(&mut command, output_dir.path(), CHILD_TIMEOUT)?)
}

/// The entry point of the child process.
pub(super) fn run_child(mode: &str, dir: &Path) -> Result<(), SetupError> {
    let _failpoints = fail::FailScenario::setup();
    roster::telemetry::abort_on_panic();
    if mode == "power" {
        return super::power_cut::write_snapshot(dir);
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let single_node = match mode {
            "write" => SingleNode::start_for_snapshots(dir).await?,
            _ => SingleNode::start(dir).await?,
        };
        let term = single_node.wait_until_leader().await?;
        if mode == "write" {
            for _ in 0..MAX_SNAPSHOTS {
                let first = single_node.hub.view().state.instance_count() as u64;
                for number in first..first + INSTANCES_PER_SNAPSHOT {
                    single_node.register(term, number).await?;
                }
                super::verdict::print_line(&format!("acknowledged {}", first + INSTANCES_PER_SNAPSHOT));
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
    fn crash_is_recognized_by_abort_and_failpoint_message() {
        let point = &CRASH_POINTS[0];
        let child_output = |status: i32, errors: &str| ProgramOutput {
            stdout: String::new(),
            stderr: errors.to_owned(),
            status: Some(ExitStatus::from_raw(status)),
        };
        let expected_panic = format!("thread 'main' panicked at src/x.rs:\nfailpoint {} panic\n", point.name);
        assert!(crashed_at(point, &child_output(6, &expected_panic)));
        assert!(!crashed_at(
            point,
            &child_output(6, "thread 'main' panicked at src/x.rs:\nanother panic\n")
        ));
        assert!(
            !crashed_at(point, &child_output(9, &expected_panic)),
            "killed by another signal"
        );
        assert!(
            !crashed_at(point, &child_output(1 << 8, &expected_panic)),
            "exited without a signal"
        );
        assert!(
            !crashed_at(
                point,
                &ProgramOutput {
                    status: None,
                    ..child_output(0, &expected_panic)
                }
            ),
            "hung"
        );
    }
}
