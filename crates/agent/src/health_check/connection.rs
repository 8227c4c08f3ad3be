//! Opens the connections of probes, and limits what they read.

use std::{fmt::Display, io, sync::Arc};

use roster_api::resolver;
use rustix::io::Errno;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::client::TlsStream;

use super::{
    credentials::Credentials,
    reach::{Effect, Reach},
    tls::{self, Connectors, Handshake},
};

pub(super) const CONNECTION_REFUSED: &str = "connection refused";
pub(super) const NO_FILE_DESCRIPTORS: &str = "out of file descriptors";
/// The maximum number of response bytes that a probe buffers. An agent runs thousands of probes against untrusted
/// targets.
pub(super) const RESPONSE_MAX_BYTES: u16 = 16 << 10;
/// The maximum number of bytes that a probe reads. A target could otherwise occupy a thread with endless 1xx responses
/// or HTTP/2 pings.
pub(super) const INPUT_MAX_BYTES: u64 = 64 << 10;

pub(super) fn lacks_descriptors(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Opens connections. By default, it reaches every address, trusts the system's CAs, and has no certificate.
#[derive(Default)]
pub(crate) struct Dialer {
    reach: Reach,
    credentials: Option<Arc<Credentials>>,
}

impl Dialer {
    pub(crate) fn new(reach: Reach, credentials: Option<Arc<Credentials>>) -> Self {
        Self { reach, credentials }
    }

    /// Tries each address of a host that is within reach. It resolves the name once, so that it connects to the same
    /// addresses that it checks.
    pub(super) async fn connect(&self, address: &str, effect: Effect) -> Result<TcpStream, String> {
        let targets = resolver::resolve_target(address).await;
        let (mut allowed, mut refusal) = (Vec::new(), "cannot connect");
        for target in targets.map_err(|error| connect_failure(&error))? {
            match self
                .reach
                .refusal(target, effect)
                .map_err(|error| connect_failure(&error))?
            {
                None => allowed.push(target),
                Some(reason) => refusal = reason,
            }
        }
        if allowed.is_empty() {
            return Err(refusal.into());
        }
        let result = resolver::connect_to_any(allowed).await;
        result.map_err(|error| connect_failure(&error))
    }

    pub(super) async fn handshake<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        stream: S,
        handshake: Handshake<'_>,
    ) -> Result<TlsStream<S>, String> {
        let name = ServerName::try_from(handshake.server_name.to_owned());
        let name = name.map_err(log_and_map_error("invalid tls server name"))?;
        let connector = match &self.credentials {
            Some(credentials) => credentials.current().connectors.choose(handshake),
            None => Connectors::system().choose(handshake),
        };
        let result = connector.connect(name, stream).await;
        result.map_err(|error| log_and_map_error(tls::failure_reason(&error))(error))
    }
}

fn connect_failure(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionRefused => CONNECTION_REFUSED.into(),
        _ if lacks_descriptors(error) => NO_FILE_DESCRIPTORS.into(),
        _ => log_and_map_error("cannot connect")(error),
    }
}

pub(super) fn limit_input(stream: TcpStream, max_bytes: u64) -> impl AsyncRead + AsyncWrite + Send + Unpin {
    let (input, output) = stream.into_split();
    tokio::io::join(input.take(max_bytes), output)
}

/// Returns a function that logs an error's details and maps the error to `reason`.
pub(super) fn log_and_map_error<E: Display>(reason: &str) -> impl FnOnce(E) -> String {
    move |error| {
        tracing::debug!(target: "roster::health_check::connection", %error, reason, "probe failed");
        reason.into()
    }
}
