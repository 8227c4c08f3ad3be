//! Starts and kills the processes of a cluster.

use std::{
    fs,
    path::Path,
    process::Command,
    time::{Duration, Instant},
};

use rustix::process::{Pid, Signal, WaitOptions, kill_process, test_kill_process, waitpid};

use crate::{
    error::{Error, ResultExt as _},
    harness,
};

/// The maximum time to wait for a killed process to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);

/// Starts a process whose output is appended to a file.
pub(super) fn spawn(command: &[String], log: &Path) -> Result<u32, Error> {
    let output = harness::open_log(log).context(log.display())?;
    let (program, arguments) = command
        .split_first()
        .ok_or_else(|| Error("cannot start a node: its command line is empty".into()))?;
    let mut command = Command::new(program);
    command.args(arguments);
    let child = harness::spawn(command, output.into()).context(program)?;
    // Return the PID instead of the `Child`, because the `kill-and-restart` subcommand kills and restarts nodes from a
    // separate process.
    Ok(child.id())
}

fn to_pid(pid: u32) -> Result<Pid, Error> {
    let process = i32::try_from(pid).ok().and_then(Pid::from_raw);
    process.ok_or_else(|| Error(format!("invalid process id {pid}")))
}

/// Sends a signal without waiting for its effect.
pub(crate) fn signal(pid: u32, signal: Signal) -> Result<(), Error> {
    Ok(kill_process(to_pid(pid)?, signal)?)
}

/// Sends a signal and waits until the process has exited.
pub(super) fn kill(pid: u32, signal: Signal) -> Result<(), Error> {
    let process = to_pid(pid)?;
    if kill_process(process, signal).is_err() {
        // The process has already exited.
        return Ok(());
    }
    let deadline = Instant::now() + EXIT_TIMEOUT;
    loop {
        // `waitpid` only works for our own children. If another process spawned the node, check instead whether the
        // node's process is gone or has become a zombie.
        let status = waitpid(Some(process), WaitOptions::NOHANG);
        if matches!(status, Ok(Some(_))) || test_kill_process(process).is_err() || is_zombie(pid) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(Error(format!("timed out waiting for process {pid} to exit")));
        }
        std::thread::sleep(Duration::from_millis(2));
    }
}

/// Returns true if the process is a zombie with no live threads. Checking the state alone isn't enough: the main thread
/// can exit first, and the ports aren't released until the last thread exits.
fn is_zombie(pid: u32) -> bool {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    let state = stat.rsplit_once(") ").map(|(_, fields)| fields.starts_with('Z'));
    let threads = fs::read_dir(format!("/proc/{pid}/task")).map_or(0, Iterator::count);
    state == Some(true) && threads <= 1
}
