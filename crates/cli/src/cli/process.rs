//! The child process of `roster run`: starts it, forwards signals to it, and waits for its exit.
//!
//! The child stays in our process group so that it can use the terminal. It therefore receives terminal signals
//! (Ctrl-C, Ctrl-\) directly. We don't forward these signals, because the child would receive them twice, and many
//! programs skip their cleanup after a second Ctrl-C.
//!
//! If this process is killed with SIGKILL, the child continues to run, but its lease is no longer renewed. Its instance
//! then expires within one TTL.

use std::{
    ffi::{OsStr, OsString},
    io,
    os::unix::process::ExitStatusExt as _,
    process::{ExitCode, ExitStatus},
};

use procfs_core::{FromRead as _, process::Stat};
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};

use super::{failure::Failure, signals::Signals};

/// Shells report a process that was killed by signal N with exit code 128 + N.
pub(super) const SIGNAL_EXIT_BASE: i32 = 128;

pub(super) const FORWARDED_SIGNALS: &[Signal] = &[
    Signal::INT,
    Signal::TERM,
    Signal::HUP,
    Signal::QUIT,
    Signal::USR1,
    Signal::USR2,
];

/// Spawns the child process. `argv[0]` is the program, and the rest are its arguments.
pub(super) fn spawn(argv: &[OsString]) -> Result<Child, Failure> {
    let (program, arguments) = argv.split_first().expect("clap requires a command");
    let result = Command::new(program).args(arguments).spawn();
    result.map_err(|error| start_failure(program, &error))
}

pub(super) fn start_failure(program: &OsStr, error: &io::Error) -> Failure {
    // Shells use these exit codes for "command not found" and "cannot execute".
    let is_missing = error.kind() == io::ErrorKind::NotFound;
    let code = if is_missing { 127 } else { 126 };
    Failure::CannotStart(format!("cannot start {}: {error}", program.to_string_lossy()), code)
}

/// Waits until the child exits, forwarding signals to it in the meantime. Returns `None` on SIGTERM, which it doesn't
/// forward.
pub(super) async fn supervise_until_sigterm(
    child: &mut Child,
    signals: &mut Signals,
) -> Result<Option<ExitStatus>, Failure> {
    loop {
        let signal = tokio::select! {
            result = wait(child) => return result.map(Some),
            signal = signals.next() => signal,
        };
        if signal == Signal::TERM {
            return Ok(None);
        }
        if !is_from_terminal(signal) {
            forward_signal(child, signal);
        }
    }
}

/// Returns true if the terminal has sent the signal, and so has also sent it to the child.
pub(super) fn is_from_terminal(signal: Signal) -> bool {
    [Signal::INT, Signal::QUIT].contains(&signal) && is_in_foreground()
}

pub(super) async fn wait(child: &mut Child) -> Result<ExitStatus, Failure> {
    let result = child.wait().await;
    result.map_err(|error| Failure::Other(format!("cannot wait for the command: {error}")))
}

/// Returns the pid of a child, or `None` if the child has been reaped.
pub(super) fn pid(child: &Child) -> Option<Pid> {
    child.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw)
}

pub(super) fn forward_signal(child: &Child, signal: Signal) {
    if let Some(id) = pid(child)
        && let Err(error) = kill_process(id, signal)
    {
        tracing::debug!(target: "roster::cli::process", %error, ?signal, "cannot forward a signal");
    }
}

/// Returns true if this process is in the terminal's foreground process group.
fn is_in_foreground() -> bool {
    Stat::from_file("/proc/self/stat").is_ok_and(|stat| stat.pgrp == stat.tpgid)
}

pub(super) fn exit_code(status: ExitStatus) -> ExitCode {
    shell_status(status).into()
}

/// Returns the number that a shell would have in `$?`.
pub(super) fn shell_status(status: ExitStatus) -> u8 {
    let code = status
        .code()
        .or_else(|| status.signal().map(|signal| SIGNAL_EXIT_BASE + signal))
        .unwrap_or(1);
    u8::try_from(code).unwrap_or(u8::MAX)
}

/// Returns the cause if a command has failed. A signal that asks for a stop is no failure, even if it only reached the
/// command, or a shell that reports it as an exit status.
pub(super) fn describe_failure(status: ExitStatus) -> Option<String> {
    const NAMES: [(Signal, &str); 7] = [
        (Signal::KILL, "KILL"),
        (Signal::SEGV, "SEGV"),
        (Signal::ABORT, "ABRT"),
        (Signal::BUS, "BUS"),
        (Signal::FPE, "FPE"),
        (Signal::ILL, "ILL"),
        (Signal::PIPE, "PIPE"),
    ];
    let is_stop = |number: i32| {
        [Signal::HUP, Signal::INT, Signal::TERM]
            .iter()
            .any(|it| it.as_raw() == number)
    };
    match (status.code(), status.signal()) {
        (Some(code), _) if code != 0 && !is_stop(code - SIGNAL_EXIT_BASE) => Some(format!("exit status {code}")),
        (_, Some(number)) if !is_stop(number) => {
            let name = NAMES.iter().find(|(signal, _)| signal.as_raw() == number);
            let name = name.map(|(_, name)| format!(", SIG{name}")).unwrap_or_default();
            Some(format!("killed by signal {number}{name}"))
        }
        _ => None,
    }
}

/// Returns the exit code to use if a signal arrives before the child starts.
pub(super) fn signal_exit_code(signal: Signal) -> ExitCode {
    ExitCode::from(u8::try_from(SIGNAL_EXIT_BASE + signal.as_raw()).unwrap_or(u8::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn argv(argv: &[&str]) -> Vec<OsString> {
        argv.iter().map(OsString::from).collect()
    }

    #[tokio::test]
    async fn spawn_failures_use_shell_exit_codes() {
        assert_eq!(spawn(&argv(&["/no/such/program"])).unwrap_err().exit_code(), 127);
        assert_eq!(spawn(&argv(&["/"])).unwrap_err().exit_code(), 126);
    }

    #[test]
    fn only_an_unwanted_end_is_a_failure() {
        let exited = |code: i32| describe_failure(ExitStatus::from_raw(code << 8));
        let killed = |signal: Signal| describe_failure(ExitStatus::from_raw(signal.as_raw()));
        assert_eq!(
            [
                exited(0),
                exited(130),
                exited(143),
                killed(Signal::TERM),
                killed(Signal::HUP)
            ],
            [const { None }; 5]
        );
        assert_eq!(exited(137).unwrap(), "exit status 137");
        assert_eq!(killed(Signal::KILL).unwrap(), "killed by signal 9, SIGKILL");
    }

    #[tokio::test]
    async fn child_exit_code_is_propagated() {
        for (script, code) in [
            ("exit 0", 0),
            ("exit 7", 7),
            ("kill -TERM $$", 143),
            ("kill -9 $$", 137),
        ] {
            let mut child = spawn(&argv(&["sh", "-c", script])).unwrap();
            let mut signals = Signals::listen(FORWARDED_SIGNALS).unwrap();
            let status = supervise_until_sigterm(&mut child, &mut signals)
                .await
                .unwrap()
                .unwrap();
            assert_eq!(exit_code(status), ExitCode::from(code), "{script}");
        }
    }
}
