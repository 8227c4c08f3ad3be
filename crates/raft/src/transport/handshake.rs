//! Establishes connections with or without TLS. If only one side uses TLS, reports the mismatch with a clear error.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use http::Uri;
use roster_api::{
    tls::{explain_handshake_error, handshake},
    transport::{ByteStream, Connector, connect_tcp},
};
use tokio::{io::AsyncBufReadExt as _, net::TcpStream, time::timeout};
use tokio_rustls::server::TlsStream;

use super::{ClientCertificate, Port, ReadFilter, Tls, cert_validity::CertValidityFilter};
use crate::{
    budget::Share,
    throttle::Throttle,
    tls::handshake::{CLIENT_THREADS, Threads, is_disconnect, refuse, starts_with_tls},
};

const LOG_INTERVAL: Duration = Duration::from_secs(10);
const TLS_REFUSED: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\nconnection: close\r\n\r\nthis port doesn't use TLS: use http://\n";
/// An empty HTTP/2 SETTINGS frame, and a GOAWAY frame with the code INADEQUATE_SECURITY and 22 bytes of text.
const PLAIN_TEXT_GOAWAY: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x1e\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0cthis port requires TLS";

/// An incoming connection that is ready for HTTP.
pub(super) struct Accepted {
    stream: Stream,
    pub(super) handshake: Handshake,
}

#[derive(Clone, Copy, Debug)]
pub enum Handshake {
    Complete,
    /// The client connected in plaintext to a port that requires TLS. The client's requests must be answered with an
    /// error. The peer port closes such connections instead.
    TlsRequired,
}

enum Stream {
    /// A plaintext socket, or a connection on the peer port with or without TLS.
    Opaque(Box<dyn ByteStream>),
    ClientTls(Box<TlsStream<Box<dyn ByteStream>>>, Option<ClientCertificate>),
}

impl Accepted {
    pub(super) fn stream(&mut self) -> &mut dyn ByteStream {
        match &mut self.stream {
            Stream::Opaque(stream) => stream.as_mut(),
            Stream::ClientTls(stream, _) => stream.as_mut(),
        }
    }

    pub(super) fn take_client_certificate(&mut self) -> Option<ClientCertificate> {
        match &mut self.stream {
            Stream::Opaque(_) => None,
            Stream::ClientTls(_, certificate) => certificate.take(),
        }
    }

    /// Passes all subsequent input from the client through `filter`, before decryption.
    pub(super) fn filter_socket(&mut self, filter: impl ReadFilter + Send + 'static) {
        let socket = match &mut self.stream {
            Stream::Opaque(socket) => socket,
            Stream::ClientTls(stream, _) => stream.get_mut().0,
        };
        let unfiltered = std::mem::replace(socket, Box::new(tokio::io::empty()));
        *socket = Box::new(filter.wrap(unfiltered));
    }
}

/// Peeks at the first byte of a connection to detect TLS, and performs the handshake if the client uses TLS.
pub(super) async fn accept(
    stream: TcpStream,
    permit: Arc<Share>,
    port: Port,
    tls: Option<Tls>,
) -> io::Result<Accepted> {
    let is_tls = starts_with_tls(&stream).await?;
    let from = stream.peer_addr()?;
    let accepted = |stream, handshake| Accepted { stream, handshake };
    let result = match (tls, is_tls) {
        (Some(tls), true) => accept_tls(stream, permit, port, tls)
            .await
            .map(|stream| accepted(stream, Handshake::Complete)),
        (Some(tls), false) if !tls.is_optional() => match port {
            Port::Client => Ok(accepted(Stream::Opaque(Box::new(stream)), Handshake::TlsRequired)),
            Port::Peer => Err(refuse(stream, PLAIN_TEXT_GOAWAY, "the other side doesn't use TLS").await),
        },
        (_, false) => Ok(accepted(Stream::Opaque(Box::new(stream)), Handshake::Complete)),
        // Don't log this: nodes with `--tls-optional` try TLS first.
        (None, true) => return Err(refuse(stream, TLS_REFUSED, "this port doesn't use TLS").await),
    };
    result.inspect_err(|error| log_rejection(port, from, error))
}

/// The other side only gets an alert, which doesn't say what is wrong with its certificate.
fn log_rejection(port: Port, from: SocketAddr, error: &io::Error) {
    static PEER_LOG: Throttle = Throttle::new(LOG_INTERVAL);
    static CLIENT_LOG: Throttle = Throttle::new(LOG_INTERVAL);
    match port {
        // Don't log disconnects, because a peer may simply have shut down during the handshake.
        Port::Peer if !is_disconnect(error) && PEER_LOG.allow() => {
            tracing::warn!(target: "roster::transport::handshake", %from, %error, "rejected a connection to the peer port");
        }
        Port::Client if error.kind() == io::ErrorKind::InvalidData && CLIENT_LOG.allow() => {
            tracing::warn!(target: "roster::transport::handshake", %from, %error, "rejected a connection to the client port");
        }
        Port::Peer | Port::Client => {}
    }
}

async fn accept_tls(stream: TcpStream, permit: Arc<Share>, port: Port, tls: Tls) -> io::Result<Stream> {
    // Read the CA first. If it is replaced in between, the certificate is then verified again.
    let client_ca = tls.client_ca();
    let boxed = |socket| Box::new(socket) as Box<dyn ByteStream>;
    let stream = threads(port)
        .accept(tls.server_config(port), stream, boxed, permit)
        .await?;
    Ok(match port {
        Port::Client => {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
            let certificate = client_ca.and_then(|ca| ClientCertificate::new(chain, ca));
            Stream::ClientTls(Box::new(stream), certificate)
        }
        Port::Peer => {
            let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
            Stream::Opaque(Box::new(CertValidityFilter::new(tls, chain)?.wrap(stream)))
        }
    })
}

fn threads(port: Port) -> &'static Threads {
    static PEER_THREADS: Threads = Threads::on_demand();
    match port {
        Port::Client => &CLIENT_THREADS,
        Port::Peer => &PEER_THREADS,
    }
}

/// Returns the connector for calls to other nodes. `tcp_timeout` covers the TCP connect, but not the TLS handshake.
pub(crate) fn peer_connector(tls: Tls, tcp_timeout: Duration) -> Connector {
    static FAILURE_LOG: Throttle = Throttle::new(LOG_INTERVAL);
    Connector::over_tcp(move |uri, limit| {
        let tls = tls.clone();
        async move {
            let stream = timeout(tcp_timeout.min(limit), connect_tcp(&uri)).await??;
            let remote = stream.peer_addr()?;
            match start_tls(stream, &uri, tls.clone()).await {
                Err(error) if error.kind() == io::ErrorKind::Unsupported && tls.is_optional() => {
                    let stream = connect_tcp(&uri).await?;
                    let remote = stream.peer_addr()?;
                    Ok((Box::new(stream) as Box<dyn ByteStream>, remote))
                }
                Err(error) if is_tls_error(&error) && FAILURE_LOG.allow() => {
                    let address = uri.authority().map(http::uri::Authority::as_str);
                    tracing::warn!(target: "roster::transport::handshake", address, %error, "cannot connect to a peer");
                    Err(error)
                }
                result => Ok((result?, remote)),
            }
        }
    })
}

fn is_tls_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::Unsupported | io::ErrorKind::InvalidData)
}

async fn start_tls(stream: TcpStream, uri: &Uri, tls: Tls) -> io::Result<Box<dyn ByteStream>> {
    let mut stream = handshake(tls.dialer_config(), uri, stream).await?;
    // With TLS 1.3, the server rejects a certificate only after the client's handshake is complete. Wait for the
    // server's HTTP/2 SETTINGS frame, so that a rejection surfaces as a connect error. Callers then know that no
    // request was sent, and retry with a backoff.
    stream.fill_buf().await.map_err(explain_handshake_error)?;
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    Ok(Box::new(CertValidityFilter::new(tls, chain)?.wrap(stream)))
}

#[cfg(test)]
mod tests {
    use std::{
        pin::Pin,
        task::{Context, Poll},
    };

    use futures_util::FutureExt as _;
    use tokio::{
        io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, ReadBuf},
        net::TcpListener,
    };
    use tokio_rustls::TlsConnector;

    use super::*;
    use crate::{
        budget::Budget,
        tls::handshake::HANDSHAKE_TIMEOUT,
        transport::{
            TlsConfig,
            issue::{Authority, NODE_VALIDITY},
        },
    };

    fn new_tls() -> Tls {
        let root = tempfile::tempdir().unwrap();
        let authority = Authority::open(root.path()).unwrap();
        let directory = authority.issue(&"n1".parse().unwrap(), &["localhost".into()], NODE_VALIDITY);
        let directory = directory.unwrap();
        let config = TlsConfig {
            client_directory: directory.clone(),
            directory,
            is_optional: false,
        };
        Tls::load(&config).unwrap()
    }

    /// Fails as soon as any input arrives.
    struct RejectInput;

    impl ReadFilter for RejectInput {
        fn poll_read(
            &mut self,
            stream: Pin<&mut impl AsyncRead>,
            cx: &mut Context<'_>,
            _: &mut ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            let result = stream.poll_read(cx, &mut ReadBuf::new(&mut [0]));
            result.map(|_| Err(io::Error::other("rejected")))
        }
    }

    #[tokio::test]
    async fn filter_sees_tls_records_without_data() {
        let (tls, listener) = (new_tls(), TcpListener::bind("127.0.0.1:0").await.unwrap());
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let client = TlsConnector::from(tls.dialer_config()).connect("localhost".try_into().unwrap(), client);
        let permit = Arc::default();
        let node = accept(listener.accept().await.unwrap().0, permit, Port::Client, Some(tls));
        let (mut client, mut node) = tokio::try_join!(client, node).unwrap();
        node.filter_socket(RejectInput);
        client.get_mut().1.refresh_traffic_keys().unwrap();
        client.flush().await.unwrap();
        let result = timeout(HANDSHAKE_TIMEOUT, node.stream().read_u8()).await.unwrap();
        assert_eq!(result.unwrap_err().to_string(), "rejected");
    }

    #[tokio::test]
    async fn aborted_handshake_counts_until_its_socket_is_closed() {
        let tls = new_tls();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();

        // Block all of the runtime's worker threads until this test calls `barrier.wait()` for the second time.
        let runtime = threads(Port::Peer).runtime().unwrap();
        let threads = runtime.metrics().num_workers();
        let barrier = Arc::new(std::sync::Barrier::new(threads + 1));
        for barrier in vec![Arc::clone(&barrier); threads] {
            runtime.spawn(async move { [barrier.wait(), barrier.wait()] });
        }
        barrier.wait();
        let permits: Budget = Budget::new(1);
        let permit = Arc::new(permits.try_acquire(None, 1).unwrap());
        assert!(accept_tls(stream, permit, Port::Peer, tls).now_or_never().is_none());
        let available = permits.capacity() - permits.used();
        barrier.wait();
        assert_eq!(available, 0);
        drop(timeout(HANDSHAKE_TIMEOUT, permits.acquire(None, 1)).await.unwrap());
    }
}
