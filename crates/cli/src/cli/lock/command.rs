//! Runs the command while the lock is held, and kills the command no later than the lease's deadline.
//!
//! Nothing is printed while the command runs, because a write to a full pipe would block and delay stopping the
//! command.

use std::{ffi::OsString, os::unix::process::ExitStatusExt as _, process::ExitCode, time::Duration};

use roster_client::ClockInstant;
use rustix::process::Signal;
use tokio::{process::Child, time::sleep};

use super::{
    FENCING_TOKEN_VARIABLE, KEY_VARIABLE,
    starter::Starter,
    watchdog::{CLOCK_POLL_INTERVAL, Watchdog},
};
use crate::{
    cli::{failure::Failure, process, signals::Signals},
    key_client::candidate::{Candidate, NOT_RENEWED},
};

/// Runs the command until it exits or the lock is lost. Kills the command's process group before returning.
pub(super) async fn run(
    argv: &[OsString],
    mut holder: Candidate,
    grace: Duration,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    // Handle SIGCHLD, because the parent may have set it to be ignored, in which case the kernel would discard the
    // command's exit status. Handle SIGTTIN, because a terminal read by another process in the same group would
    // otherwise suspend this process and stop the lease renewals.
    Signals::listen(&[Signal::CHILD, Signal::TTIN])?;
    let mut watchdog = Watchdog::start(holder.valid_until()?).await?;
    let result = async {
        let deadline = extend_watchdog(&mut holder, &mut watchdog, grace)?;
        let cannot_start = |error| Failure::Other(format!("cannot start the command: {error}"));
        let mut starter = Starter::new().map_err(cannot_start)?;
        let child = starter
            .command(argv)
            .map_err(cannot_start)?
            .process_group(watchdog.group().as_raw_pid())
            .env(KEY_VARIABLE, &holder.key)
            .env(FENCING_TOKEN_VARIABLE, holder.fencing_token.to_string())
            .spawn()
            .map_err(cannot_start)?;
        let pid = process::pid(&child).expect("the process hasn't been waited for");
        watchdog.set_command(pid, deadline).await?;
        starter.release().map_err(cannot_start)?;
        let mut command = RunningCommand {
            child,
            watchdog: &mut watchdog,
            grace,
            deadline,
        };
        let result = command.supervise(&mut holder, signals).await;
        if result.is_err() {
            command.stop().await;
        }
        result
    };
    let result = result.await;
    watchdog.kill_group().await;
    result
}

/// Sends the lease's deadline to the watchdog, and returns that deadline. Fails if the command must stop, for example
/// because the lease expires within `grace`.
fn extend_watchdog(holder: &mut Candidate, watchdog: &mut Watchdog, grace: Duration) -> Result<ClockInstant, Failure> {
    let deadline = holder.valid_until()?;
    if deadline.remaining() <= grace {
        return Err(Failure::LockLost(NOT_RENEWED.into()));
    }
    watchdog.extend(deadline)?;
    Ok(deadline)
}

struct RunningCommand<'a> {
    child: Child,
    watchdog: &'a mut Watchdog,
    grace: Duration,
    /// The time at which the watchdog kills the command.
    deadline: ClockInstant,
}

impl RunningCommand<'_> {
    /// Waits until the command exits, and forwards signals to it. Returns an error as soon as the command must be
    /// stopped because the lock can no longer be guaranteed.
    async fn supervise(&mut self, holder: &mut Candidate, signals: &mut Signals) -> Result<ExitCode, Failure> {
        loop {
            tokio::select! {
                biased;
                result = process::wait(&mut self.child) => {
                    let status = result?;
                    // If this process was paused past the deadline, the watchdog may have killed the command.
                    if status.signal() == Some(Signal::KILL.as_raw()) && self.watchdog.wait_for_exit().await {
                        return Err(Failure::LockLost(NOT_RENEWED.into()));
                    }
                    return Ok(process::exit_code(status));
                }
                () = holder.changed() => self.deadline = extend_watchdog(holder, self.watchdog, self.grace)?,
                () = sleep_until_remaining(self.deadline, self.grace) => return Err(Failure::LockLost(NOT_RENEWED.into())),
                () = self.watchdog.exited() => return Err(Failure::LockLost("its watchdog process has exited".into())),
                signal = signals.next() => self.forward(signal),
                // Poll, because a shell sends no signal when it moves a running job to the foreground.
                () = sleep(CLOCK_POLL_INTERVAL), if self.watchdog.awaits_terminal() => self.watchdog.pass_terminal(),
            }
        }
    }

    fn forward(&self, signal: Signal) {
        if [Signal::INT, Signal::QUIT].contains(&signal) {
            self.watchdog.interrupt_command(signal);
        } else {
            process::forward_signal(&self.child, signal);
        }
        // Resume the process group. A background process is stopped when it reads from the terminal, and can't handle
        // the signal until it is resumed.
        self.watchdog.signal_group(Signal::CONT);
    }

    /// Sends SIGTERM to the command's process group, and SIGKILL when the grace period or the lease ends.
    ///
    /// Doesn't reap the command. Its pid may also be a process group id, which must not be reused before that group is
    /// killed.
    async fn stop(&self) {
        self.watchdog.signal_group(Signal::TERM);
        self.watchdog.signal_group(Signal::CONT);
        tokio::select! {
            // Wait for all of the command's processes. A shell exits immediately on SIGTERM, but its children may need
            // the grace period to shut down.
            () = self.watchdog.wait_for_processes() => {}
            () = sleep(self.grace) => {}
            () = sleep_until_remaining(self.deadline, Duration::ZERO) => {}
        }
        // Kill the command directly, because it may have left the process group.
        process::forward_signal(&self.child, Signal::KILL);
    }
}

/// Sleeps until the time left before `deadline` is at most `remaining`.
async fn sleep_until_remaining(deadline: ClockInstant, remaining: Duration) {
    while let Some(time) = deadline
        .remaining()
        .checked_sub(remaining)
        .filter(|time| !time.is_zero())
    {
        sleep(time.min(CLOCK_POLL_INTERVAL)).await;
    }
}
