//! The lock holder's handle to the process that runs the command (`watchdog_process`).
//!
//! `roster` is a child subreaper too, so it inherits the command's processes if the watchdog is killed.
//!
//! If `roster` is in the terminal's foreground, it moves the watchdog's group to the foreground, so that the command
//! can read input.

use std::{
    ffi::OsString,
    io::{self, IsTerminal as _},
    os::{fd::OwnedFd, unix::net},
    time::Duration,
};

use roster_client::ClockInstant;
use rustix::{
    process::{Pid, Signal, WaitOptions, getpgrp, getpid, kill_process_group, wait},
    termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr, tcsetpgrp},
};
use tokio::{
    net::UnixStream,
    process::{Child, Command},
    time::timeout,
};

use super::{
    descendants::{Descendants, KILL_TIMEOUT, adopt_orphans},
    protocol::{Message, WATCHDOG_NAME, argument_variable, send_file, since_boot},
};
use crate::cli::{failure::Failure, process};

/// The maximum time that the watchdog needs to react to a message.
const REACTION_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct Watchdog {
    /// The watchdog process. It isn't reaped until the final cleanup, so that its process group id can't be reused
    /// before then.
    process: Child,
    group: Pid,
    socket: UnixStream,
    state: State,
    /// The descendants that `roster` had before, such as the background jobs of a script that ends in `exec roster`.
    unrelated: Vec<Pid>,
    terminal: Terminal,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Running,
    /// The watchdog has killed the command's processes.
    Finished,
    /// The watchdog has died before that.
    Killed,
}

enum Terminal {
    /// Standard input or standard output isn't the controlling terminal.
    Missing,
    /// `roster` hasn't been in the foreground yet.
    InBackground,
    /// The command's process group has been moved to the foreground. Holds the terminal modes from before the move.
    HandedOver(Termios),
}

/// The reasons why the watchdog no longer runs the command.
pub(super) enum End {
    CommandExited(u8),
    DeadlinePassed,
    WatchdogKilled,
}

impl Watchdog {
    /// Starts a watchdog, and waits until it has installed its signal handlers, so that it survives the signals that
    /// are forwarded to the command's group. The first call of [`Self::extend`] starts the command.
    pub(super) async fn start(
        argv: &[OsString],
        variables: &[(&str, String)],
        deadline: ClockInstant,
    ) -> Result<Self, Failure> {
        let result = timeout(deadline.remaining(), Self::spawn(argv, variables)).await;
        let result = result.map_err(|_| Failure::LockLost("its watchdog process didn't start in time".into()))?;
        result.map_err(|error| Failure::Other(format!("cannot start the watchdog process: {error}")))
    }

    async fn spawn(argv: &[OsString], variables: &[(&str, String)]) -> io::Result<Self> {
        adopt_orphans()?;
        let unrelated = Descendants::of(getpid()).list();
        let (socket, other_end) = net::UnixStream::pair()?;
        send_file(&socket, io::stdin())?;
        socket.set_nonblocking(true)?;
        let mut socket = UnixStream::from_std(socket)?;
        let has_terminal = io::stdin().is_terminal() && tcgetpgrp(io::stdout()).is_ok();
        // This path works even if the binary has been replaced.
        let process = Command::new("/proc/self/exe")
            .arg0(WATCHDOG_NAME)
            .envs((0..).map(argument_variable).zip(argv))
            .envs(variables.iter().cloned())
            .process_group(0)
            .stdin(OwnedFd::from(other_end))
            .spawn()?;
        let group = process::pid(&process).expect("the process hasn't been waited for");
        Message::receive(&mut socket)
            .await
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        let mut watchdog = Self {
            process,
            group,
            socket,
            state: State::Running,
            unrelated,
            terminal: if has_terminal {
                Terminal::InBackground
            } else {
                Terminal::Missing
            },
        };
        watchdog.pass_terminal();
        Ok(watchdog)
    }

    pub(super) fn awaits_terminal(&self) -> bool {
        matches!(self.terminal, Terminal::InBackground)
    }

    /// Moves the command's group to the terminal's foreground, if `roster` is in the foreground. Does so at most once.
    pub(super) fn pass_terminal(&mut self) {
        if self.awaits_terminal()
            && tcgetpgrp(io::stdout()) == Ok(getpgrp())
            && let Ok(modes) = tcgetattr(io::stdout())
            && tcsetpgrp(io::stdout(), self.group).is_ok()
        {
            self.terminal = Terminal::HandedOver(modes);
            // Resume the command, in case SIGTTIN has stopped it for reading the terminal from the background.
            self.signal_group(Signal::CONT);
        }
    }

    pub(super) fn extend(&self, deadline: ClockInstant) -> Result<(), Failure> {
        // Call `since_boot` before `remaining`, so that a pause between the two calls makes the deadline earlier, not
        // later.
        let result = Message::Deadline(since_boot() + deadline.remaining()).send(&self.socket);
        result.map_err(|error| Failure::LockLost(format!("cannot reach its watchdog process: {error}")))
    }

    /// Cancel-safe.
    pub(super) async fn next_end(&mut self) -> End {
        match Message::receive(&mut self.socket).await {
            Some(Message::Exited(code)) => End::CommandExited(code),
            Some(Message::Finished) => {
                self.state = State::Finished;
                End::DeadlinePassed
            }
            _ => {
                self.state = State::Killed;
                End::WatchdogKilled
            }
        }
    }

    pub(super) fn forward(&self, signal: Signal) {
        // If this fails, `next_end` reports that the watchdog is gone.
        Message::Forward(signal).send(&self.socket).ok();
        // Resume the process group. A background process is stopped when it reads from the terminal, and can't handle
        // the signal until it is resumed.
        self.signal_group(Signal::CONT);
    }

    fn signal_group(&self, signal: Signal) {
        if let Err(error) = kill_process_group(self.group, signal) {
            tracing::debug!(target: "roster::cli::lock::watchdog", %error, ?signal, "cannot signal a process group");
        }
    }

    /// Returns the command's processes.
    pub(super) fn descendants(&self) -> Descendants {
        match self.state {
            State::Running | State::Finished => Descendants::of(self.group),
            State::Killed => Descendants::of(getpid()).without(self.unrelated.clone()),
        }
    }

    /// Kills the command's processes and the watchdog, and waits until they have released their files and ports.
    pub(super) async fn finish(mut self, spares_daemons: bool) {
        // If this fails, the socket still has the watchdog's last message.
        Message::Finish { spares_daemons }.send(&self.socket).ok();
        self.signal_group(Signal::CONT);
        let stopped = async {
            while self.state == State::Running {
                self.next_end().await;
            }
        };
        if timeout(KILL_TIMEOUT + REACTION_TIMEOUT, stopped).await.is_err() {
            self.state = State::Killed;
        }
        self.signal_group(Signal::KILL);
        if self.state == State::Killed {
            self.descendants().kill().await;
        }
        // Restore the terminal modes. A killed command can't do so, and the shell doesn't know that it was killed.
        if let Terminal::HandedOver(modes) = &self.terminal
            && tcgetpgrp(io::stdout()) == Ok(getpgrp())
            && let Err(error) = tcsetattr(io::stdout(), OptionalActions::Now, modes)
        {
            tracing::debug!(target: "roster::cli::lock::watchdog", %error, "cannot restore the terminal settings");
        }
        if let Err(error) = self.process.wait().await {
            tracing::debug!(target: "roster::cli::lock::watchdog", %error, "cannot wait for the watchdog");
        }
        // Reap the orphans, because `roster elect --rejoin` goes on.
        while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
    }
}
