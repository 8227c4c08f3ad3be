//! Closes a peer connection when no bytes arrive on it, and keeps it open as long as they do.
//!
//! A timeout on HTTP/2 pings can't do this. On a slow link, a ping waits behind megabytes of log entries, and the sender
//! hears nothing in the meantime. So a node that only receives sends a *receipt* at intervals: an empty frame of an
//! unassigned type, which HTTP/2 implementations must ignore (RFC 9113, section 5.5).

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{Buf as _, BytesMut};
use roster_api::transport::ByteStream;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep},
};
use tonic::transport::server::Connected;

/// The timeout for HTTP/2 pings, whose only purpose is to cause traffic on an idle connection. It allows a full
/// flow-control window to drain at 256 kbit/s.
pub(super) const PING_TIMEOUT: Duration = Duration::from_secs(300);
const RECEIPT: &[u8] = &[0, 0, 0, 0xf7, 0, 0, 0, 0, 0];
const RECEIPT_INTERVAL: Duration = Duration::from_millis(500);
const READ_AHEAD_MAX_BYTES: usize = 64 << 10;

/// A stream that carries HTTP/2, and fails once nothing has arrived for `timeout`.
pub(super) struct IdleTimeout<S> {
    stream: S,
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    read_at: Instant,
    written_at: Option<Instant>,
    /// The part of a receipt that must be written before anything else.
    unsent: &'static [u8],
    /// The bytes that arrived while a write was blocked. `h2` may not read at all during that time.
    read_ahead: BytesMut,
}

impl<S: ByteStream> IdleTimeout<S> {
    pub(super) fn new(stream: S, timeout: Duration) -> Self {
        Self {
            stream,
            timeout,
            timer: Box::pin(tokio::time::sleep(timeout)),
            read_at: Instant::now(),
            written_at: None,
            unsent: &[],
            read_ahead: BytesMut::new(),
        }
    }

    fn poll_input(&mut self, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(result) = Pin::new(&mut self.stream).poll_read(cx, buffer) {
            self.read_at = Instant::now();
            return Poll::Ready(result);
        }
        let deadline = self.read_at + self.timeout;
        loop {
            ready!(self.timer.as_mut().poll(cx));
            if self.timer.deadline() >= deadline {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer is silent")));
            }
            self.timer.as_mut().reset(deadline);
        }
    }

    /// Runs `operation` on the stream, after the rest of a receipt. Watches the input while the output is blocked.
    fn poll_output<T>(
        &mut self,
        cx: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.poll_send_receipt(cx)?.is_ready()
            && let Poll::Ready(result) = operation(Pin::new(&mut self.stream), cx)
        {
            return Poll::Ready(result);
        }
        while self.read_ahead.len() < READ_AHEAD_MAX_BYTES {
            let mut bytes = [0; 1_024];
            let mut buffer = ReadBuf::new(&mut bytes);
            ready!(self.poll_input(cx, &mut buffer))?;
            if buffer.filled().is_empty() {
                return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
            }
            self.read_ahead.extend_from_slice(buffer.filled());
            // The socket won't report these bytes to the reader any more.
            cx.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn poll_send_receipt(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, self.unsent))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.unsent.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: ByteStream> AsyncRead for IdleTimeout<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.read_ahead.is_empty() {
            return self.poll_input(cx, buffer);
        }
        let count = self.read_ahead.len().min(buffer.remaining());
        buffer.put_slice(&self.read_ahead.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl<S: ByteStream> AsyncWrite for IdleTimeout<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.written_at = Some(Instant::now());
        self.poll_output(cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.written_at = Some(Instant::now());
        self.poll_output(cx, |stream, cx| stream.poll_write_vectored(cx, buffers))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    /// `h2` flushes whenever it has read all input, and only between frames, so this is the place for a receipt.
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.unsent.is_empty() && self.written_at.is_some_and(|at| at + RECEIPT_INTERVAL <= self.read_at) {
            (self.unsent, self.written_at) = (RECEIPT, Some(Instant::now()));
        }
        self.poll_output(cx, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_output(cx, AsyncWrite::poll_shutdown)
    }
}

impl<S: Connected> Connected for IdleTimeout<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> Self::ConnectInfo {
        self.stream.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(2);

    #[tokio::test(start_paused = true)]
    async fn blocked_write_fails_only_when_the_input_stops() {
        let (near, mut far) = duplex(16);
        let (mut near, started_at) = (IdleTimeout::new(near, TIMEOUT), Instant::now());
        let trickle = async {
            for byte in 0..5 {
                tokio::time::sleep(TIMEOUT / 2).await;
                far.write_u8(byte).await.unwrap();
            }
        };
        let (result, ()) = tokio::join!(near.write_all(&[0; 32]), trickle);
        assert_eq!(result.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(started_at.elapsed().as_secs(), 7);
        let mut received = [0; 5];
        near.read_exact(&mut received).await.unwrap();
        assert_eq!(received, [0, 1, 2, 3, 4]);
    }
}
