//! Accepts an adapter's TCP connections and reads requests from them, enforcing size limits and timeouts.
//!
//! Connection pools open connections long before they use them, so this module doesn't close idle connections. Instead,
//! at the connection limit, a new connection evicts the oldest one that has never sent a valid request.

use std::{collections::BTreeMap, convert::Infallible, io, net::IpAddr, sync::Arc, time::Duration};

use bytes::BytesMut;
use futures_util::FutureExt as _;
use parking_lot::Mutex;
use rustix::net::sockopt;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    sync::oneshot,
    task::JoinSet,
    time::{Instant, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::{client_tls::ClientTls, memory, stream::Stream};
use crate::{agent::protocol::Protocol, file_limit, listen, throttle::Throttle};

pub(in crate::agent) const REQUEST_MAX_BYTES: usize = 256 << 10;
/// The maximum time from the first byte of a request to its last.
pub(in crate::agent) const READ_TIMEOUT: Duration = Duration::from_secs(10);
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The idle time after which the kernel checks that the client still exists.
const KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
/// The maximum time that transmitted data may remain unacknowledged (`TCP_USER_TIMEOUT`).
#[cfg(target_os = "linux")]
const TCP_USER_TIMEOUT_MS: u32 = 300_000;
/// The default of `--max-connections`.
const CONNECTIONS_DEFAULT: usize = 4_096;
const READ_CHUNK_BYTES: usize = 1 << 10;
const WARNING_INTERVAL: Duration = Duration::from_secs(5);

/// The cancellation tokens of the connections that haven't sent a valid request yet, oldest first.
type EvictionQueue = Arc<Mutex<BTreeMap<u64, CancellationToken>>>;

/// Keeps a connection in the eviction queue. Once the guard is dropped, the connection can't be evicted.
pub(in crate::agent) struct EvictionGuard {
    queue: EvictionQueue,
    id: u64,
}

impl Drop for EvictionGuard {
    fn drop(&mut self) {
        self.queue.lock().remove(&self.id);
    }
}

pub(in crate::agent) struct Connection {
    pub(in crate::agent) stream: Stream,
    pub(in crate::agent) peer: IpAddr,
    pub(in crate::agent) eviction_guard: Option<EvictionGuard>,
    pub(in crate::agent) request_max_bytes: usize,
    buffer: BytesMut,
    /// The time by which the request in the buffer must be complete.
    deadline: Option<Instant>,
}

impl Connection {
    /// Reads the next request. `decode` must consume one request from the buffer, or return `None` if the buffer
    /// doesn't contain a complete request yet. Cancel-safe.
    pub(in crate::agent) async fn read<T>(
        &mut self,
        decode: impl Fn(&mut BytesMut) -> io::Result<Option<T>>,
    ) -> io::Result<T> {
        loop {
            if let Some(request) = decode(&mut self.buffer)? {
                (self.deadline, self.eviction_guard) = (None, None);
                return Ok(request);
            }
            if self.buffer.len() > self.request_max_bytes {
                return Err(malformed("the request is too large"));
            }
            if self.buffer.is_empty() {
                // Free the buffer, so that an idle connection doesn't retain memory allocated for an earlier large
                // request.
                self.buffer = BytesMut::new();
            } else {
                self.deadline.get_or_insert_with(|| Instant::now() + READ_TIMEOUT);
            }
            let _reservation = memory::reserve_response(self.buffer.len().saturating_sub(REQUEST_MAX_BYTES))?;
            self.buffer.reserve(READ_CHUNK_BYTES);
            let read = self.stream.read_buf(&mut self.buffer);
            let count = match self.deadline {
                Some(deadline) => timeout_at(deadline, read).await??,
                None => read.await?,
            };
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Like [`Self::read`], but returns `None` instead of waiting.
    pub(in crate::agent) fn read_if_ready<T>(
        &mut self,
        decode: impl Fn(&mut BytesMut) -> io::Result<Option<T>>,
    ) -> io::Result<Option<T>> {
        let request = self.read(decode).now_or_never();
        // The time until the next read doesn't count against the client.
        self.deadline = None;
        request.transpose()
    }

    pub(in crate::agent) async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.write_parts(&[bytes]).await
    }

    /// Like [`Self::write`], but gives each message a TLS record of its own. kazoo reads one message and then waits for
    /// its socket, so it wouldn't see the rest of a record until its next ping.
    pub(in crate::agent) async fn write_messages(&mut self, messages: Vec<Vec<u8>>) -> io::Result<()> {
        if self.stream.is_tls() {
            return self.write_parts(&messages).await;
        }
        let bytes = messages.concat();
        drop(messages);
        self.write(&bytes).await
    }

    async fn write_parts(&mut self, parts: &[impl AsRef<[u8]>]) -> io::Result<()> {
        let _reservation = memory::reserve_response(parts.iter().map(|part| part.as_ref().len()).sum())?;
        let write = async {
            for part in parts {
                self.stream.write_all(part.as_ref()).await?;
            }
            self.stream.flush().await
        };
        timeout(WRITE_TIMEOUT, write).await??;
        // The next request may already be in the buffer. Let other connections have their turn.
        tokio::task::yield_now().await;
        Ok(())
    }
}

/// Returns the error for bytes that violate the protocol.
pub(in crate::agent) fn malformed(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, reason)
}

/// Returns the connection limit per adapter, given the number of adapters. They share the file descriptors evenly.
pub(in crate::agent) fn limit(adapters: usize, configured: Option<usize>) -> usize {
    let (adapters, wanted) = (adapters.max(1), configured.unwrap_or(CONNECTIONS_DEFAULT));
    let limit = file_limit::max_clients(adapters.saturating_mul(wanted)) / adapters;
    if configured.is_some() && limit < wanted {
        tracing::warn!(
            target: "roster::agent::connection",
            wanted,
            limit,
            "too few file descriptors for --max-connections: raise their limit with ulimit -n or LimitNOFILE"
        );
    }
    limit
}

/// Runs `handle` for each connection. Dropping the future closes all connections.
pub(in crate::agent) async fn serve<F>(
    protocol: Protocol,
    limit: usize,
    listener: TcpListener,
    tls: Option<Arc<ClientTls>>,
    handle: impl Fn(Connection) -> F + Clone + Send + 'static,
) -> Infallible
where
    F: Future<Output = io::Result<()>> + Send + 'static,
{
    let adapter = protocol.name();
    let (candidates, warnings) = (EvictionQueue::default(), Throttle::new(WARNING_INTERVAL));
    let (mut tasks, mut count, evictions) = (JoinSet::new(), 0, Throttle::new(WARNING_INTERVAL));
    let log_error = |error| {
        if warnings.allow() {
            tracing::warn!(target: "roster::agent::connection", adapter, %error, "cannot accept a connection");
        }
    };
    loop {
        let (socket, peer) = listen::accept(&listener, configure, log_error).await;
        while tasks.try_join_next().is_some() {}
        if tasks.len() >= limit {
            let Some((_, oldest)) = candidates.lock().pop_first() else {
                if warnings.allow() {
                    tracing::warn!(
                        target: "roster::agent::connection",
                        adapter,
                        limit,
                        "client limit reached: rejecting new connections; check --max-connections and the \
                         file descriptor limit (LimitNOFILE)"
                    );
                }
                continue;
            };
            if evictions.allow() {
                tracing::info!(
                    target: "roster::agent::connection",
                    adapter,
                    limit,
                    "closing an unused connection to make room for a new one; check --max-connections"
                );
            }
            oldest.cancel();
            tasks.join_next().await;
        }
        count += 1;
        let eviction = CancellationToken::new();
        candidates.lock().insert(count, eviction.clone());
        let eviction_guard = Some(EvictionGuard {
            queue: Arc::clone(&candidates),
            id: count,
        });
        let (tls, handle) = (tls.clone(), handle.clone());
        let (permit, released) = oneshot::channel::<Infallible>();
        let session = async move {
            let stream = match tls {
                Some(tls) => tls.accept(protocol, socket, permit).await?,
                None => Stream::Plain { socket, _open: None },
            };
            let served = handle(Connection {
                stream,
                peer: peer.ip().to_canonical(),
                eviction_guard,
                request_max_bytes: REQUEST_MAX_BYTES,
                buffer: BytesMut::new(),
                deadline: None,
            });
            served.await
        };
        tasks.spawn(async move {
            if let Some(Err(error)) = eviction.run_until_cancelled(session).await {
                tracing::debug!(target: "roster::agent::connection", %peer, %error, "connection closed");
            }
            // This task counts towards the limit, so it must last until a cancelled handshake has closed the socket.
            let _ = released.await;
        });
    }
}

fn configure(stream: TcpStream) -> io::Result<TcpStream> {
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE_IDLE)?;
    #[cfg(target_os = "linux")]
    sockopt::set_tcp_user_timeout(&stream, TCP_USER_TIMEOUT_MS)?;
    Ok(stream)
}
