//! Tracks client connections and limits their memory usage.
//!
//! Each connection is charged for its calls in progress, and for the responses that its client hasn't read yet. If the
//! total stays too high, the node closes connections belonging to the clients that use the most memory. Rejecting new
//! calls instead would let one client deny service to all others.

mod eviction;
mod message_buffer;
mod pending_call;
mod renewal_credit;
mod sliced;
mod unread_input;
mod unsent_headers;

use std::{
    collections::VecDeque,
    fmt,
    hash::BuildHasher as _,
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc, OnceLock, Weak,
        atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use foldhash::fast::FixedState;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

pub(super) use self::eviction::evict_largest;
use self::renewal_credit::RenewalCredit;
pub use self::{
    eviction::EvictionQueue,
    pending_call::PendingCall,
    sliced::{Sliced, SlicedExecutor},
};
use super::{
    Limits,
    admission::WaitingCalls,
    shares::{Holder, Share},
    time_slice::TimeSlice,
};
use crate::{
    budget::{Budget, Rule},
    model::Token,
};

/// The maximum number of health check and reflection streams per connection. These streams require no token.
pub(super) const PUBLIC_STREAMS_PER_CONNECTION_MAX: usize = 8;

pub const STREAMS_PER_CONNECTION_MAX: u32 = 1_024;
/// The limit on the total memory charged to all connections. During a burst, the total may reach twice this limit.
pub(super) const CHARGED_MAX_BYTES: usize = 256 << 20;

/// The maximum number of times that an unauthenticated connection is polled in the time slice reserved for new
/// connections. That time slice keeps new connections from waiting behind a flood of unauthenticated calls. The limit
/// is high enough for a handshake and a first call.
const FIRST_CALL_POLLS_MAX: usize = 64;

/// The totals of all connections.
pub(super) struct Connections {
    open: Mutex<Vec<Weak<Connection>>>,
    /// Counts the connections that are protected from eviction. Each port sets its own limit.
    protected: Budget<Holder>,
    charged_bytes: AtomicUsize,
    evictions: AtomicU64,
}

impl Default for Connections {
    fn default() -> Self {
        Self {
            open: Mutex::default(),
            protected: Budget::per_holder(Rule::None),
            charged_bytes: AtomicUsize::new(0),
            evictions: AtomicU64::new(0),
        }
    }
}

impl Connections {
    pub(super) fn charged_bytes(&self) -> usize {
        self.charged_bytes.load(Relaxed)
    }
}

/// The source of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    Client(IpAddr),
    AdminSocket,
    /// This node itself, or a peer that has already authorized the call.
    Node,
}

impl Origin {
    pub(in crate::service) const UNKNOWN_CLIENT: Self = Self::Client(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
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
    pub(in crate::service) limits: &'static Limits,
    pub(in crate::service) origin: Origin,
    pub(super) waiting_calls: WaitingCalls,
    pub(in crate::service) public_streams: Budget<Holder>,
    pub(in crate::service) renewal_credit: RenewalCredit,
    /// The common name in the client's verified certificate.
    certificate_name: OnceLock<String>,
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
    /// The key of the caller's token, or `None` if the caller has no token.
    token_key: Option<Holder>,
    holder: Option<Holder>,
    time_slice: Option<Arc<TimeSlice>>,
}

impl Connection {
    pub fn new(origin: Origin) -> Arc<Self> {
        Self::with_limit(origin, usize::MAX)
    }

    /// Creates a connection on a port that allows at most `limit` connections.
    pub fn with_limit(origin: Origin, limit: usize) -> Arc<Self> {
        Self::under(Limits::of_process(), origin, limit)
    }

    pub(super) fn under(limits: &'static Limits, origin: Origin, limit: usize) -> Arc<Self> {
        let connection = Arc::new(Self {
            limits,
            origin,
            waiting_calls: WaitingCalls::default(),
            public_streams: Budget::new(PUBLIC_STREAMS_PER_CONNECTION_MAX),
            renewal_credit: RenewalCredit::default(),
            certificate_name: OnceLock::new(),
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
            let mut connections = limits.connections.open.lock();
            if connections.len() == connections.capacity() {
                connections.retain(|connection| connection.strong_count() > 0);
                let live = connections.len();
                connections.reserve(live);
            }
            connections.push(Arc::downgrade(&connection));
        }
        connection
    }

    pub(crate) fn set_certificate_name(&self, name: &str) {
        self.certificate_name.get_or_init(|| name.to_owned());
    }

    /// Returns the name of the token that the client's certificate stands for.
    pub(crate) fn certificate_name(&self) -> Option<&str> {
        self.certificate_name.get().map(String::as_str)
    }

    /// Returns true once a call on this connection has presented a valid token, or has been allowed to use the registry
    /// anonymously. Always true for the admin socket and for calls from nodes.
    pub fn is_authenticated(&self) -> bool {
        self.first_caller.get().is_some() || !matches!(self.origin, Origin::Client(_))
    }

    pub(in crate::service) fn set_authenticated(&self, token: Option<&Token>, holder: impl FnOnce() -> Option<Holder>) {
        if self.first_caller.get().is_none() {
            let (token_key, holder) = (token.map(Holder::of), holder());
            self.first_caller.get_or_init(|| FirstCaller {
                token_key,
                holder,
                time_slice: holder.map(|holder| self.limits.time_slices.of(holder)),
            });
            self.try_reserve_slot();
        }
    }

    /// Tries to reserve a slot for this connection in its token's share of the connection limit. Returns true on
    /// success, in which case the connection can't be evicted in favor of a new connection.
    fn try_reserve_slot(&self) -> bool {
        if let (None, Some(caller)) = (self.share.get(), self.first_caller.get()) {
            let budget = &self.limits.connections.protected;
            if let Ok(share) = budget.try_acquire_under(Rule::Remainder(self.limit), caller.holder, 1) {
                self.share.get_or_init(|| share);
            }
        }
        self.share.get().is_some()
    }

    /// Returns a key that identifies the client. The key is derived from the client's token, or from its IP address if
    /// there is no token.
    pub fn client_key(&self) -> u64 {
        match (self.first_caller.get().and_then(|it| it.token_key), self.origin) {
            (None, Origin::Client(address)) => FixedState::default().hash_one(address),
            (key, _) => key.unwrap_or(Holder::ANONYMOUS).0,
        }
    }

    /// Waits until the connection is evicted. See [`evicted_connections`] for the possible reasons.
    pub async fn evicted(&self) {
        self.eviction.cancelled().await;
    }

    /// Asks the listener to close the connection gracefully.
    pub(in crate::service) fn request_close(&self) {
        self.close_request.cancel();
    }

    pub(crate) async fn close_requested(&self) {
        self.close_request.cancelled().await;
    }

    /// Returns the time slice for the next poll of one of this connection's tasks.
    pub(super) fn time_slice(&self) -> Option<&Arc<TimeSlice>> {
        let slices = &self.limits.time_slices;
        match self.first_caller.get() {
            Some(caller) => caller.time_slice.as_ref(),
            None if self.is_authenticated() => None,
            None if self.unauthenticated_polls.fetch_add(1, Relaxed) < FIRST_CALL_POLLS_MAX => Some(&slices.new),
            None => Some(&slices.unauthenticated),
        }
    }

    pub(super) fn is_evicted(&self) -> bool {
        self.eviction.is_cancelled()
    }

    pub(in crate::service) fn evict(&self) {
        if !self.is_evicted() {
            self.eviction.cancel();
            self.limits.connections.evictions.fetch_add(1, Relaxed);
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
            self.limits.connections.charged_bytes.fetch_add(difference, Relaxed);
        }
    }

    /// Charges the connection for `data` until the returned `Bytes` and all its clones are dropped.
    pub(crate) fn charge_bytes(self: &Arc<Self>, data: Bytes) -> Bytes {
        self.charge(data.len()).attach_to(data)
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        // Release the remaining charges, which can only be for unsent headers.
        self.limits
            .connections
            .charged_bytes
            .fetch_sub(*self.charged_bytes.get_mut(), Relaxed);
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
    Limits::of_process().connections.charged_bytes()
}

/// Returns the number of connections that this process has evicted: to free memory held by unread responses or
/// incomplete requests, to admit a new connection, or because a stream stayed open after its token was revoked.
pub fn evicted_connections() -> u64 {
    Limits::of_process().connections.evictions.load(Relaxed)
}

/// An estimate of how much of a connection's input is still buffered by HTTP/2.
#[derive(Debug, Default)]
pub(super) struct UnreadInput {
    /// The number of streams that may have unread input.
    streams: usize,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct UnsentHeaders {
    sizes: VecDeque<usize>,
    is_socket_full: bool,
}
