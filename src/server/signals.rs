//! The signals that stop a node.

use std::{fs, process};

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::ServerError;

pub(super) const SIGTERM: &str = "SIGTERM";

pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    hangup: Signal,
    /// True if SIGHUP wouldn't have ended the process without a handler.
    ignores_hangup: bool,
    has_hung_up: bool,
}

impl Signals {
    pub(super) fn new() -> Result<Self, ServerError> {
        // A handler replaces the inherited disposition, so read that first. The kernel spares a container's first process.
        let ignores_hangup = process::id() == 1 || is_ignored(SignalKind::hangup());
        let handler = |kind| signal(kind).map_err(ServerError::system("cannot install signal handlers"));
        Ok(Self {
            terminate: handler(SignalKind::terminate())?,
            interrupt: handler(SignalKind::interrupt())?,
            hangup: handler(SignalKind::hangup())?,
            ignores_hangup,
            has_hung_up: false,
        })
    }

    /// Waits for a signal that stops the node, and returns its name.
    pub(super) async fn next(&mut self) -> &'static str {
        loop {
            tokio::select! {
                _ = self.terminate.recv() => return SIGTERM,
                _ = self.interrupt.recv() => return "SIGINT",
                _ = self.hangup.recv() => {}
            }
            if !self.ignores_hangup {
                self.has_hung_up = true;
                return "SIGHUP";
            }
            tracing::info!("ignoring SIGHUP: certificates reload by themselves, and other settings need a restart");
        }
    }

    /// Fails if SIGHUP has stopped the node, so that a supervisor starts it again.
    pub(super) fn check_hangup(&self) -> Result<(), ServerError> {
        if self.has_hung_up {
            Err(ServerError::Hangup)
        } else {
            Ok(())
        }
    }
}

fn is_ignored(kind: SignalKind) -> bool {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|digits| u64::from_str_radix(digits.trim(), 16).ok());
    mask.is_some_and(|mask| (mask >> (kind.as_raw_value() - 1)) & 1 == 1)
}
