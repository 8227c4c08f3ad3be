//! Calls the node's own gRPC services, and converts their messages to and from JSON.

use std::sync::Arc;

use bytes::{Buf as _, BufMut as _, Bytes};
use futures_util::stream;
use http::{HeaderMap, uri::PathAndQuery};
use http_body_util::BodyExt as _;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, MethodDescriptor};
use tonic::{
    Code, Request, Status,
    body::Body,
    client::Grpc,
    codec::{Codec, DecodeBuf, Decoder, EncodeBody, EncodeBuf, Encoder},
};
use tower::ServiceExt as _;

use super::{
    error::{Error, Result},
    json::to_json_line,
    json_body, transcode,
};
use crate::{
    blocking::SerialQueue,
    service::{Api, Connection},
    wire::{ApiError, Reason, descriptor_pool, json::Json, json_input, text::truncate},
};

/// The maximum size of a message that is converted inline. Larger messages are converted on a blocking thread, so that
/// they don't delay other calls.
const INLINE_CONVERSION_MAX_BYTES: usize = 16 << 10;
/// The estimated worst-case ratio between the per-byte cost of parsing a JSON request and the per-byte cost of
/// converting a response to JSON.
pub(super) const PARSING_COST_FACTOR: usize = 16;
/// The maximum size of a message that arrives in several frames, as a large revision of an etcd watch does
/// (docs/design/watches.md).
const SPLIT_MESSAGE_MAX_BYTES: usize = 16 << 20;

/// Looks up a gRPC method by name, such as `Registry/List`.
pub(super) fn find_method(name: &str) -> Option<MethodDescriptor> {
    let (service, method) = name.split_once('/')?;
    let service = descriptor_pool().get_service_by_name(&format!("roster.v1.{service}"))?;
    service.methods().find(|candidate| candidate.name() == method)
}

pub(super) fn method(name: &str) -> MethodDescriptor {
    find_method(name).expect("the API defines the method")
}

/// Makes a unary call with an encoded request, and returns the encoded response.
pub(super) async fn call_encoded(api: &Api, name: &str, request: Bytes) -> Result<Bytes> {
    call_with(api, name, Request::new(request)).await
}

/// Like [`call_encoded`], for a request with metadata.
pub(super) async fn call_with(api: &Api, name: &str, request: Request<Bytes>) -> Result<Bytes> {
    let response = client(api).unary(request, path(name), BytesCodec).await?;
    Ok(api.connection().charge_bytes(response.into_inner()))
}

pub(super) async fn call<R: Message + Default>(api: &Api, name: &str, request: &impl Message) -> Result<R> {
    let response = call_encoded(api, name, request.encode_to_vec().into()).await?;
    Ok(R::decode(response).expect("the node's own response is valid"))
}

/// Makes a call with a streaming response, and returns its encoded messages.
pub(super) async fn open_stream(api: &Api, name: &str, requests: &[impl Message]) -> Result<Messages> {
    let requests = requests.iter().map(|request| request.encode_to_vec().into()).collect();
    open_encoded_stream(api, name, HeaderMap::new(), requests).await
}

/// Like [`open_stream`], with metadata and encoded requests.
pub(super) async fn open_encoded_stream(
    api: &Api,
    name: &str,
    metadata: HeaderMap,
    requests: Vec<Bytes>,
) -> Result<Messages> {
    // The service keeps a buffer for its requests for as long as it reads them.
    let charge = api.connection().charge(requests.iter().map(Bytes::len).sum());
    let requests = requests.into_iter().map(move |request| {
        let _charge = &charge;
        Ok(request)
    });
    let mut request = http::Request::new(Body::new(EncodeBody::new_client(
        BytesCodec,
        stream::iter(requests),
        None,
        None,
    )));
    *request.headers_mut() = metadata;
    *request.uri_mut() = path(name).into();
    let Ok(response) = api.clone().oneshot(request).await;
    check_status(response.headers())?;
    Ok(Messages {
        body: response.into_body(),
        frame: Bytes::new(),
        connection: Arc::clone(api.connection()),
    })
}

/// Reads the messages of a streaming response. Replaces tonic's decoder, which would retain a buffer as large as the
/// largest message.
pub(super) struct Messages {
    body: Body,
    /// The unread part of the most recently received frame.
    frame: Bytes,
    connection: Arc<Connection>,
}

impl Messages {
    pub(super) async fn message(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.fill_frame().await? {
            return Ok(None);
        }
        let (_is_compressed, length) = (self.frame.get_u8(), self.frame.get_u32() as usize);
        if length <= self.frame.len() {
            return Ok(Some(self.frame.split_to(length)));
        }
        if length > SPLIT_MESSAGE_MAX_BYTES {
            return Err(Status::resource_exhausted(format!(
                "the events of one revision exceed {SPLIT_MESSAGE_MAX_BYTES} bytes: set `fragment`, or use gRPC"
            )));
        }
        let mut parts = Vec::new();
        let mut missing = length;
        while missing > 0 {
            if !self.fill_frame().await? {
                return Err(Status::unavailable("the stream ended within a message"));
            }
            let part = self.frame.split_to(missing.min(self.frame.len()));
            missing -= part.len();
            parts.push(part);
        }
        Ok(Some(self.connection.charge_bytes(parts.concat().into())))
    }

    /// Waits until there is unread data. Returns false at the end of the stream.
    async fn fill_frame(&mut self) -> Result<bool, Status> {
        while self.frame.is_empty() {
            let Some(frame) = self.body.frame().await.transpose()? else {
                return Ok(false);
            };
            match frame.into_data() {
                Ok(data) => self.frame = self.connection.charge_bytes(data),
                Err(frame) => frame.trailers_ref().map_or(Ok(()), check_status)?,
            }
        }
        Ok(true)
    }
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    let error = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok);
    error.map_or(Ok(()), Err)
}

fn client(api: &Api) -> Grpc<Api> {
    // Disable tonic's default message size limit, which etcd API responses may exceed. Each service already limits the
    // size of its responses.
    Grpc::new(api.clone()).max_decoding_message_size(usize::MAX)
}

fn path(name: &str) -> PathAndQuery {
    let package = if name.contains('.') { "" } else { "roster.v1." };
    format!("/{package}{name}")
        .parse()
        .expect("method names are valid in paths")
}

/// Converts JSON to an encoded message. An empty body is an empty message.
pub(super) async fn from_json(descriptor: MessageDescriptor, json: Bytes) -> Result<Bytes> {
    if json.is_empty() {
        return Ok(json);
    }
    let conversion = convert(json.len() * PARSING_COST_FACTOR, move || {
        let value = json_body::parse(&json).map_err(|error| Error::invalid("body", error))?;
        encode_json(descriptor, value)
    });
    conversion.await?
}

pub(super) fn encode_json(descriptor: MessageDescriptor, value: serde_json::Value) -> Result<Bytes> {
    let message = json_input::parse_message(descriptor, value).map_err(|error| {
        let field = if error.path.is_empty() { "body" } else { &error.path };
        Error::invalid(truncate(field), truncate(&error.description))
    })?;
    Ok(message.encode_to_vec().into())
}

/// Converts an encoded response to a line of JSON.
pub(super) async fn to_json(descriptor: MessageDescriptor, encoded: Bytes) -> Result<Bytes> {
    let json = convert(encoded.len(), move || match transcode::to_json(&descriptor, &encoded) {
        Some(mut json) => {
            json.push(b'\n');
            json
        }
        None => to_json_line(&Json::from(decode(descriptor, encoded))),
    });
    Ok(json.await?.into())
}

pub(super) fn decode(descriptor: MessageDescriptor, encoded: Bytes) -> DynamicMessage {
    DynamicMessage::decode(descriptor, encoded).expect("the node's own response is valid")
}

/// Runs `work`, a conversion whose input size is about `size_bytes`. Large conversions wait in a queue, so the caller
/// must charge the connection for the input that `work` keeps in memory.
pub(super) async fn convert<T: Send + 'static>(
    size_bytes: usize,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T> {
    static CONVERSIONS: SerialQueue = SerialQueue::new();
    if size_bytes <= INLINE_CONVERSION_MAX_BYTES {
        return Ok(work());
    }
    let shutting_down = |_| {
        ApiError::new(Reason::ShuttingDown, "this node is shutting down")
            .into_status()
            .into()
    };
    CONVERSIONS.run(work).await.map_err(shutting_down)
}

/// A codec for messages that are already encoded.
#[derive(Clone, Copy)]
struct BytesCodec;

impl Codec for BytesCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for BytesCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}
