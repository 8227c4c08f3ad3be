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
use roster_api::transport::ByteStream;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Tls;

pub(super) struct ReverifiedStream<S> {
    stream: S,
    invalidated: MaybeDone<BoxFuture<'static, ()>>,
}

impl<S: ByteStream> ReverifiedStream<S> {
    /// Wraps a connection whose other side has presented `chain`.
    pub(super) fn new(stream: S, tls: Tls, chain: Vec<CertificateDer<'static>>) -> Self {
        let invalidated = async move {
            let error = tls.wait_until_invalid(&chain).await;
            tracing::info!(%error, "closing a peer connection: its certificate is no longer valid");
        };
        Self {
            stream,
            invalidated: future::maybe_done(invalidated.boxed()),
        }
    }
}

impl<S: ByteStream> AsyncRead for ReverifiedStream<S> {
    // HTTP/2 always has a read pending, and closes the connection when it fails.
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.invalidated.poll_unpin(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl<S: ByteStream> AsyncWrite for ReverifiedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, buffers)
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
