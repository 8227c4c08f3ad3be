//! The stages through which a gRPC call passes: identify, admit, authenticate, dispatch and finish.

use std::{convert::Infallible, sync::Arc, time::Duration};

use axum::BoxError;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Request, Response, request::Parts};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::{Code, Status, body::Body, server::NamedService as _};

use super::{
    call::{caller_time_left, deduct_wait, time_left, with_caller_deadline},
    call_kind::{Access, CallKind, Lane, Method, service_name},
    caller::Caller,
    etcd::{self, EtcdApi},
    limits::{
        admission::{self, Running},
        connection::Connection,
        request_body::{Admission, READ_TIMEOUT, RequestBody},
        stream_limits::Reservation,
    },
    shared::stream_body,
    status,
};
use crate::{
    fair_queue::for_client,
    node::{CALL_TIMEOUT, Node},
    wire::{ApiError, WriteOutcome, etcd::kv_server::KvServer, etcd_errors},
};

/// The timeout for reads and for all etcd KV calls. These calls need a timeout because they keep an old state in memory
/// while they are queued. The value exceeds [`READ_TIMEOUT`], so that a request that arrives too slowly hits that
/// timeout first and fails with a more specific error.
const HANDLER_TIMEOUT: Duration = READ_TIMEOUT.saturating_add(Duration::from_secs(2));
/// The longest delay between a call's arrival and the start of its handler that is ignored. A longer delay is deducted
/// from the call's timeout.
const NEGLIGIBLE_WAIT: Duration = Duration::from_micros(100);
pub(super) const ETCD_KV_SERVICE: &str = KvServer::<EtcdApi>::NAME;

/// A call that hasn't been answered yet. The stages of [`Api::serve`](super::Api) are its methods.
pub(super) struct IncomingCall<'a> {
    pub(super) method: &'static Method,
    connection: &'a Arc<Connection>,
    arrived_at: Instant,
    running: Arc<Mutex<Running>>,
}

impl<'a> IncomingCall<'a> {
    pub(super) fn new(connection: &'a Arc<Connection>, head: &Parts) -> Self {
        Self {
            method: Method::of(head.uri.path()),
            connection,
            arrived_at: Instant::now(),
            running: Arc::default(),
        }
    }

    /// Returns the caller, as far as this node knows its token, and the lane in which the call waits.
    pub(super) fn identify(&self, node: &Node, head: &Parts) -> (Caller, Option<Lane>) {
        let caller = Caller::identify(node, self.connection, head);
        if !caller.is_known() {
            return (caller, Some(Lane::Unauthenticated));
        }
        // Mark the connection as authenticated before the call waits for admission, so that the rest of the
        // connection's input isn't paced as unauthenticated traffic in the meantime.
        self.connection.set_authenticated(caller.token(), || caller.holder());
        (caller, Lane::of(self.method.kind))
    }

    pub(super) async fn admit(&self, lane: Option<Lane>, head: &Parts) -> Result<(), Status> {
        let Some(lane) = lane else { return Ok(()) };
        let admitted = admission::admit(lane, self.connection, || self.deadline(head)).await;
        *self.running.lock() = admitted.map_err(|error| self.overload_converter()(*error))?;
        Ok(())
    }

    /// Checks the caller's token, after catching up with the leader if that is necessary.
    pub(super) async fn authenticate(&self, caller: Caller, head: &Parts) -> Result<Caller, Status> {
        let caller = caller.catch_up(self.method, head, || self.deadline(head)).await;
        let caller = caller.map_err(|error| status::with_outcome(error.into(), WriteOutcome::NotApplied))?;
        if caller.is_known() {
            self.connection.set_authenticated(caller.token(), || caller.holder());
        }
        if self.method.access != Access::Login {
            caller.authenticate()?;
        }
        Ok(caller)
    }

    pub(super) fn reserve_stream(&self, caller: &Caller) -> Result<Reservation, Status> {
        let streams = &caller.limits().streams;
        let stream = streams.reserve_stream(self.method, || caller.holder(), caller.watch_limit());
        stream.map_err(|error| error.into_status())
    }

    pub(super) fn reserve_public_stream(&self) -> Result<Reservation, Status> {
        let streams = &self.connection.limits.streams;
        let stream = streams.reserve_public_stream(self.method, &self.connection.public_streams);
        stream.map_err(|error| error.into_status())
    }

    pub(super) fn limit_body<B>(&self, body: B, lane: Option<Lane>) -> RequestBody<B>
    where
        B: http_body::Body<Data = Bytes, Error: Into<BoxError>> + Unpin,
    {
        let admission = lane.map(|lane| Admission {
            lane,
            connection: Arc::clone(self.connection),
            to_status: self.overload_converter(),
            running: Arc::downgrade(&self.running),
        });
        RequestBody::new(body, self.method, admission)
    }

    /// Runs the handler on behalf of the caller, with the time that the call has left.
    pub(super) async fn dispatch<B>(
        &self,
        caller: &Caller,
        mut request: Request<B>,
        handler: impl FnOnce(Request<B>) -> BoxFuture<'static, Result<Response<Body>, Infallible>>,
    ) -> Result<Response<Body>, Status> {
        let time_left = caller_time_left(request.headers()).unwrap_or(READ_TIMEOUT + CALL_TIMEOUT);
        let waited = self.arrived_at.elapsed();
        if waited > NEGLIGIBLE_WAIT {
            deduct_wait(request.headers_mut(), waited);
        }
        request.extensions_mut().insert(caller.clone());
        let has_timeout = self.method.kind == CallKind::Read || service_name(request.uri().path()) == ETCD_KV_SERVICE;
        let response = for_client(self.connection.client_key(), handler(request));
        let response = with_caller_deadline(self.arrived_at + time_left, response);
        let Ok(response) = if has_timeout {
            let result = timeout(HANDLER_TIMEOUT, response).await;
            result.map_err(|_| self.handler_timed_out())?
        } else {
            response.await
        };
        Ok(response)
    }

    /// Audits the call, and withholds the result of a read whose token has been revoked in the meantime.
    pub(super) fn finish(&self, caller: &Caller, mut response: Response<Body>) -> Result<Response<Body>, Status> {
        caller.audit(|| Status::from_header_map(response.headers()).map_or(Code::Ok, |status| status.code()));
        if self.method.kind.is_read() {
            caller.check_not_revoked()?;
        }
        stream_body::replace_body(&mut response);
        // etcd's clients expect etcd's errors, without Roster's details.
        Ok(if self.method.is_etcd() {
            etcd::convert_decoding_error(response)
        } else {
            add_error_details(response)
        })
    }

    fn deadline(&self, head: &Parts) -> Instant {
        self.arrived_at + time_left(&head.headers)
    }

    fn overload_converter(&self) -> fn(ApiError) -> Status {
        if self.method.is_etcd() {
            etcd::overloaded
        } else {
            ApiError::into_status
        }
    }

    fn handler_timed_out(&self) -> Status {
        let error = self.connection.limits.admission.reject(Lane::Reads);
        // The read that timed out may be part of a transaction that has already been applied, so etcd clients must
        // receive an error that means "outcome unknown".
        if self.method.is_etcd() {
            Status::unavailable(etcd_errors::TIMED_OUT)
        } else {
            error.into_status()
        }
    }
}

/// Adds error details when tonic rejects an oversized or malformed request. Errors from Roster's handlers already have
/// details.
pub(super) fn add_error_details(response: Response<Body>) -> Response<Body> {
    match Status::from_header_map(response.headers()) {
        Some(status) if matches!(status.code(), Code::OutOfRange | Code::Internal) && status.details().is_empty() => {
            status::malformed_request(status.message()).into_http()
        }
        _ => response,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, future::join_all};
    use http_body_util::BodyExt as _;
    use tokio::time::{sleep, sleep_until};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn write_with_a_late_message_only_counts_once_that_has_arrived() {
        let (connection, writes_max) = admission::tests::paced_connection().await;
        let (started_at, delay) = (Instant::now(), Duration::from_millis(10));
        let late_write = async |_| {
            let (head, ()) = Request::post("/roster.v1.Leases/GrantLease")
                .body(())
                .unwrap()
                .into_parts();
            let (call, lane) = (IncomingCall::new(&connection, &head), Some(Lane::Registrations));
            call.admit(lane, &head).await.unwrap();
            let message = sleep_until(started_at + delay).map(|()| Ok::<_, Infallible>("message"));
            let body = call.limit_body(axum::body::Body::from_stream(message.into_stream()), lane);
            body.collect().await.unwrap();
            let running_at = started_at.elapsed();
            sleep(delay).await;
            running_at
        };
        let times = join_all((0..2 * writes_max).map(late_write)).await;
        for time in [delay, 2 * delay] {
            assert_eq!(times.iter().filter(|it| **it == time).count(), writes_max, "{time:?}");
        }
    }
}
