//! `roster register`: registers an instance. With `--hold`, it also keeps renewing the lease.

use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use roster_api::{
    error::{ApiError, Reason},
    time::{duration_from_proto, duration_to_proto, format_duration},
    v1::{self, register_request::Hold, register_response::Outcome},
};
use roster_client::{Client, DEFAULT_TTL, Error, Registration, RegistrationState};

use super::{
    check::CheckArgs,
    failure::Failure,
    instance::{self, InstanceArgs, ensure_id},
    output::wait_for_closed_pipe,
    registration_reporter::RegistrationReporter,
    run::{Registrar, RegistrarArgs},
    session::Session,
    signals::Signals,
    table::duration_or_dash,
    values::{parse_duration, parse_lease_id},
};
use crate::wire::instance::spec_from_proto;

/// Registers an instance
///
/// The instance is removed when its lease expires, after 15s by default. To keep it registered, use --hold or `roster
/// run`, re-register it before the lease expires, or renew the lease with `roster lease renew`.
///
/// With --hold and --check, this command registers a program that runs elsewhere, such as in another container. The
/// check and the drain work as in `roster run`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster register web --port 8080 --hold    # until Ctrl-C
  roster register db --address db --port 5432 --hold --check tcp
  roster register web/1 --address 10.0.0.7 --port http=8080 --port grpc=9090 --zone a --tag canary
  roster register db --address db.example.com --port 5432 --permanent
  roster register web/1 --port 8080 --lease $(roster lease grant --ttl 30s -o json | jq -r .lease.leaseId)")]
pub struct RegisterArgs {
    #[command(flatten)]
    instance: InstanceArgs,
    /// Attach the instance to this existing lease, which other instances may share
    #[arg(long, value_name = "LEASE", value_parser = parse_lease_id, conflicts_with_all = ["ttl", "permanent", "hold"])]
    lease: Option<i64>,
    /// Register without a lease, so that the instance remains until it is deregistered
    #[arg(long, conflicts_with_all = ["ttl", "hold"])]
    permanent: bool,
    /// Renew the lease until Ctrl-C, then deregister the instance
    #[arg(long)]
    hold: bool,
    /// Before deregistering, set the status to DRAINING and wait until all watchers have been told, at most 5s; implied by
    /// --check and --stop-delay
    #[arg(long, requires = "hold")]
    drain: bool,
    /// Extra time between leaving service and exiting, for clients that poll or cache DNS [default: 0s]
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, requires = "hold")]
    stop_delay: Option<Duration>,
    #[command(flatten)]
    check: CheckArgs,
}

impl RegisterArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        if self.check.is_given() || self.drain || self.stop_delay.is_some() {
            return self.hold_and_drain(session).await;
        }
        let mut instance = self.instance.build_record(session).await?;
        if self.hold {
            ensure_id(&mut instance);
            return register_and_keep_alive(session, instance, &self.instance).await;
        }
        let ttl = self.instance.ttl.map(duration_to_proto);
        let request = v1::RegisterRequest {
            instance: Some(instance),
            hold: Some(match self.lease {
                Some(lease_id) => Hold::LeaseId(lease_id),
                None if self.permanent => Hold::Permanent(true),
                None => Hold::OwnLease(v1::OwnLease { ttl }),
            }),
            ..Default::default()
        };
        let started_at = Instant::now();
        let response = register_past_tombstone(&session.client, request).await?;
        print_registration(session, &response)?;
        if let Some(note) = expiry_note(&response, started_at.elapsed()) {
            session.output.print_note(&note);
        }
        Ok(())
    }

    /// Keeps the instance registered and checked until a signal arrives. A second signal cuts the drain short.
    async fn hold_and_drain(&self, session: &mut Session) -> Result<(), Failure> {
        if !self.hold {
            return Err(Failure::Usage("--check, --drain and --stop-delay need --hold".into()));
        }
        let mut interrupts = Signals::interrupts()?;
        let args = RegistrarArgs {
            instance: &self.instance,
            check: &self.check,
            waits_for_port: false,
            stop_delay: self.stop_delay.unwrap_or_default(),
        };
        let mut registrar = Registrar::new(args, session);
        let response = tokio::select! {
            result = registrar.register() => result?,
            _ = interrupts.next() => return Err(interrupted("registering", "the instance")),
        };
        print_registration(registrar.session, &response)?;
        registrar.session.output.flush()?;
        let result = tokio::select! {
            error = registrar.keep_registered(final_error) => Err(error.into()),
            failure = wait_for_closed_pipe() => Err(failure),
            _ = interrupts.next() => Ok(()),
        };
        if result.is_ok() {
            tokio::select! {
                () = registrar.leave_service() => {}
                _ = interrupts.next() => {}
            }
        }
        let registration = registrar.into_registration().expect("it has been started");
        close(session, registration, result, &mut interrupts).await
    }
}

/// Registers an instance. If the request has no incarnation, it isn't fenced by a process that has ended, nor by a record
/// that it would only renew. Any other record may belong to a running process.
pub(super) async fn register_past_tombstone(
    client: &Client,
    mut request: v1::RegisterRequest,
) -> Result<v1::RegisterResponse, Error> {
    let result = client.register(request.clone()).await;
    let detail = result.as_ref().err().and_then(Error::detail);
    let fenced_by = detail.and_then(ApiError::fencing_incarnation);
    let (Some(fenced_by), Some(instance @ v1::Instance { incarnation: 0, .. })) = (fenced_by, &mut request.instance)
    else {
        return result;
    };
    let key = instance.key.clone();
    match client.get(v1::GetRequest { key, read: None }).await {
        Err(error) if error.reason() == Some(Reason::InstanceNotFound) => {
            instance.incarnation = fenced_by.saturating_add(1);
            request.expected_mod_revision = Some(0);
        }
        Ok(v1::GetResponse {
            instance: Some(record), ..
        }) => {
            instance.incarnation = record.incarnation;
            request.expected_mod_revision = Some(record.mod_revision);
            if !is_renewal(&request, record) {
                return result;
            }
        }
        _ => return result,
    }
    client.register(request).await
}

/// Returns true if `request` changes neither `record` nor the kind or TTL of its lease.
fn is_renewal(request: &v1::RegisterRequest, record: v1::Instance) -> bool {
    let has_same_lease = match request.hold {
        Some(Hold::OwnLease(lease)) => record.ttl == lease.ttl.or(Some(duration_to_proto(DEFAULT_TTL))),
        Some(Hold::LeaseId(lease_id)) => record.lease_id == lease_id,
        Some(Hold::Permanent(_)) | None => record.lease_id == 0,
    };
    let requested = request
        .instance
        .clone()
        .and_then(|instance| spec_from_proto(instance).ok());
    has_same_lease && requested == spec_from_proto(record).ok()
}

fn print_registration(session: &mut Session, response: &v1::RegisterResponse) -> Result<(), Failure> {
    if session.output.is_json() {
        return session.output.print_json(response);
    }
    if session.output.is_wide() {
        let table = instance::table(response.instance.as_slice(), true, true, SystemTime::now());
        return session.output.print_lines(table.lines());
    }
    let instance = response.instance.clone().unwrap_or_default();
    let key = instance.key.clone().unwrap_or_default();
    let outcome = match response.outcome() {
        Outcome::Created => "created",
        Outcome::Changed => "changed",
        Outcome::Unchanged if instance.lease_id == 0 => "unchanged",
        Outcome::Unchanged => "unchanged, lease renewed",
        Outcome::TookOver => "taken over",
        Outcome::Unspecified => "done",
    };
    let lease = match instance.lease_id {
        0 => "permanent".to_owned(),
        id => format!("lease {id}, ttl {}", duration_or_dash(instance.ttl)),
    };
    session.output.print_line(&format!(
        "registered {} at {} ({outcome}; {lease}; revision {})",
        instance::format_key(&key),
        instance::format_endpoint(&instance),
        instance.mod_revision
    ))
}

/// Returns a reminder to renew the lease, or `None` for a permanent instance.
fn expiry_note(response: &v1::RegisterResponse, elapsed: Duration) -> Option<String> {
    let instance = response.instance.as_ref().filter(|instance| instance.lease_id != 0)?;
    let (id, ttl) = (instance.lease_id, duration_from_proto(instance.ttl?)?);
    Some(if elapsed >= ttl {
        format!("registration took longer than the TTL, so the lease may have expired; run `roster lease renew {id}`")
    } else {
        format!(
            "the instance expires in {} unless its lease is renewed; use `roster lease renew {id}` or \
             `roster lease keep-alive {id}`, or register with --hold",
            format_duration(ttl)
        )
    })
}

/// Keeps the instance registered until a signal arrives, then deregisters it.
async fn register_and_keep_alive(
    session: &mut Session,
    instance: v1::Instance,
    args: &InstanceArgs,
) -> Result<(), Failure> {
    let mut interrupts = Signals::interrupts()?;
    let key = instance::format_key(&instance.key.clone().unwrap_or_default());
    let (mut registration, response) = tokio::select! {
        result = Registration::start(session.client.clone(), instance, args.ttl) => result?,
        _ = interrupts.next() => return Err(interrupted("registering", &key)),
    };
    print_registration(session, &response)?;
    session.output.flush()?;
    session
        .output
        .print_note("renewing the lease; press Ctrl-C to deregister");
    let mut reporter = RegistrationReporter::for_args(args);
    reporter.on_registered(&mut session.output, &response);
    let result = loop {
        tokio::select! {
            _ = interrupts.next() => break Ok(()),
            failure = wait_for_closed_pipe() => break Err(failure),
            state = registration.changed() => match final_error(&state) {
                Some(error) => {
                    if error.reason() == Some(Reason::Fenced) {
                        reporter.print_slash_hint(&mut session.output);
                    }
                    break Err(error.into());
                }
                None => reporter.report(&mut session.output, &state),
            },
        }
    };
    close(session, registration, result, &mut interrupts).await
}

/// Returns the error that ends `--hold`, if the state has one.
fn final_error(state: &RegistrationState) -> Option<Error> {
    match state {
        RegistrationState::Registering {
            last_error: Some(error),
        } if error.reason() == Some(Reason::Fenced) => Some(Error::clone(error)),
        RegistrationState::Failed(error) => Some(Error::clone(error)),
        _ => None,
    }
}

/// Deregisters the instance, and returns `result` or else the error of the deregistration.
async fn close(
    session: &mut Session,
    registration: Registration,
    result: Result<(), Failure>,
    interrupts: &mut Signals,
) -> Result<(), Failure> {
    let key = instance::format_key(registration.key());
    let close_result = tokio::select! {
        result = registration.close() => result,
        _ = interrupts.next() => return Err(interrupted("deregistering", &key)),
    };
    result?;
    close_result?;
    session.output.print_note(&format!("deregistered {key}"));
    Ok(())
}

fn interrupted(action: &str, key: &str) -> Failure {
    Failure::OutcomeUnknown(format!(
        "interrupted while {action}; {key} may remain until its lease expires"
    ))
}
