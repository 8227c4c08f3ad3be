//! The registration of `roster run` and of a checked `roster register --hold`, from start to exit.

use std::{ops::ControlFlow, sync::Arc, time::Duration};

use futures_util::future::OptionFuture;
use roster_api::{
    time::format_duration,
    v1::{self, instance::Status},
};
use roster_client::{Client, DEFAULT_TTL, Registration, RegistrationState, new_incarnation};
use tokio::time::timeout;

use super::port::{tcp_port, wait_until_open};
use crate::{
    cli::{
        check::{self, CheckArgs},
        failure::Failure,
        instance::{InstanceArgs, ensure_id, format_key},
        registration_reporter::RegistrationReporter,
        session::Session,
    },
    health_check::HealthCheck,
};

/// The interval between attempts to detect the local address. Detection needs an endpoint whose name resolves, and
/// on a node's host also that node.
const ADDRESS_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The timeout for deregistering the instance after the child process has exited. It is short because a supervisor such
/// as systemd can't restart the command until this process exits.
const DEREGISTER_TIMEOUT: Duration = Duration::from_secs(5);
/// Shorter still, because no instance is left behind without this report.
const EARLY_FAILURE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy)]
pub(in crate::cli) struct RegistrarArgs<'a> {
    pub(in crate::cli) instance: &'a InstanceArgs,
    pub(in crate::cli) check: &'a CheckArgs,
    /// True if the instance is STARTING until its first TCP port is open.
    pub(in crate::cli) waits_for_port: bool,
    pub(in crate::cli) stop_delay: Duration,
}

/// Maintains the registration of the instance that represents a program.
pub(in crate::cli) struct Registrar<'a> {
    args: RegistrarArgs<'a>,
    pub(in crate::cli) session: &'a mut Session,
    detected_address: Option<String>,
    /// The host and port that must accept connections before the status becomes UP.
    pending_port: Option<(String, u16)>,
    health_check: Option<HealthCheck>,
    registration: Option<Registration>,
}

impl<'a> Registrar<'a> {
    pub(in crate::cli) fn new(args: RegistrarArgs<'a>, session: &'a mut Session) -> Self {
        Self {
            args,
            session,
            detected_address: None,
            pending_port: None,
            health_check: None,
            registration: None,
        }
    }

    /// Directs the wait for the port and the health check at the record's address.
    fn aim_at(&mut self, record: &v1::Instance) -> Result<(), Failure> {
        self.detected_address = self.args.instance.address().is_none().then(|| record.address.clone());
        self.pending_port = tcp_port(record).filter(|_| self.args.waits_for_port);
        self.health_check = self.args.check.health_check(&record.address, self.args.instance)?;
        Ok(())
    }

    fn must_wait(&self) -> bool {
        self.pending_port.is_some() || self.health_check.is_some()
    }

    /// After a change of address, the command may listen only on the old one.
    fn client(&self) -> Client {
        self.session.client.clone().with_starting_after_move(self.must_wait())
    }

    /// Returns the initial record.
    async fn prepare_record(&mut self) -> Result<v1::Instance, Failure> {
        let mut instance = self.args.instance.build_record(self.session).await?;
        ensure_id(&mut instance);
        self.aim_at(&instance)?;
        if self.must_wait() {
            instance.set_status(Status::Starting);
        }
        Ok(instance)
    }

    /// Registers the instance, and waits for the response.
    pub(in crate::cli) async fn register(&mut self) -> Result<Arc<v1::RegisterResponse>, Failure> {
        let instance = self.prepare_record().await?;
        let (registration, response) = Registration::start(self.client(), instance, self.args.instance.ttl).await?;
        self.registration = Some(registration);
        Ok(response)
    }

    /// Starts the background registration as soon as the local address can be detected. Detection is retried, because
    /// the endpoints' DNS names might not resolve until after the child process has started.
    async fn register_in_background(&mut self) -> Registration {
        let mut is_first_error = true;
        loop {
            match self.prepare_record().await {
                Ok(record) => return Registration::spawn(self.client(), record, self.args.instance.ttl),
                Err(error) if std::mem::take(&mut is_first_error) => {
                    let note = format!("not registered yet, trying again: {error}");
                    self.session.output.print_note(&note);
                }
                Err(_) => {}
            }
            tokio::time::sleep(ADDRESS_RETRY_INTERVAL).await;
        }
    }

    /// Registers the instance if necessary, prints its state changes, and moves it out of STARTING once its port
    /// accepts connections or its check succeeds. Ends once `until` returns a result for a state.
    pub(in crate::cli) async fn keep_registered<T>(&mut self, until: impl Fn(&RegistrationState) -> Option<T>) -> T {
        if self.registration.is_none() {
            self.registration = Some(self.register_in_background().await);
        }
        let mut reporter = RegistrationReporter::for_args(self.args.instance);
        loop {
            match self.follow_until_moved(&mut reporter, &until).await {
                ControlFlow::Continue(moved) => self.aim_at(&moved).expect("the check was valid for the old address"),
                ControlFlow::Break(result) => return result,
            }
        }
    }

    /// Returns the record once it has another address, or else the result of `until`.
    async fn follow_until_moved<T>(
        &mut self,
        reporter: &mut RegistrationReporter,
        until: impl Fn(&RegistrationState) -> Option<T>,
    ) -> ControlFlow<T, v1::Instance> {
        let registration = self.registration.as_mut().expect("the caller has started it");
        let moved = |state: &RegistrationState| {
            let (RegistrationState::Registered { response, .. }, Some(address)) = (state, &self.detected_address)
            else {
                return None;
            };
            response.instance.clone().filter(|record| record.address != *address)
        };
        let end = |state: &RegistrationState| match until(state) {
            Some(result) => Some(ControlFlow::Break(result)),
            None => moved(state).map(ControlFlow::Continue),
        };
        if let Some(health_check) = &self.health_check {
            return check::monitor(health_check, registration, reporter, self.session, end).await;
        }
        loop {
            tokio::select! {
                Some(()) = OptionFuture::from(self.pending_port.as_ref().map(wait_until_open)) => {
                    self.pending_port = None;
                }
                state = registration.changed() => {
                    reporter.report_with_status(&mut self.session.output, &format_key(registration.key()), &state);
                    if let Some(result) = end(&state) {
                        return result;
                    }
                }
            }
            // The record also starts over if the address leaves and returns between two registrations.
            registration.update(|record| {
                let is_aimed = self.detected_address.as_ref().is_none_or(|it| *it == record.address);
                if is_aimed && self.pending_port.is_none() && record.status() == Status::Starting {
                    record.set_status(self.args.instance.status.unwrap_or(Status::Up));
                }
            });
        }
    }

    /// Takes the instance out of service, and gives its callers time to notice.
    pub(in crate::cli) async fn leave_service(&mut self) {
        if let Some(registration) = &mut self.registration {
            let key = format_key(registration.key());
            let note = match registration.drain().await {
                Ok(()) => format!("{key} is out of service"),
                Err(error) => format!("callers may still use {key}, stopping anyway: {error}"),
            };
            self.session.output.print_note(&note);
        }
        tokio::time::sleep(self.args.stop_delay).await;
    }

    pub(in crate::cli) fn into_registration(self) -> Option<Registration> {
        self.registration
    }

    /// Removes the instance, and records its `failure`, if it has one.
    pub(super) async fn deregister(mut self, failure: Option<String>) {
        let Some(registration) = self.registration.take() else {
            return self.report_early_failure(failure).await;
        };
        let key = format_key(registration.key());
        let was_registering = matches!(
            registration.state(),
            RegistrationState::Registering { last_error: None }
        );
        let removal = async {
            match &failure {
                Some(cause) => registration.fail(cause).await,
                None => registration.close().await,
            }
        };
        let error = match timeout(DEREGISTER_TIMEOUT, removal).await {
            Ok(Ok(response)) if was_registering && !response.existed => {
                return self.report_early_failure(failure).await;
            }
            Ok(Ok(_)) => return,
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no response within {}", format_duration(DEREGISTER_TIMEOUT)),
        };
        let ttl = format_duration(self.args.instance.ttl.unwrap_or(DEFAULT_TTL));
        let note = format!("cannot deregister {key}: {error}; its lease expires within {ttl}");
        self.session.output.print_note(&note);
    }

    /// Records the failure of a command that has ended before it was registered, as after a bad configuration. For that,
    /// it registers the instance as DOWN, unless another process has the id.
    async fn report_early_failure(mut self, failure: Option<String>) {
        let Some(failure) = failure else { return };
        let report = async {
            let mut instance = self.prepare_record().await?;
            instance.set_status(Status::Down);
            if instance.incarnation == 0 {
                instance.incarnation = new_incarnation();
            }
            let removal = v1::DeregisterRequest {
                key: instance.key.clone(),
                incarnation: instance.incarnation,
                failure,
                ..Default::default()
            };
            let request = v1::RegisterRequest {
                instance: Some(instance),
                expected_mod_revision: Some(0),
                ..Default::default()
            };
            self.session.client.register(request).await?;
            Ok::<_, Failure>(self.session.client.deregister(removal).await?)
        };
        if !matches!(timeout(EARLY_FAILURE_TIMEOUT, report).await, Ok(Ok(_))) {
            self.session
                .output
                .print_note("the command failed before it was registered; that isn't in the history");
        }
    }
}
