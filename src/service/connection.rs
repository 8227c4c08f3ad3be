//! The connections of clients, and the limit on the memory that their unread responses take.
//!
//! Each connection is charged for the responses that its client hasn't read yet, and for the requests that it hasn't
//! finished sending. If the total stays too high, the connections with the most are closed. Rejecting new calls instead
//! would let one client deny them to all others.

use std::{
    cmp::Reverse,
    collections::VecDeque,
    fmt,
    hash::BuildHasher as _,
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use foldhash::fast::FixedState;
use http::Request;
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

use super::{
    admission::Lane,
    request_body::has_request_stream,
    shares::{Holder, Share, Shares},
    stream_limits::PUBLIC_STREAMS_MAX,
};
use crate::model::Token;

/// The limit on the unread responses and incomplete requests of all connections. Bursts may reach twice as much.
pub(super) const UNREAD_MAX_BYTES: usize = 256 << 20;
/// Smaller frames aren't charged. Flow control and the limit on streams bound them.
const CHARGED_FRAME_MIN_BYTES: usize = 4 << 10;

/// A stream whose messages are no larger than this isn't charged between them.
const USUAL_MESSAGE_MAX_BYTES: usize = 16 << 10;
/// The time that a new connection has for its first call. Otherwise, new connections could keep evicting each other.
const EVICTION_MIN_AGE: Duration = Duration::from_secs(1);
/// Authenticated connections only make room while less than this fraction of the limit is new and unauthenticated.
const NEW_CONNECTIONS_DIVISOR: usize = 8;

static UNREAD_BYTES: AtomicUsize = AtomicUsize::new(0);
static EVICTIONS: AtomicU64 = AtomicU64::new(0);
static CONNECTIONS: Mutex<Vec<Weak<Connection>>> = Mutex::new(Vec::new());

/// The source of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Client(IpAddr),
    AdminSocket,
    /// This node itself, or another one that has already authorized the call.
    Node,
}

impl Origin {
    pub(super) const UNKNOWN_CLIENT: Self = Self::Client(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(address) => address.fmt(f),
            Self::AdminSocket => f.write_str("admin.sock"),
            Self::Node => f.write_str("node"),
        }
    }
}

#[derive(Debug)]
pub struct Connection {
    pub(super) origin: Origin,
    /// Held by the one call of this connection that may wait in each lane.
    pub(super) turns: [tokio::sync::Mutex<()>; Lane::COUNT],
    /// Held by the one call of this connection that may wait to start in spite of the rate limit.
    pub(super) overdue_turn: tokio::sync::Mutex<()>,
    pub(super) public_streams: Arc<Semaphore>,
    /// The caller of the first authenticated call.
    first_caller: OnceLock<FirstCaller>,
    /// The maximum number of connections on this one's port.
    limit: usize,
    /// Protects this connection from making room for others. It is set once it has been authenticated, unless its token
    /// holds its share of the connections.
    share: OnceLock<Share>,
    unread_bytes: AtomicUsize,
    eviction: CancellationToken,
}

#[derive(Debug)]
struct FirstCaller {
    /// Stands for the token, if there is one.
    token_key: Option<u64>,
    holder: Option<Holder>,
}

impl Connection {
    pub fn new(origin: Origin) -> Arc<Self> {
        Self::with_limit(origin, usize::MAX)
    }

    /// Creates one of at most `limit` connections.
    pub fn with_limit(origin: Origin, limit: usize) -> Arc<Self> {
        let connection = Arc::new(Self {
            origin,
            turns: Default::default(),
            overdue_turn: tokio::sync::Mutex::default(),
            public_streams: Arc::new(Semaphore::new(PUBLIC_STREAMS_MAX)),
            first_caller: OnceLock::new(),
            limit,
            share: OnceLock::new(),
            unread_bytes: AtomicUsize::new(0),
            eviction: CancellationToken::new(),
        });
        if let Origin::Client(_) = origin {
            let mut connections = CONNECTIONS.lock();
            if connections.len() == connections.capacity() {
                connections.retain(|connection| connection.strong_count() > 0);
                let live = connections.len();
                connections.reserve(live);
            }
            connections.push(Arc::downgrade(&connection));
        }
        connection
    }

    /// Returns true once a call on this connection has had a valid token, or has needed none to use the registry.
    pub fn is_authenticated(&self) -> bool {
        self.first_caller.get().is_some() || !matches!(self.origin, Origin::Client(_))
    }

    pub(super) fn set_authenticated(&self, token: Option<&Token>, holder: impl FnOnce() -> Option<Holder>) {
        if self.first_caller.get().is_none() {
            let (token_key, holder) = (token.map(|token| token.as_lease_owner().0), holder());
            self.first_caller.get_or_init(|| FirstCaller { token_key, holder });
            self.try_protect();
        }
    }

    /// Returns true if the connection is part of its token's share, or can become so now.
    fn try_protect(&self) -> bool {
        static SHARES: Shares = Shares::new();
        if let (None, Some(caller)) = (self.share.get(), self.first_caller.get())
            && let Some(share) = SHARES.try_acquire(caller.holder, 1, self.limit)
        {
            self.share.get_or_init(|| share);
        }
        self.share.get().is_some()
    }

    /// Returns a number that all connections with the same token share or, without one, those from the same address.
    pub fn client_key(&self) -> u64 {
        match (self.first_caller.get().and_then(|it| it.token_key), self.origin) {
            (None, Origin::Client(address)) => FixedState::default().hash_one(address),
            (key, _) => key.unwrap_or(0),
        }
    }

    /// Waits until the connection must be closed, because its client has left too much unread, or to make room.
    pub async fn evicted(&self) {
        self.eviction.cancelled().await;
    }

    /// Charges the connection for memory, until the result is dropped.
    pub(super) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        self.unread_bytes.fetch_add(bytes, Relaxed);
        UNREAD_BYTES.fetch_add(bytes, Relaxed);
        let connection = Arc::clone(self);
        Charge { connection, bytes }
    }

    /// Charges the connection for a request until its handler has received all of it.
    pub fn charge_request<B>(
        self: Arc<Self>,
        request: Request<B>,
    ) -> Request<impl http_body::Body<Data = Bytes, Error = B::Error> + Send + Unpin + 'static>
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
    {
        let mut messages = has_request_stream(request.uri().path()).then(MessageBuffer::default);
        let (mut bytes, mut charge) = (0, None);
        request.map(|body| {
            body.map_frame(move |frame| {
                let data = frame.data_ref().map_or(&[][..], |data| data);
                bytes = messages
                    .as_mut()
                    .map_or(bytes + data.len(), |messages| messages.receive(data));
                drop(charge.take());
                if bytes >= CHARGED_FRAME_MIN_BYTES {
                    charge = Some(self.charge(bytes));
                }
                frame
            })
        })
    }

    /// Charges the connection for each frame of a response until that frame has been sent.
    pub fn charge_frames(self: Arc<Self>, body: Body) -> Body {
        let charge = move |data: Bytes| {
            if data.len() < CHARGED_FRAME_MIN_BYTES {
                return data;
            }
            let _charge = self.charge(data.len());
            Bytes::from_owner(ChargedBytes { data, _charge })
        };
        Body::new(body.map_frame(move |frame| frame.map_data(&charge)))
    }
}

/// The connections that may have to make room for new ones, so that neither one token nor the callers without one can
/// lock others out.
#[derive(Default)]
pub struct EvictionQueue {
    /// The connections that may not have been authenticated, oldest first.
    unchecked: VecDeque<(Instant, Weak<Connection>)>,
    /// The authenticated connections that have exceeded the share of their token, oldest first.
    surplus: Vec<Weak<Connection>>,
}

impl EvictionQueue {
    pub fn push(&mut self, connection: &Arc<Connection>) {
        if self.unchecked.len() == self.unchecked.capacity() {
            self.unchecked.retain(|(_, it)| Self::if_unprotected(it).is_some());
            self.unchecked.reserve(self.unchecked.len());
            self.surplus.retain(|it| Self::if_unprotected(it).is_some());
        }
        self.unchecked.push_back((Instant::now(), Arc::downgrade(connection)));
    }

    /// Closes the oldest connection without an authenticated call, or else the newest one beyond its token's share.
    /// Returns its origin.
    pub fn evict(&mut self, limit: usize) -> Option<Origin> {
        let connection = self.pop_unauthenticated().or_else(|| self.pop_surplus(limit))?;
        connection.eviction.cancel();
        EVICTIONS.fetch_add(1, Relaxed);
        Some(connection.origin)
    }

    fn pop_unauthenticated(&mut self) -> Option<Arc<Connection>> {
        while let Some((_, oldest)) = (self.unchecked).pop_front_if(|(since, _)| since.elapsed() >= EVICTION_MIN_AGE) {
            match Self::if_unprotected(&oldest) {
                Some(connection) if !connection.is_authenticated() => return Some(connection),
                Some(_) => self.surplus.push(oldest),
                None => {}
            }
        }
        None
    }

    fn pop_surplus(&mut self, limit: usize) -> Option<Arc<Connection>> {
        let mut strangers = 0;
        while let Some((_, new)) = self.unchecked.get(strangers) {
            if Self::if_unprotected(new).is_some_and(|it| !it.is_authenticated()) {
                strangers += 1;
            } else {
                self.surplus.extend(self.unchecked.remove(strangers).map(|(_, it)| it));
            }
            // Callers without a token must not displace more than a few connections.
            if strangers >= limit.div_ceil(NEW_CONNECTIONS_DIVISOR) {
                return None;
            }
        }
        std::iter::from_fn(|| self.surplus.pop()).find_map(|it| Self::if_unprotected(&it))
    }

    fn if_unprotected(connection: &Weak<Connection>) -> Option<Arc<Connection>> {
        connection.upgrade().filter(|connection| !connection.try_protect())
    }
}

/// Follows the framing of a gRPC stream, to tell how much its decoder holds.
#[derive(Default)]
struct MessageBuffer {
    /// A flag, and the length of the message.
    header: [u8; 5],
    /// The bytes of the current message so far, including its header.
    received: usize,
    largest: usize,
}

impl MessageBuffer {
    /// Returns the bytes to charge for, after `data` has arrived.
    fn receive(&mut self, mut data: &[u8]) -> usize {
        while let Some(byte) = data.first() {
            if let Some(slot) = self.header.get_mut(self.received) {
                *slot = *byte;
            }
            let [_, length @ ..] = self.header;
            let total = self.header.len() + u32::from_be_bytes(length) as usize;
            let count = if self.received < self.header.len() {
                1
            } else {
                data.len().min(total - self.received)
            };
            (self.received, data) = (self.received + count, &data[count..]);
            if self.received == total {
                *self = Self {
                    largest: self.largest.max(total),
                    ..Self::default()
                };
            }
        }
        // The decoder keeps its buffer for as long as the stream is open.
        let retained = Some(self.largest).filter(|bytes| *bytes > USUAL_MESSAGE_MAX_BYTES);
        self.received.max(retained.unwrap_or(0))
    }
}

pub(super) struct Charge {
    connection: Arc<Connection>,
    bytes: usize,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.connection.unread_bytes.fetch_sub(self.bytes, Relaxed);
        UNREAD_BYTES.fetch_sub(self.bytes, Relaxed);
    }
}

struct ChargedBytes {
    data: Bytes,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Returns the size of the unread responses and incomplete requests of this process.
pub fn unread_bytes() -> usize {
    UNREAD_BYTES.load(Relaxed)
}

/// Returns the number of connections that this process has closed because of unread responses, or to make room.
pub fn evicted_connections() -> u64 {
    EVICTIONS.load(Relaxed)
}

/// Closes the connections with the most unread bytes, until the others have three quarters of the limit.
pub(super) fn evict_largest() {
    let connections: Vec<_> = CONNECTIONS.lock().iter().filter_map(Weak::upgrade).collect();
    let open = connections.iter().filter(|it| !it.eviction.is_cancelled());
    let mut sizes: Vec<_> = open.map(|it| (it.unread_bytes.load(Relaxed), it)).collect();
    sizes.sort_by_key(|(bytes, _)| Reverse(*bytes));
    let mut total: usize = sizes.iter().map(|(bytes, _)| bytes).sum();
    for (rank, (bytes, connection)) in sizes.into_iter().enumerate() {
        if total <= UNREAD_MAX_BYTES / 4 * 3 {
            break;
        }
        if rank == 0 {
            tracing::warn!(from = %connection.origin, bytes, total, "closing connections with unread responses or incomplete requests");
        }
        connection.eviction.cancel();
        EVICTIONS.fetch_add(1, Relaxed);
        total -= bytes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(length: u32) -> Vec<u8> {
        [&[0], &length.to_be_bytes()[..], &vec![7; length as usize]].concat()
    }

    #[tokio::test(start_paused = true)]
    async fn stranger_displaces_few_authenticated_connections() {
        const LIMIT: usize = 800;
        let mut queue = EvictionQueue::default();
        let connect = |queue: &mut EvictionQueue| {
            let connection = Connection::with_limit(Origin::UNKNOWN_CLIENT, LIMIT);
            queue.push(&connection);
            connection
        };
        let fleet = Vec::from_iter((0..LIMIT).map(|_| connect(&mut queue)));
        fleet
            .iter()
            .for_each(|it| it.set_authenticated(None, || Some(Holder(1))));
        let mut strangers = Vec::new();
        for _ in 0..10 {
            tokio::time::advance(EVICTION_MIN_AGE).await;
            while queue.evict(LIMIT).is_some() {
                strangers.push(connect(&mut queue));
            }
        }
        let first_evicted = fleet.iter().position(|it| it.eviction.is_cancelled());
        assert_eq!(first_evicted, Some(LIMIT - LIMIT / NEW_CONNECTIONS_DIVISOR));

        // A token that keeps connecting only displaces its own newest connection.
        drop(strangers);
        for _ in 0..LIMIT {
            let newest = connect(&mut queue);
            newest.set_authenticated(None, || Some(Holder(1)));
            assert!(queue.evict(LIMIT).is_some() && newest.eviction.is_cancelled());
        }
    }

    #[test]
    fn stream_is_charged_for_unfinished_and_large_messages() {
        let stream = [message(0), message(300), message(9_000)].concat();
        for chunk_bytes in [1, 4, 7, stream.len()] {
            let (mut buffer, (last, start)) = (MessageBuffer::default(), stream.split_last().unwrap());
            let charges = Vec::from_iter(start.chunks(chunk_bytes).map(|chunk| buffer.receive(chunk)));
            assert_eq!(charges.last(), Some(&9_004));
            assert_eq!(buffer.receive(&[*last]), 0);
            assert_eq!(buffer.receive(&message(1 << 20)), (1 << 20) + 5);
            assert_eq!(buffer.receive(&message(1)), (1 << 20) + 5);
        }
    }
}
