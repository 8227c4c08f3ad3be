//! The server's gRPC codec. It rejects writes with unknown fields, and preallocates buffer space for each response.
//!
//! An unknown field in a write may be a precondition or data that a newer release added. Ignoring the field would
//! silently change the meaning of the write (docs/design/storage.md).
//!
//! tonic's own codec starts with 8 KiB for every response and grows the buffer while it writes. Large responses, such
//! as lists and batches of watch changes, are then copied as the buffer grows, and small ones waste most of the 8 KiB.

use std::{any::TypeId, marker::PhantomData};

use bytes::{Buf as _, BufMut as _, Bytes};
use prost::{
    Message, Name,
    encoding::{DecodeContext, decode_key, decode_varint, skip_field},
};
use prost_reflect::{Kind, MessageDescriptor};
use tonic::{
    Status,
    codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder},
};

use super::{
    ApiError, FieldErrors, Path, Reason, WriteOutcome, element_count, etcd::TxnRequest, etcd_errors,
    message_descriptor, xds::DiscoveryRequest,
};

/// The initial buffer size, large enough for most requests and responses.
const INITIAL_BUFFER_BYTES: usize = 1024;
/// The minimum amount by which the buffer grows, so that a stream doesn't reallocate for each small response.
const MIN_BUFFER_GROWTH_BYTES: usize = 4 * 1024;
/// The flush threshold for a stream's buffered responses. tonic's own codec uses the same value.
const FLUSH_THRESHOLD_BYTES: usize = 32 * 1024;
/// The maximum number of bytes that a decoded request may keep allocated for values that were overwritten by a later
/// occurrence of the same field. See `free_overwritten_fields`.
const OVERWRITTEN_FIELDS_MAX_BYTES: usize = 256;

/// A codec that encodes `T` and decodes `U`.
#[derive(Clone, Debug, Default)]
pub struct ServerCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Codec for ServerCodec<T, U>
where
    T: Message + Send + 'static,
    U: Name + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        Self(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        Self(PhantomData)
    }
}

impl<T, U: Name + Default> Decoder for ServerCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode_request(&buf.copy_to_bytes(buf.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, FLUSH_THRESHOLD_BYTES)
    }
}

fn decode_request<U: Name + Default>(bytes: &[u8]) -> Result<U, Status> {
    if bytes.len() > element_count::UNCHECKED_MAX_BYTES {
        element_count::check(&message_descriptor::<U>(), bytes).map_err(|errors| {
            let outcome = Some(WriteOutcome::NotApplied);
            ApiError {
                outcome,
                ..errors.into()
            }
            .into_status()
        })?;
    }
    let request = U::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    // Fast path: prost drops unknown fields, so there were none if the re-encoded length equals the input length. A
    // different length isn't conclusive, because other libraries may encode the same message differently. In that case,
    // scan the fields.
    if request.encoded_len() == bytes.len() {
        return Ok(request);
    }
    let descriptor = message_descriptor::<U>();
    // Only write requests have a `request_id` field.
    let is_write = descriptor.get_field_by_name("request_id").is_some();
    let Some((message, number)) = is_write.then(|| find_unknown_field(&descriptor, bytes)).flatten() else {
        return Ok(free_overwritten_fields(request, bytes.len()));
    };
    let (name, version) = (message.full_name(), env!("CARGO_PKG_VERSION"));
    let description =
        format!("Roster {version} does not support field {number} of {name}: upgrade all nodes, or omit the field");
    let mut error = ApiError::new(Reason::FormatNotActive, description);
    error.outcome = Some(WriteOutcome::NotApplied);
    Err(error.into_status())
}

/// Frees the memory of overwritten field values. If a field occurs twice, prost decodes the second value into the
/// buffer of the first. A short name could therefore keep megabytes allocated without counting towards any limit.
fn free_overwritten_fields<U: Message + Default>(request: U, input_bytes: usize) -> U {
    if input_bytes <= OVERWRITTEN_FIELDS_MAX_BYTES
        || input_bytes <= request.encoded_len() + OVERWRITTEN_FIELDS_MAX_BYTES
    {
        return request;
    }
    U::decode(request.encode_to_vec().as_slice()).expect("an encoded message can be decoded")
}

/// Returns the message type and the number of the first unknown field in `bytes`, which must be a valid message.
fn find_unknown_field(message: &MessageDescriptor, mut bytes: &[u8]) -> Option<(MessageDescriptor, u32)> {
    while let Ok((number, wire_type)) = decode_key(&mut bytes) {
        match message.get_field(number).map(|field| field.kind()) {
            None => return Some((message.clone(), number)),
            Some(Kind::Message(nested)) => {
                let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                if let Some(unknown) = find_unknown_field(&nested, bytes.split_off(..length)?) {
                    return Some(unknown);
                }
            }
            Some(_) => skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?,
        }
    }
    None
}

/// The codec for the etcd and xDS APIs. It ignores unknown fields.
#[derive(Clone, Debug, Default)]
pub struct LenientCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Codec for LenientCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = ServerCodec<T, U>;
    type Decoder = Self;

    fn encoder(&mut self) -> Self::Encoder {
        ServerCodec(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        Self(PhantomData)
    }
}

impl<T, U: Message + Default + 'static> Decoder for LenientCodec<T, U> {
    type Item = U;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<U>, Status> {
        decode_ignoring_unknown_fields(buf.copy_to_bytes(buf.remaining())).map(Some)
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, FLUSH_THRESHOLD_BYTES)
    }
}

fn decode_ignoring_unknown_fields<U: Message + Default + 'static>(bytes: Bytes) -> Result<U, Status> {
    let is_large_txn =
        bytes.len() > element_count::UNCHECKED_MAX_BYTES && TypeId::of::<U>() == TypeId::of::<TxnRequest>();
    if is_large_txn && element_count::exceeds_txn_limits(&bytes) {
        return Err(Status::invalid_argument(etcd_errors::TOO_MANY_OPERATIONS));
    }
    if TypeId::of::<U>() == TypeId::of::<DiscoveryRequest>() && element_count::has_excessive_xds_metadata(&bytes) {
        let description = format!("must be at most {} bytes", element_count::XDS_METADATA_MAX_BYTES);
        let errors = FieldErrors::single(&Path::Root.field("node.metadata"), description);
        return Err(ApiError::from(errors).into_status());
    }
    let input_bytes = bytes.len();
    let request = U::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
    Ok(free_overwritten_fields(request, input_bytes))
}

impl<T: Message, U> Encoder for ServerCodec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let bytes = item.encoded_len();
        if buf.chunk_mut().len() < bytes {
            buf.reserve(bytes.max(MIN_BUFFER_GROWTH_BYTES));
        }
        item.encode_raw(buf);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, FLUSH_THRESHOLD_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, pin::pin};

    use futures_util::{FutureExt as _, stream};
    use http_body::Body as _;
    use tonic::codec::{EncodeBody, SingleMessageCompressionOverride};

    use super::*;
    use crate::wire::{raw::GetResponse, v1};

    fn response(bytes: usize) -> GetResponse {
        let fill_byte = u8::try_from(bytes % 251).unwrap();
        GetResponse {
            instance: Bytes::from(vec![fill_byte; bytes]),
            ..Default::default()
        }
    }

    /// Returns the bytes that a server sends for these responses.
    fn encode_body(responses: &[GetResponse]) -> Vec<u8> {
        let source = stream::iter(responses.iter().cloned().map(Ok));
        let encoder = ServerCodec::<GetResponse, v1::GetRequest>::default().encoder();
        let unlimited = Some(usize::MAX);
        let body = EncodeBody::new_server(
            encoder,
            source,
            None,
            SingleMessageCompressionOverride::default(),
            unlimited,
        );
        let mut body = pin!(body);
        let mut bytes = Vec::new();
        while let Some(frame) = poll_fn(|cx| body.as_mut().poll_frame(cx)).now_or_never().flatten() {
            if let Ok(data) = frame.expect("encoding cannot fail").into_data() {
                bytes.extend_from_slice(&data);
            }
        }
        bytes
    }

    #[test]
    fn responses_of_any_size_are_sent_in_order() {
        let sizes = [
            0,
            1,
            1_000,
            INITIAL_BUFFER_BYTES,
            1_100,
            3,
            MIN_BUFFER_GROWTH_BYTES,
            70_000,
            12,
            FLUSH_THRESHOLD_BYTES,
            5_000_000,
            7,
        ];
        let responses = sizes.map(response);
        let mut expected = Vec::new();
        for response in &responses {
            // A gRPC frame consists of a compression flag, the length and the message.
            let length = u32::try_from(response.encoded_len()).expect("the length fits into 32 bits");
            expected.push(0);
            expected.extend_from_slice(&length.to_be_bytes());
            response.encode(&mut expected).expect("writing to a Vec cannot fail");
        }
        assert!(encode_body(&responses) == expected, "the bytes differ");
        for response in responses {
            let body = encode_body(std::slice::from_ref(&response));
            assert_eq!(body.len(), response.encoded_len() + 5);
        }
    }

    /// An encoded request whose instance key has the service "s" and the unknown field 15.
    const KEY_WITH_UNKNOWN_FIELD: [u8; 7] = [0x0a, 5, 0x12, 1, b's', 0x78, 1];

    #[test]
    fn write_with_unknown_field_is_rejected() {
        for (bytes, expected) in [
            (&[0x78, 1][..], "field 15 of roster.v1.DeregisterRequest"),
            (&KEY_WITH_UNKNOWN_FIELD, "field 15 of roster.v1.InstanceKey"),
        ] {
            let status = decode_request::<v1::DeregisterRequest>(bytes).unwrap_err();
            let error = ApiError::from_status(&status).unwrap();
            assert_eq!(error.reason, Reason::FormatNotActive);
            assert_eq!(error.outcome, Some(WriteOutcome::NotApplied));
            assert!(status.message().contains(expected), "{status}");
        }
    }

    #[test]
    fn write_with_explicit_defaults_is_accepted() {
        // An instance whose metadata has the key "k" with an explicit empty value, as Go and C++ encode it.
        let bytes = [0x0a, 7, 0x4a, 5, 0x0a, 1, b'k', 0x12, 0];
        let request = decode_request::<v1::RegisterRequest>(&bytes).unwrap();
        assert_eq!(request.instance.unwrap().metadata["k"], "");
    }

    #[test]
    fn replaced_value_keeps_no_memory() {
        let encode = |request_id: String| {
            let request = v1::DeregisterRequest {
                request_id,
                ..Default::default()
            };
            request.encode_to_vec()
        };
        let bytes = [encode("a".repeat(1 << 20)), encode("b".into())].concat();
        for request in [decode_request(&bytes), decode_ignoring_unknown_fields(bytes.into())] {
            let v1::DeregisterRequest { request_id, .. } = request.unwrap();
            assert_eq!(request_id, "b");
            assert!(request_id.capacity() < OVERWRITTEN_FIELDS_MAX_BYTES);
        }
    }

    #[test]
    fn read_with_unknown_field_is_accepted() {
        let request = decode_request::<v1::GetRequest>(&KEY_WITH_UNKNOWN_FIELD).unwrap();
        assert_eq!(request.key.unwrap().service, "s");
    }
}
