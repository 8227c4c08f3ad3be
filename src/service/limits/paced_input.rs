//! Paces the input of client connections with fair queues, so that floods of frames can't delay renewals
//! (docs/design/overload.md).
//!
//! TLS and HTTP process a connection's input before admission control sees a call, and some records and frames never
//! become a call. The socket's input therefore waits in a queue, which releases one chunk at a time and yields to the
//! runtime's other tasks between chunks.
//!
//! - Until a connection has made an authenticated call, all input after its first `INITIAL_UNPACED_BYTES` is queued.
//! - Authenticated connections use a separate queue. Their input is only queued while the node is overloaded or has a
//!   backlog of tasks, and only if more than one chunk has arrived at once. Renewals earn a connection credit for
//!   further chunks.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::io::{AsyncRead, ReadBuf};
use tokio_util::task::AbortOnDropHandle;

use super::{
    admission::{has_backlog, must_wait},
    connection::Connection,
};
use crate::transport::ReadFilter;

/// The maximum number of bytes that a connection may read per turn.
const CHUNK_BYTES: usize = 4 << 10;
/// The number of bytes that a new connection may read without queuing. This allowance covers the headers of the first
/// call, including a token, unless the headers share a TLS record with a large message. The allowance is smaller than a
/// full TLS record, because a record filled with TLS key updates would take too long to process.
const INITIAL_UNPACED_BYTES: usize = 1 << 10;

pub(crate) struct PacedInput {
    connection: Arc<Connection>,
    is_authenticated: bool,
    /// The number of bytes that may still be read without queuing.
    unpaced_bytes: usize,
    /// Input that has been read from the socket but not yet returned to the reader. A connection joins the queue only
    /// after input has arrived, so that idle connections can't reserve a turn in advance.
    chunk: Bytes,
    /// The task that waits in the queue for this connection's turn, after which `chunk` may be returned to the reader.
    /// It is spawned because a plain future would block the queue if the HTTP server stopped polling this connection
    /// for input.
    turn: Option<AbortOnDropHandle<()>>,
}

impl PacedInput {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        Self {
            connection,
            is_authenticated: false,
            unpaced_bytes: INITIAL_UNPACED_BYTES,
            chunk: Bytes::new(),
            turn: None,
        }
    }

    fn poll_chunk(&mut self, stream: Pin<&mut impl AsyncRead>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let (is_unpaced, mut bytes) = (self.unpaced_bytes > 0, [0; CHUNK_BYTES]);
        let mut chunk = ReadBuf::new(&mut bytes[..if is_unpaced { self.unpaced_bytes } else { CHUNK_BYTES }]);
        let result = stream.poll_read(cx, &mut chunk);
        if result.is_pending() && self.is_authenticated {
            self.unpaced_bytes = CHUNK_BYTES;
        }
        ready!(result)?;
        self.chunk = Bytes::copy_from_slice(chunk.filled());
        self.connection.record_received(self.chunk.len());
        if is_unpaced {
            self.unpaced_bytes -= self.chunk.len();
        } else if !self.is_authenticated || !self.connection.renewal_credit.try_spend(self.chunk.len()) {
            let queue = if self.is_authenticated {
                &self.connection.limits.authenticated_input
            } else {
                &self.connection.limits.unauthenticated_input
            };
            let turn = tokio::spawn(queue.wait(self.connection.client_key()));
            self.turn = Some(AbortOnDropHandle::new(turn));
        }
        Poll::Ready(Ok(()))
    }
}

impl ReadFilter for PacedInput {
    fn after_write(&self, is_pending: bool) {
        self.connection.set_socket_full(is_pending);
    }

    fn poll_read(
        &mut self,
        stream: Pin<&mut impl AsyncRead>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if !self.is_authenticated && self.connection.is_authenticated() {
            (self.is_authenticated, self.unpaced_bytes, self.turn) = (true, CHUNK_BYTES, None);
        }
        if self.chunk.is_empty() && self.turn.is_none() {
            if self.is_authenticated && !must_wait(&self.connection) && !has_backlog() {
                self.unpaced_bytes = CHUNK_BYTES;
                let start = buffer.filled().len();
                ready!(stream.poll_read(cx, buffer))?;
                self.connection.record_received(buffer.filled().len() - start);
                return Poll::Ready(Ok(()));
            }
            ready!(self.poll_chunk(stream, cx))?;
        }
        if let Some(turn) = &mut self.turn {
            let joined = ready!(turn.poll_unpin(cx));
            self.turn = None;
            joined?;
        }
        buffer.put_slice(&self.chunk.split_to(self.chunk.len().min(buffer.remaining())));
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use roster_api::transport::ByteStream;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;
    use crate::service::{Origin, limits::Limits};

    /// Returns the server side of a connection whose client has sent `input` and then disconnected.
    async fn connect(limits: &'static Limits, origin: Origin, input: &[u8]) -> impl ByteStream + use<> {
        let (mut client, node) = duplex(input.len());
        client.write_all(input).await.unwrap();
        PacedInput::new(Connection::under(limits, origin, usize::MAX)).wrap(node)
    }

    const CLIENT: Origin = Origin::Client(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST));

    #[tokio::test]
    async fn only_unauthenticated_input_waits_after_initial_bytes() {
        let limits = Limits::for_test();
        let (input, mut buffer) = (vec![7; 3 * CHUNK_BYTES], vec![0; 3 * CHUNK_BYTES]);
        let mut stream = connect(limits, CLIENT, &input).await;
        assert_eq!(
            stream.read(&mut buffer).now_or_never().unwrap().unwrap(),
            INITIAL_UNPACED_BYTES
        );
        assert!(stream.read(&mut buffer).now_or_never().is_none());
        assert_eq!(stream.read(&mut buffer).await.unwrap(), CHUNK_BYTES);

        let mut stream = connect(limits, Origin::AdminSocket, &input).await;
        assert_eq!(stream.read(&mut buffer).now_or_never().unwrap().unwrap(), input.len());
    }

    #[tokio::test]
    async fn input_is_unchanged_although_another_connection_stops_reading() {
        let limits = Limits::for_test();
        let input = Vec::from_iter((0..=250_u8).cycle().take(5 * CHUNK_BYTES + 1));
        let mut stopped = connect(limits, CLIENT, &input).await;
        while stopped.read(&mut [0; 1_000]).now_or_never().is_some() {}

        let (mut stream, mut output, mut buffer) = (connect(limits, CLIENT, &input).await, Vec::new(), [0; 1_000]);
        while let count @ 1.. = stream.read(&mut buffer).await.unwrap() {
            output.extend_from_slice(&buffer[..count]);
        }
        assert_eq!(output, input);
    }
}
