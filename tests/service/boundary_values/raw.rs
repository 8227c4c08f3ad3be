//! Makes gRPC calls with raw bytes, so that tests can send messages that a generated client cannot.

use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::stream;
use tonic::{
    Code, Request, Status,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
    metadata::MetadataMap,
    transport::Channel,
};

use crate::service::harness::processes::TIMEOUT;

/// The timeout of a call.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(8);
/// A shorter timeout for reads, which may block on a revision or index that is never reached.
pub(crate) const READ_TIMEOUT: Duration = Duration::from_millis(400);
/// The maximum response size. Matches the peer port's limit.
const RESPONSE_MAX_BYTES: usize = 16 << 20;

/// A codec for messages that are plain bytes.
#[derive(Clone, Copy, Default)]
struct RawCodec;

impl Codec for RawCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(message);
        Ok(())
    }
}

impl Decoder for RawCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }
}

/// Calls a unary or streaming method with `messages`, and returns the first response. Returns empty bytes if the stream
/// ends without a response.
pub(crate) async fn call(
    channel: &Channel,
    method: &str,
    messages: Vec<Vec<u8>>,
    metadata: MetadataMap,
    timeout: Duration,
) -> Result<Bytes, Status> {
    let mut grpc = Grpc::new(channel.clone()).max_decoding_message_size(RESPONSE_MAX_BYTES);
    let ready = grpc.ready().await;
    ready.map_err(|error| Status::new(Code::Unknown, format!("the connection is closed: {error}")))?;
    let messages = stream::iter(messages.into_iter().map(Bytes::from));
    let mut request = Request::from_parts(metadata, tonic::Extensions::default(), messages);
    request.set_timeout(timeout);
    let path = method.parse().expect("a valid path");
    let first = async {
        let mut responses = grpc.streaming(request, path, RawCodec).await?.into_inner();
        responses.message().await
    };
    let first = tokio::time::timeout(TIMEOUT, first).await;
    let first = first.unwrap_or_else(|_elapsed| panic!("no response from {method} within {TIMEOUT:?}"));
    Ok(first?.unwrap_or_default())
}
