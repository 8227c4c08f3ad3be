//! Builds an in-process node from the same components as `roster server`. The node is given its identity up front, so
//! it skips the bootstrap protocol.

#[cfg(test)]
mod cluster;
#[cfg(test)]
mod full_disk;

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use roster::{
    model::{ClusterId, Member, NodeId, NodeName},
    node::{Clock, Node, NodeParts},
    peer::{BootstrapHandler, ForwardHandler, PeerHandlers, PeerService, Peers},
    raft::{LOG_KEPT_ENTRIES, Raft, RaftOptions, SNAPSHOT_AFTER_BYTES, StartError, Timings},
    storage::{Identity, LogStorage, SnapshotStore},
    watch::{Hub, HubLimits},
    wire::{
        FORMAT,
        internal::{BootstrapRequest, BootstrapResponse, HelloRequest, HelloResponse},
        log::Proposal,
    },
};
use roster_api::transport::Connector;
use tokio::runtime::Handle;

#[cfg(test)]
pub(crate) use self::cluster::{Cluster, TIMEOUT, eventually};
use super::writes::padding_entry;

/// The settings that a test may change. The defaults are those of `roster server`.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    pub(crate) timings: Timings,
    /// The newest format version that the node supports.
    pub(crate) format: u32,
    pub(crate) hub_limits: HubLimits,
    pub(crate) log_kept_entries: u64,
    pub(crate) snapshot_after_bytes: u64,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            timings: Timings::default(),
            format: FORMAT,
            hub_limits: HubLimits::default(),
            log_kept_entries: LOG_KEPT_ENTRIES,
            snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
        }
    }
}

impl Settings {
    /// Returns settings for snapshot tests. `snapshot_after_bytes` is set so that normal writes don't trigger a
    /// snapshot, but one [`RaftNode::snapshot_trigger_entry`] does.
    pub(crate) fn short_log(log_kept_entries: u64) -> Self {
        Self {
            log_kept_entries,
            snapshot_after_bytes: 384 << 10,
            ..Self::default()
        }
    }
}

/// The storage, peer and Raft components of a node. [`RaftNode::start_node`] builds a complete [`Node`] on top.
pub(crate) struct RaftNode {
    pub(crate) raft: Raft,
    pub(crate) hub: Arc<Hub>,
    pub(crate) peers: Arc<Peers>,
    identity: Identity,
    settings: Settings,
}

impl RaftNode {
    /// Restores the state from `log` and `snapshots`, and starts Raft on `runtime`.
    pub(crate) async fn start(
        identity: Identity,
        settings: Settings,
        log: impl LogStorage,
        snapshots: SnapshotStore,
        connector: Connector,
        runtime: Handle,
    ) -> Result<Self, StartError> {
        let peers = Peers::new(identity.name.clone(), runtime.clone(), connector);
        Self::start_with_peers(identity, settings, log, snapshots, peers, runtime).await
    }

    /// Like [`RaftNode::start`], but reuses an existing `Peers`, such as the one that the node used to join the
    /// cluster.
    pub(crate) async fn start_with_peers(
        identity: Identity,
        settings: Settings,
        log: impl LogStorage,
        snapshots: SnapshotStore,
        peers: Arc<Peers>,
        runtime: Handle,
    ) -> Result<Self, StartError> {
        let hub = Hub::new(settings.hub_limits);
        let options = RaftOptions {
            timings: settings.timings,
            format: settings.format,
            log_kept_entries: settings.log_kept_entries,
            snapshot_after_bytes: settings.snapshot_after_bytes,
            ..RaftOptions::new(identity.clone(), runtime)
        };
        let raft = Raft::start(options, log, snapshots, hub.clone(), peers.clone()).await?;
        Ok(Self {
            raft,
            hub,
            peers,
            identity,
            settings,
        })
    }

    /// Starts a complete [`Node`] on the current runtime.
    pub(crate) fn start_node(&self, clock: Arc<dyn Clock>, format_delay: Duration) -> Node {
        Node::start(NodeParts {
            cluster_id: self.identity.cluster_id,
            node_id: self.identity.node_id,
            name: self.identity.name.clone(),
            raft: self.raft.clone(),
            hub: self.hub.clone(),
            peers: self.peers.clone(),
            clock,
            quorum_timeout: self.settings.timings.election_max,
            format_delay,
            mounts: roster::mount::Mounts::new(Vec::new()).expect("the built-in mount is valid"),
        })
    }

    /// Returns the handlers for this node's peer port.
    pub(crate) fn peer_handlers(&self, forwards: Arc<dyn ForwardHandler>) -> PeerHandlers {
        PeerHandlers {
            cluster_id: self.identity.cluster_id,
            node_id: self.identity.node_id,
            consensus: Arc::new(self.raft.clone()),
            forwards,
        }
    }

    /// Returns a no-op entry that is large enough to trigger a snapshot on this node.
    pub(crate) fn snapshot_trigger_entry(&self) -> Proposal {
        padding_entry(self.settings.snapshot_after_bytes.max(self.raft.next_snapshot_bytes()))
    }
}

/// Returns a voting member with the given id and the name `n<id>`.
pub(crate) fn member(id: u64, peer_address: String) -> Member {
    Member {
        node_id: NodeId(id),
        name: NodeName::parse(&format!("n{id}")).expect("a letter and a number form a valid name"),
        peer_address,
        client_address: String::new(),
        voter: true,
    }
}

/// Returns the identity of a member of the test cluster.
pub(crate) fn identity(member: &Member) -> Identity {
    Identity {
        cluster_id: ClusterId::new(0xc0ffee).expect("the id is not zero"),
        node_id: member.node_id,
        name: member.name.clone(),
    }
}

/// Returns a peer service that sends a fixed response to each Hello request, and counts these requests.
pub(crate) fn peer_service(response: HelloResponse, hello_count: Arc<AtomicUsize>) -> PeerService {
    PeerService::new(Arc::new(BootstrapStub { response, hello_count }))
}

struct BootstrapStub {
    response: HelloResponse,
    hello_count: Arc<AtomicUsize>,
}

impl BootstrapHandler for BootstrapStub {
    fn hello(&self, _request: HelloRequest) -> HelloResponse {
        self.hello_count.fetch_add(1, Ordering::Relaxed);
        self.response.clone()
    }

    fn bootstrap(&self, _request: BootstrapRequest) -> BoxFuture<'static, Result<BootstrapResponse, tonic::Status>> {
        async { Err(tonic::Status::failed_precondition("cluster already exists")) }.boxed()
    }
}
