//! `roster run`: runs a command and keeps it registered meanwhile.
//!
//! Two things happen concurrently, and neither waits for the other: the command is started, receives signals and exits,
//! while its instance is registered and changes from STARTING to UP. When the command exits, the instance is
//! deregistered.

use std::{convert::Infallible, ffi::OsString, sync::Arc, time::Duration};

use clap::Args;
use roster_client::{Error, Registration, RegistrationState};

use super::{
    address::local_address,
    durations,
    failure::Failure,
    instance::{InstanceArgs, key_text},
    process::{self, ForwardedSignals},
    ready,
    register::{RegistrationReporter, ensure_id},
    session::{Exit, Session},
    values::instance_key,
};
use crate::wire::v1::{self, instance::Status};

/// The interval between attempts to determine the local address while the endpoints' names don't resolve.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The time limit for deregistering after the command has exited. Its supervisor is waiting.
const DEREGISTER_MAX: Duration = Duration::from_secs(5);
/// The default TTL, for messages.
const TTL_DEFAULT: Duration = Duration::from_secs(15);

/// Runs a command and keeps it registered while it runs
///
/// The instance is STARTING until its first port accepts connections, then UP, and is deregistered when the command
/// exits. The signals INT, TERM, HUP, QUIT, USR1 and USR2 are forwarded to the command. The exit code is that of the
/// command, or 128 + N if signal N ended it.
///
/// If the cluster is unavailable, the command starts nevertheless, and the instance is registered later. It is also
/// registered again if its lease is lost. If roster itself is killed with signal 9, the instance remains until its
/// lease expires.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster run web --port 8080 -- python3 -m http.server 8080
  roster run web/a --port http=8080 --zone a --tag canary --require -- ./server --listen :8080
  roster run worker --no-wait -- ./worker")]
pub(super) struct RunArgs {
    #[command(flatten)]
    instance: InstanceArgs,
    /// Set the status to UP without waiting for the first port
    #[arg(long)]
    no_wait: bool,
    /// Don't start the command unless the instance can be registered
    #[arg(long)]
    require: bool,
    /// Command to run, with its arguments
    #[arg(last = true, required = true, value_name = "COMMAND")]
    command: Vec<OsString>,
}

impl RunArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<Exit, Failure> {
        let mut signals = ForwardedSignals::listen()?;
        let mut presence = self.presence(session)?;
        if self.require {
            let registered = tokio::select! {
                registered = presence.require(session) => registered,
                signal = signals.next_terminating() => {
                    presence.deregister(session, &mut signals).await;
                    return Ok(process::exit_for_signal(signal));
                }
            };
            registered?;
        }
        presence.warn_if_port_is_open(session).await;
        let mut child = match process::start(&self.command) {
            Ok(child) => child,
            Err(failure) => {
                presence.deregister(session, &mut signals).await;
                return Err(failure);
            }
        };
        let ended = tokio::select! {
            ended = process::supervise(&mut child, &mut signals) => ended,
            never = presence.keep_registered(session) => match never {},
        };
        presence.deregister(session, &mut signals).await;
        ended.map(process::exit_for_status)
    }

    fn presence(&self, session: &Session) -> Result<Presence, Failure> {
        let args = &self.instance;
        Ok(Presence {
            key: instance_key(session.namespace.as_deref(), &args.service, args.id.as_deref())?,
            args: args.clone(),
            wait: !self.no_wait,
            tcp_port: None,
            up: false,
            registration: None,
            reporter: RegistrationReporter::default(),
        })
    }
}

/// The registration of the command.
struct Presence {
    args: InstanceArgs,
    key: v1::InstanceKey,
    /// True if the status becomes UP only when the first port accepts connections.
    wait: bool,
    /// The host and number of that port.
    tcp_port: Option<(String, u16)>,
    /// True once the port accepts connections, or if there is none to wait for.
    up: bool,
    registration: Option<Registration>,
    reporter: RegistrationReporter,
}

impl Presence {
    /// Determines the address and returns the initial record.
    async fn record(&mut self, session: &Session) -> Result<v1::Instance, String> {
        let address = match &self.args.address {
            Some(address) => address.clone(),
            None => local_address(session.client.endpoints()).await?.to_string(),
        };
        let mut instance = self.args.instance(self.key.clone(), &address);
        ensure_id(&mut instance);
        // Keep a generated id for all attempts.
        self.key = instance.key.clone().unwrap_or_default();
        self.tcp_port = if self.wait { ready::tcp_port(&instance) } else { None };
        self.up = self.tcp_port.is_none();
        if !self.up {
            instance.set_status(Status::Starting);
        }
        Ok(instance)
    }

    /// Registers the instance before the command starts, or returns the reason why that failed.
    async fn require(&mut self, session: &mut Session) -> Result<(), Failure> {
        let instance = self.record(session).await.map_err(|problem| {
            Failure::Unavailable(format!("{problem}; set the address of the instance with --address"))
        })?;
        let started = Registration::start(session.client.clone(), instance, self.args.ttl).await;
        let (registration, _) = started?;
        self.registration = Some(registration);
        Ok(())
    }

    /// Prints a note if the port accepts connections before the command has started.
    async fn warn_if_port_is_open(&mut self, session: &mut Session) {
        if self.registration.is_none() && self.args.address.is_some() {
            // This determines the port. The record is created again when the instance is registered.
            let known = self.record(session).await;
            tracing::trace!(?known, "determined the port to wait for");
        }
        if let Some(tcp_port) = &self.tcp_port
            && ready::accepts_connections(tcp_port).await
        {
            session.output.note(&format!(
                "{}:{} already accepts connections, so the status changes to UP before the command is ready",
                tcp_port.0, tcp_port.1
            ));
        }
    }

    /// Registers the instance, reports its state, and changes it from STARTING to UP. Never returns.
    async fn keep_registered(&mut self, session: &mut Session) -> Infallible {
        if self.registration.is_none() {
            let instance = self.wait_for_record(session).await;
            self.registration = Some(Registration::begin(session.client.clone(), instance, self.args.ttl));
        }
        loop {
            let Some(registration) = &mut self.registration else {
                return std::future::pending().await;
            };
            let tcp_port = self.tcp_port.clone();
            let opened = async {
                match &tcp_port {
                    Some(tcp_port) if !self.up => ready::wait_until_open(tcp_port).await,
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                () = opened => {
                    self.up = true;
                    let status = self.args.status.unwrap_or(Status::Up);
                    registration.update(|instance| instance.set_status(status));
                }
                state = registration.changed() => self.report(session, &state),
            }
        }
    }

    /// Retries until the local address is known, because names may resolve only after the command has started.
    async fn wait_for_record(&mut self, session: &mut Session) -> v1::Instance {
        let mut reported = false;
        loop {
            match self.record(session).await {
                Ok(instance) => return instance,
                Err(problem) => {
                    if !std::mem::replace(&mut reported, true) {
                        session
                            .output
                            .note(&format!("{problem}; not registered yet, trying again"));
                    }
                }
            }
            tokio::time::sleep(ADDRESS_INTERVAL).await;
        }
    }

    fn report(&mut self, session: &mut Session, state: &RegistrationState) {
        if let RegistrationState::Held { response, .. } = state {
            let instance = response.instance.as_ref();
            let status = instance.map_or(Status::Unspecified, v1::Instance::status);
            let key = key_text(&self.key);
            session
                .output
                .note(&format!("{key} is registered, {}", status.as_str_name()));
            self.reporter = RegistrationReporter::default();
        } else {
            self.reporter.report(&mut session.output, state);
        }
    }

    /// Deregisters the instance. After another signal or a timeout, the instance is left to expire.
    async fn deregister(&mut self, session: &mut Session, signals: &mut ForwardedSignals) {
        let Some(registration) = self.registration.take() else {
            return;
        };
        let ended = match registration.state() {
            RegistrationState::Ended(error) => Some(error),
            _ => None,
        };
        let closed = tokio::select! {
            closed = tokio::time::timeout(DEREGISTER_MAX, registration.close()) => closed,
            _ = signals.next_terminating() => Ok(Ok(v1::DeregisterResponse::default())),
        };
        let problem = match closed {
            Ok(Ok(_)) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {}", durations::exact(DEREGISTER_MAX)),
        };
        tracing::debug!(ended = ?ended.as_ref().map(Arc::<Error>::as_ref), "leaving");
        session.output.note(&format!(
            "could not deregister {}: {problem}; its lease expires within {}",
            key_text(&self.key),
            durations::exact(self.args.ttl.unwrap_or(TTL_DEFAULT))
        ));
    }
}
