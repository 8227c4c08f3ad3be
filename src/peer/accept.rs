//! Accepts TCP connections on the peer and client ports, and enforces connection limits.
//!
//! A connection is *pending* until the HTTP/2 preface has arrived (only its length is checked), and is closed if that
//! takes too long. If the process runs out of file descriptors, the accept loop backs off instead of spinning.

use std::{
    collections::VecDeque,
    io,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{
    FutureExt as _, Stream, StreamExt as _,
    future::{self, BoxFuture, MaybeDone},
    stream,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::{Notify, OwnedSemaphorePermit},
    time::Instant,
};
use tonic::transport::server::{Connected, TcpConnectInfo};

use crate::quota::Quota;

/// Each peer has one connection per `ConnectionClass`, and briefly more when it reconnects.
const PEER_CONNECTIONS_MAX: usize = 128;
const PEER_PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
/// The length of the HTTP/2 preface (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;
/// The maximum time that a new connection waits for an evicted connection to release its permit.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(200);
/// The backoff after a failed accept, typically caused by running out of file descriptors or memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// The minimum interval between two log messages about failed accepts.
const ACCEPT_ERROR_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the connections on the peer port as an infinite stream.
pub(super) fn connections(listener: TcpListener) -> impl Stream<Item = io::Result<Connection>> + Send {
    let accept = |mut acceptor: Acceptor| async move { Some((acceptor.accept().await.map(Ok), acceptor)) };
    let options = AcceptOptions {
        connections: Quota::new(PEER_CONNECTIONS_MAX),
        preface_timeout: PEER_PREFACE_TIMEOUT,
        evict_pending: true,
    };
    stream::unfold(Acceptor::new(listener, options), accept).filter_map(future::ready)
}

pub(crate) struct AcceptOptions {
    pub(crate) connections: Quota,
    pub(crate) preface_timeout: Duration,
    /// If true, a new connection that exceeds the limit evicts the oldest connection still waiting for its HTTP/2
    /// preface.
    pub(crate) evict_pending: bool,
}

pub(crate) struct Acceptor {
    listener: TcpListener,
    options: AcceptOptions,
    /// One signal per pending connection, oldest first. Notifying a signal closes its connection.
    close_signals: VecDeque<Weak<Notify>>,
    logged_at: Option<Instant>,
}

impl Acceptor {
    pub(crate) fn new(listener: TcpListener, options: AcceptOptions) -> Self {
        Self {
            listener,
            options,
            close_signals: VecDeque::new(),
            logged_at: None,
        }
    }

    /// Accepts the next connection. If it exceeds the limit, closes it and returns `None`.
    pub(crate) async fn accept(&mut self) -> Option<Connection> {
        let stream = loop {
            match self.listener.accept().await {
                Ok((stream, _)) => break stream,
                // The runtime is shutting down and will drop this task.
                Err(error) if tokio::runtime::is_rt_shutdown_err(&error) => future::pending().await,
                Err(error) => {
                    if self
                        .logged_at
                        .is_none_or(|time| time.elapsed() > ACCEPT_ERROR_LOG_INTERVAL)
                    {
                        self.logged_at = Some(Instant::now());
                        tracing::warn!(%error, "cannot accept a connection: check the file descriptor limit");
                    }
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        };
        let permit = self.acquire_permit().await?;
        // Ignore errors: if the connection is already broken, the first read will fail.
        let _ = stream.set_nodelay(true);
        let close_signal = Arc::new(Notify::new());
        if self.options.evict_pending {
            self.close_signals
                .retain(|close_signal| close_signal.strong_count() > 0);
            self.close_signals.push_back(Arc::downgrade(&close_signal));
        }
        let timeout = tokio::time::timeout(
            self.options.preface_timeout,
            async move { close_signal.notified().await },
        );
        Some(Connection {
            stream,
            preface_timeout: Some(future::maybe_done(timeout.map(drop).boxed())),
            preface_bytes: 0,
            _permit: permit,
        })
    }

    /// Returns a permit for a connection. If there is none, tries to evict the oldest pending connection.
    async fn acquire_permit(&mut self) -> Option<OwnedSemaphorePermit> {
        if let Some(permit) = self.options.connections.try_acquire() {
            return Some(permit);
        }
        let oldest =
            std::iter::from_fn(|| self.close_signals.pop_front()).find_map(|close_signal| close_signal.upgrade())?;
        oldest.notify_one();
        let permit = self.options.connections.acquire();
        tokio::time::timeout(PERMIT_TIMEOUT, permit).await.ok()
    }
}

/// An accepted connection. It counts towards the limit until it is dropped.
pub(crate) struct Connection {
    stream: TcpStream,
    /// Completes when the pending connection times out or is evicted. `None` once the preface has arrived.
    preface_timeout: Option<MaybeDone<BoxFuture<'static, ()>>>,
    preface_bytes: usize,
    _permit: OwnedSemaphorePermit,
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Some(timeout) = &mut self.preface_timeout else {
            return Pin::new(&mut self.stream).poll_read(cx, buffer);
        };
        // Check the timeout before reading, so that a slow trickle of bytes can't postpone it.
        if timeout.poll_unpin(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let start = buffer.filled().len();
        let result = Pin::new(&mut self.stream).poll_read(cx, buffer);
        self.preface_bytes += buffer.filled().len() - start;
        if self.preface_bytes >= PREFACE_BYTES {
            self.preface_timeout = None;
        }
        result
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl Connected for Connection {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.stream.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const PREFACE: &[u8; PREFACE_BYTES] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    async fn listen() -> (std::net::SocketAddr, impl Stream<Item = io::Result<Connection>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (listener.local_addr().unwrap(), connections(listener))
    }

    #[tokio::test]
    async fn connection_beyond_limit_is_closed() {
        let (address, incoming) = listen().await;
        let mut incoming = pin!(incoming);
        let mut sockets = Vec::new();
        for _ in 0..PEER_CONNECTIONS_MAX {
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
    async fn new_connection_evicts_oldest_pending_connection() {
        let (address, incoming) = listen().await;
        let mut incoming = pin!(incoming);
        let mut sockets = Vec::new();
        for _ in 0..PEER_CONNECTIONS_MAX {
            let client = TcpStream::connect(address).await.unwrap();
            let mut node = incoming.next().await.unwrap().unwrap();
            // Like the real server, drop the connection when a read fails.
            let reader = tokio::spawn(async move { node.read(&mut [0; 64]).await.map_err(|error| error.kind()) });
            sockets.push((client, reader));
        }
        let _extra_client = TcpStream::connect(address).await.unwrap();
        assert!(incoming.next().await.unwrap().is_ok());
        let (_client, oldest) = sockets.swap_remove(0);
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
        tokio::time::advance(PEER_PREFACE_TIMEOUT * 2).await;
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
        tokio::time::advance(PEER_PREFACE_TIMEOUT * 2).await;
        assert!(node.read(&mut bytes).now_or_never().is_none());
    }
}
