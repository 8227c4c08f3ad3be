//! Charges a connection for the request and the response of each call.

use std::sync::Arc;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use tonic::body::Body;

use super::{Charge, Connection, message_buffer::MessageBuffer, unread_input::TrackedBody};
use crate::service::call_kind::Method;

/// The estimated memory used by a call's task and stream.
const CALL_OVERHEAD_BYTES: usize = 4 << 10;
const HEADER_OVERHEAD_BYTES: usize = 128;
/// The estimated memory that HTTP/2 needs to queue a frame.
const FRAME_OVERHEAD_BYTES: usize = 384;

impl Connection {
    /// Charges the connection for a request as it arrives. Hold the returned `PendingCall` until the response is ready,
    /// because the handler keeps the decoded request for that long.
    pub fn charge_request<B>(
        self: Arc<Self>,
        request: Request<B>,
    ) -> (
        Request<impl http_body::Body<Data = Bytes, Error = B::Error> + Send + Unpin + 'static>,
        PendingCall,
    )
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
    {
        let mut messages = Method::of(request.uri().path())
            .has_request_stream()
            .then(MessageBuffer::default);
        let (mut bytes, charge) = (0, Arc::new(self.charge(0)));
        let path_bytes = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
        let call = PendingCall {
            head: self.charge(CALL_OVERHEAD_BYTES + path_bytes + header_bytes(request.headers())),
            _body: Arc::clone(&charge),
        };
        let request = request.map(|body| {
            TrackedBody::new(body, &self, messages.is_some()).map_frame(move |frame| {
                let data = frame.data_ref().map_or(&[][..], |data| data);
                bytes = messages
                    .as_mut()
                    .map_or(bytes + data.len(), |messages| messages.receive(data));
                charge.resize(bytes);
                frame
            })
        });
        (request, call)
    }
}

fn header_bytes(headers: &HeaderMap) -> usize {
    let headers = headers.iter();
    headers
        .map(|(name, value)| HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len())
        .sum()
}

/// The memory charged to a connection for a call that hasn't produced a response yet.
pub struct PendingCall {
    head: Charge,
    _body: Arc<Charge>,
}

impl PendingCall {
    /// Releases the request's charges, and charges the connection for each response frame until that frame is sent.
    pub fn charge_response(self, response: Response<Body>) -> Response<Body> {
        let connection = Arc::clone(&self.head.connection);
        if response.body().is_end_stream() {
            connection.charge_headers(CALL_OVERHEAD_BYTES + header_bytes(response.headers()));
            return response;
        }
        // Charge the per-call overhead with the first frame: however small a response is, the call's state stays in
        // memory until the client reads the response.
        let mut next_overhead = CALL_OVERHEAD_BYTES;
        let charge = move |frame: Frame<Bytes>| {
            let overhead = std::mem::replace(&mut next_overhead, FRAME_OVERHEAD_BYTES);
            if let Some(trailers) = frame.trailers_ref() {
                connection.charge_headers(overhead + header_bytes(trailers));
            }
            frame.map_data(|data| connection.charge(overhead + data.len()).attach_to(data))
        };
        response.map(|body| Body::new(body.map_frame(charge)))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use super::*;
    use crate::service::Origin;

    #[tokio::test]
    async fn call_is_charged_until_its_response_is_sent() {
        let connection = Connection::new(Origin::UNKNOWN_CLIENT);
        let charged = || connection.charged_bytes.load(Relaxed);
        let (request, call) = Arc::clone(&connection).charge_request(Request::new("x".repeat(9_000)));
        request.collect().await.unwrap();
        assert!(charged() > CALL_OVERHEAD_BYTES + 9_000);
        let frame = call
            .charge_response(Response::new(Body::new("ok".to_owned())))
            .frame()
            .await;
        assert_eq!(charged(), CALL_OVERHEAD_BYTES + 2);
        drop(frame);
        assert_eq!(charged(), 0);
    }

    #[test]
    fn error_is_charged_while_the_socket_is_full() {
        let connection = Connection::new(Origin::UNKNOWN_CLIENT);
        let (_, call) = Arc::clone(&connection).charge_request(Request::new(Body::empty()));
        call.charge_response(tonic::Status::aborted("x".repeat(9_000)).into_http());
        for (is_full, expected) in [(true, 9_000..20_000), (false, 0..1)] {
            connection.set_socket_full(is_full);
            connection.release_sent_headers();
            assert!(expected.contains(&connection.charged_bytes.load(Relaxed)));
        }
    }
}
