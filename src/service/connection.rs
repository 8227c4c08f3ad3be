//! The connections of clients, and the limit on the memory that they take.
//!
//! Each connection is charged for its calls in progress, and for the responses that its client hasn't read yet. If the
//! total stays too high, the clients with the most lose connections. Rejecting new calls instead would let one client
//! deny them to all others.

use std::{
    collections::{BTreeMap, VecDeque},
    fmt,
    hash::BuildHasher as _,
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc, LazyLock, OnceLock, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use bytes::Bytes;
use foldhash::fast::FixedState;
use http::{HeaderMap, Request, Response};
use http_body::{Body as _, Frame};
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
    time_slice::TimeSlice,
    unread_input::{TrackedBody, UnreadInput},
    unsent_headers::UnsentHeaders,
};
use crate::model::Token;

pub const STREAMS_PER_CONNECTION_MAX: u32 = 1_024;
/// The limit on the charges of all connections. Bursts may reach twice as much.
pub(super) const UNREAD_MAX_BYTES: usize = 256 << 20;
/// The estimated memory of a call's task and stream.
const CALL_OVERHEAD_BYTES: usize = 4 << 10;
const HEADER_OVERHEAD_BYTES: usize = 128;
/// The estimated memory that HTTP/2 needs to queue a frame.
const FRAME_OVERHEAD_BYTES: usize = 384;

/// A stream whose messages are no larger than this isn't charged between them.
const UNCHARGED_BUFFER_MAX_BYTES: usize = 16 << 10;
/// The time that a new connection has for its first call. Otherwise, new connections could keep evicting each other.
const EVICTION_MIN_AGE: Duration = Duration::from_secs(1);
/// The number of polls for which a connection uses the time slice of new connections, and so doesn't wait behind floods
/// without a token. It covers a handshake and a first call.
const FIRST_CALL_POLLS_MAX: usize = 64;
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
    unauthenticated_polls: AtomicUsize,
    unread_bytes: AtomicUsize,
    pub(super) unsent_headers: Mutex<UnsentHeaders>,
    pub(super) unread_input: Mutex<UnreadInput>,
    eviction: CancellationToken,
}

#[derive(Debug)]
struct FirstCaller {
    /// Stands for the token, if there is one.
    token_key: Option<u64>,
    holder: Option<Holder>,
    time_slice: Option<Arc<TimeSlice>>,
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
            unauthenticated_polls: AtomicUsize::new(0),
            unread_bytes: AtomicUsize::new(0),
            unread_input: Mutex::default(),
            unsent_headers: Mutex::default(),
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
            self.first_caller.get_or_init(|| FirstCaller {
                token_key,
                holder,
                time_slice: holder.map(TimeSlice::of),
            });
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

    /// Returns the time slice for the next poll of one of this connection's tasks.
    pub(super) fn time_slice(&self) -> Option<&Arc<TimeSlice>> {
        static NEW: LazyLock<Arc<TimeSlice>> = LazyLock::new(TimeSlice::new);
        static UNAUTHENTICATED: LazyLock<Arc<TimeSlice>> = LazyLock::new(TimeSlice::new);
        match self.first_caller.get() {
            Some(caller) => caller.time_slice.as_ref(),
            None if self.is_authenticated() => None,
            None if self.unauthenticated_polls.fetch_add(1, Relaxed) < FIRST_CALL_POLLS_MAX => Some(&NEW),
            None => Some(&UNAUTHENTICATED),
        }
    }

    pub(super) fn is_evicted(&self) -> bool {
        self.eviction.is_cancelled()
    }

    pub(super) fn evict(&self) {
        if !self.is_evicted() {
            self.eviction.cancel();
            EVICTIONS.fetch_add(1, Relaxed);
        }
    }

    /// Charges the connection for memory, until the result is dropped.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let charge = Charge {
            connection: Arc::clone(self),
            bytes: AtomicUsize::new(0),
        };
        charge.resize(bytes);
        charge
    }

    pub(super) fn replace_charge(&self, old_bytes: usize, new_bytes: usize) {
        // Atomic additions wrap around, so this also subtracts.
        let difference = new_bytes.wrapping_sub(old_bytes);
        if difference != 0 {
            self.unread_bytes.fetch_add(difference, Relaxed);
            UNREAD_BYTES.fetch_add(difference, Relaxed);
        }
    }

    /// Charges the connection for `data`, until the result and all its clones are dropped.
    pub(crate) fn charge_bytes(self: &Arc<Self>, data: Bytes) -> Bytes {
        self.charge(data.len()).attach_to(data)
    }

    /// Charges the connection for a request as it arrives. Keep the second result until the response is ready, because
    /// the handler holds the decoded request for that long.
    pub fn charge_request<B>(
        self: Arc<Self>,
        request: Request<B>,
    ) -> (
        Request<impl http_body::Body<Data = Bytes, Error = B::Error> + Send + Unpin + 'static>,
        PendingCall,
    )
    where
        B: http_body::Body<Data = Bytes> + Send + Unpin + 'static,
    {
        let mut messages = has_request_stream(request.uri().path()).then(MessageBuffer::default);
        let (mut bytes, charge) = (0, Arc::new(self.charge(0)));
        let path_bytes = request.uri().path_and_query().map_or(0, |path| path.as_str().len());
        let call = PendingCall {
            head: self.charge(CALL_OVERHEAD_BYTES + path_bytes + header_bytes(request.headers())),
            _body: Arc::clone(&charge),
        };
        let request = request.map(|body| {
            TrackedBody::new(body, &self, messages.is_some()).map_frame(move |frame| {
                let data = frame.data_ref().map_or(&[][..], |data| data);
                bytes = messages
                    .as_mut()
                    .map_or(bytes + data.len(), |messages| messages.receive(data));
                charge.resize(bytes);
                frame
            })
        });
        (request, call)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Only the charges for unsent headers can be left.
        UNREAD_BYTES.fetch_sub(*self.unread_bytes.get_mut(), Relaxed);
    }
}

fn header_bytes(headers: &HeaderMap) -> usize {
    let headers = headers.iter();
    headers
        .map(|(name, value)| HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len())
        .sum()
}

/// The charges for a call that has no response yet.
pub struct PendingCall {
    head: Charge,
    _body: Arc<Charge>,
}

impl PendingCall {
    /// Replaces the charges with one for each frame of the response, which lasts until that frame has been sent.
    pub fn charge_response(self, response: Response<Body>) -> Response<Body> {
        let connection = Arc::clone(&self.head.connection);
        if response.body().is_end_stream() {
            connection.charge_headers(CALL_OVERHEAD_BYTES + header_bytes(response.headers()));
            return response;
        }
        // Even the smallest unread response keeps its call in memory.
        let mut next_overhead = CALL_OVERHEAD_BYTES;
        let charge = move |frame: Frame<Bytes>| {
            let overhead = std::mem::replace(&mut next_overhead, FRAME_OVERHEAD_BYTES);
            if let Some(trailers) = frame.trailers_ref() {
                connection.charge_headers(overhead + header_bytes(trailers));
            }
            frame.map_data(|data| connection.charge(overhead + data.len()).attach_to(data))
        };
        response.map(|body| Body::new(body.map_frame(charge)))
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
        connection.evict();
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
        let retained = Some(self.largest).filter(|bytes| *bytes > UNCHARGED_BUFFER_MAX_BYTES);
        self.received.max(retained.unwrap_or(0))
    }
}

pub(crate) struct Charge {
    connection: Arc<Connection>,
    bytes: AtomicUsize,
}

impl Charge {
    fn resize(&self, bytes: usize) {
        self.connection.replace_charge(self.bytes.swap(bytes, Relaxed), bytes);
    }

    fn attach_to(self, data: Bytes) -> Bytes {
        Bytes::from_owner(ChargedBytes { data, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.resize(0);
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

/// Closes connections until the others have three quarters of the limit.
pub(super) fn evict_largest() {
    let connections: Vec<_> = CONNECTIONS.lock().iter().filter_map(Weak::upgrade).collect();
    let victims = choose_victims(&connections, UNREAD_MAX_BYTES / 4 * 3);
    if let Some(first) = victims.first() {
        let (from, count, total) = (first.origin, victims.len(), unread_bytes());
        tracing::warn!(%from, count, total, "closing connections with unread responses or incomplete requests");
    }
    victims.into_iter().for_each(Connection::evict);
}

/// Keeps choosing the largest connection of the client that has the most, until the rest fits into `target_bytes`.
/// A client therefore gains nothing by using many connections. All unauthenticated ones count as one client.
fn choose_victims(connections: &[Arc<Connection>], target_bytes: usize) -> Vec<&Connection> {
    let mut clients: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for connection in connections.iter().filter(|it| !it.eviction.is_cancelled()) {
        let client = connection.is_authenticated().then(|| connection.client_key());
        clients
            .entry(client)
            .or_default()
            .push((connection.unread_bytes.load(Relaxed), &**connection));
    }
    // Rank each connection by what its client still has once its larger connections are closed.
    let (mut ranked, mut total) = (Vec::new(), 0);
    for mut connections in clients.into_values() {
        connections.sort_unstable_by_key(|(bytes, _)| *bytes);
        let mut client_bytes = 0;
        for (bytes, connection) in connections {
            client_bytes += bytes;
            ranked.push((client_bytes, bytes, connection));
        }
        total += client_bytes;
    }
    ranked.sort_unstable_by_key(|(client_bytes, ..)| *client_bytes);
    let mut victims = Vec::new();
    while total > target_bytes
        && let Some((_, bytes, connection)) = ranked.pop()
    {
        victims.push(connection);
        total -= bytes;
    }
    victims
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

    #[test]
    fn many_small_connections_are_closed_before_a_large_one() {
        for is_authenticated in [false, true] {
            let connect = |host| Connection::new(Origin::Client([10, 0, 0, host].into()));
            let hosts = (1..=100).map(|host| if is_authenticated { 1 } else { host });
            let mut connections = Vec::from_iter(hosts.map(connect));
            for connection in connections.iter().filter(|_| is_authenticated) {
                connection.set_authenticated(None, || None);
            }
            let _small = Vec::from_iter(connections.iter().map(|it| it.charge(10)));
            let reader = connect(200);
            reader.set_authenticated(None, || None);
            let _large = reader.charge(200);
            connections.push(Arc::clone(&reader));
            let victims = choose_victims(&connections, 600);
            assert_eq!(victims.len(), 60);
            assert!(victims.iter().all(|it| it.origin != reader.origin));
        }
    }

    #[tokio::test]
    async fn call_is_charged_until_its_response_is_sent() {
        let connection = Connection::new(Origin::UNKNOWN_CLIENT);
        let charged = || connection.unread_bytes.load(Relaxed);
        let (request, call) = Arc::clone(&connection).charge_request(Request::new("x".repeat(9_000)));
        request.collect().await.unwrap();
        assert!(charged() > CALL_OVERHEAD_BYTES + 9_000);
        let frame = call
            .charge_response(Response::new(Body::new("ok".to_owned())))
            .frame()
            .await;
        assert_eq!(charged(), CALL_OVERHEAD_BYTES + 2);
        drop(frame);
        assert_eq!(charged(), 0);
    }

    #[test]
    fn error_is_charged_while_the_socket_is_full() {
        let connection = Connection::new(Origin::UNKNOWN_CLIENT);
        let (_, call) = Arc::clone(&connection).charge_request(Request::new(Body::empty()));
        call.charge_response(tonic::Status::aborted("x".repeat(9_000)).into_http());
        for (is_full, expected) in [(true, 9_000..20_000), (false, 0..1)] {
            connection.set_socket_full(is_full);
            connection.release_sent_headers();
            assert!(expected.contains(&connection.unread_bytes.load(Relaxed)));
        }
    }
}
