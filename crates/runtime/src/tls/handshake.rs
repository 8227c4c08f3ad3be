//! Tells TLS from plain text on an incoming connection, and performs the handshake.

use std::{
    io,
    num::NonZero,
    sync::{Arc, LazyLock},
    thread,
    time::Duration,
};

use roster_api::{tls::explain_handshake_error, transport::ByteStream};
use rustls::ServerConfig;
use tokio::{
    io::AsyncWriteExt as _,
    net::TcpStream,
    runtime::{Builder, Runtime},
    time::timeout,
};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::task::AbortOnDropHandle;

pub const PLAIN_TEXT_REFUSED: &str = "this port requires TLS: use https://";
/// The first byte of every TLS connection: the type of a handshake record.
const TLS_FIRST_BYTE: u8 = 0x16;
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
const CPUS_PER_HANDSHAKE_THREAD: usize = 4;
/// The maximum time that a refused connection stays open, so that the client can read the error response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The threads for the handshakes of clients.
pub static CLIENT_THREADS: Threads = Threads::on_demand();

/// Threads for TLS handshakes. A handshake uses far more CPU time than a call, and unauthenticated clients can start
/// handshakes, so handshakes must not share a thread with Raft or with renewals.
pub struct Threads(LazyLock<io::Result<Runtime>>);

impl Threads {
    pub const fn on_demand() -> Self {
        Self(LazyLock::new(|| {
            let cpus = thread::available_parallelism().map_or(1, NonZero::get);
            let threads = cpus.div_ceil(CPUS_PER_HANDSHAKE_THREAD);
            Builder::new_multi_thread()
                .thread_name("tls")
                .worker_threads(threads)
                .build()
        }))
    }

    pub fn runtime(&self) -> io::Result<&Runtime> {
        self.0.as_ref().map_err(|error| error.kind().into())
    }

    /// Performs a handshake. A cancelled one keeps its socket open until these threads drop its task. The task holds
    /// `permit`, so that the socket counts towards the connection limit until then.
    pub async fn accept<S: ByteStream>(
        &self,
        config: Arc<ServerConfig>,
        socket: S,
        permit: impl Send + 'static,
    ) -> io::Result<TlsStream<S>> {
        let task = AbortOnDropHandle::new(self.runtime()?.spawn(async move {
            let _permit = permit;
            TlsAcceptor::from(config).accept(socket).await
        }));
        timeout(HANDSHAKE_TIMEOUT, task)
            .await??
            .map_err(explain_handshake_error)
    }
}

/// Waits for the first byte of a connection, and leaves it unread.
pub async fn starts_with_tls(stream: &TcpStream) -> io::Result<bool> {
    let mut first = [0];
    if stream.peek(&mut first).await? == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(first == [TLS_FIRST_BYTE])
}

/// Sends `response`, and waits for the other side to close. Closing with unread data would reset the connection, which
/// can discard the response.
pub async fn refuse(mut stream: TcpStream, response: &[u8], reason: &str) -> io::Error {
    let respond = async {
        stream.write_all(response).await?;
        stream.shutdown().await?;
        tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
    };
    // Best effort: the connection is refused whether or not the client receives the response.
    let _ = timeout(LINGER_TIMEOUT, respond).await;
    io::Error::other(reason.to_owned())
}

pub fn is_disconnect(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionReset, UnexpectedEof};
    matches!(error.kind(), UnexpectedEof | ConnectionReset | BrokenPipe)
}
