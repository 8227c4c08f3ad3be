//! Encodes streaming responses, and stops sending them once the caller's token is revoked.
//!
//! tonic's encoder keeps its buffer for as long as a stream is open, so an idle watch would hold as much memory as its
//! largest message. Handlers therefore return an empty placeholder stream to tonic, and [`Api`](crate::service::Api) replaces
//! the response body with the actual stream.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures_util::{
    StreamExt as _,
    stream::{self, Empty},
};
use http::HeaderMap;
use http_body::Frame;
use http_body_util::{BodyExt as _, BodyStream};
use parking_lot::Mutex;
use prost::Message;
use tonic::{Status, body::Body};

use super::stream::ResponseStream;
use crate::service::caller::Caller;

/// The size of gRPC's message header, which consists of a compression flag and the message length.
const HEADER_BYTES: usize = 5;
/// The target size of a frame. Messages that are ready at the same time are added to one frame until it reaches this
/// size.
const FRAME_TARGET_BYTES: usize = 32 << 10;

/// The empty placeholder stream that handlers return to tonic. `replace_body` later substitutes the actual body.
pub(in crate::service) type PlaceholderStream<T> = Empty<Result<T, Status>>;

/// Builds a response that streams `messages` to the caller.
pub(in crate::service) fn respond<T: Message + 'static>(
    caller: Caller,
    messages: ResponseStream<T>,
) -> tonic::Response<PlaceholderStream<T>> {
    respond_with(caller, messages, |message, frame| append(&message, &[], frame))
}

/// Appends a gRPC message header and `message` to `frame`. `more_fields` holds additional, pre-encoded fields of the
/// message.
pub(in crate::service) fn append(message: &impl Message, more_fields: &[u8], frame: &mut Vec<u8>) {
    append_start(message, more_fields, 0, frame);
}

/// Like [`append`], but writes only the start of a message. Subsequent stream items must supply the final
/// `remaining_bytes` bytes.
pub(in crate::service) fn append_start(
    message: &impl Message,
    more_fields: &[u8],
    remaining_bytes: usize,
    frame: &mut Vec<u8>,
) {
    let length = message.encoded_len() + more_fields.len();
    frame.reserve(HEADER_BYTES + length);
    frame.push(0);
    frame.extend(
        u32::try_from(length + remaining_bytes)
            .expect("handlers limit their messages to 2 GiB")
            .to_be_bytes(),
    );
    message.encode_raw(frame);
    frame.extend_from_slice(more_fields);
}

/// Like [`respond`], but with a custom encoder. `encode` must turn the items into messages of type `T`, and begin each
/// message with [`append`] or [`append_start`].
pub(in crate::service) fn respond_with<T, M: 'static>(
    caller: Caller,
    messages: ResponseStream<M>,
    encode: fn(M, &mut Vec<u8>),
) -> tonic::Response<PlaceholderStream<T>> {
    let body = Body::new(StreamBody {
        messages: Some(messages),
        encode,
        caller,
        status: None,
    });
    let mut response = tonic::Response::new(stream::empty());
    response
        .extensions_mut()
        .insert(ReplacementBody(Arc::new(Mutex::new(body))));
    response
}

/// If the response was created by [`respond`], replaces its empty placeholder body with the actual streaming body.
pub(in crate::service) fn replace_body(response: &mut http::Response<Body>) {
    if let Some(ReplacementBody(body)) = response.extensions_mut().remove() {
        std::mem::swap(response.body_mut(), &mut body.lock());
    }
}

/// Holds back the headers of a response until its first frame is ready. The timeouts of some clients, such as tonic's,
/// end with the headers.
pub(in crate::service) async fn wait_for_first_frame(mut response: http::Response<Body>) -> http::Response<Body> {
    let Some(first) = response.body_mut().frame().await else {
        return response;
    };
    response.map(|rest| {
        let frames = stream::iter([first]).chain(BodyStream::new(rest));
        Body::new(http_body_util::StreamBody::new(frames))
    })
}

#[derive(Clone)]
struct ReplacementBody(Arc<Mutex<Body>>);

struct StreamBody<T> {
    /// The stream of response messages, or `None` once the stream has ended.
    messages: Option<ResponseStream<T>>,
    encode: fn(T, &mut Vec<u8>),
    caller: Caller,
    /// The stream's final status, if it is waiting to be sent.
    status: Option<Status>,
}

impl<T> StreamBody<T> {
    /// Appends the messages that are ready to `frame`. Returns the final status if the stream has ended.
    fn fill(&mut self, frame: &mut Vec<u8>, cx: &mut Context<'_>) -> Option<Status> {
        let messages = self.messages.as_mut()?;
        while frame.len() < FRAME_TARGET_BYTES
            && let Poll::Ready(next) = messages.poll_next_unpin(cx)
        {
            match next {
                Some(Ok(message)) => (self.encode)(message, frame),
                Some(Err(status)) => return Some(status),
                None => return Some(Status::ok("")),
            }
        }
        None
    }
}

impl<T> http_body::Body for StreamBody<T> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut frame = Vec::new();
        if let Some(status) = self.fill(&mut frame, cx) {
            (self.messages, self.status) = (None, Some(status));
        }
        if !frame.is_empty() {
            // The stream's task may not have noticed a revocation yet.
            match self.caller.check_not_revoked() {
                Ok(()) => return Poll::Ready(Some(Ok(Frame::data(frame.into())))),
                Err(denied) => (self.messages, self.status) = (None, Some(denied.into())),
            }
        }
        if self.messages.is_some() {
            return Poll::Pending;
        }
        Poll::Ready(self.status.take().map(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.messages.is_none() && self.status.is_none()
    }
}
