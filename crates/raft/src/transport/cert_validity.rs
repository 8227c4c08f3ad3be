//! Closes a connection between nodes once the other side's certificate has expired, or its CA is no longer trusted.
//!
//! TLS checks a certificate only during the handshake, but connections between nodes can stay open for years.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use futures_util::{
    FutureExt as _,
    future::{self, BoxFuture, MaybeDone},
};
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, ReadBuf};

use super::{ReadFilter, Tls};

pub(super) struct CertValidityFilter {
    invalidated: MaybeDone<BoxFuture<'static, ()>>,
}

impl CertValidityFilter {
    /// Creates the filter for a connection whose peer presented the certificate chain `chain`. Fails if that
    /// belongs to a client.
    pub(super) fn new(tls: Tls, chain: Vec<CertificateDer<'static>>) -> io::Result<Self> {
        tls.check_not_client(&chain)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
        let invalidated = async move {
            let error = tls.wait_until_invalid(&chain).await;
            tracing::info!(
                target: "roster::transport::cert_validity",
                %error,
                "closing a peer connection: its certificate is no longer valid"
            );
        };
        Ok(Self {
            invalidated: future::maybe_done(invalidated.boxed()),
        })
    }
}

impl ReadFilter for CertValidityFilter {
    // Only reads need to return an error: HTTP/2 always has a read pending, and closes the connection when a read
    // fails.
    fn poll_read(
        &mut self,
        stream: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.invalidated.poll_unpin(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        stream.poll_read(cx, buffer)
    }
}
