//! Streams whose reads pass through a filter, and whose writes are unchanged.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
};

use roster_api::transport::ByteStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Inspects, delays or fails the reads of a stream.
pub trait ReadFilter: Sized + Unpin {
    /// Reads from `stream` into `buffer`, like [`AsyncRead::poll_read`].
    fn poll_read(
        &mut self,
        stream: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>>;

    /// Called after each write to the stream. `_is_pending` is true if the write returned `Poll::Pending`.
    fn after_write(&self, _is_pending: bool) {}

    fn wrap<S: ByteStream>(self, stream: S) -> FilteredStream<S, Self> {
        FilteredStream { stream, filter: self }
    }
}

/// A stream that passes the bytes it reads through `filter`.
pub struct FilteredStream<S, F> {
    stream: S,
    filter: F,
}

impl<S: ByteStream, F: ReadFilter> AsyncRead for FilteredStream<S, F> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, filter } = self.get_mut();
        filter.poll_read(Pin::new(stream), cx, buffer)
    }
}

impl<S: ByteStream, F: ReadFilter> AsyncWrite for FilteredStream<S, F> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write(cx, bytes);
        self.filter.after_write(poll.is_pending());
        poll
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let poll = Pin::new(&mut self.stream).poll_write_vectored(cx, buffers);
        self.filter.after_write(poll.is_pending());
        poll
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
