//! Tells TLS from plain text on an incoming connection, and performs the handshake.

use std::{io, sync::Arc, time::Duration};

use roster_api::{tls::explain_handshake_error, transport::ByteStream};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustls::ServerConfig;
use tokio::{io::AsyncWriteExt as _, net::TcpStream, time::timeout};
use tokio_rustls::{TlsAcceptor, server::TlsStream};
use tokio_util::task::AbortOnDropHandle;

pub use super::threads::Threads;

pub const PLAIN_TEXT_REFUSED: &str = "this port requires TLS: use https://";
/// The first byte of every TLS connection: the type of a handshake record.
const TLS_FIRST_BYTE: u8 = 0x16;
/// The limit for a handshake, with its wait for a turn. The libraries wait as long. With less, a slow node would close
/// connections for its own delay, and get the same work again.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum time that a refused connection stays open, so that the client can read the error response.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);

/// The threads for the handshakes of clients.
pub static CLIENT_THREADS: Threads = Threads::on_demand();

impl Threads {
    /// Performs a handshake on `wrap(socket)`, unless the client has left by its turn.
    ///
    /// A cancelled one keeps its socket open until these threads drop its task. The task holds `permit`, so that the
    /// socket counts towards the connection limit until then.
    pub async fn accept<S: ByteStream>(
        &self,
        config: Arc<ServerConfig>,
        socket: TcpStream,
        wrap: fn(TcpStream) -> S,
        permit: impl Send + 'static,
    ) -> io::Result<TlsStream<S>> {
        let turn = self.turn()?;
        let task = AbortOnDropHandle::new(self.runtime()?.spawn(async move {
            let _permit = permit;
            turn.await;
            if has_left(&socket) {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            TlsAcceptor::from(config).accept(wrap(socket)).await
        }));
        timeout(HANDSHAKE_TIMEOUT, task)
            .await??
            .map_err(explain_handshake_error)
    }
}

/// Returns true if the other side has closed the connection, even if what it sent before is still unread.
fn has_left(socket: &TcpStream) -> bool {
    let mut events = [PollFd::new(socket, PollFlags::RDHUP)];
    poll(&mut events, Some(&Timespec::default())).is_ok_and(|count| count > 0)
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
