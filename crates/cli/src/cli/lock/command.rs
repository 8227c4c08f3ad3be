//! Runs the command while the lock is held, and kills the command no later than the lease's deadline.
//!
//! Nothing is printed while the command runs, because a write to a full pipe would block and delay stopping the
//! command.

use std::{ffi::OsString, process::ExitCode, time::Duration};

use roster_client::ClockInstant;
use rustix::process::Signal;
use tokio::time::sleep;

use super::{
    FENCING_TOKEN_VARIABLE, KEY_VARIABLE,
    protocol::CLOCK_POLL_INTERVAL,
    watchdog::{End, Watchdog},
};
use crate::{
    cli::{failure::Failure, process::SIGNAL_EXIT_BASE, signals::Signals},
    key_client::candidate::{Candidate, NOT_RENEWED},
};

/// Runs the command until it exits or the lock is lost. Kills the command's descendants before returning.
pub(super) async fn run(
    argv: &[OsString],
    mut holder: Candidate,
    grace: Duration,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    // Handle SIGCHLD, because the parent may have set it to be ignored, in which case the kernel would reap the
    // watchdog. Handle SIGTTIN, because a terminal read by another process in the same group would otherwise suspend
    // this process and stop the lease renewals.
    Signals::listen(&[Signal::CHILD, Signal::TTIN])?;
    let variables = [
        (KEY_VARIABLE, holder.key.clone()),
        (FENCING_TOKEN_VARIABLE, holder.fencing_token.to_string()),
    ];
    let mut watchdog = Watchdog::start(argv, &variables, holder.valid_until()?).await?;
    let result = async {
        let deadline = extend_watchdog(&mut holder, &watchdog, grace)?;
        let mut command = RunningCommand {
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
    // A command that ran to its end may have started a daemon on purpose.
    let has_completed = matches!(result, Ok(code) if i32::from(code) <= SIGNAL_EXIT_BASE) && !signals.exit_requested();
    watchdog.finish(has_completed).await;
    result.map(ExitCode::from)
}

/// Sends the lease's deadline to the watchdog, and returns that deadline. Fails if the command must stop, for example
/// because the lease expires within `grace`.
fn extend_watchdog(holder: &mut Candidate, watchdog: &Watchdog, grace: Duration) -> Result<ClockInstant, Failure> {
    let deadline = holder.valid_until()?;
    if deadline.remaining() <= grace {
        return Err(Failure::LockLost(NOT_RENEWED.into()));
    }
    watchdog.extend(deadline)?;
    Ok(deadline)
}

struct RunningCommand<'a> {
    watchdog: &'a mut Watchdog,
    grace: Duration,
    /// The time at which the watchdog kills the command.
    deadline: ClockInstant,
}

impl RunningCommand<'_> {
    /// Waits until the command exits, and forwards signals to it. Returns an error as soon as the command must be
    /// stopped because the lock can no longer be guaranteed.
    async fn supervise(&mut self, holder: &mut Candidate, signals: &mut Signals) -> Result<u8, Failure> {
        loop {
            tokio::select! {
                biased;
                end = self.watchdog.next_end() => return match end {
                    End::CommandExited(code) => Ok(code),
                    End::DeadlinePassed => Err(Failure::LockLost(NOT_RENEWED.into())),
                    End::WatchdogKilled => Err(Failure::LockLost("its watchdog process has exited".into())),
                },
                () = holder.changed() => self.deadline = extend_watchdog(holder, self.watchdog, self.grace)?,
                () = sleep_until_remaining(self.deadline, self.grace) => return Err(Failure::LockLost(NOT_RENEWED.into())),
                signal = signals.next() => self.watchdog.forward(signal),
                // Poll, because a shell sends no signal when it moves a running job to the foreground.
                () = sleep(CLOCK_POLL_INTERVAL), if self.watchdog.awaits_terminal() => self.watchdog.pass_terminal(),
            }
        }
    }

    /// Sends SIGTERM to the command's processes, and waits until they have exited, or the grace period or the lease ends.
    async fn stop(&self) {
        let processes = self.watchdog.descendants();
        processes.signal(&[Signal::TERM, Signal::CONT]);
        tokio::select! {
            // Wait for all of the command's processes. A shell exits immediately on SIGTERM, but its children may need
            // the grace period to shut down.
            () = processes.exited() => {}
            () = sleep(self.grace) => {}
            () = sleep_until_remaining(self.deadline, Duration::ZERO) => {}
        }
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
