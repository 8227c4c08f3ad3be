//! Builds an in-process node from the same components as `roster server`. The node is given its identity up front, so
//! it skips the bootstrap protocol.

mod cluster;
mod full_disk;

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use roster_api::transport::Connector;
use roster_core::{
    model::{ClusterId, Member, NodeId, NodeName},
    watch::{Hub, HubLimits},
    wire::{
        FORMAT,
        internal::{BootstrapRequest, BootstrapResponse, HelloRequest, HelloResponse},
        log::Proposal,
    },
};
use roster_raft::{
    peer::{BootstrapHandler, ForwardHandler, PeerHandlers, PeerService, Peers},
    raft::{LOG_KEPT_ENTRIES, Raft, RaftOptions, SNAPSHOT_AFTER_BYTES, StartError, Timings},
    storage::{Identity, LogStorage, SnapshotStore},
};
use tokio::runtime::Handle;

pub use self::cluster::{Cluster, TIMEOUT, eventually};
use super::writes::padding_entry;

/// The settings that a test may change. The defaults are those of `roster server`.
#[derive(Clone, Copy)]
pub struct Settings {
    pub timings: Timings,
    /// The newest format version that the node supports.
    pub format: u32,
    pub hub_limits: HubLimits,
    pub log_kept_entries: u64,
    pub snapshot_after_bytes: u64,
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
    pub fn short_log(log_kept_entries: u64) -> Self {
        Self {
            log_kept_entries,
            snapshot_after_bytes: 384 << 10,
            ..Self::default()
        }
    }
}

/// The storage, peer and Raft components of a node. [`crate::start_node!`] builds a complete node on top.
pub struct RaftNode {
    pub raft: Raft,
    pub hub: Arc<Hub>,
    pub peers: Arc<Peers>,
    pub identity: Identity,
    pub settings: Settings,
}

impl RaftNode {
    /// Restores the state from `log` and `snapshots`, and starts Raft on `runtime`.
    pub async fn start(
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
    pub async fn start_with_peers(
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

    /// Returns the handlers for this node's peer port.
    pub fn peer_handlers(&self, forwards: Arc<dyn ForwardHandler>) -> PeerHandlers {
        PeerHandlers {
            cluster_id: self.identity.cluster_id,
            node_id: self.identity.node_id,
            consensus: Arc::new(self.raft.clone()),
            forwards,
        }
    }

    /// Returns a no-op entry that is large enough to trigger a snapshot on this node.
    pub fn snapshot_trigger_entry(&self) -> Proposal {
        padding_entry(self.settings.snapshot_after_bytes.max(self.raft.next_snapshot_bytes()))
    }
}

/// Starts a complete `roster::node::Node` on top of a [`RaftNode`], on the current runtime.
///
/// This is a macro, so that this crate needn't depend on `roster`. That dependency would make Cargo compile `roster`
/// twice for each run of its unit tests.
#[macro_export]
macro_rules! start_node {
    ($raft_node:expr, $clock:expr, $format_delay:expr) => {{
        let base: &$crate::in_process::RaftNode = $raft_node;
        roster::node::Node::start(roster::node::NodeParts {
            cluster_id: base.identity.cluster_id,
            node_id: base.identity.node_id,
            name: base.identity.name.clone(),
            raft: base.raft.clone(),
            hub: base.hub.clone(),
            peers: base.peers.clone(),
            clock: $clock,
            quorum_timeout: base.settings.timings.election_max,
            format_delay: $format_delay,
            mounts: roster_core::mount::Mounts::new(Vec::new()).expect("the built-in mount is valid"),
        })
    }};
}

/// Returns a voting member with the given id and the name `n<id>`.
pub fn member(id: u64, peer_address: String) -> Member {
    Member {
        node_id: NodeId(id),
        name: NodeName::parse(&format!("n{id}")).expect("a letter and a number form a valid name"),
        peer_address,
        client_address: String::new(),
        voter: true,
    }
}

/// Returns the identity of a member of the test cluster.
pub fn identity(member: &Member) -> Identity {
    Identity {
        cluster_id: ClusterId::new(0xc0ffee).expect("the id is not zero"),
        node_id: member.node_id,
        name: member.name.clone(),
    }
}

/// Returns a peer service that sends a fixed response to each Hello request, and counts these requests.
pub fn peer_service(response: HelloResponse, hello_count: Arc<AtomicUsize>) -> PeerService {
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
