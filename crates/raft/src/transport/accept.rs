//! Accepts TCP connections on the peer and client ports, and enforces connection limits.
//!
//! A connection is *pending* until the TLS handshake is complete and the HTTP/2 preface has arrived (only its length is
//! checked). It is closed if that takes too long. If the process runs out of file descriptors, the accept loop backs
//! off instead of spinning.

use std::{
    collections::BTreeMap,
    io,
    net::IpAddr,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll, ready},
    time::Duration,
};

use futures_util::{
    FutureExt as _, Stream, StreamExt as _,
    future::{self, BoxFuture, MaybeDone},
    stream,
};
use roster_api::transport::ByteStream;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpListener,
    sync::Notify,
};
use tonic::transport::server::Connected;

use super::{
    ClientCertificate, ReadFilter, Tls,
    config::Port,
    handshake::{self, Accepted, Handshake},
};
use crate::{
    budget::{Budget, Share},
    listen,
    throttle::Throttle,
    tls::handshake::HANDSHAKE_TIMEOUT,
};

/// The length of the HTTP/2 preface (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;
/// The maximum time that a new connection waits for an evicted connection to release its permit.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(200);
/// The minimum interval between two log messages about failed accepts.
const ACCEPT_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(5);

impl Port {
    /// Returns the timeout for a new connection to complete any TLS handshake and send the HTTP/2 preface.
    fn preface_timeout(self) -> Duration {
        match self {
            Self::Client => HANDSHAKE_TIMEOUT,
            Self::Peer => Duration::from_secs(5),
        }
    }
}

pub struct Acceptor {
    listener: TcpListener,
    port: Port,
    connections: Budget,
    tls: Option<Tls>,
    /// The remote address and the close signal of each pending connection, oldest first. Triggering the signal closes
    /// the connection.
    close_signals: Vec<(IpAddr, Weak<Notify>)>,
    error_log: Throttle,
}

impl Acceptor {
    pub fn new(listener: TcpListener, port: Port, connections: Budget, tls: Option<Tls>) -> Self {
        Self {
            listener,
            port,
            connections,
            tls,
            close_signals: Vec::new(),
            error_log: Throttle::new(ACCEPT_ERROR_LOG_INTERVAL),
        }
    }

    /// Returns the accepted connections as an infinite stream.
    pub(crate) fn into_stream(self) -> impl Stream<Item = io::Result<Connection>> + Send {
        let accept = |mut acceptor: Self| async move { Some((acceptor.accept(|_| false).await.map(Ok), acceptor)) };
        stream::unfold(self, accept).filter_map(future::ready)
    }

    /// Accepts the next connection. At the connection limit, calls `evict` with the new connection's address; `evict`
    /// returns true if it has closed an existing connection. If no permit becomes available, closes the new connection
    /// and returns `None`.
    pub async fn accept(&mut self, evict: impl FnOnce(IpAddr) -> bool) -> Option<Connection> {
        let log_error = |error| {
            if self.error_log.allow() {
                tracing::warn!(
                    target: "roster::transport::accept",
                    %error,
                    "cannot accept a connection: check the file descriptor limit"
                );
            }
        };
        let (stream, address) = listen::accept(&self.listener, Ok, log_error).await;
        let address = address.ip().to_canonical();
        self.close_signals.retain(|(_, signal)| signal.strong_count() > 0);
        let permit = Arc::new(self.acquire_permit(|| evict(address)).await?);
        // Ignore errors: if the connection is already broken, the first read will fail.
        let _ = stream.set_nodelay(true);
        let close_signal = Arc::new(Notify::new());
        if self.port == Port::Peer {
            self.close_signals.push((address, Arc::downgrade(&close_signal)));
        }
        let evicted = async move { close_signal.notified().await };
        let timeout = tokio::time::timeout(self.port.preface_timeout(), evicted);
        Some(Connection {
            address,
            stream: future::maybe_done(
                handshake::accept(stream, Arc::clone(&permit), self.port, self.tls.clone()).boxed(),
            ),
            preface_timeout: Some(future::maybe_done(timeout.map(drop).boxed())),
            preface_bytes: 0,
            _permit: permit,
        })
    }

    /// Acquires a permit for a new connection. If no permit is available, tries to evict another connection.
    async fn acquire_permit(&mut self, evict: impl FnOnce() -> bool) -> Option<Share> {
        if let Ok(permit) = self.connections.try_acquire(None, 1) {
            return Some(permit);
        }
        if !self.evict_pending() && !evict() {
            return None;
        }
        let permit = self.connections.acquire(None, 1);
        tokio::time::timeout(PERMIT_TIMEOUT, permit).await.ok()
    }

    /// Closes the oldest pending connection from the IP address with the most pending connections. Returns false if no
    /// connection is pending.
    fn evict_pending(&mut self) -> bool {
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        for (address, _) in &self.close_signals {
            *counts.entry(*address).or_default() += 1;
        }
        let most = counts.values().max();
        let Some(index) = self.close_signals.iter().position(|(from, _)| counts.get(from) == most) else {
            return false;
        };
        if let Some(signal) = self.close_signals.remove(index).1.upgrade() {
            signal.notify_one();
        }
        true
    }
}

/// An accepted connection. It counts towards the limit until it is dropped. The first read or write performs the
/// handshake, so that a slow client can't delay the accept loop.
pub struct Connection {
    pub address: IpAddr,
    stream: MaybeDone<BoxFuture<'static, io::Result<Accepted>>>,
    /// Completes when the pending connection times out or is evicted. `None` once the preface has arrived.
    preface_timeout: Option<MaybeDone<BoxFuture<'static, ()>>>,
    preface_bytes: usize,
    _permit: Arc<Share>,
}

impl Connection {
    /// Waits for the handshake to complete, then installs `filter` on the socket. All further input passes through the
    /// filter before decryption.
    pub async fn finish_handshake(&mut self, filter: impl ReadFilter + Send + 'static) -> io::Result<Handshake> {
        future::poll_fn(|cx| self.poll_accepted(cx).map_ok(drop)).await?;
        let accepted = self.accepted()?;
        accepted.filter_socket(filter);
        Ok(accepted.handshake)
    }

    /// Returns the client's verified certificate. Must be called after [`Self::finish_handshake`] has succeeded.
    pub fn take_client_certificate(&mut self) -> Option<ClientCertificate> {
        self.accepted().ok()?.take_client_certificate()
    }

    fn poll_accepted(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<&mut Accepted>> {
        // Check the timeout first, so that a slow trickle of bytes can't postpone it.
        if let Some(timeout) = &mut self.preface_timeout
            && timeout.poll_unpin(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        ready!(self.stream.poll_unpin(cx));
        Poll::Ready(self.accepted())
    }

    fn accepted(&mut self) -> io::Result<&mut Accepted> {
        let result = Pin::new(&mut self.stream)
            .output_mut()
            .expect("the handshake is complete");
        result.as_mut().map_err(|error| error.kind().into())
    }

    fn poll_stream<T>(
        &mut self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(Pin<&mut dyn ByteStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        let accepted = ready!(self.poll_accepted(cx))?;
        poll(Pin::new(accepted.stream()), cx)
    }
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let result = self.poll_stream(cx, |stream, cx| stream.poll_read(cx, buffer));
        if self.preface_timeout.is_some() {
            self.preface_bytes += buffer.filled().len() - start;
            if self.preface_bytes >= PREFACE_BYTES {
                self.preface_timeout = None;
            }
        }
        result
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_stream(cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_stream(cx, |stream, cx| stream.poll_write_vectored(cx, buffers))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_stream(cx, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_stream(cx, AsyncWrite::poll_shutdown)
    }
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _},
        net::{TcpSocket, TcpStream},
    };

    use super::*;

    const CONNECTIONS_MAX: usize = 8;
    const PREFACE: &[u8; PREFACE_BYTES] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    async fn listen() -> (std::net::SocketAddr, impl Stream<Item = io::Result<Connection>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let acceptor = Acceptor::new(listener, Port::Peer, Budget::new(CONNECTIONS_MAX), None);
        (address, acceptor.into_stream())
    }

    #[tokio::test]
    async fn connection_beyond_limit_is_closed() {
        let (address, incoming) = listen().await;
        let mut incoming = pin!(incoming);
        let mut sockets = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            let mut client = TcpStream::connect(address).await.unwrap();
            let mut node = incoming.next().await.unwrap().unwrap();
            client.write_all(PREFACE).await.unwrap();
            node.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
            sockets.push((client, node));
        }
        let mut extra_client = TcpStream::connect(address).await.unwrap();
        let mut bytes = [0];
        let result = tokio::select! {
            _ = incoming.next() => panic!("accepted a connection beyond the limit"),
            result = extra_client.read(&mut bytes) => result,
        };
        assert!(matches!(result, Ok(0) | Err(_)), "{result:?}");
        sockets.pop();
        let _client = TcpStream::connect(address).await.unwrap();
        assert!(incoming.next().await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn new_connection_evicts_oldest_pending_connection_of_the_busiest_address() {
        let (address, incoming) = listen().await;
        let mut incoming = pin!(incoming);
        let mut sockets = Vec::new();
        for index in 0..CONNECTIONS_MAX {
            let (socket, host) = (TcpSocket::new_v4().unwrap(), if index == 0 { 2 } else { 1 });
            socket.bind(([127, 0, 0, host], 0).into()).unwrap();
            let client = socket.connect(address).await.unwrap();
            let mut node = incoming.next().await.unwrap().unwrap();
            // Like the real server, drop the connection when a read fails.
            let reader = tokio::spawn(async move { node.read(&mut [0; 64]).await.map_err(|error| error.kind()) });
            sockets.push((client, reader));
        }
        let _extra_client = TcpStream::connect(address).await.unwrap();
        assert!(incoming.next().await.unwrap().is_ok());
        let (_client, oldest) = sockets.swap_remove(1);
        assert_eq!(oldest.await.unwrap(), Err(io::ErrorKind::TimedOut));
        assert!(sockets.iter().all(|(_, reader)| !reader.is_finished()));
    }

    #[tokio::test]
    async fn slow_preface_times_out() {
        let (address, incoming) = listen().await;
        let mut incoming = pin!(incoming);
        let mut client = TcpStream::connect(address).await.unwrap();
        let mut slow = incoming.next().await.unwrap().unwrap();
        client.write_all(&PREFACE[..1]).await.unwrap();
        let mut bytes = [0; 64];
        assert_eq!(slow.read(&mut bytes).await.unwrap(), 1);
        tokio::time::pause();
        client.write_all(&PREFACE[1..2]).await.unwrap();
        tokio::time::advance(Port::Peer.preface_timeout() * 2).await;
        let error = slow.read(&mut bytes).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        slow.read(&mut bytes)
            .await
            .expect_err("reads keep failing after the timeout");
    }

    #[tokio::test]
    async fn idle_connection_stays_open_after_preface() {
        let (address, incoming) = listen().await;
        let mut incoming = pin!(incoming);
        let mut client = TcpStream::connect(address).await.unwrap();
        let mut node = incoming.next().await.unwrap().unwrap();
        client.write_all(PREFACE).await.unwrap();
        let mut bytes = [0; PREFACE_BYTES];
        node.read_exact(&mut bytes).await.unwrap();
        tokio::time::pause();
        tokio::time::advance(Port::Peer.preface_timeout() * 2).await;
        assert!(node.read(&mut bytes).now_or_never().is_none());
    }
}
