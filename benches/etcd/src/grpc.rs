//! Makes gRPC calls without generated stubs, so that a workload can decode only the fields that it needs.

use std::{marker::PhantomData, time::Duration};

use futures_util::{StreamExt as _, stream};
use prost::Message;
use roster_api::transport::Connector;
use roster_bench::measure::CallError;
use roster_client::Endpoint;
use tonic::{
    Request, Streaming,
    client::Grpc,
    codec::{BufferSettings, Codec},
    codegen::http::uri::PathAndQuery,
    metadata::{Ascii, MetadataValue},
    transport::{self, Channel},
};
use tonic_prost::{ProstDecoder, ProstEncoder};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
const BUFFER_BYTES: usize = 512;
const FLUSH_BYTES: usize = 32 << 10;

/// The name and the value of the header that carries a token.
pub(crate) type TokenHeader = (&'static str, MetadataValue<Ascii>);

/// A connection to one node.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) channel: Channel,
    token: Option<TokenHeader>,
}

impl Connection {
    pub(crate) async fn open(
        endpoint: &Endpoint,
        connector: &Connector,
        token: Option<TokenHeader>,
    ) -> Result<Self, CallError> {
        let unreachable = |error: transport::Error| CallError::new("UNREACHABLE", format!("{error:?}"));
        // Without pings, so that a busy node doesn't lose its connections.
        let uri = endpoint.transport(CONNECT_TIMEOUT).map_err(unreachable)?.uri().clone();
        let transport = transport::Endpoint::from(uri).connect_timeout(CONNECT_TIMEOUT);
        let channel = connector.connect(&transport).await.map_err(unreachable)?;
        Ok(Self { channel, token })
    }

    pub(crate) async fn call<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        message: impl Message + 'static,
    ) -> Result<R, CallError> {
        let (mut grpc, mut request) = (self.ready().await?, self.request(message));
        request.set_timeout(CALL_TIMEOUT);
        let response = grpc.unary(request, PathAndQuery::from_static(path), SmallBuffers(PhantomData));
        Ok(response.await?.into_inner())
    }

    /// Sends `messages` on a new stream, and keeps it open.
    pub(crate) async fn stream<R: Message + Default + 'static>(
        &self,
        path: &'static str,
        messages: Vec<impl Message + 'static>,
    ) -> Result<Streaming<R>, CallError> {
        let mut grpc = self.ready().await?;
        let request = self.request(stream::iter(messages).chain(stream::pending()));
        let response = grpc.streaming(request, PathAndQuery::from_static(path), SmallBuffers(PhantomData));
        Ok(response.await?.into_inner())
    }

    async fn ready(&self) -> Result<Grpc<Channel>, CallError> {
        let mut grpc = Grpc::new(self.channel.clone());
        let ready = grpc.ready().await;
        ready.map_err(|error| CallError::new("UNREACHABLE", error.to_string()))?;
        Ok(grpc)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if let Some((name, value)) = &self.token {
            request.metadata_mut().insert(*name, value.clone());
        }
        request
    }
}

/// A codec whose buffers start small. With tonic's 16 KiB for each call, a fleet would spend much of its time on page
/// faults.
struct SmallBuffers<Q, R>(PhantomData<(Q, R)>);

impl<Q: Message + 'static, R: Message + Default + 'static> Codec for SmallBuffers<Q, R> {
    type Encode = Q;
    type Decode = R;
    type Encoder = ProstEncoder<Q>;
    type Decoder = ProstDecoder<R>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER_BYTES, FLUSH_BYTES))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER_BYTES, FLUSH_BYTES))
    }
}

/// Returns the next message of a stream that should never end.
pub(crate) async fn next_message<R>(messages: &mut Streaming<R>) -> Result<R, CallError> {
    let message = messages.message().await?;
    message.ok_or_else(|| CallError::new("ENDED", "the node closed the stream"))
}
