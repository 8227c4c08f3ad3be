//! The background task of a [`Registration`](super::Registration).

use std::{
    convert::Infallible,
    future::pending,
    net::IpAddr,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use roster_api::{
    error::{ApiError, Reason, WriteOutcome},
    input::address::is_wildcard,
    time::{duration_from_proto, duration_to_proto},
    v1::{self, instance::Status, register_request::Hold},
};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::{RegistrationState, address, new_incarnation};
use crate::{
    Client, Error, ErrorKind, KeepAliveEvent, Latest,
    client::TimedResponse,
    keep_alive::{LeaseRenewer, StopReason, valid_until},
    random::random_u64,
    renewal_stream::Urgency,
    request_id,
};

/// The maximum backoff between attempts to register.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The longest interval between reads of a successor's record.
const SUCCESSOR_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Returns true if a permission error may be temporary, given that the instance has been registered before. A token
/// file may have been replaced with the wrong token, which an operator can still correct.
fn is_temporary_permission_error(client: &Client, error: &Error) -> bool {
    let has_file = client.options().token.as_ref().is_some_and(crate::Token::has_file);
    has_file && error.reason() == Some(Reason::NotAllowed)
}

/// Returns true if another survivor has returned first.
fn is_lost_race(error: &Error) -> bool {
    error.reason() == Some(Reason::RevisionMismatch)
}

enum RenewalExit {
    /// The lease or the instance no longer exists.
    Gone,
    /// The application has changed the record, or the cluster has been restored from a backup. The lease still exists.
    Outdated(Box<LeaseRenewer>),
}

/// Keeps the lease alive while its record is written again. An overloaded node takes renewals, but delays registrations.
async fn hold_lease(renewer: Option<Box<LeaseRenewer>>, state: watch::Sender<RegistrationState>) -> Infallible {
    let Some(mut renewer) = renewer else {
        return pending().await;
    };
    let extend = |event| {
        state.send_if_modified(|state| {
            if let KeepAliveEvent::Renewed { valid_until: new, .. } = event
                && let RegistrationState::Registered { valid_until, .. } = state
            {
                *valid_until = new;
            }
            false
        });
    };
    loop {
        let reason = renewer.run(&extend).await;
        tokio::time::sleep(valid_until(renewer.sent_at, renewer.ttl).remaining()).await;
        if matches!(*state.borrow(), RegistrationState::Registered { .. }) {
            state.send_replace(RegistrationState::Lost);
        }
        if !matches!(reason, StopReason::Overdue) {
            return pending().await;
        }
        (renewer.sent_at, renewer.renew_after) = (renewer.client.now(), Duration::ZERO);
    }
}

/// The plan to register again once a successor is gone.
pub(super) struct Comeback {
    fenced: Arc<Error>,
    incarnation: i64,
}

impl Comeback {
    /// The incarnation is just above the successor's, so that any process that starts later still wins. It is random,
    /// so that several survivors differ. An expiry leaves a tombstone one below it, which the successor must not take
    /// for its own removal.
    fn after(successor: i64, fenced: &Error) -> Self {
        Self {
            fenced: Arc::new(fenced.clone()),
            incarnation: successor.saturating_add_unsigned(2 + random_u64() % 998),
        }
    }
}

pub(super) struct RegistrationTask {
    pub(super) client: Client,
    pub(super) ttl: Duration,
    pub(super) key: Arc<Latest<v1::InstanceKey>>,
    pub(super) record: watch::Receiver<v1::Instance>,
    pub(super) record_writer: watch::Sender<v1::Instance>,
    pub(super) state: watch::Sender<RegistrationState>,
    /// False if the application has set the incarnation, which then never changes.
    pub(super) chooses_incarnation: bool,
    pub(super) comeback: Option<Comeback>,
    /// True if any Register request sent so far may have been applied.
    pub(super) maybe_registered: bool,
    pub(super) has_succeeded: bool,
    /// The cause, if the application has reported a failure.
    pub(super) failure: Arc<OnceLock<String>>,
    /// A Register request whose outcome is unknown. It is retried with the same `request_id` until a node responds. If
    /// the client moved on to a new request, the old request could arrive late and overwrite the newer record.
    pub(super) pending_request: Option<v1::RegisterRequest>,
}

impl RegistrationTask {
    pub(super) async fn run(mut self, shutdown: CancellationToken) -> Result<v1::DeregisterResponse, Error> {
        if !self.client.registers {
            tracing::info!(service = self.key.get().service, "registration is turned off");
        } else if let Some(Err(error)) = shutdown.run_until_cancelled(self.follow_host()).await {
            self.state.send_replace(RegistrationState::Failed(Arc::new(error)));
            shutdown.cancelled().await;
        }
        self.deregister().await
    }

    /// Keeps the instance registered at the host's address. Returns only after a permanent error.
    async fn follow_host(&mut self) -> Result<Infallible, Error> {
        let (client, record, ttl) = (self.client.clone(), self.record_writer.clone(), self.ttl);
        self.replace_wildcard().await;
        loop {
            tokio::select! {
                biased;
                result = self.keep_registered() => return result,
                (address, id) = address::follow(&client, &record, ttl) => self.move_to(address, id),
            }
        }
    }

    /// Waits until the host's address is known, if the record has one on which a server only listens.
    async fn replace_wildcard(&mut self) {
        let mut backoff = self.client.backoff(BACKOFF_MAX.min(self.ttl / 4));
        while is_wildcard(&self.record.borrow().address) {
            match self.client.local_address().await {
                Ok(address) => self.record_writer.send_modify(|record| {
                    address::replace_with_id(record, address);
                    self.key.set(record.key.clone().unwrap_or_default());
                }),
                Err(error) => {
                    let last_error = Some(Arc::new(error));
                    self.state.send_replace(RegistrationState::Registering { last_error });
                    tokio::time::sleep(backoff.next_delay()).await;
                }
            }
        }
    }

    /// Starts over with another id.
    fn move_to(&mut self, address: IpAddr, id: String) {
        // If this fails, the old record expires.
        tokio::spawn(self.deregister());
        let key = v1::InstanceKey {
            id,
            ..self.key.get().clone()
        };
        self.key.set(key.clone());
        self.record_writer.send_modify(|record| {
            record.key = Some(key);
            address::replace(&self.client, record, address);
            if self.chooses_incarnation {
                record.incarnation = new_incarnation().max(record.incarnation.saturating_add(1));
            }
        });
        (self.maybe_registered, self.pending_request, self.comeback) = (false, None, None);
        self.state
            .send_replace(RegistrationState::Registering { last_error: None });
    }

    /// Alternates between registering and renewing. Returns only after a permanent error.
    async fn keep_registered(&mut self) -> Result<Infallible, Error> {
        let mut renewer = None;
        loop {
            let holding = hold_lease(renewer.take(), self.state.clone());
            let result = tokio::select! {
                biased;
                result = self.register() => result,
                never = holding => match never {},
            };
            let registration = match result {
                Ok(registration) => registration,
                Err(error) => {
                    self.wait_for_successor(error).await?;
                    continue;
                }
            };
            if let Some(comeback) = self.comeback.take() {
                self.record_writer.send_if_modified(|record| {
                    record.incarnation = comeback.incarnation;
                    false
                });
            }
            self.has_succeeded = true;
            match self.renew(registration).await? {
                RenewalExit::Gone => {
                    self.state
                        .send_replace(RegistrationState::Registering { last_error: None });
                }
                RenewalExit::Outdated(previous) => renewer = Some(previous),
            }
        }
    }

    /// Waits until no other process has the id. Returns `error` if it rules out a comeback.
    async fn wait_for_successor(&mut self, error: Error) -> Result<(), Error> {
        let may_return = |successor: &i64| {
            let record = self.record.borrow();
            // An equal incarnation means that an operator has removed this very process. Before the first success, a
            // higher one may be that of a predecessor whose clock was ahead.
            let may_take_id = !self.has_succeeded || address::has_default_id(&record);
            self.chooses_incarnation && *successor > record.incarnation && may_take_id
        };
        let comeback = match error
            .detail()
            .and_then(ApiError::fencing_incarnation)
            .filter(may_return)
        {
            Some(successor) => Comeback::after(successor, &error),
            None => self.comeback.take_if(|_| is_lost_race(&error)).ok_or(error)?,
        };
        let mut unreported = Some(Arc::clone(&comeback.fenced));
        (self.maybe_registered, self.pending_request, self.comeback) = (false, None, Some(comeback));
        loop {
            let key = Some(self.key.get().clone());
            match self.client.get(v1::GetRequest { key, read: None }).await {
                Err(error) if error.reason() == Some(Reason::InstanceNotFound) => {
                    // A drained process would serve nobody, and fence a successor that is only paused.
                    if self.record.borrow().status() != Status::Draining {
                        return Ok(());
                    }
                }
                Err(error) if self.is_final(&error) => return Err(error),
                Ok(_) | Err(_) => {}
            }
            if let Some(error) = unreported.take() {
                tracing::warn!(%error, "another process has this id, waiting until it is gone");
                self.state.send_replace(RegistrationState::Registering {
                    last_error: Some(error),
                });
            }
            tokio::time::sleep(SUCCESSOR_POLL_INTERVAL.min(self.ttl / 3)).await;
        }
    }

    fn is_final(&self, error: &Error) -> bool {
        error.is_permanent() && !(self.has_succeeded && is_temporary_permission_error(&self.client, error))
    }

    /// Returns the incarnation for the next request.
    fn incarnation(&self) -> i64 {
        self.comeback
            .as_ref()
            .map_or_else(|| self.record.borrow().incarnation, |it| it.incarnation)
    }

    /// Registers the current record, retrying until it succeeds or fails permanently.
    async fn register(&mut self) -> Result<TimedResponse<v1::RegisterResponse>, Error> {
        let mut backoff = self.client.backoff(BACKOFF_MAX.min(self.ttl / 4));
        loop {
            // A pending request is retried unchanged. Newer changes to the record are registered afterwards.
            let is_retry = self.pending_request.is_some();
            let request = self.pending_request.take().unwrap_or_else(|| self.new_request());
            let was_registered = std::mem::replace(&mut self.maybe_registered, true);
            let error = match self.client.register_timed(request.clone()).await {
                Ok(mut response) => {
                    response.is_retry |= is_retry;
                    return Ok(response);
                }
                Err(error) => error,
            };
            // Even if this call wasn't applied, an earlier call with the same request may have been.
            if error.outcome() == Some(WriteOutcome::NotApplied) && (!is_retry || error.is_rejection()) {
                self.maybe_registered = was_registered;
            } else {
                self.pending_request = Some(request);
            }
            if self.is_final(&error) || is_lost_race(&error) {
                return Err(error);
            }
            if !matches!(*self.state.borrow(), RegistrationState::Registered { .. }) {
                let last_error = Some(Arc::new(error));
                self.state.send_replace(RegistrationState::Registering { last_error });
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    fn new_request(&mut self) -> v1::RegisterRequest {
        let record = self.record.borrow_and_update().clone();
        v1::RegisterRequest {
            instance: Some(v1::Instance {
                incarnation: self.incarnation(),
                ..record
            }),
            hold: Some(Hold::OwnLease(v1::OwnLease {
                ttl: Some(duration_to_proto(self.ttl)),
            })),
            expected_mod_revision: self.comeback.as_ref().map(|_| 0),
            request_id: request_id(),
        }
    }

    /// Sets the state to `Registered` and keeps renewing the lease. Returns when the instance must be registered again.
    async fn renew(&mut self, registration: TimedResponse<v1::RegisterResponse>) -> Result<RenewalExit, Error> {
        let response = Arc::new(registration.response);
        let Some(instance) = &response.instance else {
            return Err(self.client.nodes.current().error(ErrorKind::Incomplete("the instance")));
        };
        let ttl = instance.ttl.and_then(duration_from_proto).unwrap_or(self.ttl);
        let is_announced = AtomicBool::new(false);
        let publish_registered = |valid_until| {
            let response = Arc::clone(&response);
            self.state.send_if_modified(|state| {
                *state = RegistrationState::Registered { response, valid_until };
                // Wake `changed()` only on the transition to `Registered`, not each time a renewal extends
                // `valid_until`.
                !is_announced.swap(true, Ordering::Relaxed)
            });
        };
        let renew_after = if registration.is_retry {
            // A deduplicated retry returns the result of the original attempt, so the lease may already have expired.
            // Renew immediately to check that the lease still exists.
            Duration::ZERO
        } else {
            publish_registered(valid_until(registration.sent_at, ttl));
            ttl / 3
        };
        let cluster_id = response.header.as_ref().map(|header| header.cluster_id.clone());
        let restored = Notify::new();
        let mut renewer = LeaseRenewer {
            client: self.client.clone(),
            lease_id: instance.lease_id,
            cluster_id: cluster_id.clone(),
            ttl,
            sent_at: registration.sent_at,
            renew_after,
            min_instances: 1,
            needs_own_stream: false,
            urgency: Urgency::Background,
        };
        let on_event = |event| match event {
            KeepAliveEvent::Renewed { response, valid_until } => {
                publish_registered(valid_until);
                if response
                    .header
                    .is_some_and(|header| Some(header.cluster_id) != cluster_id)
                {
                    restored.notify_one();
                }
            }
            event => tracing::debug!(?event, "renewal failed, trying another node"),
        };
        // A lease whose renewal is overdue often still exists, because leases don't expire while the cluster has no
        // quorum. A lease also outlives a brief loss of the grant. Registering again would undo an operator's changes,
        // such as a new weight, so keep renewing until a node reports whether the lease exists.
        let renew_until_gone = async {
            let mut backoff = self.client.backoff(BACKOFF_MAX.min(ttl / 4));
            loop {
                match renewer.run(&on_event).await {
                    StopReason::Overdue => {
                        self.state.send_if_modified(|state| {
                            !matches!(
                                std::mem::replace(state, RegistrationState::Lost),
                                RegistrationState::Lost
                            )
                        });
                    }
                    StopReason::Rejected(error) if is_temporary_permission_error(&self.client, &error) => {
                        let last_error = Some(Arc::new(error));
                        self.state.send_replace(RegistrationState::Registering { last_error });
                        tokio::time::sleep(backoff.next_delay()).await;
                    }
                    StopReason::Gone => return Ok(RenewalExit::Gone),
                    StopReason::Rejected(error) => return Err(error),
                }
                is_announced.store(false, Ordering::Relaxed);
                (renewer.sent_at, renewer.renew_after) = (self.client.now(), Duration::ZERO);
            }
        };
        tokio::select! {
            Ok(()) = self.record.changed() => {}
            () = restored.notified() => {}
            result = renew_until_gone => return result,
        }
        Ok(RenewalExit::Outdated(Box::new(renewer)))
    }

    fn deregister(&self) -> impl Future<Output = Result<v1::DeregisterResponse, Error>> + use<> {
        let (client, maybe_registered) = (self.client.clone(), self.maybe_registered);
        let request = v1::DeregisterRequest {
            key: Some(self.key.get().clone()),
            incarnation: self.incarnation(),
            failure: self.failure.get().cloned().unwrap_or_default(),
            ..Default::default()
        };
        async move {
            if !maybe_registered {
                return Ok(v1::DeregisterResponse::default());
            }
            match client.deregister(request).await {
                // A later incarnation has replaced the record, so there is nothing to deregister.
                Err(error) if error.reason() == Some(Reason::Fenced) => Ok(v1::DeregisterResponse::default()),
                result => result,
            }
        }
    }
}
