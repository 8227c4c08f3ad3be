//! Connections to other nodes: one cached channel per node and [`ConnectionClass`], which connects on first use.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, OnceLock, PoisonError},
    time::Duration,
};

use roster_api::transport::Connector;
use tokio::runtime::Handle;
use tonic::{
    Request,
    transport::{Channel, Endpoint},
};

use super::{ForwardConnection, Forwarded, PEER_MESSAGE_MAX_BYTES, PeerError, metadata};
use crate::{
    model::{ClusterId, Member, NodeId, NodeName, Term},
    wire::internal::{
        BootstrapRequest, BootstrapResponse, ForwardPageRequest, ForwardPageResponse, HelloRequest, HelloResponse,
        forward_request, peer_client::PeerClient,
    },
};

/// The timeout for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The interval at which a connection is checked with a ping, even if it is idle.
const PING_EVERY: Duration = Duration::from_millis(500);
/// The timeout for the response to a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for `Hello` and `Bootstrap` calls.
const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// The number of bytes that may be in transit on a stream. It is enough for an append of maximum size.
pub(super) const STREAM_WINDOW_BYTES: u32 = 4 << 20;
/// The number of bytes that may be in transit on a connection.
pub(super) const CONNECTION_WINDOW_BYTES: u32 = 8 << 20;

/// The purpose of a connection. Each class has its own connection, so that bulk data can't delay urgent messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionClass {
    /// Votes, heartbeats and leadership transfers. They are small and urgent.
    Control,
    /// Log records.
    Log,
    /// Snapshots.
    Snapshot,
    /// Writes, renewals and read indexes that are forwarded to the leader, and pages of lists.
    Forward,
}

/// The settings that a node needs to call others.
#[derive(Clone, Debug)]
pub struct PeersConfig {
    /// The name of this node.
    pub name: NodeName,
    /// The runtime that drives the connections.
    pub runtime: Handle,
    /// The connector that opens the connections.
    pub connector: Connector,
}

#[derive(Debug)]
struct Dialled {
    address: String,
    client: PeerClient<Channel>,
}

#[derive(Debug, Default)]
struct Connections {
    addresses: BTreeMap<NodeId, String>,
    clients: BTreeMap<(NodeId, ConnectionClass), Dialled>,
    forwards: BTreeMap<NodeId, ForwardConnection>,
}

/// The other nodes of the cluster, and this node's connections to them.
#[derive(Debug)]
pub struct Peers {
    config: PeersConfig,
    identity: OnceLock<(ClusterId, NodeId)>,
    connections: Mutex<Connections>,
}

impl Peers {
    /// Creates an empty set of peers.
    #[must_use]
    pub fn new(config: PeersConfig) -> Arc<Self> {
        Arc::new(Self {
            config,
            identity: OnceLock::new(),
            connections: Mutex::default(),
        })
    }

    /// Sets the identity of this node. Only `Hello` and `Bootstrap` can be called before that. Further calls have no
    /// effect, because a node never changes its identity.
    pub fn set_identity(&self, cluster_id: ClusterId, node_id: NodeId) {
        self.identity.get_or_init(|| (cluster_id, node_id));
    }

    /// Sets the current members. Closes the connections to nodes that have left or have another address.
    pub fn set_members(&self, members: &[Member]) {
        let addresses: BTreeMap<_, _> = members
            .iter()
            .map(|member| (member.node_id, member.peer_address.clone()))
            .collect();
        let mut connections = self.lock();
        let moved = |node_id: &NodeId, old: &BTreeMap<NodeId, String>| old.get(node_id) != addresses.get(node_id);
        let Connections {
            addresses: old,
            clients,
            forwards,
        } = &mut *connections;
        clients.retain(|(node_id, _), dialled| addresses.get(node_id) == Some(&dialled.address));
        forwards.retain(|node_id, _| !moved(node_id, old));
        *old = addresses;
    }

    /// Sets the address of one node. This is for addresses that [`Peers::set_members`] hasn't received yet,
    /// for example because the configuration of the cluster isn't known.
    pub fn set_address(&self, node_id: NodeId, address: &str) {
        let mut connections = self.lock();
        if connections.addresses.get(&node_id).is_none_or(|known| known != address) {
            connections.addresses.insert(node_id, address.to_owned());
            connections.forwards.remove(&node_id);
        }
    }

    /// Returns a client for another node. It connects on first use, and all calls with the same `class` share a
    /// connection.
    ///
    /// # Errors
    /// [`PeerError::NotSent`] if the node isn't a known member, or its address is invalid.
    pub fn client(&self, to: NodeId, class: ConnectionClass) -> Result<PeerClient<Channel>, PeerError> {
        let mut connections = self.lock();
        let Some(address) = connections.addresses.get(&to).cloned() else {
            return Err(PeerError::NotSent(format!("node {to} is not a member of this cluster")));
        };
        if let Some(dialled) = connections
            .clients
            .get(&(to, class))
            .filter(|dialled| dialled.address == address)
        {
            return Ok(dialled.client.clone());
        }
        let client = self.dial(&address)?;
        let dialled = Dialled {
            address,
            client: client.clone(),
        };
        connections.clients.insert((to, class), dialled);
        Ok(client)
    }

    /// Creates a request with the metadata that every call needs.
    ///
    /// # Errors
    /// [`PeerError::NotSent`] if this node hasn't joined a cluster.
    pub fn request<T>(&self, to: NodeId, message: T) -> Result<Request<T>, PeerError> {
        let Some(&(cluster_id, from)) = self.identity.get() else {
            return Err(PeerError::NotSent("this node hasn't joined a cluster".to_owned()));
        };
        let mut request = Request::new(message);
        metadata::insert(request.metadata_mut(), cluster_id, from, to);
        Ok(request)
    }

    /// Forwards a request to the leader of `term`, over one long-lived stream. Requests to the same node are sent in
    /// the order of the calls. Dropping the future doesn't cancel the request.
    pub fn forward(
        &self,
        to: NodeId,
        term: Term,
        request: forward_request::Request,
        timeout: Duration,
    ) -> impl Future<Output = Result<Forwarded, PeerError>> + Send + use<> {
        let asked = self
            .forward_connection(to)
            .map(|connection| connection.request(term, request, timeout));
        async move { asked?.await }
    }

    /// Requests a page of a list from the node that has pinned the list's revision.
    ///
    /// # Errors
    /// See [`PeerError`]. It is safe to repeat the call.
    pub async fn forward_page(
        &self,
        to: NodeId,
        request: ForwardPageRequest,
        timeout: Duration,
    ) -> Result<ForwardPageResponse, PeerError> {
        let mut client = self.client(to, ConnectionClass::Forward)?;
        let request = self.request(to, request)?;
        let answer = tokio::time::timeout(timeout, client.forward_page(request)).await;
        let answer = answer.map_err(|_elapsed| PeerError::TimedOut)?;
        answer.map(tonic::Response::into_inner).map_err(PeerError::from_status)
    }

    /// Requests the identity of the node at an address.
    ///
    /// # Errors
    /// See [`PeerError`]. It is safe to repeat the call.
    pub async fn hello(&self, address: &str) -> Result<HelloResponse, PeerError> {
        let request = HelloRequest {
            name: self.config.name.to_string(),
        };
        let mut client = self.dial(address)?;
        let answer = tokio::time::timeout(HELLO_TIMEOUT, client.hello(request)).await;
        let answer = answer.map_err(|_elapsed| PeerError::TimedOut)?;
        answer.map(tonic::Response::into_inner).map_err(PeerError::from_status)
    }

    /// Tells a member that this node is running. If that member is the leader, it immediately resumes replication
    /// to this node instead of waiting for the backoff.
    ///
    /// # Errors
    /// See [`PeerError`]. It is safe to repeat the call.
    pub async fn greet(&self, to: NodeId) -> Result<(), PeerError> {
        let greeting = HelloRequest {
            name: self.config.name.to_string(),
        };
        let mut client = self.client(to, ConnectionClass::Control)?;
        let greeting = self.request(to, greeting)?;
        let answer = tokio::time::timeout(HELLO_TIMEOUT, client.hello(greeting)).await;
        let answer = answer.map_err(|_elapsed| PeerError::TimedOut)?;
        answer.map(drop).map_err(PeerError::from_status)
    }

    /// Tells the node at an address which cluster it belongs to from now on. This is part of the bootstrap.
    ///
    /// # Errors
    /// See [`PeerError`]. It is safe to repeat the call.
    pub async fn bootstrap(&self, address: &str, request: BootstrapRequest) -> Result<BootstrapResponse, PeerError> {
        let mut client = self.dial(address)?;
        let answer = tokio::time::timeout(HELLO_TIMEOUT, client.bootstrap(request)).await;
        let answer = answer.map_err(|_elapsed| PeerError::TimedOut)?;
        answer.map(tonic::Response::into_inner).map_err(PeerError::from_status)
    }

    /// Returns the forward stream to a node. It opens with its first request.
    fn forward_connection(&self, to: NodeId) -> Result<ForwardConnection, PeerError> {
        if let Some(connection) = self.lock().forwards.get(&to) {
            return Ok(connection.clone());
        }
        let client = self.client(to, ConnectionClass::Forward)?;
        let metadata = self.request(to, ())?.into_parts().0;
        let mut connections = self.lock();
        let connection = connections
            .forwards
            .entry(to)
            .or_insert_with(|| ForwardConnection::new(client, metadata, &self.config.runtime));
        Ok(connection.clone())
    }

    fn dial(&self, address: &str) -> Result<PeerClient<Channel>, PeerError> {
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let endpoint = endpoint.map_err(|error| PeerError::NotSent(format!("invalid address {address}: {error}")))?;
        let endpoint = endpoint
            .connect_timeout(CONNECT_TIMEOUT)
            .tcp_nodelay(true)
            .http2_keep_alive_interval(PING_EVERY)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(CONNECTION_WINDOW_BYTES);
        let _driven_there = self.config.runtime.enter();
        let client = PeerClient::new(self.config.connector.channel(&endpoint));
        Ok(client
            .max_decoding_message_size(PEER_MESSAGE_MAX_BYTES)
            .max_encoding_message_size(PEER_MESSAGE_MAX_BYTES))
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Connections> {
        self.connections.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
