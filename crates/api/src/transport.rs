//! A pluggable transport for client and peer connections. The default is TCP, with TLS for `https://` endpoints.
//!
//! Clients and nodes speak HTTP/2 over any byte stream. A custom [`Connector`] can route connections through a proxy, a
//! tunnel or a simulated network. This module doesn't choose nodes and never retries.

use std::{
    fs::File,
    io,
    net::SocketAddr,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use http::Uri;
use hyper_util::{client::legacy::connect::HttpConnector, rt::TokioIo};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpStream, UnixStream},
    time::timeout,
};
use tonic::transport::{self, Channel, Endpoint};
use tower::{ServiceExt as _, service_fn, util::BoxCloneSyncService};

use crate::{address_check::AddressCheck, resolver};

/// A bidirectional byte stream.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> ByteStream for T {}

/// A stream, and its remote address if it comes from [`connect_tcp`].
type Connection = (Box<dyn ByteStream>, Option<SocketAddr>);
/// Takes the timeout for the connection, without its TLS handshake.
type ConnectService = BoxCloneSyncService<(Uri, Duration), Connection, io::Error>;

/// The prefix of the error message for a TLS protocol error during a handshake.
pub const HANDSHAKE_FAILED: &str = "TLS handshake failed";
/// The maximum length of a Unix socket's path.
const SOCKET_PATH_MAX_BYTES: usize = 107;

/// Opens connections to nodes. Cheap to clone. The default connector opens TCP connections with `TCP_NODELAY`, and
/// verifies `https://` endpoints with the system's root certificates.
#[derive(Clone, Debug, Default)]
pub struct Connector {
    open: Option<ConnectService>,
    /// True if host names mean whatever `open` makes of them.
    is_custom: bool,
}

impl Connector {
    /// Creates a connector that calls `open` with the URI `http://HOST:PORT` or `https://HOST:PORT` for each new
    /// connection. `open` is responsible for TLS. Its future is dropped if the connect timeout elapses.
    pub fn new<O, F, S>(open: O) -> Self
    where
        O: Fn(Uri) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = io::Result<S>> + Send + 'static,
        S: ByteStream,
    {
        let open = service_fn(move |(uri, limit)| {
            let stream = timeout(limit, open(uri));
            async move { Ok((Box::new(stream.await??) as Box<dyn ByteStream>, None)) }
        });
        Self {
            open: Some(BoxCloneSyncService::new(open)),
            is_custom: true,
        }
    }

    /// Like [`Connector::new`], for a function that uses [`connect_tcp`] with the given timeout, and also returns the
    /// remote address.
    #[doc(hidden)]
    pub fn over_tcp<O, F>(open: O) -> Self
    where
        O: Fn(Uri, Duration) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = io::Result<(Box<dyn ByteStream>, SocketAddr)>> + Send + 'static,
    {
        let open = service_fn(move |(uri, limit)| open(uri, limit));
        let open = open.map_response(|(stream, address)| (stream, Some(address)));
        Self {
            open: Some(BoxCloneSyncService::new(open)),
            is_custom: false,
        }
    }

    /// Returns true if the connector looks up host names in DNS.
    #[doc(hidden)]
    #[must_use]
    pub fn uses_dns(&self) -> bool {
        !self.is_custom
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
        match self.service_for(endpoint.uri()) {
            Some(open) => endpoint.connect_with_connector_lazy(open.map_request(without_timeout).map_response(into_io)),
            None => endpoint.connect_lazy(),
        }
    }

    /// Like [`Connector::channel`], but connects immediately.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Channel, transport::Error> {
        match self.service_for(endpoint.uri()) {
            Some(open) => {
                endpoint
                    .connect_with_connector(open.map_request(without_timeout).map_response(into_io))
                    .await
            }
            None => endpoint.connect().await,
        }
    }

    /// Opens the byte stream for an `http://` URI, so that another connector can wrap it.
    pub async fn open(&self, uri: Uri) -> io::Result<Box<dyn ByteStream>> {
        if let Some(open) = self.open.clone() {
            return Ok(open.oneshot(without_timeout(uri)).await?.0);
        }
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        Ok(Box::new(tcp.oneshot(uri).await.map_err(io::Error::other)?.into_inner()))
    }

    /// Opens the byte stream for `uri`. `limit` doesn't cover the TLS handshake of a built-in connector. If the address
    /// comes from DNS, `check` can close the stream.
    #[doc(hidden)]
    pub async fn open_checked(
        &self,
        uri: Uri,
        limit: Duration,
        check: Option<&AddressCheck>,
    ) -> io::Result<Box<dyn ByteStream>> {
        let (host, opened_at) = (host(&uri).to_owned(), Instant::now());
        let (stream, address): Connection = match self.service_for(&uri) {
            Some(open) => open.oneshot((uri, limit)).await?,
            None => {
                let stream = timeout(limit, connect_tcp(&uri)).await??;
                let address = stream.peer_addr()?;
                (Box::new(stream), Some(address))
            }
        };
        Ok(match address.zip(check).filter(|_| resolver::is_name(&host)) {
            Some((address, check)) => Box::new(check.attach(stream, host, address.ip(), opened_at)),
            None => stream,
        })
    }

    /// Returns the service that opens connections to `uri`, or `None` for plain TCP.
    fn service_for(&self, uri: &Uri) -> Option<ConnectService> {
        if self.open.is_some() || uri.scheme_str() != Some("https") {
            return self.open.clone();
        }
        #[cfg(feature = "tls")]
        return Self::with_system_roots().open.clone();
        #[cfg(not(feature = "tls"))]
        return Self::new(async |_| Err::<TcpStream, _>(io::Error::other("https needs the `tls` feature"))).open;
    }
}

fn without_timeout(uri: Uri) -> (Uri, Duration) {
    (uri, Duration::MAX)
}

fn into_io((stream, _): Connection) -> TokioIo<Box<dyn ByteStream>> {
    TokioIo::new(stream)
}

/// Opens a TCP connection with `TCP_NODELAY` to the host and port of `uri`. If the lookup of a host name is slow or
/// fails, uses the addresses that the name had before.
pub async fn connect_tcp(uri: &Uri) -> io::Result<TcpStream> {
    let port = uri.port_u16().ok_or(io::ErrorKind::InvalidInput)?;
    let stream = resolver::connect(host(uri), port).await?;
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
