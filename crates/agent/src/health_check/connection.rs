//! Opens the connections of probes, and limits what they read.

use std::{fmt::Display, io};

use rustix::io::Errno;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite},
    net::TcpStream,
};

use super::resolver;

pub(super) const NO_FILE_DESCRIPTORS: &str = "out of file descriptors";
/// The maximum number of response bytes that a probe buffers. An agent runs thousands of probes against untrusted
/// targets.
pub(super) const RESPONSE_MAX_BYTES: u16 = 16 << 10;
/// The maximum number of bytes that a probe reads. A target could otherwise occupy a thread with endless 1xx responses
/// or HTTP/2 pings.
const INPUT_MAX_BYTES: u64 = 64 << 10;

pub(super) fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

pub(super) async fn connect(address: &str) -> Result<TcpStream, String> {
    let reason = |error: &io::Error| match error.kind() {
        io::ErrorKind::ConnectionRefused => "connection refused".into(),
        _ if lacks_descriptors(error) => NO_FILE_DESCRIPTORS.into(),
        _ => log_and_map_error("cannot connect")(error),
    };
    let addresses = resolver::resolve(address).await.map_err(|error| reason(&error))?;
    TcpStream::connect(addresses.as_slice())
        .await
        .map_err(|error| reason(&error))
}

pub(super) fn limit_input(stream: TcpStream) -> impl AsyncRead + AsyncWrite + Send + Unpin {
    let (input, output) = stream.into_split();
    tokio::io::join(input.take(INPUT_MAX_BYTES), output)
}

/// Returns a function that logs an error's details and maps the error to `reason`.
pub(super) fn log_and_map_error<E: Display>(reason: &str) -> impl FnOnce(E) -> String {
    move |error| {
        tracing::debug!(target: "roster::health_check::connection", %error, reason, "probe failed");
        reason.into()
    }
}
