//! A gRPC codec that preallocates buffer space for each response.
//!
//! tonic's own codec starts with 8 KiB for every response and grows the buffer while it writes. Large responses, such
//! as lists and batches of watch changes, are then copied as the buffer grows, and small ones waste most of the 8 KiB.

use std::marker::PhantomData;

use bytes::BufMut as _;
use prost::Message;
use tonic::{
    Status,
    codec::{BufferSettings, Codec, EncodeBuf, Encoder},
};
use tonic_prost::ProstDecoder;

/// The initial buffer size, large enough for most requests and responses.
const INITIAL_BUFFER_BYTES: usize = 1024;
/// The minimum number of bytes to reserve when the buffer grows, which leaves space for a stream's next responses.
const GROWTH_BYTES: usize = 4 * 1024;
/// The flush threshold for a stream's buffered responses. tonic's own codec uses the same value.
const YIELD_BYTES: usize = 32 * 1024;

/// A codec that encodes `T` and decodes `U`.
#[derive(Clone, Debug, Default)]
pub struct ResponseCodec<T, U>(PhantomData<(T, U)>);

impl<T, U> Codec for ResponseCodec<T, U>
where
    T: Message + Send + 'static,
    U: Message + Default + Send + 'static,
{
    type Encode = T;
    type Decode = U;
    type Encoder = Self;
    type Decoder = ProstDecoder<U>;

    fn encoder(&mut self) -> Self::Encoder {
        Self(PhantomData)
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_BYTES))
    }
}

impl<T: Message, U> Encoder for ResponseCodec<T, U> {
    type Item = T;
    type Error = Status;

    fn encode(&mut self, item: T, buf: &mut EncodeBuf<'_>) -> Result<(), Status> {
        let bytes = item.encoded_len();
        if buf.chunk_mut().len() < bytes {
            buf.reserve(bytes.max(GROWTH_BYTES));
        }
        item.encode_raw(buf);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(INITIAL_BUFFER_BYTES, YIELD_BYTES)
    }
}

#[cfg(test)]
mod tests {
    use std::{future::poll_fn, pin::pin};

    use bytes::Bytes;
    use futures_util::{FutureExt as _, stream};
    use http_body::Body as _;
    use tonic::codec::{EncodeBody, SingleMessageCompressionOverride};

    use super::*;
    use crate::wire::raw::GetResponse;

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
        let encoder = ResponseCodec::<GetResponse, ()>::default().encoder();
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
            GROWTH_BYTES,
            70_000,
            12,
            YIELD_BYTES,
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
}
