//! Keeps one instance registered: registers it, renews its lease, registers it again after a loss, and deregisters it
//! on request.
//!
//! ```text
//!             register                 renewals
//!  Registering ──────► Held ◄─────────────────────► (time passes)
//!       ▲  ▲            │ │ lease gone, or fewer instances
//!       │  └────────────┘ │ no renewal acknowledged in time
//!       └───── Lost ◄─────┘           rejected permanently, in any state ──► Ended
//! ```
//!
//! A `Registration` sends the same incarnation in every Register. So if two processes claim the same instance, the
//! later one wins, and the earlier one fails with `FENCED`.

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use roster_api::{
    error::{Reason, WriteOutcome},
    time::{duration_from_proto, duration_to_proto},
    v1::{self, register_request::Hold},
};
use tokio::sync::watch;
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::Code;

use crate::{
    call::{TimedResponse, request_id},
    clock::Moment,
    error::Error,
    handle::Client,
    keep_alive::{LeaseRenewer, RenewalEnd, RenewalEvent, held_until},
};

/// The longest pause between two attempts to register.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The TTL of a registration that specifies none.
const TTL_DEFAULT: Duration = Duration::from_secs(15);

/// The state of a registration.
#[derive(Clone, Debug)]
pub enum RegistrationState {
    /// The instance isn't registered yet or any more, and the client keeps trying.
    Registering {
        /// The error of the last attempt, if there was one.
        problem: Option<Arc<Error>>,
    },
    /// The instance is registered, and its lease is valid.
    Held {
        /// The response to the Register that led to this state.
        response: Arc<v1::RegisterResponse>,
        /// The time until which the lease is guaranteed not to expire, even without further renewals.
        held_until: Moment,
    },
    /// No renewal was acknowledged in time, so the lease can expire at any moment. The client re-registers the instance
    /// as soon as possible.
    Lost,
    /// A node rejected the instance, and a retry can't succeed, for example because a later incarnation is registered.
    /// This state is terminal.
    Ended(Arc<Error>),
}

/// Keeps an instance registered in the background.
///
/// Dropping it stops the renewals, so that the lease expires. [`Registration::close`] deregisters the instance
/// immediately.
#[derive(Debug)]
pub struct Registration {
    key: v1::InstanceKey,
    desired: watch::Sender<v1::Instance>,
    states: watch::Receiver<RegistrationState>,
    closing: CancellationToken,
    task: AbortOnDropHandle<Result<v1::DeregisterResponse, Error>>,
}

impl Registration {
    /// Starts to register the instance with a lease of its own, and returns immediately. While the cluster is
    /// unavailable, the client keeps trying.
    ///
    /// The instance must have an id. An incarnation of 0 is replaced by the current time. The default TTL is 15 s.
    #[must_use]
    pub fn begin(client: Client, mut instance: v1::Instance, ttl: Option<Duration>) -> Self {
        if instance.incarnation == 0 {
            instance.incarnation = new_incarnation();
        }
        let key = instance.key.clone().unwrap_or_default();
        let (desired, wanted) = watch::channel(instance);
        let (state, states) = watch::channel(RegistrationState::Registering { problem: None });
        let closing = CancellationToken::new();
        let life = RegistrationTask {
            client,
            ttl: ttl.unwrap_or(TTL_DEFAULT),
            desired: wanted,
            state,
            closing: closing.clone(),
            maybe_registered: false,
            unanswered: None,
        };
        let task = AbortOnDropHandle::new(tokio::spawn(life.run()));
        Self {
            key,
            desired,
            states,
            closing,
            task,
        }
    }

    /// Like [`Registration::begin`], but returns once the instance is registered, or an error if the first call fails.
    ///
    /// # Errors
    /// See [`Client::register`].
    pub async fn start(
        client: Client,
        instance: v1::Instance,
        ttl: Option<Duration>,
    ) -> Result<(Self, Arc<v1::RegisterResponse>), Error> {
        let mut registration = Self::begin(client, instance, ttl);
        loop {
            let state = registration.state();
            match state {
                RegistrationState::Held { response, .. } => return Ok((registration, response)),
                RegistrationState::Ended(error) | RegistrationState::Registering { problem: Some(error) } => {
                    let error = Error::clone(&error);
                    // The write may have been applied nevertheless. If so, `close` deregisters the instance.
                    if let Err(left) = registration.close().await {
                        tracing::debug!(error = %left, "could not deregister after a failed register");
                    }
                    return Err(error);
                }
                RegistrationState::Registering { problem: None } | RegistrationState::Lost => {}
            }
            registration.changed().await;
        }
    }

    /// Returns the key of the instance.
    #[must_use]
    pub fn key(&self) -> &v1::InstanceKey {
        &self.key
    }

    /// Returns the current state.
    #[must_use]
    pub fn state(&self) -> RegistrationState {
        let state = self.states.borrow().clone();
        match state {
            // After the process was paused, the background task may not have noticed yet that the lease is lost.
            RegistrationState::Held { held_until, .. } if held_until.has_passed() => RegistrationState::Lost,
            state => state,
        }
    }

    /// Returns whether the instance is certainly registered at this moment.
    #[must_use]
    pub fn is_held(&self) -> bool {
        matches!(self.state(), RegistrationState::Held { .. })
    }

    /// Waits for the state to change, and returns the new state. Never returns after the terminal state.
    pub async fn changed(&mut self) -> RegistrationState {
        if self.states.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
        self.states.borrow_and_update();
        self.state()
    }

    /// Changes the registered record, for example its status, weight or tags. The key and the incarnation can't change.
    /// If the cluster rejects the change, the state becomes `Ended`.
    pub fn update(&self, change: impl FnOnce(&mut v1::Instance)) {
        self.desired.send_if_modified(|instance| {
            let before = instance.clone();
            change(instance);
            instance.key.clone_from(&before.key);
            instance.incarnation = before.incarnation;
            *instance != before
        });
    }

    /// Deregisters the instance and stops the background task. Sends no request if the instance was certainly never
    /// registered.
    ///
    /// # Errors
    /// Returns an error if no node deregistered the instance in time. Its lease then expires.
    pub async fn close(self) -> Result<v1::DeregisterResponse, Error> {
        self.closing.cancel();
        match self.task.await {
            Ok(result) => result,
            // The runtime is shutting down and has cancelled the task.
            Err(_) => Ok(v1::DeregisterResponse::default()),
        }
    }
}

/// Returns the Unix time in nanoseconds, so that a process that starts later gets a greater incarnation.
fn new_incarnation() -> i64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since.as_nanos()).unwrap_or(i64::MAX)
}

struct RegistrationTask {
    client: Client,
    ttl: Duration,
    desired: watch::Receiver<v1::Instance>,
    state: watch::Sender<RegistrationState>,
    closing: CancellationToken,
    /// True if any Register so far may have taken effect.
    maybe_registered: bool,
    /// A Register whose outcome is unknown. It is repeated, with its `request_id`, until a node responds. Otherwise a
    /// late attempt could undo a later Register.
    unanswered: Option<v1::RegisterRequest>,
}

/// The result of a successful Register.
struct Registered {
    response: Arc<v1::RegisterResponse>,
    lease_id: i64,
    ttl: Duration,
    sent_at: Moment,
    /// True if the response may describe an earlier attempt. The lease may have expired since, so it must be renewed
    /// first.
    is_repeated: bool,
}

/// The reason why [`RegistrationTask::hold`] returned.
enum HoldEnd {
    RecordChanged,
    LeaseEnded,
    Lost,
    Refused(Error),
    Closing,
}

impl RegistrationTask {
    async fn run(mut self) -> Result<v1::DeregisterResponse, Error> {
        let closing = self.closing.clone();
        let mut held: Option<Moment> = None;
        loop {
            let registered = tokio::select! {
                () = closing.cancelled() => break,
                registered = self.register(held.take()) => registered,
            };
            let registered = match registered {
                Ok(registered) => registered,
                Err(error) => {
                    self.end(error);
                    closing.cancelled().await;
                    break;
                }
            };
            match self.hold(&registered, &closing).await {
                HoldEnd::RecordChanged => held = self.held_until(),
                HoldEnd::LeaseEnded => self.publish(RegistrationState::Registering { problem: None }),
                HoldEnd::Lost => self.publish(RegistrationState::Lost),
                HoldEnd::Refused(error) => {
                    self.end(error);
                    closing.cancelled().await;
                    break;
                }
                HoldEnd::Closing => break,
            }
        }
        self.deregister().await
    }

    /// Registers the current record, retrying until success or a permanent error. Publishes `Lost` if `held`, the
    /// deadline of the previous lease, passes during a call.
    async fn register(&mut self, held: Option<Moment>) -> Result<Registered, Error> {
        let longest_pause = PAUSE_MAX.min(self.ttl / 4);
        let mut pauses = self.client.pauses(longest_pause);
        let mut held = held;
        loop {
            // Changes that the application makes meanwhile are registered afterwards.
            let is_repeated = self.unanswered.is_some();
            let request = self.unanswered.take().unwrap_or_else(|| self.new_request());
            let was_registered = std::mem::replace(&mut self.maybe_registered, true);
            let client = self.client.clone();
            let answer = with_deadline(held, client.register_timed(request.clone()), || {
                self.publish(RegistrationState::Lost);
            })
            .await;
            let error = match answer {
                Ok(mut timed) => {
                    timed.is_repeated |= is_repeated;
                    return self.registered(timed);
                }
                Err(error) => error,
            };
            // If the attempts of this round weren't applied, those of earlier rounds may still have been.
            if error.outcome() == Some(WriteOutcome::NotApplied) && (!is_repeated || error.is_rejection()) {
                self.maybe_registered = was_registered;
            } else {
                self.unanswered = Some(request);
            }
            if is_final(&error) {
                return Err(error);
            }
            if held.is_none_or(Moment::has_passed) {
                held = None;
                self.publish(RegistrationState::Registering {
                    problem: Some(Arc::new(error)),
                });
            }
            tokio::time::sleep(pauses.next().unwrap_or(longest_pause)).await;
        }
    }

    fn new_request(&mut self) -> v1::RegisterRequest {
        v1::RegisterRequest {
            instance: Some(self.desired.borrow_and_update().clone()),
            hold: Some(Hold::OwnLease(v1::OwnLease {
                ttl: Some(duration_to_proto(self.ttl)),
            })),
            expected_mod_revision: None,
            request_id: request_id(),
        }
    }

    fn registered(&self, timed: TimedResponse<v1::RegisterResponse>) -> Result<Registered, Error> {
        let TimedResponse {
            response,
            sent_at,
            is_repeated,
        } = timed;
        let endpoint = || self.client.endpoint(self.client.nodes().current()).to_string();
        let Some(instance) = &response.instance else {
            return Err(Error::Incomplete {
                endpoint: endpoint(),
                missing: "the instance",
            });
        };
        let ttl = instance.ttl.and_then(duration_from_proto).unwrap_or(self.ttl);
        let lease_id = instance.lease_id;
        let response = Arc::new(response);
        if !is_repeated {
            self.publish(RegistrationState::Held {
                response: Arc::clone(&response),
                held_until: held_until(sent_at, ttl),
            });
        }
        Ok(Registered {
            response,
            lease_id,
            ttl,
            sent_at,
            is_repeated,
        })
    }

    /// Renews the lease until it is lost, the record changes, or the registration is closed.
    async fn hold(&mut self, registered: &Registered, closing: &CancellationToken) -> HoldEnd {
        let client = self.client.clone();
        let mut renewals =
            LeaseRenewer::new(client, registered.lease_id, registered.ttl, registered.sent_at).expecting(1);
        if registered.is_repeated {
            renewals = renewals.at_once();
        }
        let state = self.state.clone();
        let renewing = renewals.run(|observation| match observation {
            RenewalEvent::Renewed(_, held_until) => {
                let response = Arc::clone(&registered.response);
                // Later renewals update the result of `state()`, but don't wake up callers of `changed()`.
                state.send_if_modified(|state| {
                    let is_known = match state {
                        RegistrationState::Held { response: known, .. } => Arc::ptr_eq(known, &response),
                        _ => false,
                    };
                    *state = RegistrationState::Held { response, held_until };
                    !is_known
                });
            }
            RenewalEvent::NodeFailed(error) => tracing::debug!(%error, "renewal failed, trying another node"),
        });
        let end = tokio::select! {
            () = closing.cancelled() => return HoldEnd::Closing,
            changed = self.desired.changed() => match changed {
                Ok(()) => return HoldEnd::RecordChanged,
                // The handle was dropped, so this task is about to be aborted.
                Err(_) => return HoldEnd::Closing,
            },
            end = renewing => end,
        };
        match end {
            RenewalEnd::Gone | RenewalEnd::InstancesMissing => HoldEnd::LeaseEnded,
            RenewalEnd::Overdue => HoldEnd::Lost,
            RenewalEnd::Refused(error) => HoldEnd::Refused(error),
        }
    }

    async fn deregister(&self) -> Result<v1::DeregisterResponse, Error> {
        if !self.maybe_registered {
            return Ok(v1::DeregisterResponse::default());
        }
        let (key, incarnation) = {
            let instance = self.desired.borrow();
            (instance.key.clone(), instance.incarnation)
        };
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

    fn held_until(&self) -> Option<Moment> {
        match *self.state.borrow() {
            RegistrationState::Held { held_until, .. } => Some(held_until),
            _ => None,
        }
    }

    fn end(&self, error: Error) {
        self.publish(RegistrationState::Ended(Arc::new(error)));
    }

    fn publish(&self, state: RegistrationState) {
        self.state.send_replace(state);
    }
}

/// Awaits `call`. If `deadline` passes first, runs `passed` and keeps waiting.
async fn with_deadline<T>(deadline: Option<Moment>, call: impl Future<Output = T>, passed: impl FnOnce()) -> T {
    let Some(deadline) = deadline else {
        return call.await;
    };
    tokio::pin!(call);
    tokio::select! {
        answer = &mut call => answer,
        () = tokio::time::sleep(deadline.remaining()) => {
            passed();
            call.await
        }
    }
}

/// Returns whether the error is permanent.
fn is_final(error: &Error) -> bool {
    // The format becomes active once all nodes are upgraded.
    if error.reason() == Some(Reason::FormatNotActive) {
        return false;
    }
    matches!(
        error.code(),
        Code::InvalidArgument
            | Code::FailedPrecondition
            | Code::Unauthenticated
            | Code::PermissionDenied
            | Code::Unimplemented
    ) || matches!(error, Error::Incomplete { .. })
}

#[cfg(test)]
mod tests {
    use super::*;
    use roster_api::error::ApiError;

    #[test]
    fn inactive_format_is_not_final() {
        let refused = |reason| Error::Api {
            endpoint: "n1:7400".into(),
            detail: Box::new(ApiError::new(reason, "test error")),
        };
        assert!(!is_final(&refused(Reason::FormatNotActive)));
        assert!(is_final(&refused(Reason::Fenced)));
    }
}
