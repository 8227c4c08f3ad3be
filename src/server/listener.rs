//! Accepts connections on the client port, which serves gRPC and plain HTTP.
//!
//! Clients can't keep connections that they don't use: the server closes a connection that doesn't start a request in
//! time, and detects dead clients with HTTP/2 pings. If the process has no file descriptors left, the accept loop
//! pauses instead of spinning.

use std::{io, sync::Arc, time::Duration};

use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::Semaphore,
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{file_limit, swappable_api::SwappableApi};

/// The limits of one port.
#[derive(Clone, Copy, Debug)]
pub(super) struct PortLimits {
    /// The maximum number of connections.
    pub(super) connections: usize,
    /// The maximum number of HTTP/2 streams on one connection.
    pub(super) streams: u32,
    /// The HTTP/2 flow-control window of a stream. The connection window is twice as large.
    pub(super) window_bytes: u32,
}

impl PortLimits {
    /// Returns the limits of the client port.
    pub(super) fn of_clients() -> Self {
        Self {
            connections: file_limit::max_clients(CLIENTS_MAX),
            streams: 1_024,
            window_bytes: 1 << 20,
        }
    }
}

/// The maximum number of client connections. The limit of open files may lower it.
const CLIENTS_MAX: usize = 20_000;

/// The maximum time until a new connection has sent the start of its first request.
const FIRST_BYTES_WITHIN: Duration = Duration::from_secs(10);
/// The interval at which a new connection is checked for data.
const PEEK_EVERY: Duration = Duration::from_millis(20);
/// The first bytes that an HTTP/2 client sends (RFC 9113, section 3.4).
const HTTP2_PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The pause after an accept has failed, usually because there are no file descriptors or memory left.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// The rate limit for log messages about failed accepts and, separately, about rejected connections.
const ACCEPT_LOG_EVERY: Duration = Duration::from_secs(5);
/// The interval between HTTP/2 pings.
const PING_EVERY: Duration = Duration::from_secs(10);
/// The time after which a connection with an unanswered ping is closed.
const PING_WITHIN: Duration = Duration::from_secs(5);
/// The maximum size of a request's headers.
const HEADERS_MAX_BYTES: u32 = 16 << 10;
/// The maximum number of streams that a client has reset before the server accepted them. Limits rapid-reset attacks.
const PENDING_RESETS_MAX: usize = 20;
/// The grace period for open connections at shutdown.
const CLOSE_WITHIN: Duration = Duration::from_secs(2);

/// Serves `app` on `listener` until `stop` is cancelled. Returns when all connections have closed.
pub(super) async fn serve(listener: TcpListener, app: SwappableApi, limits: PortLimits, stop: CancellationToken) {
    let permits = Arc::new(Semaphore::new(limits.connections));
    let connections = TaskTracker::new();
    let (mut logged, mut refused): (Option<Instant>, Option<Instant>) = (None, None);
    loop {
        let accepted = tokio::select! {
            () = stop.cancelled() => break,
            accepted = listener.accept() => accepted,
        };
        let stream = match accepted {
            Ok((stream, _)) => stream,
            // The runtime is shutting down and will drop this task.
            Err(error) if tokio::runtime::is_rt_shutdown_err(&error) => std::future::pending().await,
            Err(error) => {
                if logged.is_none_or(|at| at.elapsed() > ACCEPT_LOG_EVERY) {
                    logged = Some(Instant::now());
                    tracing::warn!(%error, "could not accept a connection: if files run out, raise LimitNOFILE");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        // Close connections beyond the limit immediately, so that the clients try the next node.
        let Ok(permit) = permits.clone().try_acquire_owned() else {
            if refused.is_none_or(|at| at.elapsed() > ACCEPT_LOG_EVERY) {
                refused = Some(Instant::now());
                tracing::warn!(
                    connections = limits.connections,
                    "client limit reached, new connections are closed: raise the limit of open files (LimitNOFILE)"
                );
            }
            continue;
        };
        let (app, stop) = (app.clone(), stop.clone());
        connections.spawn(async move {
            if let Err(error) = serve_connection(stream, app, limits, stop).await {
                tracing::debug!(%error, "a connection ended with an error");
            }
            drop(permit);
        });
    }
    connections.close();
    connections.wait().await;
}

async fn serve_connection(
    stream: TcpStream,
    app: SwappableApi,
    limits: PortLimits,
    stop: CancellationToken,
) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
    stream.set_nodelay(true)?;
    tokio::select! {
        () = stop.cancelled() => return Ok(()),
        begun = tokio::time::timeout(FIRST_BYTES_WITHIN, first_bytes(&stream)) => begun??,
    }
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(FIRST_BYTES_WITHIN)
        .keep_alive(true);
    builder
        .http2()
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.streams)
        .initial_stream_window_size(limits.window_bytes)
        .initial_connection_window_size(limits.window_bytes.saturating_mul(2))
        .max_header_list_size(HEADERS_MAX_BYTES)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .keep_alive_interval(PING_EVERY)
        .keep_alive_timeout(PING_WITHIN);
    let service = TowerToHyperService::new(app);
    let connection = builder.serve_connection(TokioIo::new(stream), service);
    tokio::pin!(connection);
    tokio::select! {
        ended = connection.as_mut() => return ended,
        () = stop.cancelled() => connection.as_mut().graceful_shutdown(),
    }
    // Drop the connection if the client doesn't drain its streams in time.
    tokio::time::timeout(CLOSE_WITHIN, connection).await.unwrap_or(Ok(()))
}

/// Waits until the client has sent either the whole HTTP/2 preface or something else.
async fn first_bytes(stream: &TcpStream) -> io::Result<()> {
    let mut bytes = [0_u8; HTTP2_PREFACE.len()];
    loop {
        let count = stream.peek(&mut bytes).await?;
        if count == 0 || count == bytes.len() || !HTTP2_PREFACE.starts_with(&bytes[..count]) {
            return Ok(());
        }
        tokio::time::sleep(PEEK_EVERY).await;
    }
}
