//! Runs the command of a lock's holder, and stops it in time.
//!
//! Nothing is printed while the command runs, because a write to a full pipe would delay stopping it.

use std::{ffi::OsString, os::unix::process::ExitStatusExt as _, process::ExitCode, time::Duration};

use roster_client::ClockInstant;
use rustix::process::Signal;
use tokio::{process::Child, time::sleep};

use super::{
    FENCING_TOKEN_VARIABLE, KEY_VARIABLE,
    candidate::Candidate,
    starter::Starter,
    watchdog::{CLOCK_POLL_INTERVAL, Watchdog},
};
use crate::cli::{failure::Failure, process, signals::Signals};

const NOT_RENEWED: &str = "its lease could not be renewed in time";

/// Runs the command until it exits or the lock is lost. When this returns, its process group has been killed.
pub(super) async fn run(
    argv: &[OsString],
    mut holder: Candidate,
    grace: Duration,
    signals: &mut Signals,
) -> Result<ExitCode, Failure> {
    // If SIGCHLD were still ignored, as the parent may have left it, the kernel would discard the exit status. SIGTTIN
    // would stop the renewals if another process of this group read from the terminal.
    Signals::listen(&[Signal::CHILD, Signal::TTIN])?;
    let mut watchdog = Watchdog::start(holder.valid_until()?).await?;
    let result = async {
        let deadline = extend(&mut holder, &mut watchdog, grace)?;
        let cannot_start = |error| Failure::Other(format!("cannot start the command: {error}"));
        let mut starter = Starter::new().map_err(cannot_start)?;
        let child = starter
            .command(argv)
            .map_err(cannot_start)?
            .process_group(watchdog.group().as_raw_pid())
            .env(KEY_VARIABLE, &holder.key)
            .env(FENCING_TOKEN_VARIABLE, holder.token.to_string())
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

/// Passes the lease's deadline on to the watchdog, and returns it. Fails if the command must not run any longer.
fn extend(holder: &mut Candidate, watchdog: &mut Watchdog, grace: Duration) -> Result<ClockInstant, Failure> {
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
    /// Waits until the command exits, and forwards signals to it. Fails as soon as it has to be stopped.
    async fn supervise(&mut self, holder: &mut Candidate, signals: &mut Signals) -> Result<ExitCode, Failure> {
        loop {
            tokio::select! {
                biased;
                result = process::wait(&mut self.child) => {
                    let status = result?;
                    // After a pause of this process, the exit may be the watchdog's doing.
                    if status.signal() == Some(Signal::KILL.as_raw()) && self.watchdog.exits_soon().await {
                        return Err(Failure::LockLost(NOT_RENEWED.into()));
                    }
                    return Ok(process::exit_code(status));
                }
                () = holder.changed() => self.deadline = extend(holder, self.watchdog, self.grace)?,
                () = sleep_until_left(self.deadline, self.grace) => return Err(Failure::LockLost(NOT_RENEWED.into())),
                () = self.watchdog.exited() => return Err(Failure::LockLost("its watchdog process has exited".into())),
                signal = signals.next() => self.forward(signal),
                // A shell doesn't signal a running job when it moves it to the foreground.
                () = sleep(CLOCK_POLL_INTERVAL), if self.watchdog.awaits_terminal() => self.watchdog.pass_terminal(),
            }
        }
    }

    fn forward(&self, signal: Signal) {
        if [Signal::INT, Signal::QUIT].contains(&signal) {
            self.watchdog.signal_like_terminal(signal);
        } else {
            process::forward_signal(&self.child, signal);
        }
        // A process that was stopped for reading the terminal wouldn't see the signal.
        self.watchdog.signal_group(Signal::CONT);
    }

    /// Sends SIGTERM to the command's process group, and SIGKILL when the grace period or the lease ends.
    ///
    /// The command isn't waited for, so that the id of its own group can't be reused before that group is killed.
    async fn stop(&self) {
        self.watchdog.signal_group(Signal::TERM);
        self.watchdog.signal_group(Signal::CONT);
        tokio::select! {
            // A shell exits at once, but its children may need the grace period.
            () = self.watchdog.wait_for_processes() => {}
            () = sleep(self.grace) => {}
            () = sleep_until_left(self.deadline, Duration::ZERO) => {}
        }
        // The command may have left the group.
        process::forward_signal(&self.child, Signal::KILL);
    }
}

/// Waits until `deadline` is at most `left` away.
async fn sleep_until_left(deadline: ClockInstant, left: Duration) {
    while let Some(time) = deadline.remaining().checked_sub(left).filter(|time| !time.is_zero()) {
        sleep(time.min(CLOCK_POLL_INTERVAL)).await;
    }
}
