//! The Unix signals that long-running commands handle.

use futures_util::future::select_all;
use rustix::process::Signal;
use tokio::signal::unix::{self, SignalKind};

use super::failure::Failure;

/// Listeners for a set of signals. Listening for a signal disables its default action of terminating the process.
pub struct Signals {
    listeners: Vec<(Signal, unix::Signal)>,
    exit_requested: bool,
}

impl Signals {
    /// Listens for SIGINT, SIGTERM and SIGHUP.
    pub fn interrupts() -> Result<Self, Failure> {
        Self::listen(&[Signal::INT, Signal::TERM, Signal::HUP])
    }

    pub fn listen(signals: &[Signal]) -> Result<Self, Failure> {
        let listen = |&signal: &Signal| match unix::signal(SignalKind::from_raw(signal.as_raw())) {
            Ok(listener) => Ok((signal, listener)),
            Err(error) => Err(Failure::Other(format!("cannot listen for signals: {error}"))),
        };
        Ok(Self {
            listeners: signals.iter().map(listen).collect::<Result<_, _>>()?,
            exit_requested: false,
        })
    }

    pub async fn next(&mut self) -> Signal {
        let received = self.listeners.iter_mut().map(|(_, listener)| Box::pin(listener.recv()));
        let index = select_all(received).await.1;
        let signal = self.listeners[index].0;
        self.exit_requested |= [Signal::INT, Signal::TERM, Signal::QUIT].contains(&signal);
        signal
    }

    /// Returns true if SIGINT, SIGTERM or SIGQUIT has been received. SIGHUP doesn't count, because it often just asks a
    /// command to reload.
    pub(super) fn exit_requested(&self) -> bool {
        self.exit_requested
    }

    /// Waits for the next termination signal, ignoring SIGUSR1 and SIGUSR2.
    pub(super) async fn next_termination_signal(&mut self) -> Signal {
        loop {
            let signal = self.next().await;
            if ![Signal::USR1, Signal::USR2].contains(&signal) {
                return signal;
            }
        }
    }
}
