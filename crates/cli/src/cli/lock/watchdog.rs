//! A process that kills the command run by `roster lock` if `roster` itself is killed or paused.
//!
//! The watchdog is this same binary, run under a different name. It is the leader of a new process group, which the
//! command joins, so the command never runs without a watchdog. The watchdog's standard input is a socket, on which
//! `roster` sends a deadline after each renewal. When a deadline passes or the socket is closed, the watchdog kills the
//! group, including itself. Some commands, such as `timeout`, start a group of their own, so the watchdog also kills
//! the group whose id is the command's PID.
//!
//! If `roster` is in the terminal's foreground, it moves the new group to the foreground, so that the command can read
//! input. The watchdog restores the original foreground group before exiting. `roster` can't do this itself: it is in
//! the background by then, so the attempt would stop it with SIGTTOU.

use std::{
    env, fs,
    io::{self, ErrorKind, IsTerminal as _, Read as _, Write as _},
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::net::UnixStream,
    },
    process::{ExitCode, Stdio},
    sync::{Arc, OnceLock},
    time::Duration,
};

use procfs_core::{FromRead as _, process::Stat};
use roster_client::ClockInstant;
use rustix::{
    process::{Pid, Signal, getpgrp, getpid, getppid, kill_current_process_group, kill_process, kill_process_group},
    termios::{OptionalActions, Termios, tcgetattr, tcgetpgrp, tcsetattr, tcsetpgrp},
    time::{ClockId, clock_gettime},
};
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, Command},
    time::{sleep, timeout},
};

use crate::cli::{
    failure::Failure,
    process::{self, FORWARDED_SIGNALS},
    runtime::block_on,
    signals::Signals,
};

/// The watchdog's `argv[0]`. It doesn't contain "roster", so that the watchdog survives `pkill -9 -f roster`.
const NAME: &str = "lock-watchdog";
/// The maximum time between two checks of a deadline. Timers stop while the host is suspended, but leases still expire.
pub(super) const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum time that the watchdog needs to react after a deadline has passed.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);
const PROCESS_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The maximum time to wait for killed processes to exit. They can no longer run user code, but may be stuck in the
/// kernel.
const KILL_TIMEOUT: Duration = Duration::from_secs(2);
const RESUME_DELAYS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(5),
];
/// The flag bit that indicates that a message carries the command's process id instead of a deadline.
const COMMAND_FLAG: u64 = 1 << 63;

/// The lock holder's handle to the watchdog process.
pub(super) struct Watchdog {
    /// The watchdog process. It isn't reaped until the final cleanup, so that its process group id can't be reused
    /// before then.
    process: Child,
    group: Pid,
    /// The command's process id. If the command creates its own process group, this is also the id of that group.
    command: Option<Pid>,
    socket: tokio::net::UnixStream,
    terminal: Terminal,
}

enum Terminal {
    /// Standard input or standard output isn't the controlling terminal.
    Missing,
    /// `roster` hasn't been in the foreground yet.
    InBackground,
    /// The command's process group has been moved to the foreground. Holds the terminal modes from before the move.
    HandedOver(Termios),
}

impl Watchdog {
    /// Starts a watchdog, and waits until it has installed its signal handlers, so that it survives the signals that
    /// are forwarded to the command's group.
    pub(super) async fn start(deadline: ClockInstant) -> Result<Self, Failure> {
        let result = timeout(deadline.remaining(), Self::spawn()).await;
        let result = result.map_err(|_| Failure::LockLost("its watchdog process didn't start in time".into()))?;
        result.map_err(|error| Failure::Other(format!("cannot start the watchdog process: {error}")))
    }

    async fn spawn() -> io::Result<Self> {
        let (socket, other_end) = UnixStream::pair()?;
        socket.set_nonblocking(true)?;
        let mut socket = tokio::net::UnixStream::from_std(socket)?;
        let has_terminal = io::stdin().is_terminal() && tcgetpgrp(io::stdout()).is_ok();
        // This path works even if the binary has been replaced.
        let process = Command::new("/proc/self/exe")
            .arg0(NAME)
            .process_group(0)
            .stdin(OwnedFd::from(other_end))
            .stdout(if has_terminal { Stdio::inherit() } else { Stdio::null() })
            .spawn()?;
        let group = process::pid(&process).expect("the process hasn't been waited for");
        socket.read_u8().await?;
        let mut watchdog = Self {
            process,
            group,
            command: None,
            socket,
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

    pub(super) fn group(&self) -> Pid {
        self.group
    }

    pub(super) fn extend(&mut self, deadline: ClockInstant) -> Result<(), Failure> {
        // Call `since_boot` before `remaining`, so that a pause between the two calls makes the deadline earlier, not
        // later.
        let since_boot = since_boot() + deadline.remaining();
        let millis = u64::try_from(since_boot.as_millis()).expect("the host booted less than 2^64 ms ago");
        self.send(millis)
    }

    /// Sends the command's pid to the watchdog, and waits for the acknowledgment.
    pub(super) async fn set_command(&mut self, pid: Pid, deadline: ClockInstant) -> Result<(), Failure> {
        self.command = Some(pid);
        self.send(COMMAND_FLAG | u64::from(pid.as_raw_pid().unsigned_abs()))?;
        match timeout(deadline.remaining(), self.socket.read_u8()).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(Failure::LockLost("its watchdog process didn't respond in time".into())),
        }
    }

    fn send(&self, message: u64) -> Result<(), Failure> {
        match rustix::io::write(&self.socket, &message.to_le_bytes()) {
            Ok(_) => Ok(()),
            Err(error) => Err(Failure::LockLost(format!("cannot reach its watchdog process: {error}"))),
        }
    }

    /// Waits until the watchdog has exited. Cancel-safe.
    pub(super) async fn exited(&mut self) {
        // The watchdog sends no further data, so this read returns only when the socket is closed.
        self.socket.read_u8().await.ok();
    }

    /// Waits up to `EXIT_TIMEOUT` for the watchdog to exit. Returns true if it has exited.
    pub(super) async fn wait_for_exit(&mut self) -> bool {
        timeout(EXIT_TIMEOUT, self.exited()).await.is_ok()
    }

    pub(super) fn signal_group(&self, signal: Signal) {
        for group in self.command.into_iter().chain([self.group]) {
            if let Err(error) = kill_process_group(group, signal) {
                tracing::debug!(
                    target: "roster::cli::lock::watchdog",
                    %error,
                    ?signal,
                    "cannot signal a process group"
                );
            }
        }
    }

    /// Sends SIGINT or SIGQUIT to all of the command's processes by signaling the watchdog's process group. If the
    /// command has created its own process group, the watchdog forwards the signal to that group.
    pub(super) fn interrupt_command(&self, signal: Signal) {
        if let Err(error) = kill_process_group(self.group, signal) {
            tracing::debug!(target: "roster::cli::lock::watchdog", %error, ?signal, "cannot signal a process group");
        }
    }

    /// Waits until all of the command's processes have exited. Zombies count as exited.
    pub(super) async fn wait_for_processes(&self) {
        let is_ours = |pid: Pid| {
            let is_member = |group| group == self.group || Some(group) == self.command || Some(pid) == self.command;
            pid != self.group && group_if_running(pid).is_some_and(is_member)
        };
        loop {
            let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
            let mut pids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
            if !pids.any(is_ours) {
                return;
            }
            sleep(PROCESS_POLL_INTERVAL).await;
        }
    }

    /// Kills all processes of the group, and waits until they have released their files and ports.
    pub(super) async fn kill_group(mut self) {
        let has_terminal = tcgetpgrp(io::stdout()) == Ok(self.group);
        // Sending an expired deadline makes the watchdog hand back control of the terminal and then kill the group.
        let expired_deadline = 0;
        if has_terminal && self.send(expired_deadline).is_ok() {
            self.wait_for_exit().await;
        }
        self.signal_group(Signal::KILL);
        if timeout(KILL_TIMEOUT, self.wait_for_processes()).await.is_err() {
            tracing::debug!(target: "roster::cli::lock::watchdog", "a killed process has not exited yet");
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
    }
}

/// Returns the process group of `pid`, unless the process is a zombie. rustix's `getpgid` can't be used, because it
/// assumes a nonzero group id, and kernel threads have group id 0.
fn group_if_running(pid: Pid) -> Option<Pid> {
    let stat = Stat::from_file(format!("/proc/{}/stat", pid.as_raw_pid())).ok()?;
    // `state` only describes the main thread, which may exit before the other threads, so check the thread count too.
    if matches!(stat.state, 'Z' | 'X') && stat.num_threads <= 1 {
        return None;
    }
    Pid::from_raw(stat.pgrp.max(0))
}

pub(super) fn is_this_process() -> bool {
    env::args_os().next().is_some_and(|name| name == NAME) && getpgrp() == getpid()
}

/// Runs the watchdog, which normally exits by killing its own process group. Returns only if setup or the kill fails.
/// If setup fails, the command hasn't started yet.
pub(super) fn main() -> ExitCode {
    let result = block_on(async {
        let terminal_signals = [Signal::TSTP, Signal::TTIN, Signal::TTOU];
        let signals = Signals::listen(&[FORWARDED_SIGNALS, &terminal_signals].concat())?;
        let command = Arc::new(OnceLock::new());
        tokio::spawn(handle_signals(signals, Arc::clone(&command)));
        let holder_group = getppid().and_then(group_if_running);
        // A broken socket means the same as a closed one: no further deadline will arrive.
        wait_for_deadline(&command).ok();
        if let Some(&group) = command.get() {
            // Kill the command's process before killing any process group. Otherwise, the command could escape by
            // moving to a group of its own between the two group kills (first the command's group, then the
            // watchdog's). Ignore errors, because most commands never create their own group.
            kill_process(group, Signal::KILL).ok();
            kill_process_group(group, Signal::KILL).ok();
        }
        if let Some(group) = holder_group
            && tcgetpgrp(io::stdout()) == Ok(getpgrp())
        {
            // Return the terminal to the lock holder. Ignore errors, because the watchdog must go on to kill its own
            // process group even if the terminal or the holder is gone.
            tcsetpgrp(io::stdout(), group).ok();
        }
        kill_current_process_group(Signal::KILL).map_err(|error| Failure::Other(error.to_string()))
    });
    result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn handle_signals(mut signals: Signals, command: Arc<OnceLock<Pid>>) {
    loop {
        match (signals.next().await, command.get()) {
            // Resume the command after Ctrl-Z. The shell only waits for `roster`, which keeps running, so the shell
            // would never reclaim the terminal from the stopped command.
            (Signal::TSTP, _) => _ = tokio::spawn(resume_group()),
            // The terminal only signals the watchdog's process group, so forward the signal to the command's own group.
            // Most commands don't create a group, so ignore errors.
            (signal @ (Signal::INT | Signal::QUIT), Some(group)) => _ = kill_process_group(*group, signal),
            _ => {}
        }
    }
}

/// Sends SIGCONT to the current process group several times. A single signal could arrive too early, because a command
/// that handles SIGTSTP may clean up before it suspends itself.
async fn resume_group() {
    for delay in RESUME_DELAYS {
        sleep(delay).await;
        kill_current_process_group(Signal::CONT).ok();
    }
}

/// Reports that the watchdog is ready, and blocks until the most recently received deadline has passed or the socket is
/// closed.
fn wait_for_deadline(command: &OnceLock<Pid>) -> io::Result<()> {
    let mut socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
    socket.write_all(&[0])?;
    let (mut deadline, mut message) = (Duration::MAX, [0; 8]);
    while let Some(left) = deadline.checked_sub(since_boot()).filter(|left| !left.is_zero()) {
        socket.set_read_timeout(Some(left.min(CLOCK_POLL_INTERVAL)))?;
        match socket.read(&mut message) {
            Ok(length) if length == message.len() => match u64::from_le_bytes(message) {
                millis @ ..COMMAND_FLAG => deadline = Duration::from_millis(millis),
                flagged => {
                    let pid = i32::try_from(flagged - COMMAND_FLAG).ok().and_then(Pid::from_raw);
                    command.get_or_init(|| pid.expect("`roster` sends a valid id"));
                    socket.write_all(&[0])?;
                }
            },
            Ok(_) => break,
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

/// Returns the time since boot, from the clock that the client library uses for lease deadlines. All processes on a
/// host share this clock.
fn since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    clock_gettime(clock)
        .try_into()
        .expect("the time since boot is positive")
}
