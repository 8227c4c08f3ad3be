//! The process that becomes the command of `roster lock`, once the watchdog knows its id.
//!
//! A command that started at once could leave the watchdog's group before that, and would survive if `roster` were
//! killed in between. The starter is this binary under another name. It stops itself until `roster` continues it.

use std::{
    env,
    ffi::OsString,
    io,
    os::unix::process::CommandExt as _,
    process::{Command, ExitCode},
};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, getpid, getppid, kill_process, waitid};

use crate::cli::{
    output::{Format, Output},
    process,
};

const NAME: &str = "lock-starter";

/// Returns the process that will run `argv`.
pub(super) fn command(argv: &[OsString]) -> tokio::process::Command {
    let mut command = tokio::process::Command::new("/proc/self/exe");
    command.arg0(NAME).args(argv);
    command
}

/// Waits until a starter has stopped itself, or will never do so.
pub(super) async fn wait_until_stopped(pid: Pid) -> io::Result<()> {
    let options = WaitIdOptions::STOPPED | WaitIdOptions::CONTINUED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
    let wait = move || rustix::io::retry_on_intr(|| waitid(WaitId::Pid(pid), options).map(drop));
    Ok(tokio::task::spawn_blocking(wait).await??)
}

pub(super) fn is_this_process() -> bool {
    env::args_os().next().is_some_and(|name| name == NAME)
}

/// Runs the starter. It only returns if the command can't or must not start.
pub(super) fn main() -> ExitCode {
    let (holder, mut argv) = (getppid(), env::args_os().skip(1));
    // The kernel also continues a stopped process whose parent has died.
    if kill_process(getpid(), Signal::STOP).is_err() || getppid() != holder {
        return ExitCode::FAILURE;
    }
    let program = argv.next().unwrap_or_default();
    let failure = process::start_failure(&program, &Command::new(&program).args(argv).exec());
    Output::new(Format::default(), io::stdout(), io::stderr()).print_fatal_error(&failure);
    failure.exit_code().into()
}
