//! Accepts the connections on the peer port, within limits.
//!
//! Other nodes open few connections and use them immediately, so the limit is low. A connection that doesn't send the
//! HTTP/2 preface in time is closed. At the limit, a new connection evicts the oldest one without a preface. Pings
//! detect connections that become silent later. If the process runs out of file descriptors, the accept loop pauses
//! instead of spinning.

use std::{
    collections::VecDeque,
    io,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{FutureExt as _, Stream, future::BoxFuture, stream};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{TcpListener, TcpStream},
    sync::{Notify, OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use tonic::transport::server::{Connected, TcpConnectInfo};

/// The maximum number of open connections. Each peer has one per `ConnectionClass`, and briefly more on reconnect.
pub(super) const CONNECTIONS_MAX: usize = 128;
/// The time within which a new connection must send the HTTP/2 preface. Nodes send it immediately.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
/// The length of the preface (RFC 9113, section 3.4).
const PREFACE_BYTES: usize = 24;
/// The maximum time that a connection over the limit waits for an evicted connection to close.
const PERMIT_TIMEOUT: Duration = Duration::from_millis(200);
/// The pause after an accept that failed for lack of file descriptors or memory.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The minimum interval between two log messages about failed accepts.
const LOG_EVERY: Duration = Duration::from_secs(5);

/// Returns the accepted connections as a stream that never ends.
pub(super) fn connections(listener: TcpListener) -> impl Stream<Item = io::Result<Accepted>> + Send {
    let acceptor = Acceptor {
        listener,
        permits: Arc::new(Semaphore::new(CONNECTIONS_MAX)),
        silent: VecDeque::new(),
        logged: None,
    };
    stream::unfold(acceptor, |mut acceptor| async move {
        let accepted = acceptor.next().await;
        Some((Ok(accepted), acceptor))
    })
}

struct Acceptor {
    listener: TcpListener,
    permits: Arc<Semaphore>,
    /// Connections that may not have sent the preface yet, oldest first. Notifying one closes it.
    silent: VecDeque<Weak<Notify>>,
    logged: Option<Instant>,
}

impl Acceptor {
    async fn next(&mut self) -> Accepted {
        loop {
            let stream = match self.listener.accept().await {
                Ok((stream, _)) => stream,
                // The runtime is shutting down and will drop this task.
                Err(error) if tokio::runtime::is_rt_shutdown_err(&error) => std::future::pending().await,
                Err(error) => {
                    if self.logged.is_none_or(|at| at.elapsed() > LOG_EVERY) {
                        self.logged = Some(Instant::now());
                        tracing::warn!(%error, "could not accept a connection from another node");
                    }
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            // Without a permit, the connection is closed. The node tries again later.
            let Some(permit) = self.acquire_permit().await else {
                continue;
            };
            // If the connection is already broken, reading from it returns the error.
            let _gone = stream.set_nodelay(true);
            return Accepted {
                stream,
                silent: Some(self.silent()),
                _permit: permit,
            };
        }
    }

    /// Returns a permit for a connection. If there is none, closes the oldest connection that hasn't sent the preface.
    async fn acquire_permit(&mut self) -> Option<OwnedSemaphorePermit> {
        let permits = Arc::clone(&self.permits);
        if let Ok(permit) = Arc::clone(&permits).try_acquire_owned() {
            return Some(permit);
        }
        let oldest = std::iter::from_fn(|| self.silent.pop_front()).find_map(|silent| silent.upgrade())?;
        oldest.notify_one();
        let freed = tokio::time::timeout(PERMIT_TIMEOUT, permits.acquire_owned()).await;
        freed.ok().and_then(Result::ok)
    }

    fn silent(&mut self) -> Silent {
        let leave = Arc::new(Notify::new());
        if self.silent.len() >= CONNECTIONS_MAX {
            self.silent.retain(|silent| silent.strong_count() > 0);
        }
        self.silent.push_back(Arc::downgrade(&leave));
        let late = tokio::time::sleep(PREFACE_TIMEOUT);
        let over = async move {
            tokio::select! {
                () = late => {}
                () = leave.notified() => {}
            }
        };
        Silent {
            over: over.boxed(),
            missing: PREFACE_BYTES,
        }
    }
}

/// A connection that hasn't sent the whole preface: a future that completes when it must be closed, and the number of
/// missing bytes.
struct Silent {
    over: BoxFuture<'static, ()>,
    missing: usize,
}

/// A connection on the peer port. It counts towards the limit until it is dropped.
pub(super) struct Accepted {
    stream: TcpStream,
    silent: Option<Silent>,
    _permit: OwnedSemaphorePermit,
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        // This is checked before reading, so that a slow trickle of bytes can't postpone the timeout.
        if let Some(silent) = &mut this.silent
            && silent.over.poll_unpin(cx).is_ready()
        {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        let before = into.filled().len();
        let read = Pin::new(&mut this.stream).poll_read(cx, into);
        if let (Poll::Ready(Ok(())), Some(silent)) = (&read, &mut this.silent) {
            silent.missing = silent.missing.saturating_sub(into.filled().len() - before);
            if silent.missing == 0 {
                this.silent = None;
            }
        }
        read
    }
}

impl AsyncWrite for Accepted {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        pieces: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, pieces)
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

impl Connected for Accepted {
    type ConnectInfo = TcpConnectInfo;

    fn connect_info(&self) -> TcpConnectInfo {
        self.stream.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::StreamExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const PREFACE: &[u8; PREFACE_BYTES] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    async fn port() -> (std::net::SocketAddr, impl Stream<Item = io::Result<Accepted>>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        (listener.local_addr().unwrap(), connections(listener))
    }

    #[tokio::test]
    async fn connection_beyond_limit_is_closed() {
        let (address, accepted) = port().await;
        let mut accepted = pin!(accepted);
        let mut open = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            let mut client = TcpStream::connect(address).await.unwrap();
            let mut node = accepted.next().await.unwrap().unwrap();
            client.write_all(PREFACE).await.unwrap();
            node.read_exact(&mut [0; PREFACE_BYTES]).await.unwrap();
            open.push((client, node));
        }
        let mut one_more = TcpStream::connect(address).await.unwrap();
        let mut bytes = [0];
        let closed = tokio::select! {
            _ = accepted.next() => panic!("the connection limit is exceeded"),
            closed = one_more.read(&mut bytes) => closed,
        };
        assert!(matches!(closed, Ok(0) | Err(_)), "{closed:?}");
        open.pop();
        let _client = TcpStream::connect(address).await.unwrap();
        assert!(accepted.next().await.unwrap().is_ok());
    }

    #[tokio::test]
    async fn new_connection_replaces_oldest_silent_one() {
        let (address, accepted) = port().await;
        let mut accepted = pin!(accepted);
        let mut open = Vec::new();
        for _ in 0..CONNECTIONS_MAX {
            let client = TcpStream::connect(address).await.unwrap();
            let mut node = accepted.next().await.unwrap().unwrap();
            // The server also drops a connection when reading from it fails.
            let reading = tokio::spawn(async move { node.read(&mut [0; 64]).await.map_err(|error| error.kind()) });
            open.push((client, reading));
        }
        let _one_more = TcpStream::connect(address).await.unwrap();
        assert!(accepted.next().await.unwrap().is_ok());
        let (_client, oldest) = open.swap_remove(0);
        assert_eq!(oldest.await.unwrap(), Err(io::ErrorKind::TimedOut));
        assert!(open.iter().all(|(_, reading)| !reading.is_finished()));
    }

    #[tokio::test]
    async fn slow_preface_times_out() {
        let (address, accepted) = port().await;
        let mut accepted = pin!(accepted);
        let mut client = TcpStream::connect(address).await.unwrap();
        let mut slow = accepted.next().await.unwrap().unwrap();
        client.write_all(&PREFACE[..1]).await.unwrap();
        let mut bytes = [0; 64];
        assert_eq!(slow.read(&mut bytes).await.unwrap(), 1);
        tokio::time::pause();
        client.write_all(&PREFACE[1..2]).await.unwrap();
        tokio::time::advance(PREFACE_TIMEOUT * 2).await;
        let error = slow.read(&mut bytes).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn silence_after_preface_is_allowed() {
        let (address, accepted) = port().await;
        let mut accepted = pin!(accepted);
        let mut client = TcpStream::connect(address).await.unwrap();
        let mut node = accepted.next().await.unwrap().unwrap();
        client.write_all(PREFACE).await.unwrap();
        let mut bytes = [0; PREFACE_BYTES];
        node.read_exact(&mut bytes).await.unwrap();
        tokio::time::pause();
        tokio::time::advance(PREFACE_TIMEOUT * 2).await;
        assert!(node.read(&mut bytes).now_or_never().is_none());
    }
}
