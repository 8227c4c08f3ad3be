//! Binds the ports of a node, and serves gRPC and plain HTTP on the client port.
//!
//! The server closes a connection that doesn't start a request in time, and detects dead clients with HTTP/2 pings.

use std::{convert::Infallible, future::poll_fn, io, sync::Arc, time::Duration};

use futures_util::TryFutureExt as _;
use http::{Request, Response, StatusCode, header};
use hyper::body::Incoming;
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use roster_api::transport::ByteStream;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpSocket};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::{Status, body::Body};
use tower::{Service, service_fn};

use super::error::ServerError;
use crate::{
    budget::Budget,
    config::PortConfig,
    file_limit,
    http::ClientPort,
    listen,
    quota::AddressQuota,
    service::{self, EvictionQueue, Origin, PacedInput, STREAMS_PER_CONNECTION_MAX, Sliced, SlicedExecutor},
    throttle::Throttle,
    transport::{
        Acceptor, AuthorityRepair, Connection, FrameLimits, Handshake, PLAIN_TEXT_REFUSED, Port, ReadFilter as _, Tls,
    },
};

const STREAM_WINDOW_BYTES: u32 = 1 << 20;
const HEADERS_MAX_BYTES: u32 = 16 << 10;
/// The size of an HTTP/1 connection's buffer, which limits the URL and the headers of a request.
const HTTP1_BUFFER_MAX_BYTES: usize = 64 << 10;
/// The maximum number of streams that a client may reset before they are accepted. Mitigates HTTP/2 rapid reset
/// attacks, but lets all of a client's calls time out during a pause of the node.
const PENDING_RESETS_MAX: usize = STREAMS_PER_CONNECTION_MAX as usize;
/// The timeout for receiving the headers of an HTTP/1 request.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const PING_INTERVAL: Duration = Duration::from_secs(10);
/// A busy client or node needs this long, and would only get busier by connecting again.
const PING_TIMEOUT: Duration = Duration::from_secs(20);
const TCP_USER_TIMEOUT_MS: u32 = 300_000;
const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The minimum interval between two log messages about rejected connections.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// The limits of the client port. Clones share their state.
#[derive(Clone)]
pub(super) struct ClientQuotas {
    pub(super) connections: Budget,
    pub(super) per_address: AddressQuota,
    pub(super) event_streams: Budget,
}

impl ClientQuotas {
    /// The file descriptor limit may lower the number of `connections`.
    pub(super) fn new(connections: usize, per_address: Option<usize>) -> Self {
        let connections = file_limit::max_clients(connections);
        Self {
            connections: Budget::new(connections),
            per_address: AddressQuota::new(per_address.unwrap_or(connections.div_ceil(4))),
            // With HTTP/1, each event stream occupies a connection. Limit these streams to half of the connections, to
            // leave the rest for renewals and probes.
            event_streams: Budget::new(connections / 2),
        }
    }
}

/// A port that refuses connections until [`BoundPort::listen`] is called.
pub(super) struct BoundPort {
    socket: TcpSocket,
    error_context: String,
    /// The advertised address.
    pub(super) address: String,
}

impl BoundPort {
    /// Binds a port. Rejects non-loopback addresses unless `allows_remote` is set, and the addresses of `others`.
    pub(super) async fn bind(config: &PortConfig, allows_remote: bool, others: &[Self]) -> Result<Self, ServerError> {
        let error_context = format!("cannot listen on --{} {}", config.setting, config.listen);
        let to_error = || ServerError::system(&error_context);
        let mut result = Err(io::ErrorKind::AddrNotAvailable.into());
        for address in tokio::net::lookup_host(&config.listen).await.map_err(to_error())? {
            config.check_loopback(address, allows_remote)?;
            let others = others.iter().map(|other| &other.socket);
            result = result.or_else(|_| listen::bind(address, others));
        }
        let socket = result.map_err(to_error())?;
        // If the configured port is 0, advertise the port that the OS assigned.
        let port = socket.local_addr().map_err(to_error())?.port();
        let (host, _) = config.listen.rsplit_once(':').unwrap_or_default();
        let address = config.advertise.clone().unwrap_or_else(|| format!("{host}:{port}"));
        Ok(Self {
            socket,
            error_context,
            address,
        })
    }

    pub(super) fn is_loopback(&self) -> bool {
        self.socket
            .local_addr()
            .is_ok_and(|it| it.ip().to_canonical().is_loopback())
    }

    pub(super) fn listen(self) -> Result<TcpListener, ServerError> {
        listen::start_listening(self.socket).map_err(ServerError::system(self.error_context))
    }
}

/// Serves the client port until `stop` is cancelled. Returns when all connections have closed.
pub(super) async fn serve(
    listener: TcpListener,
    ClientQuotas {
        connections,
        per_address,
        ..
    }: ClientQuotas,
    tls: Option<Tls>,
    service: ClientPort,
    stop: CancellationToken,
) {
    if let Err(error) = detect_dead_clients(&listener) {
        tracing::warn!(%error, "cannot set TCP timeouts on the client port");
    }
    let mut acceptor = Acceptor::new(listener, Port::Client, connections.clone(), tls.clone());
    let tasks = TaskTracker::new();
    let [rejection_log, eviction_log] = [REJECTION_LOG_INTERVAL; 2].map(Throttle::new);
    let mut unprotected = EvictionQueue::default();
    loop {
        let evict = |address| {
            let origin = per_address
                .try_acquire(address)
                .and_then(|_| unprotected.evict(connections.capacity()));
            if let Some(from) = origin.filter(|_| eviction_log.allow()) {
                tracing::warn!(%from, "client limit reached: closing unauthenticated or over-quota connections");
            }
            origin.is_some()
        };
        let Some(connection) = stop.run_until_cancelled(acceptor.accept(evict)).await else {
            break;
        };
        let Some(connection) = connection else {
            if rejection_log.allow() {
                tracing::warn!(
                    connections = connections.capacity(),
                    "client limit reached: rejecting new connections; check --client-connections and the file \
                     descriptor limit (LimitNOFILE)"
                );
            }
            continue;
        };
        if let Some(permit) = per_address.try_acquire(connection.address) {
            let client = service::Connection::with_limit(Origin::Client(connection.address), connections.capacity());
            unprotected.push(&client);
            // Polling a cancellation token takes a lock, so use a child token per connection to avoid contention.
            let (service, stop) = (service.clone(), stop.child_token());
            let tls = tls.clone();
            tasks.spawn(async move {
                tokio::select! {
                    _ = Sliced::new(Arc::clone(&client), serve_client(connection, &client, &service, tls, stop)) => {}
                    () = client.evicted() => {}
                }
                drop(permit);
            });
        } else if rejection_log.allow() {
            tracing::warn!(
                from = %connection.address,
                connections = per_address.limit(),
                "client limit reached for one address: if that is a proxy, raise --connections-per-address"
            );
        }
    }
    drop(acceptor);
    tasks.close();
    tasks.wait().await;
}

/// Lets the kernel close the connections of clients that have vanished or stopped reading, because HTTP/1 has no pings.
/// Accepted sockets inherit these options from the listener.
fn detect_dead_clients(listener: &TcpListener) -> rustix::io::Result<()> {
    sockopt::set_tcp_user_timeout(listener, TCP_USER_TIMEOUT_MS)?;
    sockopt::set_tcp_keepidle(listener, TCP_KEEPALIVE_IDLE)?;
    sockopt::set_socket_keepalive(listener, true)
}

async fn serve_client(
    mut connection: Connection,
    client: &Arc<service::Connection>,
    service: &ClientPort,
    tls: Option<Tls>,
    stop: CancellationToken,
) {
    let pacing = PacedInput::new(Arc::clone(client));
    match stop.run_until_cancelled(connection.finish_handshake(pacing)).await {
        Some(Ok(Handshake::Complete)) => {
            if let Some(delay) = service.api().connection_delay(connection.address) {
                tokio::time::sleep(delay).await;
            }
            let Some((certificate, tls)) = connection.take_client_certificate().zip(tls) else {
                return serve_api(connection, Arc::clone(client), service, stop).await;
            };
            client.set_certificate_name(&certificate.name);
            tokio::select! {
                biased;
                () = tls.wait_until_client_is_invalid(certificate) => {
                    tracing::debug!("closing a client connection: its certificate is no longer valid");
                }
                () = serve_api(connection, Arc::clone(client), service, stop) => {}
            }
        }
        Some(Ok(Handshake::TlsRequired)) => {
            let refuse = service_fn(|request| std::future::ready(Ok(refuse_plain_text(&request))));
            let executor = SlicedExecutor(Arc::clone(client));
            // Every request on this connection is rejected, so don't let the client keep it open.
            let _ = tokio::time::timeout(HEADER_TIMEOUT, serve_connection(connection, executor, refuse, stop)).await;
        }
        Some(Err(error)) => tracing::debug!(%error, "client handshake failed"),
        None => {}
    }
}

fn refuse_plain_text(request: &Request<Incoming>) -> Response<Body> {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc")) {
        return Status::unauthenticated(PLAIN_TEXT_REFUSED).into_http();
    }
    let mut response = Response::new(Body::new(format!("{PLAIN_TEXT_REFUSED}\n")));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response
}

/// Serves the API on a connection, until it closes or `stop` is cancelled.
pub(super) async fn serve_api(
    stream: impl ByteStream,
    connection: Arc<service::Connection>,
    service: &ClientPort,
    stop: CancellationToken,
) {
    let executor = SlicedExecutor(Arc::clone(&connection));
    let mut service = service.for_connection(Arc::clone(&connection));
    let service = service_fn(move |request| {
        let (request, call) = Arc::clone(&connection).charge_request(request);
        let response = service.call(request);
        response.map_ok(|response| call.charge_response(response))
    });
    serve_connection(stream, executor, service, stop).await;
}

/// Serves HTTP/1 or HTTP/2 on a connection, until it closes or `stop` is cancelled.
async fn serve_connection<S>(connection: impl ByteStream, executor: SlicedExecutor, service: S, stop: CancellationToken)
where
    S: Service<Request<Incoming>, Response = Response<Body>, Error = Infallible, Future: Send> + Clone + Send + 'static,
{
    let client = Arc::clone(&executor.0);
    let mut builder = Builder::new(executor);
    builder
        .http1()
        .timer(TokioTimer::new())
        .max_buf_size(HTTP1_BUFFER_MAX_BYTES)
        .header_read_timeout(HEADER_TIMEOUT);
    builder
        .http2()
        .timer(TokioTimer::new())
        .auto_date_header(false)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(2 * STREAM_WINDOW_BYTES)
        .max_header_list_size(HEADERS_MAX_BYTES)
        .max_pending_accept_reset_streams(PENDING_RESETS_MAX)
        .keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT);
    let connection = AuthorityRepair::default().wrap(connection);
    let connection = TokioIo::new(FrameLimits::default().wrap(connection));
    let connection = builder.serve_connection(connection, TowerToHyperService::new(service));
    tokio::pin!(connection);
    let serve = poll_fn(|cx| {
        let poll = connection.as_mut().poll(cx);
        client.release_sent_headers();
        poll
    });
    let result = tokio::select! {
        result = serve => result,
        _ = stop.run_until_cancelled(client.close_requested()) => {
            connection.as_mut().graceful_shutdown();
            tokio::time::timeout(CLOSE_TIMEOUT, connection).await.unwrap_or(Ok(()))
        }
    };
    if let Err(error) = result {
        tracing::debug!(%error, "client connection failed");
    }
}
