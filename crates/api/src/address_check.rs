//! Closes a connection that has reached the wrong host, once DNS has another address for its name
//! (docs/design/members.md).
//!
//! Both conditions are needed. A wrong DNS answer alone must not break a connection that works, and an error alone must
//! not make all clients of a cluster reconnect during an election.

use std::{
    future,
    io::{self, IoSlice},
    net::IpAddr,
    pin::Pin,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    sync::watch,
    time::sleep,
};

use crate::{resolver, transport::ByteStream};

const LOOKUP_INTERVAL: Duration = Duration::from_millis(500);

/// Makes connections compare their addresses with DNS. Clones share the connections.
#[derive(Clone, Debug, Default)]
pub struct AddressCheck {
    active_until: watch::Sender<Option<Instant>>,
}

impl AddressCheck {
    /// Keeps looking up the connections' host names for `duration`, and closes those whose name has moved.
    pub fn run_for(&self, duration: Duration) {
        let deadline = Some(Instant::now() + duration);
        self.active_until.send_modify(|until| *until = deadline.max(*until));
    }

    /// Subjects a connection to this check. `opened_at` must precede the choice of its address.
    pub(crate) fn attach(
        &self,
        stream: Box<dyn ByteStream>,
        host: String,
        address: IpAddr,
        opened_at: Instant,
    ) -> impl ByteStream + use<> {
        let mut active_until = self.active_until.subscribe();
        let moved = async move {
            let is_active = |until: &Option<Instant>| *until > Some(Instant::now());
            while active_until.wait_for(is_active).await.is_ok() {
                if resolver::has_moved(&host, address, opened_at).await {
                    return format!("{host} is no longer at {address}");
                }
                sleep(LOOKUP_INTERVAL).await;
            }
            future::pending().await
        };
        CheckedStream {
            stream,
            moved: Box::pin(moved),
            reason: None,
        }
    }
}

/// A stream whose reads fail once `moved` has returned the reason.
struct CheckedStream {
    stream: Box<dyn ByteStream>,
    moved: Pin<Box<dyn Future<Output = String> + Send>>,
    reason: Option<String>,
}

impl AsyncRead for CheckedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.reason.is_none()
            && let Poll::Ready(reason) = self.moved.as_mut().poll(cx)
        {
            self.reason = Some(reason);
        }
        match &self.reason {
            Some(reason) => Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, reason.clone()))),
            None => Pin::new(&mut self.stream).poll_read(cx, buffer),
        }
    }
}

impl AsyncWrite for CheckedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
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
