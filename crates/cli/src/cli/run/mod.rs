//! `roster run`: runs a command as a child process and keeps its instance registered until it exits.
//!
//! The child process and its registration run concurrently, so an unavailable cluster never delays the child.

mod port;
mod registrar;

use std::{
    convert::Infallible,
    ffi::OsString,
    process::{ExitCode, ExitStatus},
    time::Duration,
};

use clap::Args;
use futures_util::FutureExt as _;
use rustix::process::Signal;
use tokio::process::Child;

pub(super) use self::registrar::{Registrar, RegistrarArgs};
use super::{
    check::CheckArgs,
    failure::Failure,
    instance::InstanceArgs,
    process::{self, FORWARDED_SIGNALS},
    session::Session,
    signals::Signals,
    values::parse_duration,
};

/// Runs a command and registers it as an instance while it runs
///
/// The instance is STARTING until its first port accepts connections, then UP, and is deregistered when the command
/// exits. The signals INT, TERM, HUP, QUIT, USR1 and USR2 are forwarded to the command. The exit code is that of the
/// command, or 128 + N if signal N killed it. If another program already listens on the port, the command isn't
/// started.
///
/// If the command exits with an error or is killed, the history shows a failure, and a service without other instances
/// is lost. A stop with INT, TERM or QUIT is no failure, nor is a command that dies of HUP.
///
/// On TERM, the instance becomes DRAINING first. The command gets the signal once all watchers have been told, after 5s
/// at the latest, plus --stop-delay. A second TERM is forwarded at once.
///
/// With --check, the instance is UP once a probe succeeds, and DOWN while the probes fail. The metadata entry "check"
/// holds the reason for the failure. The check never overrides a DRAINING status. An instance whose health changes more
/// than 5 times in a minute stays DOWN for 1 to 10 minutes.
///
/// If the cluster is unavailable, the command starts anyway, and the instance is registered later. It is also
/// registered again if its lease is lost. If roster itself is killed with SIGKILL, the instance remains until its
/// lease expires. If a newer process registers the same id, the command keeps running without a registration. With the
/// default id, it is registered again once that process is gone. A detected address follows the host.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster run web --port 8080 -- python3 -m http.server 8080

  # Start ./server only if the instance can be registered.
  roster run web/a --port http=8080 --zone a --tag canary --require -- ./server --listen :8080

  # Take the instance out of service while its health endpoint fails or hangs.
  roster run web --port http=8080 --check http://:8080/health -- ./server

  # Use the namespace prod. In contrast, prod/web is the instance web of the service prod.
  roster run web --namespace prod --port 8080 -- ./server

  # Mark the instance as UP immediately.
  roster run worker --no-wait -- ./worker")]
pub struct RunArgs {
    #[command(flatten)]
    instance: InstanceArgs,
    /// Set the status to UP without waiting for the first TCP port to open
    #[arg(long, conflicts_with = "check")]
    no_wait: bool,
    /// Don't start the command unless the instance can be registered
    #[arg(long)]
    require: bool,
    /// Start the command even if the first port is already open, as with socket activation or a proxy
    #[arg(long)]
    allow_open_port: bool,
    /// Extra time between leaving service and forwarding TERM, for clients that poll or cache DNS
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration)]
    stop_delay: Duration,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
    #[command(flatten)]
    check: CheckArgs,
}

impl RunArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<ExitCode, Failure> {
        let mut signals = Signals::listen(FORWARDED_SIGNALS)?;
        // Report a usage error before the child process starts.
        let record = self.instance.validated_record(session)?;
        self.check.health_check("", &self.instance)?;
        let _port_lock = if self.allow_open_port {
            None
        } else {
            port::claim(&record).await?
        };
        let args = RegistrarArgs {
            instance: &self.instance,
            check: &self.check,
            waits_for_port: !self.no_wait,
            stop_delay: self.stop_delay,
        };
        let mut registrar = Registrar::new(args, session);
        if self.require {
            tokio::select! {
                result = registrar.register() => drop(result?),
                signal = signals.next_termination_signal() => return Ok(process::signal_exit_code(signal)),
            }
        }
        let result = match process::spawn(&self.command) {
            Ok(mut child) => supervise(&mut child, &mut registrar, &mut signals).await,
            Err(failure) => Err(failure),
        };
        // A terminal or a supervisor signals both processes, and the command may have been faster.
        while signals.next().now_or_never().is_some() {}
        let failure = match &result {
            _ if signals.exit_requested() => None,
            Ok(status) => process::describe_failure(*status),
            Err(_) => Some("cannot run the command".into()),
        };
        tokio::select! {
            () = registrar.deregister(failure) => {}
            // If a signal arrives while deregistering, exit immediately and let the lease expire.
            _ = signals.next_termination_signal() => {}
        }
        result.map(process::exit_code)
    }
}

/// Waits until the child exits. The child only gets SIGTERM once its instance has left service, or at a second one.
async fn supervise(
    child: &mut Child,
    registrar: &mut Registrar<'_>,
    signals: &mut Signals,
) -> Result<ExitStatus, Failure> {
    let mut status = tokio::select! {
        result = process::supervise_until_sigterm(child, signals) => result?,
        never = registrar.keep_registered(|_| None::<Infallible>) => match never {},
    };
    if status.is_none() {
        tokio::select! {
            biased;
            () = registrar.leave_service() => {}
            result = process::supervise_until_sigterm(child, signals) => status = result?,
        }
    }
    loop {
        if let Some(status) = status {
            return Ok(status);
        }
        process::forward_signal(child, Signal::TERM);
        status = process::supervise_until_sigterm(child, signals).await?;
    }
}
