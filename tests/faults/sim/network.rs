//! The simulated network. A single stream can be reset or delayed. A link between two hosts can drop, hold back or
//! delay all of its messages.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use futures_util::{Stream, stream};
use roster_api::transport::Connector;
use tokio::io::{AsyncRead, AsyncWrite, DuplexStream, ReadBuf};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;
use turmoil::net::{TcpListener, TcpStream};

use super::cluster::LATENCY_MAX;
use crate::{flow::copy_bidirectional, links, overlapping::OverlappingFaults};

/// A directed link `(from, to)`. For streams, `from` is the host that connected; for faults, it is the sender.
type Link = (String, String);

/// The buffer size of a delayable stream. Writes block when the buffer is full.
const BUFFER_BYTES: usize = 1 << 20;
/// The latency of a "connection refused" error.
const REFUSAL_LATENCY: Duration = Duration::from_millis(2);

/// The simulated network's streams, shared by all hosts. Faults use it to reset, delay or refuse connections.
#[derive(Clone, Debug, Default)]
pub(super) struct Streams(Arc<Mutex<StreamsState>>);

#[derive(Debug, Default)]
struct StreamsState {
    open: BTreeMap<Link, CancellationToken>,
    /// Hosts that refuse connections because no node runs on them.
    refusing: BTreeSet<String>,
    /// Links that drop all messages.
    cut: BTreeSet<Link>,
    /// Per-stream delay state, or `None` if per-stream delays are disabled to speed up the simulation.
    delays: Option<DelayController>,
}

/// Controls the delays of individual streams.
pub(super) type DelayController = links::Links<String>;

impl Streams {
    /// Returns a connector that opens streams from one host.
    pub(super) fn connector(&self, from: &str) -> Connector {
        let (streams, from) = (self.clone(), from.to_owned());
        Connector::new(move |uri: http::Uri| {
            let (streams, from) = (streams.clone(), from.clone());
            async move {
                let to = uri.host().unwrap_or_default().to_owned();
                let port = uri.port_u16().unwrap_or_default();
                if streams.lock().refusing.contains(&to) {
                    tokio::time::sleep(REFUSAL_LATENCY).await;
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
                // turmoil completes the handshake even if the return path is cut. Hang instead, as a real connection
                // attempt would.
                if streams.lock().cut.contains(&link(&to, &from)) {
                    return std::future::pending().await;
                }
                let reset = streams.link_reset_token(&from, &to);
                let started_at = turmoil::sim_elapsed();
                match TcpStream::connect((to.as_str(), port)).await {
                    Ok(stream) => Ok(ResettableStream {
                        stream: match streams.delays() {
                            Some(delays) => Box::new(with_delays(&delays, &from, &to, stream)),
                            None => Box::new(stream),
                        },
                        reset: Box::pin(reset.cancelled_owned()),
                    }),
                    // turmoil fails the connection immediately if the link is cut. Hang instead, because a real network
                    // wouldn't respond.
                    Err(_lost) if turmoil::sim_elapsed() == started_at => std::future::pending().await,
                    Err(error) => Err(error),
                }
            }
        })
    }

    /// Enables per-stream delays for streams opened from now on.
    pub(super) fn enable_delays(&self) {
        self.lock().delays.get_or_insert_default();
    }

    /// Returns the per-stream delay state, if enabled.
    pub(super) fn delays(&self) -> Option<DelayController> {
        self.lock().delays.clone()
    }

    /// Resets every stream that one host opened to another.
    pub(super) fn reset_all(&self, from: &str, to: &str) {
        let link = (from.to_owned(), to.to_owned());
        let reset = self.lock().open.remove(&link);
        if let Some(reset) = reset {
            reset.cancel();
        }
    }

    /// Sets whether a host refuses connections, which simulates a host that is up while its node is down. If `refusing`
    /// is false, attempts to connect to a crashed host hang.
    pub(super) fn set_refusing(&self, host: &str, refusing: bool) {
        let mut links = self.lock();
        if refusing {
            links.refusing.insert(host.to_owned());
        } else {
            links.refusing.remove(host);
        }
    }

    fn set_link_cut(&self, from: &str, to: &str, cut: bool) {
        let mut links = self.lock();
        if cut {
            links.cut.insert(link(from, to));
        } else {
            links.cut.remove(&link(from, to));
        }
    }

    fn link_reset_token(&self, from: &str, to: &str) -> CancellationToken {
        self.lock()
            .open
            .entry((from.to_owned(), to.to_owned()))
            .or_default()
            .clone()
    }

    fn lock(&self) -> MutexGuard<'_, StreamsState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Routes a stream through a [`Flow`](crate::flow::Flow) that can delay it. As on a real network, bytes in flight are
/// delivered even if the sender has given up.
fn with_delays(delays: &DelayController, from: &String, to: &String, stream: TcpStream) -> DuplexStream {
    let (near, far) = tokio::io::duplex(BUFFER_BYTES);
    let (forward, back) = delays.open(from, to);
    tokio::spawn(async move {
        let (mut near_read, mut near_write) = tokio::io::split(far);
        let (mut far_read, mut far_write) = stream.into_split();
        copy_bidirectional(
            (&mut near_read, &mut far_write, forward),
            (&mut far_read, &mut near_write, back),
        )
        .await
    });
    near
}

/// A bidirectional stream of bytes.
trait ReadWrite: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ReadWrite for S {}

/// A stream that fault injection can reset.
struct ResettableStream {
    stream: Box<dyn ReadWrite>,
    reset: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl ResettableStream {
    /// Returns an error if the stream has been reset. Otherwise registers the task to be woken by a reset.
    fn check_reset(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.reset.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionReset.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for ResettableStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check_reset(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for ResettableStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check_reset(cx)?;
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

/// An accepted connection, without information about its peer.
pub(super) struct AcceptedStream(TcpStream);

impl Connected for AcceptedStream {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for AcceptedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for AcceptedStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// Accepts connections to a port of the current host.
///
/// # Errors
/// The port is in use.
pub(super) async fn listen(port: u16) -> io::Result<impl Stream<Item = io::Result<AcceptedStream>> + Send> {
    let listener = TcpListener::bind(("0.0.0.0", port)).await?;
    Ok(stream::unfold(listener, |listener| async move {
        let accepted = listener.accept().await.map(|(stream, _)| AcceptedStream(stream));
        Some((accepted, listener))
    }))
}

/// Tracks the faults that drop, buffer or delay messages on each link. Faults may overlap, and a link recovers only
/// when all its faults have ended.
#[derive(Debug)]
pub(super) struct LinkFaults {
    streams: Streams,
    cuts: BTreeMap<Link, u32>,
    holds: BTreeMap<Link, u32>,
    delays: BTreeMap<Link, OverlappingFaults<Duration>>,
}

/// Identifies one fault that adds latency between two hosts.
pub(super) type DelayId = (String, String, u64);

impl LinkFaults {
    /// Creates a tracker with no active faults.
    pub(super) fn new(streams: Streams) -> Self {
        Self {
            streams,
            cuts: BTreeMap::new(),
            holds: BTreeMap::new(),
            delays: BTreeMap::new(),
        }
    }

    /// Cuts a link from one host to another. Messages on it are lost from now on.
    pub(super) fn cut(&mut self, sim: &turmoil::Sim<'_>, from: &str, to: &str) {
        let count = self.cuts.entry(link(from, to)).or_default();
        *count += 1;
        if *count == 1 {
            // turmoil can't buffer a link's traffic in one direction and drop it in the other, so stop buffering before
            // partitioning the link.
            if self.is_held(from, to) {
                sim.release(from, to);
            }
            sim.partition_oneway(from, to);
            self.streams.set_link_cut(from, to, true);
        }
    }

    /// Ends one of the faults that cut a link. The link is restored when the last of them ends.
    pub(super) fn repair(&mut self, sim: &turmoil::Sim<'_>, from: &str, to: &str) {
        let count = self.cuts.entry(link(from, to)).or_default();
        *count = count.saturating_sub(1);
        if *count == 0 {
            sim.repair_oneway(from, to);
            self.streams.set_link_cut(from, to, false);
            if self.is_held(from, to) && !self.is_cut(to, from) {
                sim.hold(from, to);
            }
        }
    }

    /// Holds back all messages between two hosts until [`Self::release`] is called.
    pub(super) fn hold(&mut self, sim: &turmoil::Sim<'_>, a: &str, b: &str) {
        let count = self.holds.entry(unordered_link(a, b)).or_default();
        *count += 1;
        if *count == 1 && !self.is_cut(a, b) && !self.is_cut(b, a) {
            sim.hold(a, b);
        }
    }

    /// Ends one of the faults that buffer a link's messages. If it was the last such fault and the link isn't cut,
    /// delivers the buffered messages.
    pub(super) fn release(&mut self, sim: &turmoil::Sim<'_>, a: &str, b: &str) {
        let count = self.holds.entry(unordered_link(a, b)).or_default();
        *count = count.saturating_sub(1);
        if *count == 0 && !self.is_cut(a, b) && !self.is_cut(b, a) {
            sim.release(a, b);
        }
    }

    /// Sets the maximum latency of messages between two hosts.
    pub(super) fn delay(&mut self, sim: &turmoil::Sim<'_>, a: &str, b: &str, latency: Duration) -> DelayId {
        let id = self.delays.entry(unordered_link(a, b)).or_default().begin(latency);
        sim.set_link_max_message_latency(a, b, latency);
        (a.to_owned(), b.to_owned(), id)
    }

    /// Ends one of the faults that add latency to a link.
    pub(super) fn end_delay(&mut self, sim: &turmoil::Sim<'_>, (a, b, id): &DelayId) {
        let delays = self.delays.entry(unordered_link(a, b)).or_default();
        delays.end(*id);
        let latency = delays.current().copied().unwrap_or(LATENCY_MAX);
        sim.set_link_max_message_latency(a.as_str(), b.as_str(), latency);
    }

    /// Returns true if messages from `from` are delivered to `to`.
    pub(super) fn is_open(&self, from: &str, to: &str) -> bool {
        !self.is_cut(from, to) && !self.is_held(from, to)
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        self.cuts.get(&link(from, to)).is_some_and(|count| *count > 0)
    }

    fn is_held(&self, a: &str, b: &str) -> bool {
        self.holds.get(&unordered_link(a, b)).is_some_and(|count| *count > 0)
    }
}

fn link(from: &str, to: &str) -> Link {
    (from.to_owned(), to.to_owned())
}

fn unordered_link(a: &str, b: &str) -> Link {
    if a < b { link(a, b) } else { link(b, a) }
}
