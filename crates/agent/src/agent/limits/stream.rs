//! A client's socket, with or without TLS.

use std::{
    io,
    net::SocketAddr,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use futures_util::FutureExt as _;
use roster_api::transport::ByteStream;
use tokio::{
    io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::server::TlsStream;

use crate::metrics::Counter;

/// Written bytes may stay in a buffer until the stream is flushed.
pub(in crate::agent) enum Stream {
    Plain {
        socket: TcpStream,
        /// Counts the connection as open, on an agent that also serves TLS.
        _open: Option<Arc<Counter>>,
    },
    Tls(Box<TlsStream<TcpStream>>),
}

impl Stream {
    pub(in crate::agent) fn is_tls(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    pub(in crate::agent) fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Plain { socket, .. } => socket.local_addr(),
            Self::Tls(stream) => stream.get_ref().0.local_addr(),
        }
    }

    fn inner(self: Pin<&mut Self>) -> Pin<&mut dyn ByteStream> {
        let inner: &mut dyn ByteStream = match self.get_mut() {
            Self::Plain { socket, .. } => socket,
            Self::Tls(stream) => stream.as_mut(),
        };
        Pin::new(inner)
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // Without `close_notify`, a client that reads to the end, as after `ruok`, reports a truncated response.
        if let Self::Tls(stream) = self {
            let _ = stream.shutdown().now_or_never();
        }
    }
}

impl AsyncRead for Stream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_read(cx, buffer)
    }
}

impl AsyncWrite for Stream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.inner().poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.inner().poll_write_vectored(cx, buffers)
    }

    // Otherwise, hyper would copy each body, and thereby release its memory reservation early.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.inner().poll_shutdown(cx)
    }
}
