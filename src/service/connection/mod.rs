//! Tracks client connections and limits their memory usage.
//!
//! Each connection is charged for its calls in progress, and for the responses that its client hasn't read yet. If the
//! total stays too high, the node closes connections belonging to the clients that use the most memory. Rejecting new
//! calls instead would let one client deny service to all others.

mod eviction;
mod message_buffer;

use std::{
    fmt,
    hash::BuildHasher as _,
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc, LazyLock, OnceLock, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use foldhash::fast::FixedState;
use http::{HeaderMap, Request, Response};
use http_body::{Body as _, Frame};
use http_body_util::BodyExt as _;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;

pub use self::eviction::EvictionQueue;
pub(super) use self::eviction::evict_largest;
use self::message_buffer::MessageBuffer;
use super::{
    admission::Lane,
    request_body::has_request_stream,
    shares::{Holder, Share, Shares},
    stream_limits::PUBLIC_STREAMS_PER_CONNECTION_MAX,
    time_slice::TimeSlice,
    unread_input::{TrackedBody, UnreadInput},
    unsent_headers::UnsentHeaders,
};
use crate::model::Token;

pub const STREAMS_PER_CONNECTION_MAX: u32 = 1_024;
/// The limit on the total memory charged to all connections. During a burst, the total may reach twice this limit.
pub(super) const CHARGED_MAX_BYTES: usize = 256 << 20;
/// The estimated memory used by a call's task and stream.
const CALL_OVERHEAD_BYTES: usize = 4 << 10;
const HEADER_OVERHEAD_BYTES: usize = 128;
/// The estimated memory that HTTP/2 needs to queue a frame.
const FRAME_OVERHEAD_BYTES: usize = 384;

/// The maximum number of times that an unauthenticated connection is polled in the time slice reserved for new
/// connections. That time slice keeps new connections from waiting behind a flood of unauthenticated calls. The limit
/// is high enough for a handshake and a first call.
const FIRST_CALL_POLLS_MAX: usize = 64;

static CHARGED_BYTES: AtomicUsize = AtomicUsize::new(0);
static EVICTIONS: AtomicU64 = AtomicU64::new(0);
static CONNECTIONS: Mutex<Vec<Weak<Connection>>> = Mutex::new(Vec::new());

/// The source of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Client(IpAddr),
    AdminSocket,
    /// This node itself, or a peer that has already authorized the call.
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
    /// One lock per lane, so that the connection has at most one call in each lane's queue.
    pub(super) turns: [tokio::sync::Mutex<()>; Lane::COUNT],
    /// Ensures that the connection has at most one call in the overdue queue. That queue paces the calls that have
    /// timed out waiting for admission but must not be rejected.
    pub(super) overdue_turn: tokio::sync::Mutex<()>,
    pub(super) public_streams: Arc<Semaphore>,
    /// The identity of the first caller that authenticated on this connection.
    first_caller: OnceLock<FirstCaller>,
    /// The connection limit of the port that accepted this connection.
    limit: usize,
    /// Protects this connection from being evicted in favor of a new connection. Set when the connection is
    /// authenticated, unless its token has already used up its share of the connection limit.
    share: OnceLock<Share>,
    unauthenticated_polls: AtomicUsize,
    charged_bytes: AtomicUsize,
    pub(super) unsent_headers: Mutex<UnsentHeaders>,
    pub(super) unread_input: Mutex<UnreadInput>,
    eviction: CancellationToken,
    close_request: CancellationToken,
}

#[derive(Debug)]
struct FirstCaller {
    /// A hash that identifies the caller's token, or `None` if the caller has no token.
    token_key: Option<u64>,
    holder: Option<Holder>,
    time_slice: Option<Arc<TimeSlice>>,
}

impl Connection {
    pub fn new(origin: Origin) -> Arc<Self> {
        Self::with_limit(origin, usize::MAX)
    }

    /// Creates a connection on a port that allows at most `limit` connections.
    pub fn with_limit(origin: Origin, limit: usize) -> Arc<Self> {
        let connection = Arc::new(Self {
            origin,
            turns: Default::default(),
            overdue_turn: tokio::sync::Mutex::default(),
            public_streams: Arc::new(Semaphore::new(PUBLIC_STREAMS_PER_CONNECTION_MAX)),
            first_caller: OnceLock::new(),
            limit,
            share: OnceLock::new(),
            unauthenticated_polls: AtomicUsize::new(0),
            charged_bytes: AtomicUsize::new(0),
            unread_input: Mutex::default(),
            unsent_headers: Mutex::default(),
            eviction: CancellationToken::new(),
            close_request: CancellationToken::new(),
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

    /// Returns true once a call on this connection has presented a valid token, or has been allowed to use the registry
    /// anonymously. Always true for the admin socket and for calls from nodes.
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
            self.try_reserve_slot();
        }
    }

    /// Tries to reserve a slot for this connection in its token's share of the connection limit. Returns true on
    /// success, in which case the connection can't be evicted in favor of a new connection.
    fn try_reserve_slot(&self) -> bool {
        static SHARES: Shares = Shares::new();
        if let (None, Some(caller)) = (self.share.get(), self.first_caller.get())
            && let Some(share) = SHARES.try_acquire(caller.holder, 1, self.limit)
        {
            self.share.get_or_init(|| share);
        }
        self.share.get().is_some()
    }

    /// Returns a key that identifies the client. The key is derived from the client's token, or from its IP address if
    /// there is no token.
    pub fn client_key(&self) -> u64 {
        match (self.first_caller.get().and_then(|it| it.token_key), self.origin) {
            (None, Origin::Client(address)) => FixedState::default().hash_one(address),
            (key, _) => key.unwrap_or(0),
        }
    }

    /// Waits until the connection is evicted. See [`evicted_connections`] for the possible reasons.
    pub async fn evicted(&self) {
        self.eviction.cancelled().await;
    }

    /// Asks the listener to close the connection gracefully.
    pub(super) fn request_close(&self) {
        self.close_request.cancel();
    }

    pub(crate) async fn close_requested(&self) {
        self.close_request.cancelled().await;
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

    /// Charges the connection for `bytes` of memory until the returned guard is dropped.
    pub(crate) fn charge(self: &Arc<Self>, bytes: usize) -> Charge {
        let charge = Charge {
            connection: Arc::clone(self),
            bytes: AtomicUsize::new(0),
        };
        charge.resize(bytes);
        charge
    }

    pub(super) fn replace_charge(&self, old_bytes: usize, new_bytes: usize) {
        // `fetch_add` wraps on overflow, so adding the wrapped difference also works when the charge shrinks.
        let difference = new_bytes.wrapping_sub(old_bytes);
        if difference != 0 {
            self.charged_bytes.fetch_add(difference, Relaxed);
            CHARGED_BYTES.fetch_add(difference, Relaxed);
        }
    }

    /// Charges the connection for `data` until the returned `Bytes` and all its clones are dropped.
    pub(crate) fn charge_bytes(self: &Arc<Self>, data: Bytes) -> Bytes {
        self.charge(data.len()).attach_to(data)
    }

    /// Charges the connection for a request as it arrives. Hold the returned `PendingCall` until the response is ready,
    /// because the handler keeps the decoded request for that long.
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
        // Release the remaining charges, which can only be for unsent headers.
        CHARGED_BYTES.fetch_sub(*self.charged_bytes.get_mut(), Relaxed);
    }
}

fn header_bytes(headers: &HeaderMap) -> usize {
    let headers = headers.iter();
    headers
        .map(|(name, value)| HEADER_OVERHEAD_BYTES + name.as_str().len() + value.len())
        .sum()
}

/// The memory charged to a connection for a call that hasn't produced a response yet.
pub struct PendingCall {
    head: Charge,
    _body: Arc<Charge>,
}

impl PendingCall {
    /// Releases the request's charges, and charges the connection for each response frame until that frame is sent.
    pub fn charge_response(self, response: Response<Body>) -> Response<Body> {
        let connection = Arc::clone(&self.head.connection);
        if response.body().is_end_stream() {
            connection.charge_headers(CALL_OVERHEAD_BYTES + header_bytes(response.headers()));
            return response;
        }
        // Charge the per-call overhead with the first frame: however small a response is, the call's state stays in
        // memory until the client reads the response.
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

/// Returns the memory charged for unread responses and incomplete requests, across all connections in this process.
pub fn charged_bytes() -> usize {
    CHARGED_BYTES.load(Relaxed)
}

/// Returns the number of connections that this process has evicted: to free memory held by unread responses or
/// incomplete requests, to admit a new connection, or because a stream stayed open after its token was revoked.
pub fn evicted_connections() -> u64 {
    EVICTIONS.load(Relaxed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn call_is_charged_until_its_response_is_sent() {
        let connection = Connection::new(Origin::UNKNOWN_CLIENT);
        let charged = || connection.charged_bytes.load(Relaxed);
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
            assert!(expected.contains(&connection.charged_bytes.load(Relaxed)));
        }
    }
}
