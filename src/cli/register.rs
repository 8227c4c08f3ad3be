//! `roster register`: registers an instance, and with `--hold` keeps it registered.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use clap::Args;
use roster_client::{Registration, RegistrationState};

use super::{
    address::local_address,
    durations,
    failure::Failure,
    instance::{self, InstanceArgs},
    interrupt::Interrupts,
    output::Output,
    session::Session,
    values::{instance_key, lease_id},
};
use crate::wire::{
    time::{duration_from_proto, duration_to_proto},
    v1::{self, register_request::Hold},
};

/// The interval at which `--hold` checks whether its output still has a reader.
const READER_CHECK: Duration = Duration::from_secs(2);

/// Registers an instance
///
/// The instance expires with its lease, after 15s by default. To keep it registered, use --hold or `roster run`,
/// register it again in time, or renew its lease with `roster lease renew`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  roster register web --port 8080 --hold    # until Ctrl-C
  roster register web/1 --address 10.0.0.7 --port http=8080 --port grpc=9090 --zone a --tag canary
  roster register db --address db.example.com --port 5432 --permanent
  roster register web/1 --port 8080 --lease $(roster lease grant --ttl 30s -o json | jq -r .lease.leaseId)")]
pub(super) struct RegisterArgs {
    #[command(flatten)]
    instance: InstanceArgs,
    /// Use this existing lease instead of a new one; several instances can share it
    #[arg(long, value_name = "LEASE", value_parser = lease_id, conflicts_with_all = ["ttl", "permanent", "hold"])]
    lease: Option<i64>,
    /// Keep the instance until it is deregistered, without a lease
    #[arg(long, conflicts_with_all = ["ttl", "hold"])]
    permanent: bool,
    /// Renew the lease until Ctrl-C, then deregister the instance
    #[arg(long)]
    hold: bool,
}

impl RegisterArgs {
    pub(super) async fn run(self, session: &mut Session) -> Result<(), Failure> {
        let args = &self.instance;
        let key = instance_key(session.namespace.as_deref(), &args.service, args.id.as_deref())?;
        let address = match &args.address {
            Some(address) => address.clone(),
            None => local_address(session.client.endpoints())
                .await
                .map_err(|problem| {
                    Failure::Unavailable(format!("{problem}; set the address of the instance with --address"))
                })?
                .to_string(),
        };
        let mut instance = args.instance(key, &address);
        if self.hold {
            ensure_id(&mut instance);
            return hold(session, instance, args.ttl).await;
        }
        let request = v1::RegisterRequest {
            instance: Some(instance),
            hold: Some(self.holding()),
            expected_mod_revision: None,
            ..Default::default()
        };
        let called = Instant::now();
        let response = session.client.register(request).await?;
        show(session, &response)?;
        note_expiry(session, &response, called.elapsed());
        Ok(())
    }

    fn holding(&self) -> Hold {
        match self.lease {
            Some(lease_id) => Hold::LeaseId(lease_id),
            None if self.permanent => Hold::Permanent(true),
            None => Hold::OwnLease(v1::OwnLease {
                ttl: self.instance.ttl.map(duration_to_proto),
            }),
        }
    }
}

/// Gives the instance a random id if it has none. Repeated registrations need the same id each time.
pub(super) fn ensure_id(instance: &mut v1::Instance) {
    let key = instance.key.get_or_insert_default();
    if key.id.is_empty() {
        key.id = format!("{:016x}", rand::random::<u64>());
    }
}

/// Prints the result of a Register.
pub(super) fn show(session: &mut Session, response: &v1::RegisterResponse) -> Result<(), Failure> {
    if session.output.is_json() {
        return session.output.message("RegisterResponse", response);
    }
    let instance = response.instance.clone().unwrap_or_default();
    let key = instance.key.clone().unwrap_or_default();
    if session.output.is_wide() {
        let table = instance::table([&instance].into_iter(), true, true, SystemTime::now());
        return session.output.table(&table);
    }
    let did = match response.outcome() {
        v1::register_response::Outcome::Created => "created",
        v1::register_response::Outcome::Changed => "changed",
        v1::register_response::Outcome::Unchanged => "unchanged, lease renewed",
        v1::register_response::Outcome::TookOver => "taken over",
        v1::register_response::Outcome::Unspecified => "done",
    };
    let held = if instance.lease_id == 0 {
        "permanent".to_owned()
    } else {
        format!(
            "lease {}, ttl {}",
            instance.lease_id,
            instance::ttl_or_permanent(&instance)
        )
    };
    session.output.line(&format!(
        "registered {} at {} ({did}; {held}; revision {})",
        instance::key_text(&key),
        instance::endpoint(&instance),
        instance.mod_revision
    ))
}

fn note_expiry(session: &mut Session, response: &v1::RegisterResponse, took: Duration) {
    let Some(instance) = &response.instance else { return };
    let Some(ttl) = instance
        .ttl
        .and_then(duration_from_proto)
        .filter(|_| instance.lease_id != 0)
    else {
        return;
    };
    if took >= ttl {
        return session.output.note(&format!(
            "registering took longer than the TTL, so the lease may have ended; check with `roster lease renew {}`",
            instance.lease_id
        ));
    }
    session.output.note(&format!(
        "the instance expires in {} unless its lease is renewed; use `roster lease renew {id}` or \
         `roster lease keep-alive {id}`, or register with --hold",
        durations::exact(ttl),
        id = instance.lease_id,
    ));
}

/// Keeps the instance registered until a signal arrives, then deregisters it.
async fn hold(session: &mut Session, instance: v1::Instance, ttl: Option<Duration>) -> Result<(), Failure> {
    let mut interrupts = Interrupts::listen()?;
    let started = tokio::select! {
        started = Registration::start(session.client.clone(), instance, ttl) => started,
        () = interrupts.next() => return Err(Failure::Unknown("interrupted before the cluster responded; the instance may be registered until its lease expires".into())),
    };
    let (mut registration, response) = started?;
    show(session, &response)?;
    session.output.flush()?;
    session.output.note("renewing the lease; press Ctrl-C to deregister");
    let result = report_until_stopped(session, &mut registration, response, &mut interrupts).await;
    let key = instance::key_text(registration.key());
    let deregistered = tokio::select! {
        deregistered = registration.close() => deregistered,
        () = interrupts.next() => return Err(Failure::Unknown(format!("interrupted while deregistering; {key} may remain until its lease expires"))),
    };
    result?;
    deregistered?;
    session.output.note(&format!("deregistered {key}"));
    Ok(())
}

/// Reports changes of the registration until a signal arrives or the registration ends.
async fn report_until_stopped(
    session: &mut Session,
    registration: &mut Registration,
    response: Arc<v1::RegisterResponse>,
    interrupts: &mut Interrupts,
) -> Result<(), Failure> {
    let mut reporter = RegistrationReporter::holding(response);
    let mut reader_check = tokio::time::interval(READER_CHECK);
    loop {
        tokio::select! {
            () = interrupts.next() => return Ok(()),
            _ = reader_check.tick() => session.output.check_reader()?,
            state = registration.changed() => {
                if let RegistrationState::Ended(error) = &state {
                    return Err(roster_client::Error::clone(error).into());
                }
                reporter.report(&mut session.output, &state);
            }
        }
    }
}

/// Reports changes of a registration, without repeating a message.
#[derive(Debug, Default)]
pub(super) struct RegistrationReporter {
    lost: bool,
    trying: bool,
    /// The response to the last registration that was reported.
    reported: Option<Arc<v1::RegisterResponse>>,
}

impl RegistrationReporter {
    /// Starts with a registration that was already reported.
    fn holding(response: Arc<v1::RegisterResponse>) -> Self {
        Self {
            reported: Some(response),
            ..Self::default()
        }
    }

    pub(super) fn report(&mut self, output: &mut Output, state: &RegistrationState) {
        match state {
            RegistrationState::Held { response, .. } => {
                // Some states may have been missed. If the lease was lost and soon replaced, only the new registration
                // is seen.
                let again = self
                    .reported
                    .as_ref()
                    .is_some_and(|reported| !Arc::ptr_eq(reported, response));
                if again && !self.lost && !self.trying {
                    output.note("the lease may have ended; registering again");
                }
                if again || self.lost || self.trying {
                    let key = response.instance.as_ref().and_then(|instance| instance.key.clone());
                    let key = instance::key_text(&key.unwrap_or_default());
                    output.note(&format!("{key} is registered"));
                }
                *self = Self::holding(Arc::clone(response));
            }
            RegistrationState::Lost => {
                if !std::mem::replace(&mut self.lost, true) {
                    output.note("the lease was not renewed in time and may have ended; registering again");
                }
            }
            RegistrationState::Registering { problem: None } => {
                if !std::mem::replace(&mut self.lost, true) {
                    output.note("the lease has ended; registering again");
                }
            }
            RegistrationState::Registering { problem: Some(error) } => {
                if !std::mem::replace(&mut self.trying, true) {
                    output.recoverable_error("trying again", error);
                }
            }
            RegistrationState::Ended(error) => output.recoverable_error("the instance is no longer registered", error),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::{
        super::{arguments::Format, output::tests::Shared},
        *,
    };
    use roster_client::Clock;

    #[test]
    fn missed_lease_loss_is_still_reported() {
        let (first, second) = (Arc::default(), Arc::default());
        let held = |response: &Arc<v1::RegisterResponse>| RegistrationState::Held {
            response: Arc::clone(response),
            held_until: Clock::default().now(),
        };
        let reported = |seen: &[RegistrationState]| {
            let err = Shared::default();
            let mut output = Output::new(Format::Table, io::sink(), err.clone());
            let mut reporter = RegistrationReporter::holding(Arc::clone(&first));
            for state in seen {
                reporter.report(&mut output, state);
            }
            err.text()
        };
        assert_eq!(reported(&[held(&first)]), "");
        let both = reported(&[held(&second), held(&second)]);
        assert_eq!(both.matches("may have ended; registering again").count(), 1, "{both}");
        assert_eq!(both.matches("is registered").count(), 1, "{both}");
        let seen = reported(&[RegistrationState::Lost, held(&second)]);
        assert_eq!(seen.lines().count(), 2, "{seen}");
    }
}
