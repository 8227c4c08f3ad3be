//! Reaps orphans when a command that starts programs is PID 1, as the entry point of a container is.
//!
//! PID 1 inherits every orphan, and has to wait for any child. That would take the exit statuses of probes and commands
//! from the code that waits for them. So PID 1 does nothing else, and runs the command line again in a child.

use std::{
    env, io,
    os::unix::process::{CommandExt as _, ExitStatusExt as _},
    process::{Command, ExitCode, ExitStatus},
};

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, wait};
use tokio::runtime::Builder;

use super::{
    failure::Failure,
    process::{self, FORWARDED_SIGNALS},
    runtime::build_runtime,
    signals::Signals,
};

pub fn is_pid_1() -> bool {
    getpid().is_init()
}

/// Runs this process's command line in a child, forwards signals to it, and returns its exit code.
pub fn run() -> Result<ExitCode, Failure> {
    build_runtime(&mut Builder::new_current_thread())?.block_on(async {
        let mut signals = Signals::listen(&[FORWARDED_SIGNALS, &[Signal::CHILD]].concat())?;
        let child = spawn_self().map_err(|error| Failure::Other(format!("cannot start roster again: {error}")))?;
        loop {
            if let Some(status) = reap(child) {
                return Ok(process::exit_code(status));
            }
            let signal = signals.next().await;
            if signal != Signal::CHILD && !process::is_from_terminal(signal) {
                // This can't fail, because the child hasn't been reaped.
                kill_process(child, signal).ok();
            }
        }
    })
}

fn spawn_self() -> io::Result<Pid> {
    let mut arguments = env::args_os();
    let name = arguments.next().unwrap_or_default();
    // The path of the executable is unknown without /proc.
    let program = env::current_exe().unwrap_or_else(|_| name.clone().into());
    let child = Command::new(program).arg0(name).args(arguments).spawn()?;
    Ok(Pid::from_child(&child))
}

/// Reaps the children that have exited. Returns the status of `child` if it is among them.
fn reap(child: Pid) -> Option<ExitStatus> {
    while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
        if pid == child {
            return Some(ExitStatus::from_raw(status.as_raw()));
        }
    }
    None
}
