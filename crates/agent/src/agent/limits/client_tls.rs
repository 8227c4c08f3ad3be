//! Serves TLS on the agent's TCP ports, and reloads its certificate (docs/design/access.md).

use std::{
    io,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use tokio::net::TcpStream;

use super::stream::Stream;
use crate::{
    agent::protocol::Protocol,
    blocking,
    metrics::{Counter, Page},
    throttle::Throttle,
    tls::{
        KeyPairFiles, ReloadSchedule, ServerCredentials, TlsError,
        handshake::{CLIENT_THREADS, PLAIN_TEXT_REFUSED, is_disconnect, refuse, starts_with_tls},
    },
};

const LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(in crate::agent) struct ClientTls {
    directory: PathBuf,
    is_optional: bool,
    credentials: Mutex<ServerCredentials>,
    is_reload_failing: AtomicBool,
    ports: [Port; Protocol::COUNT],
}

struct Port {
    /// The connections that were served in plain text. Each open one holds a reference.
    plain_text: Arc<Counter>,
    refusal_log: Throttle,
    failure_log: Throttle,
}

impl ClientTls {
    /// Reads the certificate and its key. Blocks on disk I/O.
    pub(in crate::agent) fn load(directory: &Path, is_optional: bool) -> Result<Self, TlsError> {
        Ok(Self {
            directory: directory.into(),
            is_optional,
            credentials: Mutex::new(new_credentials(KeyPairFiles::read(directory)?)?),
            is_reload_failing: AtomicBool::new(false),
            ports: std::array::from_fn(|_| Port {
                plain_text: Arc::default(),
                refusal_log: Throttle::new(LOG_INTERVAL),
                failure_log: Throttle::new(LOG_INTERVAL),
            }),
        })
    }

    /// Waits for the client's first byte, and performs the handshake if it starts one. The handshake holds `permit`.
    pub(super) async fn accept(
        &self,
        protocol: Protocol,
        socket: TcpStream,
        permit: impl Send + 'static,
    ) -> io::Result<Stream> {
        let port = &self.ports[protocol as usize];
        let from = socket.peer_addr()?;
        if starts_with_tls(&socket).await? {
            let config = Arc::clone(&self.credentials.lock().config);
            let result = CLIENT_THREADS
                .accept(config, socket, std::convert::identity, permit)
                .await;
            let stream =
                result.inspect_err(|error| log_rejection(&port.failure_log, protocol, from, &describe(error)))?;
            return Ok(Stream::Tls(Box::new(stream)));
        }
        // A resolver repeats a query over plain TCP if the answer over UDP was truncated.
        if self.is_optional || protocol == Protocol::Dns {
            port.plain_text.increment();
            return Ok(Stream::Plain {
                socket,
                _open: Some(Arc::clone(&port.plain_text)),
            });
        }
        let reason = "the client doesn't use TLS";
        log_rejection(&port.refusal_log, protocol, from, reason);
        Err(refuse(socket, refusal(protocol).as_bytes(), reason).await)
    }

    /// Reloads the certificate when its files change. Runs until the runtime shuts down.
    pub(in crate::agent) async fn reload_periodically(self: Arc<Self>) {
        let mut schedule = ReloadSchedule::default();
        loop {
            schedule.wait(self.time_until_expiry()).await;
            let tls = Arc::clone(&self);
            let Ok(result) = blocking::run(move || tls.reload()).await else {
                return;
            };
            let error = schedule.report(&[result]);
            self.is_reload_failing.store(error.is_some(), Ordering::Relaxed);
        }
    }

    /// Returns true if the files have changed. Blocks on disk I/O.
    fn reload(&self) -> Result<bool, TlsError> {
        let files = KeyPairFiles::read(&self.directory)?;
        let has_changed = files != self.credentials.lock().files;
        if has_changed {
            *self.credentials.lock() = new_credentials(files)?;
        }
        Ok(has_changed)
    }

    fn time_until_expiry(&self) -> Duration {
        let expires_at = self.credentials.lock().expires_at;
        expires_at.duration_since(SystemTime::now()).unwrap_or_default()
    }

    pub(in crate::agent) fn add_metrics(&self, page: &mut Page, protocols: impl Iterator<Item = Protocol> + Clone) {
        page.gauge(
            "agent_certificate_expiry_seconds",
            "Time until the agent's certificate or one of its intermediates expires",
            self.time_until_expiry().as_secs_f64(),
        );
        page.gauge(
            "agent_certificate_invalid",
            "1 while the certificate files can't be reloaded",
            u64::from(self.is_reload_failing.load(Ordering::Relaxed)),
        );
        let counters = protocols.map(|protocol| {
            (
                [("protocol", protocol.name())],
                &self.ports[protocol as usize].plain_text,
            )
        });
        page.gauges(
            "agent_plain_text_connections",
            "Open TCP connections without TLS",
            counters
                .clone()
                .map(|(labels, counter)| (labels, Arc::strong_count(counter) as u64 - 1)),
        );
        page.counters(
            "agent_accepted_plain_text_connections",
            "TCP connections that were served without TLS",
            counters.map(|(labels, counter)| (labels, counter.value())),
        );
    }
}

/// Leaves out ALPN, because each port has only one protocol.
fn new_credentials(files: KeyPairFiles) -> Result<ServerCredentials, TlsError> {
    ServerCredentials::new(files, None, Vec::new())
}

/// Returns the response to a client in plain text, if its protocol can carry a message.
fn refusal(protocol: Protocol) -> String {
    match protocol {
        Protocol::Consul | Protocol::Eureka => format!(
            "HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n{PLAIN_TEXT_REFUSED}\n"
        ),
        Protocol::Redis => "-ERR this port requires TLS: use rediss://\r\n".into(),
        Protocol::Dns | Protocol::Zookeeper => String::new(),
    }
}

fn describe(handshake_error: &io::Error) -> String {
    match handshake_error.kind() {
        io::ErrorKind::TimedOut => "the TLS handshake timed out".into(),
        io::ErrorKind::Unsupported => "the client sent an invalid TLS message".into(),
        _ if is_disconnect(handshake_error) => {
            "the client left during the TLS handshake: it may not trust the certificate".into()
        }
        _ => handshake_error.to_string(),
    }
}

fn log_rejection(throttle: &Throttle, protocol: Protocol, from: SocketAddr, reason: &str) {
    if let Some(omitted) = throttle.admit() {
        let adapter = protocol.name();
        tracing::warn!(target: "roster::agent::connection", adapter, %from, reason, omitted, "rejected a connection");
    }
}
