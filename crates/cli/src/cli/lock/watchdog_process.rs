//! A process that starts the command of `roster lock`, and kills it even if `roster` itself is killed or paused.
//!
//! The watchdog is this same binary, run under a different name. It leads a new process group, which the command
//! shares. As a child subreaper, it stays an ancestor of everything that the command starts. `roster` sends a deadline
//! after each renewal. When a deadline passes or the socket is closed, the watchdog kills all its descendants.
//!
//! The watchdog restores the terminal's original foreground group before exiting. `roster` can't do this itself: it is
//! in the background by then, so the attempt would stop it with SIGTTOU.

use std::{
    env,
    ffi::{OsStr, OsString},
    io,
    os::{
        fd::{AsFd as _, OwnedFd},
        unix::{net, process::ExitStatusExt as _},
    },
    process::{Command, ExitCode, ExitStatus},
    time::Duration,
};

use rustix::{
    io::Errno,
    process::{
        Pid, Signal, WaitOptions, getpgrp, getpid, getppid, kill_current_process_group, kill_process,
        kill_process_group, wait,
    },
    termios::{tcgetpgrp, tcsetpgrp},
};
use tokio::{net::UnixStream, time::sleep};

use super::{
    descendants::{Descendants, adopt_orphans, group_of},
    forwarded_signals,
    protocol::{CLOCK_POLL_INTERVAL, Message, WATCHDOG_NAME, argument_variable, receive_file, since_boot},
};
use crate::cli::{
    failure::Failure,
    output::{Format, Output},
    process,
    runtime::block_on,
    signals::Signals,
};

const RESUME_DELAYS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_millis(100),
    Duration::from_secs(1),
    Duration::from_secs(5),
];

pub(super) fn is_this_process() -> bool {
    env::args_os().next().is_some_and(|name| name == WATCHDOG_NAME) && getpgrp() == getpid()
}

/// Runs the watchdog, which normally exits by killing its own process group. Returns only if setup or the kill fails.
/// If setup fails, the command hasn't started yet.
pub(super) fn main() -> ExitCode {
    let result = block_on(async {
        let to_failure = |error: io::Error| Failure::Other(error.to_string());
        let own_signals = [Signal::CHILD, Signal::TSTP, Signal::TTIN, Signal::TTOU];
        let mut signals = Signals::listen(&[&forwarded_signals()[..], &own_signals].concat())?;
        let holder_group = getppid().and_then(group_of);
        let mut supervisor = Supervisor::connect().map_err(to_failure)?;
        let spares_daemons = supervisor.run(&mut signals).await;
        // This is faster than the search for the descendants.
        supervisor.signal_command(Signal::KILL);
        let descendants = Descendants::of(getpid());
        if spares_daemons {
            descendants.without_daemons().kill().await;
        } else {
            descendants.kill().await;
        }
        supervisor.reap();
        // Ignore errors from here on, because the terminal or the holder may be gone.
        if let Some(group) = holder_group
            && tcgetpgrp(io::stdout()) == Ok(getpgrp())
        {
            tcsetpgrp(io::stdout(), group).ok();
        }
        Message::Finished.send(&supervisor.socket).ok();
        kill_current_process_group(Signal::KILL).map_err(|error| to_failure(error.into()))
    });
    result.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

struct Supervisor {
    socket: UnixStream,
    /// The command's standard input, until the command starts.
    stdin: Option<OwnedFd>,
    /// The command's process, until it is reaped. If it creates a process group, this is also the id of that group.
    command: Option<Pid>,
}

impl Supervisor {
    fn connect() -> io::Result<Self> {
        adopt_orphans()?;
        let socket = net::UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let stdin = receive_file(&socket)?;
        socket.set_nonblocking(true)?;
        let socket = UnixStream::from_std(socket)?;
        Message::Ready.send(&socket)?;
        Ok(Self {
            socket,
            stdin: Some(stdin),
            command: None,
        })
    }

    /// Runs the command until its processes must be killed. Returns true if daemons may go on.
    async fn run(&mut self, signals: &mut Signals) -> bool {
        let mut deadline = Duration::MAX;
        while let Some(left) = deadline.checked_sub(since_boot()).filter(|left| !left.is_zero()) {
            if deadline != Duration::MAX
                && let Some(stdin) = self.stdin.take()
            {
                self.start(&stdin);
                continue;
            }
            tokio::select! {
                message = Message::receive(&mut self.socket) => match message {
                    Some(Message::Deadline(time)) => deadline = time,
                    Some(Message::Forward(signal @ (Signal::INT | Signal::QUIT))) => _ = kill_current_process_group(signal),
                    Some(Message::Forward(signal)) => self.signal_command(signal),
                    Some(Message::Finish { spares_daemons }) => return spares_daemons,
                    _ => break,
                },
                signal = signals.next() => self.handle(signal),
                () = sleep(left.min(CLOCK_POLL_INTERVAL)) => {}
            }
        }
        false
    }

    fn start(&mut self, stdin: &OwnedFd) {
        let argv = Vec::from_iter((0..).map_while(|index| env::var_os(argument_variable(index))));
        match spawn(&argv, stdin) {
            Ok(pid) => self.command = Some(pid),
            Err(error) => {
                let failure = process::start_failure(argv.first().map_or(OsStr::new(""), OsString::as_os_str), &error);
                Output::new(Format::default(), io::stdout(), io::stderr()).print_fatal_error(&failure);
                Message::Exited(failure.exit_code()).send(&self.socket).ok();
            }
        }
    }

    fn handle(&mut self, signal: Signal) {
        match signal {
            Signal::CHILD => {
                if let Some(status) = self.reap() {
                    Message::Exited(process::shell_status(status)).send(&self.socket).ok();
                }
            }
            // Resume the command after Ctrl-Z. The shell only waits for `roster`, which keeps running, so the shell
            // would never reclaim the terminal from the stopped command.
            Signal::TSTP => _ = tokio::spawn(resume_group()),
            // The terminal only signals the watchdog's process group.
            Signal::INT | Signal::QUIT => {
                self.signal_own_group_of_command(signal);
                self.signal_own_group_of_command(Signal::CONT);
            }
            _ => {}
        }
    }

    /// Reaps the children that have exited. Returns the command's status if it is among them.
    fn reap(&mut self) -> Option<ExitStatus> {
        let mut command_status = None;
        while let Ok(Some((pid, status))) = wait(WaitOptions::NOHANG) {
            if self.command.take_if(|command| *command == pid).is_some() {
                command_status = Some(ExitStatus::from_raw(status.as_raw()));
            }
        }
        command_status
    }

    fn signal_command(&self, signal: Signal) {
        if let Some(pid) = self.command {
            // The command may belong to another user.
            kill_process(pid, signal).ok();
        }
        // A stopped process can't handle the signal.
        if signal != Signal::KILL {
            self.signal_own_group_of_command(Signal::CONT);
        }
    }

    /// Ignores errors, because most commands create no group.
    fn signal_own_group_of_command(&self, signal: Signal) {
        if let Some(group) = self.command {
            kill_process_group(group, signal).ok();
        }
    }
}

fn spawn(argv: &[OsString], stdin: &OwnedFd) -> io::Result<Pid> {
    let spawn_as = |program: &OsStr, arguments: &[OsString]| {
        let mut command = Command::new(program);
        for index in 0..argv.len() {
            command.env_remove(argument_variable(index));
        }
        let child = command.args(arguments).stdin(stdin.try_clone()?).spawn()?;
        io::Result::Ok(Pid::from_child(&child))
    };
    let (program, arguments) = argv.split_first().ok_or(io::ErrorKind::InvalidInput)?;
    match spawn_as(program, arguments) {
        // Like `execvp`, leave a script without `#!` to the shell.
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NOEXEC) => {
            let script = ["-c", r#"exec "$0" "$@""#].map(OsString::from);
            spawn_as(OsStr::new("/bin/sh"), &[&script[..], argv].concat())
        }
        result => result,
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
