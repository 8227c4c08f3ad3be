//! Sends a call to one node after another until one responds or the deadline passes.

use std::{future::Future, time::Duration};

use roster_api::v1;
use tokio::time::Instant;
use tonic::{Request, Response, Status, transport::Channel};

use crate::{
    clock::Moment,
    error::Error,
    handle::Client,
    retry::{Attempts, CallKind, Next, WRITE_RETRY_MAX},
};

/// The time that the client waits beyond an attempt's deadline. tonic enforces the deadline at both ends of the
/// connection, so this limit is only a safeguard.
const GRACE: Duration = Duration::from_millis(50);

/// A response, with the time just before the successful attempt was sent. A lease's TTL counts from that time, because
/// a retry also renews the lease.
#[derive(Clone, Debug)]
pub(crate) struct TimedResponse<R> {
    pub(crate) response: R,
    pub(crate) sent_at: Moment,
    /// True if an earlier attempt may have been applied. The response then describes the outcome of that attempt, which
    /// may be outdated.
    pub(crate) is_repeated: bool,
}

/// Returns a new `request_id`, for calls that are made without this client.
#[must_use]
pub fn request_id() -> String {
    format!("{:032x}", rand::random::<u128>())
}

/// A write, which carries the same `request_id` in all attempts.
pub(crate) trait Write: Clone {
    fn request_id(&mut self) -> &mut String;
}

macro_rules! writes {
    ($($request:ident),*) => {
        $(impl Write for v1::$request {
            fn request_id(&mut self) -> &mut String {
                &mut self.request_id
            }
        })*
    };
}

writes!(
    RegisterRequest,
    BatchRegisterRequest,
    UpdateRequest,
    DeregisterRequest,
    GrantLeaseRequest,
    RevokeLeaseRequest,
    ChangeSettingsRequest
);

impl Client {
    /// Makes a call that changes the registry.
    pub(crate) async fn write<Q, R, F>(
        &self,
        mut request: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<TimedResponse<R>, Error>
    where
        Q: Write,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let id = request.request_id();
        if id.is_empty() {
            *id = request_id();
        }
        self.attempt(CallKind::Write, request, send).await
    }

    /// Makes a call that may be repeated without a `request_id`.
    pub(crate) async fn call<Q, R, F>(
        &self,
        kind: CallKind,
        request: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<R, Error>
    where
        Q: Clone,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let timed = self.attempt(kind, request, send).await;
        timed.map(|timed| timed.response)
    }

    /// Tries one node after another until one responds or the deadline passes.
    async fn attempt<Q, R, F>(
        &self,
        kind: CallKind,
        request: Q,
        send: impl Fn(Channel, Request<Q>) -> F,
    ) -> Result<TimedResponse<R>, Error>
    where
        Q: Clone,
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let nodes = self.nodes();
        // Use the client's clock: the `request_id` expires in the cluster even while this machine is suspended.
        let repeat_until = self.now().after(WRITE_RETRY_MAX);
        let mut attempts = Attempts::new(kind, self.time_limit(), nodes.count(), Instant::now());
        loop {
            let node = nodes.current();
            let limit = attempts.limit(Instant::now());
            let sent_at = self.now();
            let mut attempt = Request::new(request.clone());
            attempt.set_timeout(limit);
            let result = match nodes.channel(node) {
                Ok(channel) => {
                    let endpoint = nodes.endpoint(node).to_string();
                    response_within(limit, endpoint, send(channel, attempt)).await
                }
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(response) => {
                    return Ok(TimedResponse {
                        response,
                        sent_at,
                        is_repeated: attempts.may_be_applied(),
                    });
                }
                Err(error) => error,
            };
            tracing::debug!(%error, "an attempt failed");
            if error.may_succeed_elsewhere() {
                nodes.move_on_from(node);
            }
            match attempts.after(error.clone(), Instant::now()) {
                Next::Again(pause) => tokio::time::sleep(pause).await,
                Next::GiveUp(error) => return Err(error),
            }
            if kind == CallKind::Write && repeat_until.has_passed() {
                return Err(attempts.with_known_outcome(error, Instant::now()));
            }
        }
    }
}

/// Waits for the response, and converts a failure into an [`Error`].
async fn response_within<R>(
    limit: Duration,
    endpoint: String,
    result: impl Future<Output = Result<Response<R>, Status>>,
) -> Result<R, Error> {
    let began = Instant::now();
    match tokio::time::timeout(limit + GRACE, result).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(Error::from_status(&status, endpoint, began.elapsed())),
        Err(_) => Err(Error::Timeout {
            endpoint,
            waited: began.elapsed(),
            outcome: None,
        }),
    }
}
