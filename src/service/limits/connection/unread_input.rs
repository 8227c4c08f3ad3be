//! Charges a connection for the input that HTTP/2 buffers while a stream's handler isn't reading.
//!
//! That memory can't be measured, and flow control doesn't bound it well: even a one-byte frame keeps its entire read
//! buffer allocated. A connection is therefore charged for all of its input while any of its streams has unread input.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Wake, Waker},
};

use bytes::Bytes;
use http_body::{Body, Frame};
use parking_lot::Mutex;

use super::{Connection, UnreadInput};

/// The maximum charge for a connection's unread input. It is roughly the most memory that a connection can retain under
/// HTTP/2's own limits: 8,000 small frames, each holding a 16 KiB buffer.
const CHARGE_MAX_BYTES: usize = 128 << 20;

impl Connection {
    /// Records that input has arrived from the socket.
    pub fn record_received(&self, bytes: usize) {
        self.update_input(|input| input.bytes = CHARGE_MAX_BYTES.min(input.bytes + bytes));
    }

    /// Records that a stream has consumed input. The connection's memory charge is only reduced if no other stream has
    /// unread input, because another stream's input could keep the same buffer alive.
    fn record_consumed(&self, bytes: usize) {
        self.update_input(|input| {
            if input.streams == 1 {
                input.bytes = input.bytes.saturating_sub(bytes);
            }
        });
    }

    fn update_input(&self, update: impl FnOnce(&mut UnreadInput)) {
        let mut input = self.unread_input.lock();
        let before = input.bytes;
        update(&mut input);
        if input.streams == 0 {
            input.bytes = 0;
        }
        self.replace_charge(before, input.bytes);
    }
}

/// A request body that tracks unread input. A streaming body is assumed to have unread input from the time its reader
/// is woken until a poll returns `Pending`.
pub(super) struct TrackedBody<B> {
    body: B,
    reader: Option<(Arc<Reader>, Waker)>,
}

struct Reader {
    connection: Arc<Connection>,
    state: Mutex<ReaderState>,
}

#[derive(Default)]
struct ReaderState {
    has_unread: bool,
    /// The waker of the handler's task. Reset to `None` when the task is woken.
    waker: Option<Waker>,
}

impl Reader {
    fn set_unread(&self, state: &mut ReaderState, has_unread: bool) {
        match (std::mem::replace(&mut state.has_unread, has_unread), has_unread) {
            (false, true) => self.connection.update_input(|input| input.streams += 1),
            (true, false) => self.connection.update_input(|input| input.streams -= 1),
            _ => {}
        }
    }
}

impl Wake for Reader {
    fn wake(self: Arc<Self>) {
        let mut state = self.state.lock();
        if let Some(waker) = state.waker.take() {
            self.set_unread(&mut state, true);
            drop(state);
            waker.wake();
        }
    }
}

impl<B> TrackedBody<B> {
    /// Wraps a body. Unary calls needn't be tracked, because they read their input within seconds.
    pub(super) fn new(body: B, connection: &Arc<Connection>, is_stream: bool) -> Self {
        let reader = is_stream.then(|| {
            let reader = Arc::new(Reader {
                connection: Arc::clone(connection),
                state: Mutex::default(),
            });
            reader.set_unread(&mut reader.state.lock(), true);
            (Arc::clone(&reader), reader.into())
        });
        Self { body, reader }
    }

    fn stop_tracking(&mut self) {
        if let Some((reader, _)) = self.reader.take() {
            let mut state = reader.state.lock();
            state.waker = None;
            reader.set_unread(&mut state, false);
        }
    }
}

impl<B> Drop for TrackedBody<B> {
    fn drop(&mut self) {
        self.stop_tracking();
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for TrackedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Self { body, reader } = &mut *self;
        let Some((reader, waker)) = reader else {
            return Pin::new(body).poll_frame(cx);
        };
        reader.state.lock().waker = Some(cx.waker().clone());
        let poll = Pin::new(body).poll_frame(&mut Context::from_waker(waker));
        match &poll {
            Poll::Pending => {
                let mut state = reader.state.lock();
                let is_woken = state.waker.is_none();
                reader.set_unread(&mut state, is_woken);
            }
            Poll::Ready(Some(Ok(frame))) if let Some(data) = frame.data_ref() => {
                reader.connection.record_consumed(data.len());
            }
            Poll::Ready(_) => self.stop_tracking(),
        }
        poll
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use http_body_util::{BodyExt as _, StreamBody};
    use tokio::sync::mpsc;
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;
    use crate::service::Origin;

    #[test]
    fn input_is_only_charged_while_a_stream_is_behind() {
        let (connection, (tx, rx)) = (
            Connection::new(Origin::UNKNOWN_CLIENT),
            mpsc::channel::<Result<_, ()>>(9),
        );
        let mut body = TrackedBody::new(StreamBody::new(ReceiverStream::new(rx)), &connection, true);
        let receive = || {
            connection.record_received(1_000);
            connection.unread_input.lock().bytes
        };
        for _ in 0..2 {
            while body.frame().now_or_never().is_some() {}
            assert_eq!(receive(), 0);
            tx.try_send(Ok(Frame::data(Bytes::from("x")))).unwrap();
            assert_eq!([receive(), receive()], [1_000, 2_000]);
        }
        let mut other = TrackedBody::new("x".repeat(2_000), &connection, true);
        while other.frame().now_or_never().flatten().is_some() {}
        assert_eq!(receive(), 3_000, "another stream must not cancel the charge");
        drop(body);
        assert_eq!(receive(), 0);
    }
}
