//! The timeout for receiving a request message.
//!
//! The handler of a unary call doesn't run until the whole message has arrived. Without a timeout, a client that sends
//! the message byte by byte could tie up a stream and its buffer indefinitely. Streaming requests have no timeout,
//! because their handlers limit the memory of each stream.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use axum::BoxError;
use bytes::Bytes;
use http::Request;
use http_body::{Body, Frame, SizeHint};
use tokio::time::{Sleep, sleep};

use super::status::malformed_request;

/// The timeout for receiving a complete request message. It starts the first time that a read has to wait for data.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// The methods with streaming requests, which have no timeout.
const STREAMING_METHODS: &[&str] = &[
    "/roster.v1.Registry/WatchMany",
    "/roster.v1.Leases/KeepAlive",
    "/envoy.service.discovery.v3.AggregatedDiscoveryService/StreamAggregatedResources",
    "/etcdserverpb.Watch/Watch",
    "/etcdserverpb.Lease/LeaseKeepAlive",
    "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
    "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
];

pub(super) fn has_request_stream(path: &str) -> bool {
    STREAMING_METHODS.contains(&path)
}

/// Adds the timeout to a request. If a unary call's message isn't complete in time, reading it returns an error.
pub(super) fn with_read_timeout<B>(request: Request<B>) -> Request<TimeoutBody<B>> {
    let is_stream = has_request_stream(request.uri().path());
    request.map(|body| TimeoutBody {
        body,
        is_stream,
        timer: None,
    })
}

pub(super) struct TimeoutBody<B> {
    body: B,
    is_stream: bool,
    /// Started lazily on the first pending poll, because most messages are available immediately.
    timer: Option<Pin<Box<Sleep>>>,
}

impl<B> Body for TimeoutBody<B>
where
    B: Body<Data = Bytes, Error: Into<BoxError>> + Unpin,
{
    type Data = Bytes;
    type Error = BoxError;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BoxError>>> {
        // Check the deadline first, because bytes that trickle in must not extend the timeout.
        if !self.timer.as_ref().is_some_and(|timer| timer.is_elapsed()) {
            let frame = Pin::new(&mut self.body).poll_frame(cx).map_err(Into::into);
            if frame.is_ready() || self.is_stream {
                return frame;
            }
            let timer = self.timer.get_or_insert_with(|| Box::pin(sleep(READ_TIMEOUT)));
            ready!(timer.as_mut().poll(cx));
        }
        let description = format!("not fully received within {} s", READ_TIMEOUT.as_secs());
        Poll::Ready(Some(Err(malformed_request(&description).into())))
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
    use prost_reflect::DescriptorPool;
    use tokio::time::Instant;
    use tonic::{Code, Status};
    use tower::ServiceExt as _;

    use super::*;
    use crate::{
        service::Api,
        wire::{ApiError, DESCRIPTOR_SET, Reason},
    };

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
            let request = Request::post(path).body(slow_body()).unwrap();
            let mut frames = Body::new(with_read_timeout(request).into_body()).into_data_stream();
            let mut count = 0;
            while count < 100 && frames.next().await.is_some_and(|frame| frame.is_ok()) {
                count += 1;
            }
            assert_eq!(count < 20, times_out, "{path}: {count} bytes");
        }
    }

    #[test]
    fn streaming_methods_match_the_api() {
        let pool = DescriptorPool::decode(DESCRIPTOR_SET).unwrap();
        let mut streams: Vec<String> = pool
            .services()
            .flat_map(|service| service.methods().collect::<Vec<_>>())
            .filter(prost_reflect::MethodDescriptor::is_client_streaming)
            .map(|method| format!("/{}/{}", method.parent_service().full_name(), method.name()))
            .collect();
        streams.sort_unstable();
        let mut expected: Vec<_> = STREAMING_METHODS
            .iter()
            .filter(|path| path.starts_with("/roster."))
            .collect();
        expected.sort_unstable();
        assert_eq!(
            streams.iter().map(String::as_str).collect::<Vec<_>>(),
            expected.into_iter().copied().collect::<Vec<_>>()
        );
    }
}
