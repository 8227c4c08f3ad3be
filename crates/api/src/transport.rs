//! A pluggable transport for client and peer connections. The default is TCP.
//!
//! Clients and nodes speak HTTP/2 over any byte stream. A custom [`Connector`] can route connections through a proxy, a
//! tunnel or a simulated network. This module doesn't choose addresses and never retries.

use std::io;

use http::Uri;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::transport::{Channel, Endpoint};
use tower::{service_fn, util::BoxCloneSyncService};

/// A bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

type BoxedStream = TokioIo<Box<dyn ByteStream>>;

/// Opens connections to nodes. Cheap to clone. The default connector opens TCP connections with `TCP_NODELAY`.
#[derive(Clone, Debug, Default)]
pub struct Connector(Option<BoxCloneSyncService<Uri, BoxedStream, io::Error>>);

impl Connector {
    /// Creates a connector that calls `open` with the URI `http://HOST:PORT` for each new connection. The future
    /// returned by `open` is dropped if the connect timeout elapses.
    pub fn new<O, F, S>(open: O) -> Self
    where
        O: Fn(Uri) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: ByteStream,
    {
        Self(Some(BoxCloneSyncService::new(service_fn(move |uri| {
            let connect = open(uri);
            async move {
                let stream: Box<dyn ByteStream> = Box::new(connect.await?);
                Ok(TokioIo::new(stream))
            }
        }))))
    }

    /// Returns a lazy channel to `endpoint`, which connects on first use and reconnects after a failure. Its
    /// connections run on the current tokio runtime.
    #[must_use]
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        match &self.0 {
            Some(open) => endpoint.connect_with_connector_lazy(open.clone()),
            None => endpoint.connect_lazy(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    };

    use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

    use super::*;

    #[tokio::test]
    async fn custom_connector_is_used_for_every_connection() {
        let connections = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&connections);
        let connector = Connector::new(move |uri: Uri| {
            count.fetch_add(1, Ordering::Relaxed);
            assert_eq!(uri.authority().map(http::uri::Authority::as_str), Some("n1:7400"));
            async { Err::<tokio::io::DuplexStream, _>(io::Error::from(io::ErrorKind::ConnectionRefused)) }
        });
        let endpoint = Endpoint::from_static("http://n1:7400");
        let mut client = HealthClient::new(connector.channel(&endpoint));
        for calls in 1..=2 {
            let error = client.check(HealthCheckRequest::default()).await.unwrap_err();
            assert_eq!(error.code(), tonic::Code::Unavailable);
            assert_eq!(
                connections.load(Ordering::Relaxed),
                calls,
                "a broken channel must reconnect"
            );
        }
    }
}
