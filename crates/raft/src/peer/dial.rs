//! Connections to other nodes. There is one lazily connected channel per node and [`ConnectionClass`].

use std::{
    collections::{BTreeMap, btree_map::Entry},
    error::Error,
    iter,
    sync::{Arc, OnceLock},
    time::Duration,
};

use parking_lot::Mutex;
use roster_api::{address_check::AddressCheck, resolver, transport::Connector};
use tokio::runtime::Handle;
use tonic::{Code, ConnectError, Request, Response, Status, transport::Endpoint};

use super::{
    ForwardReply, OtherClusters, PeerChannel, Voters,
    forward::ForwardConnection,
    idle_timeout::{IdleTimeout, PING_TIMEOUT},
    metadata,
    names::{host_name, keep_resolved},
};
use crate::{
    model::{ClusterId, Member, MemberRole, NodeId, NodeName, Term},
    transport::{Tls, peer_connector},
    wire::internal::{
        BootstrapRequest, BootstrapResponse, ClusterRequest, ClusterResponse, ForwardPageRequest, ForwardPageResponse,
        HelloRequest, HelloResponse, forward_request, peer_client::PeerClient,
    },
};

/// The maximum size of a message on the peer port, in bytes. An append contains about 2 MiB of log entries, or a single
/// larger entry.
pub const PEER_MESSAGE_MAX_BYTES: usize = 8 << 20;

const CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
/// The time added to [`CONNECT_TIMEOUT`] for the TLS handshake, which takes two round trips.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// The HTTP/2 keepalive interval. Idle connections are pinged too.
const PING_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The timeout for `Hello` and `Bootstrap` calls. With TLS, a call on a new connection takes four round trips.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(3);
/// The HTTP/2 flow-control window of a stream. It is large enough for the largest append.
pub(super) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The purpose of a connection. Each class has its own connection, so that bulk data can't delay urgent messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ConnectionClass {
    /// Votes, heartbeats and leadership transfers. They are small and urgent.
    Control,
    Log,
    Snapshot,
    /// Forwarded writes, read index requests, page requests for paginated lists, calls to the Cluster service, and
    /// `Join`.
    Forward,
    /// Forwarded renewals. They don't share a connection with writes, because even the response to a small write may
    /// contain a large record, which would delay the renewals behind it.
    Renewals,
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum PeerError {
    /// The request was not sent, because the other node is unreachable or rejects calls from this node. The request had
    /// no effect.
    #[error("not sent: {0}")]
    NotSent(String),
    /// The request was not sent, because the queue for the peer is full. It had no effect.
    #[error("not sent: too many pending requests to the peer")]
    QueueFull,
    /// The connection broke after the request was sent, so the request's outcome is unknown.
    #[error("connection lost before the response arrived")]
    Broken,
    /// The request was sent, but the response didn't arrive in time. Its outcome is unknown.
    #[error("timed out waiting for the response")]
    TimedOut,
    #[error("peer returned an error: {0}")]
    Remote(Status),
}

/// The address of another node, and the connections to that address.
#[derive(Debug, Default)]
struct Peer {
    /// The peer's address according to the local node's configuration.
    configured_address: String,
    /// The address in use. It differs from `configured_address` if the node has moved and the configuration hasn't been
    /// updated yet.
    address: String,
    clients: BTreeMap<ConnectionClass, PeerClient<PeerChannel>>,
    forward_connections: BTreeMap<ConnectionClass, ForwardConnection>,
    /// The round trip of the last heartbeat that this node sent to the peer.
    round_trip: Duration,
}

impl Peer {
    /// Forces subsequent calls to use new connections. The old connections close once their in-flight calls have
    /// finished.
    fn reconnect(&mut self) {
        self.clients.clear();
        self.forward_connections.clear();
    }
}

/// The other nodes of the cluster, and this node's connections to them.
#[derive(Debug)]
pub struct Peers {
    /// The name of this node.
    pub(super) name: NodeName,
    nonce: u64,
    /// The runtime that drives the connections.
    runtime: Handle,
    connector: Connector,
    connect_timeout: Duration,
    uses_tls: bool,
    pub(super) identity: OnceLock<(ClusterId, NodeId)>,
    peers: Mutex<BTreeMap<NodeId, Peer>>,
    voters: Mutex<Option<Voters>>,
    other_clusters: OtherClusters,
}

impl Peers {
    pub fn new(name: NodeName, runtime: Handle, connector: Connector) -> Arc<Self> {
        Self::build(name, runtime, connector, false)
    }

    pub fn with_tls(name: NodeName, runtime: Handle, tls: Tls) -> Arc<Self> {
        let connector = peer_connector(tls, CONNECT_TIMEOUT);
        Self::build(name, runtime, connector, true)
    }

    fn build(name: NodeName, runtime: Handle, connector: Connector, uses_tls: bool) -> Arc<Self> {
        let peers = Arc::new(Self {
            name,
            nonce: rand::random(),
            runtime,
            connector,
            connect_timeout: CONNECT_TIMEOUT + if uses_tls { HANDSHAKE_TIMEOUT } else { Duration::ZERO },
            uses_tls,
            identity: OnceLock::new(),
            peers: Mutex::default(),
            voters: Mutex::default(),
            other_clusters: OtherClusters::default(),
        });
        if peers.connector.uses_dns() {
            peers.runtime.spawn(keep_resolved(Arc::downgrade(&peers)));
        }
        peers
    }

    pub fn uses_tls(&self) -> bool {
        self.uses_tls
    }

    /// Returns the random number that identifies this process. The node's Hello responses must contain it.
    pub fn nonce(&self) -> u64 {
        self.nonce
    }

    /// Sets this node's identity, which all RPCs except `Hello`, `Bootstrap` and `Join` require. A node's identity
    /// never changes, so calling this again is a no-op.
    pub fn set_identity(&self, cluster_id: ClusterId, node_id: NodeId) {
        self.identity.get_or_init(|| (cluster_id, node_id));
    }

    /// Sets the current members. Closes the connections to nodes that have left or whose address has changed.
    pub fn set_members(&self, members: &[Member]) {
        let is_member = |node_id| members.iter().any(|member| member.node_id == node_id);
        self.peers.lock().retain(|node_id, _| is_member(*node_id));
        for member in members {
            self.set_address(member.node_id, &member.peer_address);
        }
    }

    /// Sets the voters that this node's Raft calls name.
    pub(crate) fn set_voters(&self, voters: Option<Voters>) {
        *self.voters.lock() = voters;
    }

    /// Sets the address of one node, and closes the connections to its previous address.
    pub(crate) fn set_address(&self, node_id: NodeId, address: &str) {
        let mut peers = self.peers.lock();
        let peer = peers.entry(node_id).or_default();
        if peer.configured_address != address {
            peer.configured_address = address.to_owned();
            drop(peers);
            self.override_address(node_id, address);
        }
    }

    /// Uses `address` for a member until its address in the configuration changes. Returns true if `address` differs
    /// from the address that was in use.
    pub fn override_address(&self, node_id: NodeId, address: &str) -> bool {
        let mut peers = self.peers.lock();
        let Some(peer) = peers.get_mut(&node_id).filter(|peer| peer.address != address) else {
            return false;
        };
        peer.address = address.to_owned();
        peer.reconnect();
        if let Some(host) = host_name(address).filter(|_| self.connector.uses_dns()) {
            resolver::prefetch(&host);
        }
        true
    }

    /// Returns the addresses in use for all members.
    pub(super) fn addresses(&self) -> Vec<String> {
        self.peers.lock().values().map(|peer| peer.address.clone()).collect()
    }

    /// Returns the address in use for a member.
    pub fn address(&self, node_id: NodeId) -> Option<String> {
        Some(self.peers.lock().get(&node_id)?.address.clone())
    }

    pub(crate) fn record_round_trip(&self, node_id: NodeId, round_trip: Duration) {
        if let Some(peer) = self.peers.lock().get_mut(&node_id) {
            peer.round_trip = round_trip;
        }
    }

    /// Returns the round trip of the last heartbeat to a member. Only meaningful on the leader.
    pub fn round_trip(&self, node_id: NodeId) -> Duration {
        self.peers
            .lock()
            .get(&node_id)
            .map_or(Duration::ZERO, |peer| peer.round_trip)
    }

    pub fn other_clusters(&self) -> &OtherClusters {
        &self.other_clusters
    }

    /// Records a contact with another cluster if `status` says that one runs at the address of a member.
    pub(crate) fn record_rejection(&self, node_id: NodeId, status: &Status) {
        if let Some(cluster_id) = metadata::cluster_id(status.metadata()) {
            self.other_clusters.record(cluster_id, self.address(node_id));
        }
    }

    /// Replaces all connections without failing the calls on them, so that new certificates take effect.
    pub fn reconnect(&self) {
        self.peers.lock().values_mut().for_each(Peer::reconnect);
    }

    /// Returns a client for a member. All calls with the same `class` share a connection.
    pub(crate) fn client(&self, to: NodeId, class: ConnectionClass) -> Result<PeerClient<PeerChannel>, PeerError> {
        self.with_peer(to, |peer| self.cached_client(peer, class))
    }

    /// Creates a request with the metadata that every call needs.
    pub(crate) fn request<T>(&self, to: NodeId, message: T) -> Result<Request<T>, PeerError> {
        let Some(&(cluster_id, from)) = self.identity.get() else {
            return Err(PeerError::NotSent("this node hasn't joined a cluster".to_owned()));
        };
        let mut request = Request::new(message);
        metadata::insert(request.metadata_mut(), cluster_id, from, to);
        Ok(request)
    }

    /// Like [`Self::request`], but also tells a member that has lost its data where to find the cluster, and names the
    /// voters.
    pub(crate) fn request_with_address<T>(&self, to: NodeId, message: T) -> Result<Request<T>, PeerError> {
        let mut request = self.request(to, message)?;
        if let Some(address) = self.identity.get().and_then(|(_, own_id)| self.address(*own_id)) {
            metadata::insert_sender_address(request.metadata_mut(), &address);
        }
        if let Some(voters) = &*self.voters.lock() {
            voters.insert_into(request.metadata_mut());
        }
        Ok(request)
    }

    /// Sends a request to the node `to` over a long-lived stream. Followers use this method to forward calls to the
    /// leader of `term`, and the leader uses it to send `ConfirmLeader` to the other voters. Renewals use a separate
    /// stream. Each stream sends requests in the order in which they were submitted, unless they have to wait for room
    /// in its queue. Dropping the future doesn't cancel a queued request.
    ///
    /// The peer passes the request to [`ForwardHandler::handle_request`](super::ForwardHandler::handle_request).
    pub fn forward(
        &self,
        to: NodeId,
        term: Term,
        request: forward_request::Request,
        timeout: Duration,
    ) -> impl Future<Output = Result<ForwardReply, PeerError>> + Send + use<> {
        let class = match request {
            forward_request::Request::Renewals(_) => ConnectionClass::Renewals,
            _ => ConnectionClass::Forward,
        };
        let connection = self.with_peer(to, |peer| {
            if let Some(connection) = peer.forward_connections.get(&class) {
                return Ok(connection.clone());
            }
            let metadata = self.request(to, ())?.into_parts().0;
            let connection = ForwardConnection::new(self.cached_client(peer, class)?, metadata, &self.runtime);
            Ok(peer.forward_connections.entry(class).or_insert(connection).clone())
        });
        let response = connection.and_then(|connection| connection.request(term, request, timeout));
        async move { response?.await }
    }

    /// Forwards a Cluster service call to another node. API errors are returned as [`PeerError::Remote`].
    ///
    /// The call is sent when the future is polled, even if the target node is no longer a member by then.
    pub fn forward_cluster_call(
        &self,
        to: NodeId,
        request: ClusterRequest,
        timeout: Duration,
    ) -> impl Future<Output = Result<ClusterResponse, PeerError>> + Send + use<> {
        let (client, request) = (self.client(to, ConnectionClass::Forward), self.request(to, request));
        async move {
            let result = tokio::time::timeout(timeout, client?.forward_cluster_call(request?)).await;
            match result.map_err(|_| PeerError::TimedOut)? {
                Ok(response) => Ok(response.into_inner()),
                Err(status) if !status.details().is_empty() => Err(PeerError::Remote(status)),
                Err(status) if is_connect_error(&status) => Err(PeerError::NotSent(describe(&status))),
                Err(_) => Err(PeerError::Broken),
            }
        }
    }

    /// Requests a page of a paginated list from the node that holds the list's pinned state. Idempotent.
    pub async fn forward_page(
        &self,
        to: NodeId,
        request: ForwardPageRequest,
        timeout: Duration,
    ) -> Result<ForwardPageResponse, PeerError> {
        let mut client = self.client(to, ConnectionClass::Forward)?;
        call(timeout, client.forward_page(self.request(to, request)?)).await
    }

    /// Asks the node at `address` for its identity. Idempotent.
    pub async fn hello(&self, address: &str) -> Result<HelloResponse, PeerError> {
        let name = self.name.to_string();
        call(HELLO_TIMEOUT, self.dial(address)?.hello(HelloRequest { name })).await
    }

    /// Asks a member for the role that it was started with.
    pub async fn role_of(&self, to: NodeId) -> Result<Option<MemberRole>, PeerError> {
        let (mut client, name) = (self.client(to, ConnectionClass::Control)?, self.name.to_string());
        match call(HELLO_TIMEOUT, client.hello(HelloRequest { name })).await? {
            hello if hello.node_id == to.0 => Ok(MemberRole::parse(&hello.role)),
            _ => Err(PeerError::NotSent(format!(
                "another node runs at the address of node {to}"
            ))),
        }
    }

    /// Tells a member that this node is running. If that member is the leader, it immediately resumes replication
    /// to this node instead of waiting for the backoff. Idempotent.
    pub async fn announce_start(&self, to: NodeId) -> Result<(), PeerError> {
        let name = self.name.to_string();
        let mut client = self.client(to, ConnectionClass::Control)?;
        call(HELLO_TIMEOUT, client.hello(self.request(to, HelloRequest { name })?)).await?;
        Ok(())
    }

    /// Calls [`Peers::announce_start`] for all other members concurrently. Ignores members that are unreachable.
    pub async fn announce_start_to_all(&self, members: &[Member]) {
        let others = members.iter().filter(|member| member.name != self.name);
        let calls = others.map(async |member| {
            self.set_address(member.node_id, &member.peer_address);
            if let Err(error) = self.announce_start(member.node_id).await {
                tracing::debug!(
                    target: "roster::peer::dial",
                    member = %member.name,
                    %error,
                    "cannot notify a peer that this node has restarted"
                );
            }
        });
        futures_util::future::join_all(calls).await;
    }

    /// Sends a new cluster's id and member list to the node at `address`. Idempotent.
    pub async fn bootstrap(&self, address: &str, request: BootstrapRequest) -> Result<BootstrapResponse, PeerError> {
        call(HELLO_TIMEOUT, self.dial(address)?.bootstrap(request)).await
    }

    fn with_peer<T>(&self, to: NodeId, f: impl FnOnce(&mut Peer) -> Result<T, PeerError>) -> Result<T, PeerError> {
        match self.peers.lock().get_mut(&to) {
            Some(peer) => f(peer),
            None => Err(PeerError::NotSent(format!("node {to} is not a member of this cluster"))),
        }
    }

    fn cached_client(&self, peer: &mut Peer, class: ConnectionClass) -> Result<PeerClient<PeerChannel>, PeerError> {
        match peer.clients.entry(class) {
            Entry::Occupied(entry) => Ok(entry.get().clone()),
            Entry::Vacant(entry) => Ok(entry.insert(self.dial(&peer.address)?).clone()),
        }
    }

    /// Returns a client for the node at `address`. If the address belongs to a member, reuses that member's connection.
    pub(super) fn client_at(&self, address: &str) -> Result<PeerClient<PeerChannel>, PeerError> {
        match self.peers.lock().values_mut().find(|peer| peer.address == address) {
            Some(peer) => self.cached_client(peer, ConnectionClass::Forward),
            None => self.dial(address),
        }
    }

    fn dial(&self, address: &str) -> Result<PeerClient<PeerChannel>, PeerError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.map_err(|error| PeerError::NotSent(format!("invalid address {address}: {error}")))?;
        let endpoint = endpoint
            .connect_timeout(self.connect_timeout)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let _guard = self.runtime.enter();
        let client = PeerClient::new(self.channel(&endpoint));
        Ok(client
            .max_decoding_message_size(PEER_MESSAGE_MAX_BYTES)
            .max_encoding_message_size(PEER_MESSAGE_MAX_BYTES))
    }

    fn channel(&self, endpoint: &Endpoint) -> PeerChannel {
        let check = AddressCheck::default();
        let shared = (self.connector.clone(), check.clone());
        let connector = Connector::new(move |uri| {
            let (connector, check) = shared.clone();
            async move {
                Ok(IdleTimeout::new(
                    connector.open_checked(uri, Duration::MAX, Some(&check)).await?,
                    IDLE_TIMEOUT,
                ))
            }
        });
        PeerChannel::new(connector.channel(endpoint), check)
    }
}

/// Runs a unary call with a timeout. An error status may come from the transport or from the other node.
pub(super) async fn call<T>(
    timeout: Duration,
    rpc: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, PeerError> {
    let result = tokio::time::timeout(timeout, rpc).await;
    let result = result.map_err(|_elapsed| PeerError::TimedOut)?;
    result.map(Response::into_inner).map_err(|status| match status.code() {
        // `Unavailable` usually means that the request had no effect, but tonic also returns it after a keepalive
        // timeout. This function is therefore only for idempotent calls.
        Code::Unavailable => PeerError::NotSent(describe(&status)),
        Code::DeadlineExceeded => PeerError::TimedOut,
        Code::Unknown | Code::Cancelled | Code::Internal => PeerError::Broken,
        _ => PeerError::Remote(status),
    })
}

fn causes(status: &Status) -> impl Iterator<Item = &(dyn Error + 'static)> {
    iter::successors(status.source(), |&error| error.source())
}

fn is_connect_error(status: &Status) -> bool {
    causes(status).any(<dyn Error>::is::<ConnectError>)
}

/// Returns the root cause of a transport error, or the error message that the peer returned.
pub(super) fn describe(status: &Status) -> String {
    let cause = causes(status).last();
    cause.map_or_else(|| status.message().to_owned(), ToString::to_string)
}
