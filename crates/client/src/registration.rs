//! Keeps one instance registered: registers it, renews its lease, re-registers it if the lease is lost, and
//! deregisters it on request.
//!
//! ```text
//! Registering ──► Registered    a Register call succeeded
//! Registered  ──► Registering   the lease or the instance no longer exists
//! Registered  ──► Lost          no renewal was acknowledged in time
//! Lost        ──► Registered    a later renewal succeeded
//! Lost        ──► Registering   the lease or the instance no longer exists
//! any state   ──► Failed        the cluster rejected a request permanently
//! ```
//!
//! A cluster that was restored from a backup still has the lease, but may have an older record. The record is therefore
//! also registered again when a renewal returns another cluster id.
//!
//! A `Registration` uses the same incarnation number in all its requests. If two processes register the same instance,
//! the one with the higher incarnation wins, and the other fails with `FENCED`.

use std::{
    convert::Infallible,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use roster_api::{
    error::{Reason, WriteOutcome},
    limits::TTL_DEFAULT_MS,
    time::{duration_from_proto, duration_to_proto},
    v1::{self, register_request::Hold},
};
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

use crate::{
    Client, ClockInstant, Error, ErrorKind, KeepAliveEvent,
    client::TimedResponse,
    keep_alive::{LeaseRenewer, StopReason, valid_until},
    request_id,
};

/// The maximum backoff between attempts to register.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The default TTL for a registration.
pub const DEFAULT_TTL: Duration = Duration::from_millis(TTL_DEFAULT_MS as u64);

/// The state of a registration.
#[derive(Clone, Debug)]
pub enum RegistrationState {
    /// The instance isn't registered, or its token may no longer renew it. The client keeps trying.
    Registering {
        /// The error of the last attempt, if there was one.
        last_error: Option<Arc<Error>>,
    },
    /// The instance is registered, and its lease is valid.
    Registered {
        /// The response to the latest Register call.
        response: Arc<v1::RegisterResponse>,
        /// The lease is guaranteed to be valid until this time, even without further renewals.
        valid_until: ClockInstant,
    },
    /// No renewal was acknowledged in time, so the lease can expire at any moment. The client keeps renewing,
    /// and registers the instance again if the lease turns out to be gone.
    Lost,
    /// A node rejected the instance, and a retry can't succeed, for example because a later incarnation is registered.
    /// This state is terminal.
    Failed(Arc<Error>),
}

/// Keeps an instance registered in the background.
///
/// Dropping a `Registration` stops the renewals and lets the lease expire. Call [`Registration::close`] to deregister
/// the instance immediately.
#[derive(Debug)]
pub struct Registration {
    pub(crate) client: Client,
    key: v1::InstanceKey,
    pub(crate) record: watch::Sender<v1::Instance>,
    state_rx: watch::Receiver<RegistrationState>,
    shutdown: CancellationToken,
    task: AbortOnDropHandle<Result<v1::DeregisterResponse, Error>>,
}

impl Registration {
    /// Starts registering the instance with a dedicated lease, and returns immediately. While the cluster is
    /// unavailable, the client keeps trying.
    ///
    /// The instance must have an id. An incarnation of 0 is replaced by the current time. The default TTL is 15 s.
    #[must_use]
    pub fn spawn(client: Client, mut instance: v1::Instance, ttl: Option<Duration>) -> Self {
        if instance.incarnation == 0 {
            instance.incarnation = new_incarnation();
        }
        let key = instance.key.clone().unwrap_or_default();
        let (record, record_rx) = watch::channel(instance);
        let (state, state_rx) = watch::channel(RegistrationState::Registering { last_error: None });
        let shutdown = CancellationToken::new();
        let task = RegistrationTask {
            client: client.clone(),
            ttl: ttl.unwrap_or(DEFAULT_TTL),
            record: record_rx,
            state,
            maybe_registered: false,
            has_succeeded: false,
            pending_request: None,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(task.run(shutdown.clone())));
        Self {
            client,
            key,
            record,
            state_rx,
            shutdown,
            task,
        }
    }

    /// Like [`Registration::spawn`], but waits until the instance is registered. If the first Register call fails,
    /// returns its error instead of retrying in the background.
    pub async fn start(
        client: Client,
        instance: v1::Instance,
        ttl: Option<Duration>,
    ) -> Result<(Self, Arc<v1::RegisterResponse>), Error> {
        let mut registration = Self::spawn(client.clone(), instance, ttl);
        let error = loop {
            match registration.state() {
                RegistrationState::Registered { response, .. } => return Ok((registration, response)),
                RegistrationState::Failed(error)
                | RegistrationState::Registering {
                    last_error: Some(error),
                } => break Error::clone(&error),
                RegistrationState::Registering { last_error: None } => drop(registration.changed().await),
                // Register succeeded, but no node has confirmed that the lease still exists.
                RegistrationState::Lost => {
                    let timeout = client.options().timeout;
                    if tokio::time::timeout(timeout, registration.changed()).await.is_err() {
                        let error = client.nodes.current().error(ErrorKind::Timeout(timeout));
                        break error.with_outcome(WriteOutcome::Unknown);
                    }
                }
            }
        };
        // The request may have been applied despite the error, so try to deregister the instance.
        if let Err(error) = registration.close().await {
            tracing::debug!(error = %error, "cannot clean up after a failed registration");
        }
        Err(error)
    }

    /// Returns the key of the instance.
    #[must_use]
    pub fn key(&self) -> &v1::InstanceKey {
        &self.key
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> RegistrationState {
        let state = self.state_rx.borrow().clone();
        match state {
            // If the process was paused, the background task may not have noticed yet that the lease is lost.
            RegistrationState::Registered { valid_until, .. } if valid_until.has_passed() => RegistrationState::Lost,
            state => state,
        }
    }

    /// Returns true if the instance is known to be registered right now.
    #[must_use]
    pub fn is_registered(&self) -> bool {
        matches!(self.state(), RegistrationState::Registered { .. })
    }

    /// Waits for the state to change, and returns the new state. Once the terminal state has been returned, further
    /// calls never complete.
    pub async fn changed(&mut self) -> RegistrationState {
        if self.state_rx.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        self.state_rx.borrow_and_update();
        self.state()
    }

    /// Changes the registered record, for example its status, weight or tags. The key and the incarnation can't change.
    /// If the cluster rejects the change, the state becomes `Failed`.
    pub fn update(&self, change: impl FnOnce(&mut v1::Instance)) {
        self.record.send_if_modified(|instance| apply_change(instance, change));
    }

    /// Like [`Registration::update`], but only changes the local copy of the record. The change is sent the next time
    /// the instance has to be registered. To change individual fields without overwriting the others, call
    /// [`Client::update`], and then call this method to keep the local copy in sync.
    pub fn update_locally(&self, change: impl FnOnce(&mut v1::Instance)) {
        self.record.send_if_modified(|instance| {
            apply_change(instance, change);
            false
        });
    }

    /// Returns the incarnation that this registration sends in its requests.
    #[must_use]
    pub fn incarnation(&self) -> i64 {
        self.record.borrow().incarnation
    }

    /// Deregisters the instance and stops the background task. Sends no request if the instance is known never to have
    /// been registered. If deregistration fails, the instance remains until its lease expires.
    pub async fn close(self) -> Result<v1::DeregisterResponse, Error> {
        self.shutdown.cancel();
        // The task is only cancelled when the runtime shuts down.
        self.task.await.unwrap_or_else(|_| Ok(Default::default()))
    }
}

/// Applies `change` to a record, preserving the record's key and incarnation. Returns true if the record changed.
fn apply_change(instance: &mut v1::Instance, change: impl FnOnce(&mut v1::Instance)) -> bool {
    let previous = instance.clone();
    change(instance);
    instance.key.clone_from(&previous.key);
    instance.incarnation = previous.incarnation;
    *instance != previous
}

/// Returns a new incarnation number: the current Unix time in nanoseconds. A process that starts later therefore has a
/// higher incarnation.
#[must_use]
pub fn new_incarnation() -> i64 {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_nanos()).unwrap_or(i64::MAX)
}

/// Returns true if a permission error may be temporary, given that the instance has been registered before. A token
/// file may have been replaced with the wrong token, which an operator can still correct.
fn is_temporary_permission_error(client: &Client, error: &Error) -> bool {
    let has_file = client.options().token.as_ref().is_some_and(crate::Token::has_file);
    has_file && error.reason() == Some(Reason::NotAllowed)
}

enum RenewalExit {
    /// The lease or the instance no longer exists.
    Gone,
    /// The application has changed the record.
    RecordChanged,
    /// The lease was renewed by a cluster that has been restored from a backup.
    ClusterRestored,
}

struct RegistrationTask {
    client: Client,
    ttl: Duration,
    record: watch::Receiver<v1::Instance>,
    state: watch::Sender<RegistrationState>,
    /// True if any Register request sent so far may have been applied.
    maybe_registered: bool,
    has_succeeded: bool,
    /// A Register request whose outcome is unknown. It is retried with the same `request_id` until a node responds. If
    /// the client moved on to a new request, the old request could arrive late and overwrite the newer record.
    pending_request: Option<v1::RegisterRequest>,
}

impl RegistrationTask {
    async fn run(mut self, shutdown: CancellationToken) -> Result<v1::DeregisterResponse, Error> {
        if let Some(Err(error)) = shutdown.run_until_cancelled(self.keep_registered()).await {
            self.state.send_replace(RegistrationState::Failed(Arc::new(error)));
            shutdown.cancelled().await;
        }
        self.deregister().await
    }

    /// Alternates between registering and renewing. Returns only after a permanent error.
    async fn keep_registered(&mut self) -> Result<Infallible, Error> {
        let mut lease_deadline = None;
        loop {
            let registration = self.register(lease_deadline.take()).await?;
            self.has_succeeded = true;
            match self.renew(registration).await? {
                RenewalExit::Gone => {
                    self.state
                        .send_replace(RegistrationState::Registering { last_error: None });
                }
                RenewalExit::RecordChanged | RenewalExit::ClusterRestored => {
                    if let RegistrationState::Registered { valid_until, .. } = *self.state.borrow() {
                        lease_deadline = Some(valid_until);
                    }
                }
            }
        }
    }

    /// Registers the current record, retrying until it succeeds or fails permanently. Sets the state to `Lost` if
    /// `lease_deadline` passes during a call.
    async fn register(
        &mut self,
        mut lease_deadline: Option<ClockInstant>,
    ) -> Result<TimedResponse<v1::RegisterResponse>, Error> {
        let mut backoff = self.client.backoff(BACKOFF_MAX.min(self.ttl / 4));
        loop {
            // A pending request is retried unchanged. Newer changes to the record are registered afterwards.
            let is_retry = self.pending_request.is_some();
            let request = self.pending_request.take().unwrap_or_else(|| self.new_request());
            let was_registered = std::mem::replace(&mut self.maybe_registered, true);
            let mut call = pin!(self.client.register_timed(request.clone()));
            let time_left = lease_deadline.map(ClockInstant::remaining);
            let result = tokio::select! {
                result = &mut call => result,
                () = tokio::time::sleep(time_left.unwrap_or_default()), if time_left.is_some() => {
                    self.state.send_replace(RegistrationState::Lost);
                    call.await
                }
            };
            let error = match result {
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
            if error.is_permanent() && !(self.has_succeeded && is_temporary_permission_error(&self.client, &error)) {
                return Err(error);
            }
            if lease_deadline.is_none_or(ClockInstant::has_passed) {
                lease_deadline = None;
                let last_error = Some(Arc::new(error));
                self.state.send_replace(RegistrationState::Registering { last_error });
            }
            tokio::time::sleep(backoff.next_delay()).await;
        }
    }

    fn new_request(&mut self) -> v1::RegisterRequest {
        v1::RegisterRequest {
            instance: Some(self.record.borrow_and_update().clone()),
            hold: Some(Hold::OwnLease(v1::OwnLease {
                ttl: Some(duration_to_proto(self.ttl)),
            })),
            expected_mod_revision: None,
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
            Ok(()) = self.record.changed() => Ok(RenewalExit::RecordChanged),
            () = restored.notified() => Ok(RenewalExit::ClusterRestored),
            result = renew_until_gone => result,
        }
    }

    async fn deregister(&self) -> Result<v1::DeregisterResponse, Error> {
        if !self.maybe_registered {
            return Ok(v1::DeregisterResponse::default());
        }
        let v1::Instance { key, incarnation, .. } = self.record.borrow().clone();
        let request = v1::DeregisterRequest {
            key,
            incarnation,
            ..Default::default()
        };
        match self.client.deregister(request).await {
            // A later incarnation has replaced the record, so there is nothing to deregister.
            Err(error) if error.reason() == Some(Reason::Fenced) => Ok(v1::DeregisterResponse::default()),
            result => result,
        }
    }
}
