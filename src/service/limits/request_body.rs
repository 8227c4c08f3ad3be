//! The timeout for receiving a request message, and the admission of messages that arrive late.
//!
//! The handler of a unary call doesn't run until the whole message has arrived. Without a timeout, a client that sends
//! the message byte by byte could tie up a stream and its buffer indefinitely. Streaming requests have no timeout,
//! because their handlers limit the memory of each stream.
//!
//! A call whose message arrives later than its headers goes through admission control again. Otherwise, a client could
//! get many calls admitted while withholding their messages, and then start them all at once. It doesn't count
//! as in progress in between, or such calls could take all the room that they wait for.

use std::{
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::BoxError;
use bytes::Bytes;
use futures_util::{FutureExt as _, future::BoxFuture};
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::time::{Sleep, sleep};
use tonic::{Status, metadata::MetadataMap};

use super::{
    admission::{Running, admit, must_wait},
    connection::Connection,
};
use crate::{
    service::{
        call::deadline,
        call_kind::{Lane, Method},
        status::malformed_request,
    },
    wire::ApiError,
};

/// The timeout for receiving a complete request message. It starts the first time that a read has to wait for data.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The parameters used to admit a call when its headers arrived. They are saved so that the call can go through
/// admission again if its body arrives late.
pub(in crate::service) struct Admission {
    pub(in crate::service) lane: Lane,
    pub(in crate::service) connection: Arc<Connection>,
    pub(in crate::service) to_status: fn(ApiError) -> Status,
    /// The result of the latest admission, which the call holds until its response is ready.
    pub(in crate::service) running: Weak<Mutex<Running>>,
}

impl Admission {
    async fn readmit(self) -> Result<(), Status> {
        let result = admit(self.lane, &self.connection, || deadline(&MetadataMap::new())).await;
        self.set_running(result.map_err(|error| (self.to_status)(*error))?);
        Ok(())
    }

    fn set_running(&self, new: Running) {
        if let Some(running) = self.running.upgrade() {
            *running.lock() = new;
        }
    }
}

/// A request body. For a unary call, reading fails if the whole message doesn't arrive in time, or if admission control
/// rejects the call.
pub(in crate::service) struct RequestBody<B> {
    body: B,
    is_stream: bool,
    /// Started lazily on the first pending poll, because most messages are available immediately.
    timer: Option<Pin<Box<Sleep>>>,
    admission: Option<Admission>,
    second_admission: Option<BoxFuture<'static, Result<(), Status>>>,
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> RequestBody<B> {
    pub(in crate::service) fn new(body: B, method: &Method, admission: Option<Admission>) -> Self {
        Self {
            body,
            is_stream: method.has_request_stream(),
            timer: None,
            admission,
            second_admission: None,
        }
    }

    fn poll_with_timeout(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // Check the deadline first, because bytes that trickle in must not extend the timeout.
        if !self.timer.as_ref().is_some_and(|timer| timer.is_elapsed()) {
            let frame = Pin::new(&mut self.body).poll_frame(cx);
            if self.is_stream {
                return frame.map_err(Into::into);
            }
            if frame.is_ready() {
                // Replace the error. Otherwise, tonic would treat a canceled request as complete, and the handler would
                // run without the call going through admission control again.
                return frame.map_err(|_| Status::aborted("the client has canceled the request").into());
            }
            if let Some(admission) = self.admission.as_ref().filter(|_| self.timer.is_none()) {
                admission.set_running(Running::default());
            }
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(READ_TIMEOUT)));
            ready!(timer.as_mut().poll(cx));
        }
        if let Some(admission) = self.admission.as_ref().filter(|it| must_wait(&it.connection)) {
            // The node may have caused the timeout itself by reading the request late, so return a retryable error.
            let error = admission.connection.limits.admission.reject(admission.lane);
            return Poll::Ready(Some(Err((admission.to_status)(error).into())));
        }
        let description = format!("not fully received within {} s", READ_TIMEOUT.as_secs());
        Poll::Ready(Some(Err(malformed_request(&description).into())))
    }
}

impl<B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin> Body for RequestBody<B> {
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        if self.second_admission.is_none() {
            // Treat trailers as the end of the body. They can be dropped, because no handler reads them.
            let frame =
                ready!(self.poll_with_timeout(cx)).filter(|frame| !frame.as_ref().is_ok_and(Frame::is_trailers));
            let is_late = self.timer.is_some();
            if frame.is_some() || !is_late {
                return Poll::Ready(frame);
            }
            self.second_admission = self.admission.take().map(|admission| admission.readmit().boxed());
        }
        let Some(admission) = &mut self.second_admission else {
            return Poll::Ready(None);
        };
        let result = ready!(admission.poll_unpin(cx));
        self.second_admission = None;
        Poll::Ready(result.err().map(|status| Err(status.into())))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use axum::body::Body;
    use futures_util::{StreamExt as _, stream};
    use http::Request;
    use tokio::time::Instant;
    use tonic::Code;
    use tower::ServiceExt as _;

    use super::*;
    use crate::{service::Api, wire::Reason};

    fn slow_body() -> Body {
        let bytes = stream::repeat(Ok::<_, Infallible>(Bytes::from_static(&[0])));
        Body::from_stream(bytes.then(|byte| async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            byte
        }))
    }

    #[tokio::test(start_paused = true)]
    async fn incomplete_message_times_out() {
        let request = Request::post("/grpc.health.v1.Health/Check").header("content-type", "application/grpc");
        let body = Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
        let started_at = Instant::now();
        let response = Api::default().oneshot(request.body(body).unwrap()).await.unwrap();
        assert_eq!(started_at.elapsed().as_secs(), READ_TIMEOUT.as_secs());
        let status = Status::from_header_map(response.headers()).unwrap();
        assert_eq!(status.code(), Code::InvalidArgument);
        assert_eq!(ApiError::from_status(&status).unwrap().reason, Reason::InvalidField);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_sender_cannot_extend_timeout() {
        for (path, times_out) in [
            ("/roster.v1.Registry/List", true),
            ("/roster.v1.Leases/KeepAlive", false),
        ] {
            let mut frames = Body::new(RequestBody::new(slow_body(), Method::of(path), None)).into_data_stream();
            let mut count = 0;
            while count < 100 && frames.next().await.is_some_and(|frame| frame.is_ok()) {
                count += 1;
            }
            assert_eq!(count < 20, times_out, "{path}: {count} bytes");
        }
    }

    #[tokio::test]
    async fn canceled_request_does_not_reach_its_handler() {
        let request = Request::post("/grpc.health.v1.Health/Check").header("content-type", "application/grpc");
        let frames = [Ok(Bytes::from_static(&[0; 5])), Err(Status::cancelled("reset"))];
        let body = Body::from_stream(stream::iter(frames));
        let response = Api::default().oneshot(request.body(body).unwrap()).await.unwrap();
        let status = Status::from_header_map(response.headers());
        assert_eq!(status.map(|status| status.code()), Some(Code::Aborted));
    }
}
