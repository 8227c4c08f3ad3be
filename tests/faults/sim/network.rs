//! The simulated network: streams that can be broken or delayed one by one, and links that can be cut, held or slow.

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

use super::world::LATENCY_MAX;
use crate::{flow::copy_bidirectional, links, overlapping::Overlapping};

/// A directed link between two hosts: for streams, from the host that opened them; for faults, from the sender.
type Link = (String, String);

/// The number of bytes that a delayable stream buffers before its writer must wait.
const CARRIED_BYTES: usize = 1 << 20;
/// The time that a machine takes to refuse a connection to a port on which nothing listens.
const REFUSED_AFTER: Duration = Duration::from_millis(2);

/// The open streams of each link, and the hosts that refuse new ones.
#[derive(Clone, Debug, Default)]
pub(super) struct Streams(Arc<Mutex<Links>>);

#[derive(Debug, Default)]
struct Links {
    open: BTreeMap<Link, CancellationToken>,
    /// Hosts that refuse connections because no node runs on them.
    refusing: BTreeSet<String>,
    /// Links on which no message arrives.
    cut: BTreeSet<Link>,
    /// The state of streams that can be delayed one by one. `None`: they can't be, which makes the simulation faster.
    delays: Option<Delays>,
}

/// The streams between hosts that can be delayed one by one.
pub(super) type Delays = links::Links<String>;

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
                    tokio::time::sleep(REFUSED_AFTER).await;
                    return Err(io::ErrorKind::ConnectionRefused.into());
                }
                // turmoil's reply to a new stream ignores cuts, so a host that receives nothing could still open
                // streams.
                if streams.lock().cut.contains(&link(&to, &from)) {
                    return std::future::pending().await;
                }
                let broken = streams.token(&from, &to);
                let started_at = turmoil::sim_elapsed();
                match TcpStream::connect((to.as_str(), port)).await {
                    Ok(stream) => Ok(BreakableStream {
                        stream: match streams.delays() {
                            Some(delays) => Box::new(delayable(&delays, &from, &to, stream)),
                            None => Box::new(stream),
                        },
                        broken: Box::pin(broken.cancelled_owned()),
                    }),
                    // turmoil fails immediately when the link is cut. A real network gives no response.
                    Err(_lost) if turmoil::sim_elapsed() == started_at => std::future::pending().await,
                    Err(error) => Err(error),
                }
            }
        })
    }

    /// Makes all streams that are opened from now on delayable.
    pub(super) fn make_delayable(&self) {
        self.lock().delays.get_or_insert_default();
    }

    /// Returns the delayable streams, if streams can be delayed.
    pub(super) fn delays(&self) -> Option<Delays> {
        self.lock().delays.clone()
    }

    /// Breaks every stream that one host opened to another.
    pub(super) fn break_all(&self, from: &str, to: &str) {
        let link = (from.to_owned(), to.to_owned());
        let broken = self.lock().open.remove(&link);
        if let Some(broken) = broken {
            broken.cancel();
        }
    }

    /// Sets whether a host refuses connections, like a machine on which no node runs. Connections to a host that is
    /// down but doesn't refuse them hang.
    pub(super) fn set_refusing(&self, host: &str, refusing: bool) {
        let mut links = self.lock();
        if refusing {
            links.refusing.insert(host.to_owned());
        } else {
            links.refusing.remove(host);
        }
    }

    fn set_cut(&self, from: &str, to: &str, cut: bool) {
        let mut links = self.lock();
        if cut {
            links.cut.insert(link(from, to));
        } else {
            links.cut.remove(&link(from, to));
        }
    }

    fn token(&self, from: &str, to: &str) -> CancellationToken {
        self.lock()
            .open
            .entry((from.to_owned(), to.to_owned()))
            .or_default()
            .clone()
    }

    fn lock(&self) -> MutexGuard<'_, Links> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Copies the bytes of a stream through a [`Flow`](crate::flow::Flow), which may delay them. They arrive even if the
/// caller has given up meanwhile, like bytes that a real network has accepted.
fn delayable(delays: &Delays, from: &String, to: &String, stream: TcpStream) -> DuplexStream {
    let (near, far) = tokio::io::duplex(CARRIED_BYTES);
    let (there, back) = delays.open(from, to);
    tokio::spawn(async move {
        let (mut near_read, mut near_write) = tokio::io::split(far);
        let (mut far_read, mut far_write) = stream.into_split();
        copy_bidirectional(
            (&mut near_read, &mut far_write, there),
            (&mut far_read, &mut near_write, back),
        )
        .await
    });
    near
}

/// A bidirectional stream of bytes.
trait ReadWrite: AsyncRead + AsyncWrite + Send + Unpin {}

impl<S: AsyncRead + AsyncWrite + Send + Unpin> ReadWrite for S {}

/// A stream that fails as soon as it is broken.
struct BreakableStream {
    stream: Box<dyn ReadWrite>,
    broken: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl BreakableStream {
    /// Returns an error if the stream is broken. Otherwise it wakes the task when that happens.
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        match self.broken.as_mut().poll(cx) {
            Poll::Ready(()) => Err(io::ErrorKind::ConnectionReset.into()),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncRead for BreakableStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, into)
    }
}

impl AsyncWrite for BreakableStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?;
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
pub(super) struct Accepted(TcpStream);

impl Connected for Accepted {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Accepted {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, into: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, into)
    }
}

impl AsyncWrite for Accepted {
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
pub(super) async fn listen(port: u16) -> io::Result<impl Stream<Item = io::Result<Accepted>> + Send> {
    let listener = TcpListener::bind(("0.0.0.0", port)).await?;
    Ok(stream::unfold(listener, |listener| async move {
        let accepted = listener.accept().await.map(|(stream, _)| Accepted(stream));
        Some((accepted, listener))
    }))
}

/// The links that are cut, held or slow. Faults may overlap: a link is healthy again when the last one has ended.
#[derive(Debug)]
pub(super) struct LinkFaults {
    streams: Streams,
    cuts: BTreeMap<Link, u32>,
    holds: BTreeMap<Link, u32>,
    delays: BTreeMap<Link, Overlapping<Duration>>,
}

/// Identifies a delay between two hosts.
pub(super) type DelayId = (String, String, u64);

impl LinkFaults {
    /// Creates the state in which all links are healthy.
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
            // turmoil can't hold a link in one direction and cut it in the other, so a cut replaces a hold.
            if self.is_held(from, to) {
                sim.release(from, to);
            }
            sim.partition_oneway(from, to);
            self.streams.set_cut(from, to, true);
        }
    }

    /// Undoes one cut.
    pub(super) fn uncut(&mut self, sim: &turmoil::Sim<'_>, from: &str, to: &str) {
        let count = self.cuts.entry(link(from, to)).or_default();
        *count = count.saturating_sub(1);
        if *count == 0 {
            sim.repair_oneway(from, to);
            self.streams.set_cut(from, to, false);
            if self.is_held(from, to) && !self.is_cut(to, from) {
                sim.hold(from, to);
            }
        }
    }

    /// Holds all messages between two hosts.
    pub(super) fn hold(&mut self, sim: &turmoil::Sim<'_>, a: &str, b: &str) {
        let count = self.holds.entry(pair(a, b)).or_default();
        *count += 1;
        if *count == 1 && !self.is_cut(a, b) && !self.is_cut(b, a) {
            sim.hold(a, b);
        }
    }

    /// Undoes one hold. The held messages arrive.
    pub(super) fn release(&mut self, sim: &turmoil::Sim<'_>, a: &str, b: &str) {
        let count = self.holds.entry(pair(a, b)).or_default();
        *count = count.saturating_sub(1);
        if *count == 0 && !self.is_cut(a, b) && !self.is_cut(b, a) {
            sim.release(a, b);
        }
    }

    /// Sets the maximum latency of messages between two hosts.
    pub(super) fn delay(&mut self, sim: &turmoil::Sim<'_>, a: &str, b: &str, late: Duration) -> DelayId {
        let number = self.delays.entry(pair(a, b)).or_default().begin(late);
        sim.set_link_max_message_latency(a, b, late);
        (a.to_owned(), b.to_owned(), number)
    }

    /// Undoes one delay.
    pub(super) fn end_delay(&mut self, sim: &turmoil::Sim<'_>, (a, b, number): &DelayId) {
        let delays = self.delays.entry(pair(a, b)).or_default();
        delays.end(*number);
        let late = delays.current().copied().unwrap_or(LATENCY_MAX);
        sim.set_link_max_message_latency(a.as_str(), b.as_str(), late);
    }

    /// Returns whether messages arrive in this direction.
    pub(super) fn is_open(&self, from: &str, to: &str) -> bool {
        !self.is_cut(from, to) && !self.is_held(from, to)
    }

    fn is_cut(&self, from: &str, to: &str) -> bool {
        self.cuts.get(&link(from, to)).is_some_and(|count| *count > 0)
    }

    fn is_held(&self, a: &str, b: &str) -> bool {
        self.holds.get(&pair(a, b)).is_some_and(|count| *count > 0)
    }
}

fn link(from: &str, to: &str) -> Link {
    (from.to_owned(), to.to_owned())
}

fn pair(a: &str, b: &str) -> Link {
    if a < b { link(a, b) } else { link(b, a) }
}
