//! `roster register`: registers an instance. With `--hold`, it also keeps renewing the lease.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use clap::Args;
use roster_api::{
    error::{ApiError, Reason},
    time::{duration_from_proto, duration_to_proto, format_duration},
    v1::{self, register_request::Hold, register_response::Outcome},
};
use roster_client::{Client, DEFAULT_TTL, Error, Registration, RegistrationState};

use super::{
    failure::Failure,
    instance::{self, InstanceArgs},
    output::{Output, wait_for_closed_pipe},
    session::Session,
    signals::Signals,
    table::duration_or_dash,
    values::parse_lease_id,
};
use crate::wire::instance::spec_from_proto;

/// Registers an instance
///
/// The instance is removed when its lease expires, after 15s by default. To keep it registered, use --hold or `roster
/// run`, re-register it before the lease expires, or renew the lease with `roster lease renew`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster register web --port 8080 --hold    # until Ctrl-C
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
}

impl RegisterArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let mut instance = self.instance.build_record(session).await?;
        self.instance.print_warnings(&mut session.output);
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
}

/// Registers an instance. If the request has no incarnation, it isn't fenced by a process that has ended, nor by a record
/// that it would only renew. Any other record may belong to a running process.
async fn register_past_tombstone(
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

/// Assigns a random id if the instance has none. The id is chosen on the client so that it stays the same when the
/// instance is re-registered.
pub(super) fn ensure_id(instance: &mut v1::Instance) {
    let key = instance.key.get_or_insert_default();
    if key.id.is_empty() {
        key.id = format!("{:016x}", rand::random::<u64>());
    }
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
    let interrupt_error = |action| {
        Failure::OutcomeUnknown(format!(
            "interrupted while {action}; {key} may remain until its lease expires"
        ))
    };
    let (mut registration, response) = tokio::select! {
        result = Registration::start(session.client.clone(), instance, args.ttl) => result?,
        _ = interrupts.next() => return Err(interrupt_error("registering")),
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
            state = registration.changed() => match state {
                RegistrationState::Failed(error) | RegistrationState::Registering { last_error: Some(error) }
                    if error.reason() == Some(Reason::Fenced) =>
                {
                    reporter.print_slash_hint(&mut session.output);
                    break Err(Arc::unwrap_or_clone(error).into());
                }
                RegistrationState::Failed(error) => break Err(Arc::unwrap_or_clone(error).into()),
                state => reporter.report(&mut session.output, &state),
            },
        }
    };
    let key = instance::format_key(registration.key());
    let close_result = tokio::select! {
        result = registration.close() => result,
        _ = interrupts.next() => return Err(interrupt_error("deregistering")),
    };
    result?;
    close_result?;
    session.output.print_note(&format!("deregistered {key}"));
    Ok(())
}

/// Prints registration state changes, suppressing duplicate messages.
#[derive(Debug, Default)]
pub(super) struct RegistrationReporter {
    is_lost: bool,
    is_retrying: bool,
    /// The most recently reported Register response.
    last_response: Option<Arc<v1::RegisterResponse>>,
    /// The note for two processes with the same key, until it has been printed.
    slash_hint: Option<String>,
}

impl RegistrationReporter {
    pub(super) fn for_args(args: &InstanceArgs) -> Self {
        Self {
            slash_hint: args.slash_hint(),
            ..Self::default()
        }
    }

    /// Like [`Self::report`], but prints the instance's `name` and status each time the instance is registered.
    pub(super) fn report_with_status(&mut self, output: &mut Output, name: &str, state: &RegistrationState) {
        let RegistrationState::Registered { response, .. } = state else {
            return self.report(output, state);
        };
        let status = response.instance.as_ref().map(v1::Instance::status).unwrap_or_default();
        if self
            .last_response
            .as_ref()
            .is_some_and(|last| Arc::ptr_eq(last, response))
        {
            output.print_note(&format!("{name} is still registered"));
        } else {
            output.print_note(&format!("{name} is registered, {}", status.as_str_name()));
        }
        self.on_registered(output, response);
    }

    /// Records a `response` that has been printed, and says if it replaced another process's record.
    fn on_registered(&mut self, output: &mut Output, response: &Arc<v1::RegisterResponse>) {
        if self.last_response.is_none() && response.outcome() == Outcome::TookOver {
            output.print_note("replaced a record with the same id; if its process still runs, it is no longer listed");
            self.print_slash_hint(output);
        }
        self.is_lost = false;
        self.is_retrying = false;
        self.last_response = Some(Arc::clone(response));
    }

    fn print_slash_hint(&mut self, output: &mut Output) {
        if let Some(hint) = self.slash_hint.take() {
            output.print_note(&hint);
        }
    }

    pub(super) fn report(&mut self, output: &mut Output, state: &RegistrationState) {
        match state {
            RegistrationState::Registered { response, .. } => {
                // If the lease was lost and quickly replaced, we may have missed the intermediate states.
                let is_new = matches!(&self.last_response, Some(previous) if !Arc::ptr_eq(previous, response));
                let cluster_id = |response: &v1::RegisterResponse| Some(response.header.as_ref()?.cluster_id.clone());
                if is_new && self.last_response.as_deref().and_then(cluster_id) != cluster_id(response) {
                    output.print_note("the cluster has been restored or replaced; registering again");
                } else if is_new && !self.is_lost && !self.is_retrying {
                    output.print_note("the lease may have expired; registering again");
                }
                if is_new || self.is_lost || self.is_retrying {
                    let key = response.instance.as_ref().and_then(|instance| instance.key.clone());
                    let key = instance::format_key(&key.unwrap_or_default());
                    output.print_note(&format!("{key} is registered"));
                }
                self.on_registered(output, response);
            }
            RegistrationState::Lost => {
                if !std::mem::replace(&mut self.is_lost, true) {
                    output.print_note("the lease was not renewed in time and may have expired; trying again");
                }
            }
            RegistrationState::Registering { last_error: None } => {
                if !std::mem::replace(&mut self.is_lost, true) {
                    output.print_note("the lease expired or was revoked; registering again");
                }
            }
            RegistrationState::Registering {
                last_error: Some(error),
            } if error.reason() == Some(Reason::Fenced) => {
                let consequence = "another process has taken over the instance; registering again once it is gone";
                output.print_recoverable_error(consequence, error);
            }
            RegistrationState::Registering {
                last_error: Some(error),
            } => {
                if !std::mem::replace(&mut self.is_retrying, true) {
                    output.print_recoverable_error("trying again", error);
                }
            }
            RegistrationState::Failed(error) if error.reason() == Some(Reason::Fenced) => {
                let consequence = "another process has taken over or removed the instance, so it is no longer \
                    registered; restart this process (to run both processes, give each its own --id)";
                output.print_recoverable_error(consequence, error);
                self.print_slash_hint(output);
            }
            RegistrationState::Failed(error) => {
                output.print_recoverable_error("the instance is not registered", error);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::{
        super::output::{Format, tests::SharedBuffer},
        *,
    };
    use roster_client::Clock;

    #[test]
    fn lease_loss_is_reported_even_if_lost_state_was_missed() {
        let (first, second) = (Arc::default(), Arc::default());
        let registered_state = |response: &Arc<v1::RegisterResponse>| RegistrationState::Registered {
            response: Arc::clone(response),
            valid_until: Clock::default().now(),
        };
        let notes = |states: &[RegistrationState]| {
            let stderr = SharedBuffer::default();
            let mut output = Output::new(Format::Table, io::sink(), stderr.clone());
            let mut reporter = RegistrationReporter::default();
            reporter.on_registered(&mut output, &first);
            for state in states {
                reporter.report(&mut output, state);
            }
            stderr.text()
        };
        assert_eq!(notes(&[registered_state(&first)]), "");
        let text = notes(&[registered_state(&second), registered_state(&second)]);
        assert_eq!(text.matches("may have expired; registering again").count(), 1, "{text}");
        assert_eq!(text.matches("is registered").count(), 1, "{text}");
        let text = notes(&[RegistrationState::Lost, registered_state(&second)]);
        assert_eq!(text.lines().count(), 2, "{text}");
    }
}
