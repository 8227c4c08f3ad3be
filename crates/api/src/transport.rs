//! A pluggable transport for client and peer connections. The default is TCP, with TLS for `https://` endpoints.
//!
//! Clients and nodes speak HTTP/2 over any byte stream. A custom [`Connector`] can route connections through a proxy, a
//! tunnel or a simulated network. This module doesn't choose addresses and never retries.

use std::{
    fs::File,
    io,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
};

use http::Uri;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
};
use tonic::transport::{self, Channel, Endpoint};
use tower::{ServiceExt as _, service_fn, util::BoxCloneSyncService};

/// A bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

type BoxedStream = TokioIo<Box<dyn ByteStream>>;
type ConnectService = BoxCloneSyncService<Uri, BoxedStream, io::Error>;

/// The prefix of the error message for a TLS protocol error during a handshake.
pub const HANDSHAKE_FAILED: &str = "TLS handshake failed";
/// The maximum length of a Unix socket's path.
const SOCKET_PATH_MAX_BYTES: usize = 107;

/// Opens connections to nodes. Cheap to clone. The default connector opens TCP connections with `TCP_NODELAY`, and
/// verifies `https://` endpoints with the system's root certificates.
#[derive(Clone, Debug, Default)]
pub struct Connector(Option<ConnectService>);

impl Connector {
    /// Creates a connector that calls `open` with the URI `http://HOST:PORT` or `https://HOST:PORT` for each new
    /// connection. `open` is responsible for TLS. Its future is dropped if the connect timeout elapses.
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

    /// Creates a connector that connects to a Unix socket, whatever the endpoint.
    #[must_use]
    pub fn unix(path: PathBuf) -> Self {
        Self::new(move |_| {
            let path = path.clone();
            async move {
                let (path, _directory) = short_socket_path(&path)?;
                UnixStream::connect(path).await
            }
        })
    }

    /// Returns a lazy channel to `endpoint`. The channel connects on first use and reconnects after a failure. Its
    /// connections run on the current tokio runtime.
    #[must_use]
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        match self.service_for(endpoint) {
            Some(open) => endpoint.connect_with_connector_lazy(open),
            None => endpoint.connect_lazy(),
        }
    }

    /// Like [`Connector::channel`], but connects immediately.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, transport::Error> {
        match self.service_for(endpoint) {
            Some(open) => endpoint.connect_with_connector(open).await,
            None => endpoint.connect().await,
        }
    }

    /// Opens the byte stream for an `http://` URI, so that another connector can wrap it.
    pub async fn open(&self, uri: Uri) -> io::Result<Box<dyn ByteStream>> {
        if let Some(open) = self.0.clone() {
            return Ok(open.oneshot(uri).await?.into_inner());
        }
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        Ok(Box::new(tcp.oneshot(uri).await.map_err(io::Error::other)?.into_inner()))
    }

    /// Returns the service that opens connections to `endpoint`, or `None` for plain TCP.
    fn service_for(&self, endpoint: &Endpoint) -> Option<ConnectService> {
        if self.0.is_some() || endpoint.uri().scheme_str() != Some("https") {
            return self.0.clone();
        }
        #[cfg(feature = "tls")]
        return Self::with_system_roots().0.clone();
        #[cfg(not(feature = "tls"))]
        return Self::new(async |_| Err::<TcpStream, _>(io::Error::other("https needs the `tls` feature"))).0;
    }
}

/// Opens a TCP connection with `TCP_NODELAY` to the host and port of `uri`.
pub async fn connect_tcp(uri: &Uri) -> io::Result<TcpStream> {
    let port = uri.port_u16().ok_or(io::ErrorKind::InvalidInput)?;
    let stream = TcpStream::connect((host(uri), port)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Returns the host of `uri`, without the brackets of an IPv6 address.
pub(crate) fn host(uri: &Uri) -> &str {
    uri.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// Returns an equivalent of `path` that is short enough for a Unix socket. If a directory is returned too, the path is
/// only valid while that directory is open.
pub fn short_socket_path(path: &Path) -> io::Result<(PathBuf, Option<File>)> {
    match (path.parent(), path.file_name()) {
        (Some(parent), Some(name)) if path.as_os_str().len() > SOCKET_PATH_MAX_BYTES => {
            let directory = File::open(parent)?;
            let path = Path::new(&format!("/proc/self/fd/{}", directory.as_raw_fd())).join(name);
            Ok((path, Some(directory)))
        }
        _ => Ok((path.to_owned(), None)),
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
