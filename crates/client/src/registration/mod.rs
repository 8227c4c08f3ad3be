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
//! If two processes register the same instance, the one with the higher incarnation wins. The other fails with `FENCED`,
//! unless the id is `ADDRESS:PORT`, or it has never been registered. It then waits in `Registering` until the winner's
//! record is gone (docs/design/clients.md).

mod address;
mod failure;
mod task;

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use roster_api::{error::WriteOutcome, limits::TTL_DEFAULT_MS, v1};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};

pub(crate) use self::address::default_id;
use self::{failure::PanicGuard, task::RegistrationTask};
use crate::{Client, ClockInstant, Error, ErrorKind, Latest};

/// The default TTL for a registration.
pub const DEFAULT_TTL: Duration = Duration::from_millis(TTL_DEFAULT_MS as u64);

/// The state of a registration.
#[derive(Clone, Debug)]
pub enum RegistrationState {
    /// The instance isn't registered, or its token may no longer renew it. The client keeps trying.
    Registering {
        /// The error of the last attempt, if there was one. `FENCED` while another process has the id.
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
/// the instance immediately. If a panic drops it, the instance is deregistered as failed, which blocks the panicking
/// thread for up to 2 s.
#[derive(Debug)]
pub struct Registration {
    pub(crate) client: Client,
    key: Arc<Latest<v1::InstanceKey>>,
    pub(crate) record: watch::Sender<v1::Instance>,
    state_rx: watch::Receiver<RegistrationState>,
    shutdown: CancellationToken,
    failure: Arc<OnceLock<String>>,
    task: AbortOnDropHandle<Result<v1::DeregisterResponse, Error>>,
    // After `task`, so that the task can't register the instance again.
    _panic_guard: PanicGuard,
}

impl Registration {
    /// Starts registering the instance with a dedicated lease, and returns immediately. While the cluster is
    /// unavailable, the client keeps trying.
    ///
    /// The instance must have an id. An incarnation of 0 is replaced by the current time, and the address `0.0.0.0` or
    /// `::` by [`Client::local_address`]. The default TTL is 15 s.
    #[must_use]
    pub fn spawn(client: Client, mut instance: v1::Instance, ttl: Option<Duration>) -> Self {
        let chooses_incarnation = instance.incarnation == 0;
        if chooses_incarnation {
            instance.incarnation = new_incarnation();
        }
        let key = Arc::new(Latest::new(instance.key.clone().unwrap_or_default()));
        let (record, record_rx) = watch::channel(instance);
        let (state, state_rx) = watch::channel(RegistrationState::Registering { last_error: None });
        let shutdown = CancellationToken::new();
        let failure = Arc::default();
        let task = RegistrationTask {
            failure: Arc::clone(&failure),
            client: client.clone(),
            ttl: ttl.unwrap_or(DEFAULT_TTL),
            key: Arc::clone(&key),
            record: record_rx,
            record_writer: record.clone(),
            chooses_incarnation,
            comeback: None,
            state,
            maybe_registered: false,
            has_succeeded: false,
            pending_request: None,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(task.run(shutdown.clone())));
        Self {
            _panic_guard: PanicGuard {
                client: client.clone(),
                record: record.subscribe(),
                shutdown: shutdown.clone(),
            },
            failure,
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
        if !client.registers {
            let instance = Some(registration.record.borrow().clone());
            return Ok((
                registration,
                Arc::new(v1::RegisterResponse {
                    instance,
                    ..Default::default()
                }),
            ));
        }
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

    /// Returns the key of the instance. An id of the form `ADDRESS:PORT` changes if a detected address does.
    #[must_use]
    pub fn key(&self) -> &v1::InstanceKey {
        self.key.get()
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

    /// Returns the incarnation that this registration sends in its requests. It rises if the id changes, or if the
    /// instance returns after another process has had its id.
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

    /// Like [`Registration::close`], for a program that ends because of an error. The history shows a failure with this
    /// cause, and the service is lost if this was its last instance. A cause is cut after 253 bytes.
    pub async fn fail(self, cause: &str) -> Result<v1::DeregisterResponse, Error> {
        self.failure.get_or_init(|| failure::valid_cause(cause));
        self.close().await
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
