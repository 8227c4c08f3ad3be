//! A simulated node, assembled like the real server but with a simulated disk, clock and network.

use std::{
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use futures_util::StreamExt as _;
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use roster::{
    model::{ClusterId, Member, NodeId},
    node::{FORMAT_UPGRADE_DELAY, Node},
    peer::{self, PeerHandlers},
    raft::{DiskSpace, Raft, StartError},
    service::Api,
    storage::{DataDir, Identity, SnapshotStore},
    wire::internal::HelloResponse,
};
use tokio::runtime::Handle;

use super::{
    clock::SkewedClock,
    disk::Disk,
    network::{self, Streams},
    peer_wrapper::{FirstViolation, MessageDuplication, PeerWrapper},
    trace::Trace,
};
use crate::{
    harness::in_process::{RaftNode, Settings, peer_service},
    overlapping::OverlappingFaults,
    recorder::Recorder,
};

/// The port for other nodes.
pub(super) const PEER_PORT: u16 = 7401;
/// The port for clients.
pub(super) const CLIENT_PORT: u16 = 7402;
/// The maximum number of HTTP/2 streams on a client's connection.
const STREAMS_MAX: u32 = 1_024;

/// A shared handle to a simulated host, which outlives crashes of the node that runs on it.
#[derive(Clone)]
pub(super) struct Machine(Arc<MachineState>);

pub(super) struct MachineState {
    pub(super) name: String,
    pub(super) node_id: NodeId,
    pub(super) cluster_id: ClusterId,
    pub(super) initial_members: Vec<Member>,
    pub(super) disk: Disk,
    pub(super) dir: DataDir,
    pub(super) clock: SkewedClock,
    pub(super) streams: Streams,
    pub(super) trace: Trace,
    pub(super) duplication: MessageDuplication,
    pub(super) violation: FirstViolation,
    pub(super) recorder: Recorder,
    pub(super) settings: Settings,
    pub(super) seed: u64,
    /// The disk space limits set by active faults.
    space: Mutex<OverlappingFaults<DiskSpace>>,
    running: Mutex<Option<RunningNode>>,
    starts: AtomicU64,
    exited: AtomicBool,
}

/// A running node and its restart count.
#[derive(Clone)]
pub(super) struct RunningNode {
    pub(super) node: Node,
    pub(super) restart_count: u64,
}

/// The parameters of a simulated host.
pub(super) struct MachineConfig {
    pub(super) name: String,
    pub(super) node_id: NodeId,
    pub(super) cluster_id: ClusterId,
    pub(super) initial_members: Vec<Member>,
    pub(super) dir: DataDir,
    pub(super) clock: SkewedClock,
    pub(super) streams: Streams,
    pub(super) trace: Trace,
    pub(super) duplication: MessageDuplication,
    pub(super) violation: FirstViolation,
    pub(super) recorder: Recorder,
    pub(super) settings: Settings,
    pub(super) seed: u64,
}

impl std::ops::Deref for Machine {
    type Target = MachineState;

    fn deref(&self) -> &MachineState {
        &self.0
    }
}

impl Machine {
    pub(super) fn new(config: MachineConfig) -> Self {
        Self(Arc::new(MachineState {
            disk: Disk::new(config.seed),
            name: config.name,
            node_id: config.node_id,
            cluster_id: config.cluster_id,
            initial_members: config.initial_members,
            dir: config.dir,
            clock: config.clock,
            streams: config.streams,
            trace: config.trace,
            duplication: config.duplication,
            violation: config.violation,
            recorder: config.recorder,
            settings: config.settings,
            seed: config.seed,
            space: Mutex::default(),
            running: Mutex::default(),
            starts: AtomicU64::new(0),
            exited: AtomicBool::new(false),
        }))
    }

    /// Limits the disk space. Returns an id for [`Machine::remove_disk_limit`].
    pub(super) fn limit_disk(&self, space: DiskSpace) -> u64 {
        let id = self.space().begin(space);
        self.update_disk_space();
        id
    }

    /// Undoes one call to [`Machine::limit_disk`].
    pub(super) fn remove_disk_limit(&self, id: u64) {
        self.space().end(id);
        self.update_disk_space();
    }

    /// Tells the running node how much disk space it has, as the disk monitor does in `server`.
    fn update_disk_space(&self) {
        if let Some(running) = self.running() {
            let space = self.space().current().copied().unwrap_or_default();
            running.node.raft().set_disk_space(space);
        }
    }

    fn space(&self) -> MutexGuard<'_, OverlappingFaults<DiskSpace>> {
        self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the node if it has started and not crashed.
    pub(super) fn running(&self) -> Option<RunningNode> {
        self.running_slot().clone()
    }

    /// Returns true if the node has exited because of an error.
    pub(super) fn has_exited(&self) -> bool {
        self.exited.load(Ordering::Relaxed)
    }

    /// Drops the node. Call this before turmoil crashes the host, because a node must not outlive its host.
    pub(super) fn drop_node(&self) {
        drop(self.running_slot().take());
        self.exited.store(false, Ordering::Relaxed);
    }

    /// Runs the node until its disk fails or Raft reports a fatal error.
    pub(super) async fn run(self) -> turmoil::Result {
        let restart_count = self.starts.fetch_add(1, Ordering::Relaxed);
        self.trace
            .record(format_args!("{} starts process {restart_count}", self.name));
        let exit_reason = match self.start(restart_count).await {
            Ok(raft) => {
                let mut fatal = raft.fatal();
                drop(raft);
                tokio::select! {
                    () = self.disk.wait_for_failure() => "its disk failed".to_owned(),
                    exit_reason = fatal.wait_for(Option::is_some) => match exit_reason {
                        Ok(reason) => reason.clone().unwrap_or_default(),
                        Err(_gone) => "Raft has stopped".to_owned(),
                    },
                }
            }
            // A node must always be able to restart from a working disk, so a failed start is a violation.
            Err(error) if !self.disk.has_failed() => return Err(format!("starts: {}: {error}", self.name).into()),
            Err(error) => error,
        };
        self.trace.record(format_args!("{} exits: {exit_reason}", self.name));
        self.exited.store(true, Ordering::Relaxed);
        std::future::pending().await
    }

    async fn start(&self, restart_count: u64) -> Result<Raft, String> {
        let hello = HelloResponse {
            name: self.name.clone(),
            ..HelloResponse::default()
        };
        let service = peer_service(hello, Arc::default());
        let connections = network::listen(PEER_PORT).await.map_err(error_text)?;
        tokio::spawn({
            let service = service.clone();
            async move { peer::serve_connections(connections, service, std::future::pending()).await }
        });
        let raft_node = self.start_raft().await?;
        let node = raft_node.start_node(Arc::new(self.clock.clone()), FORMAT_UPGRADE_DELAY);
        service.set_handlers(PeerHandlers {
            consensus: Arc::new(PeerWrapper::new(self, raft_node.raft.clone(), restart_count)),
            ..raft_node.peer_handlers(Arc::new(node.clone()))
        });
        let RaftNode { raft, peers, .. } = raft_node;
        tokio::spawn(serve_clients(node.clone()));
        if self.disk.has_log() {
            let raft = raft.clone();
            tokio::spawn(async move {
                peers.announce_start_to_all(&raft.members()).await;
                raft.elect_if_no_leader();
            });
        }
        if self
            .initial_members
            .first()
            .is_some_and(|first| first.node_id == self.node_id)
            && !self.disk.has_log()
        {
            match raft.initialize(&self.initial_members).await {
                Ok(()) | Err(StartError::ShuttingDown) => {}
                Err(error) => return Err(error_text(error)),
            }
        }
        *self.running_slot() = Some(RunningNode { node, restart_count });
        self.update_disk_space();
        Ok(raft)
    }

    async fn start_raft(&self) -> Result<RaftNode, String> {
        let log = self.disk.open();
        let snapshots = SnapshotStore::open(&self.dir).map_err(error_text)?;
        let covered = snapshots.latest().map(|latest| latest.index);
        if self.disk.purged_through() > covered {
            let purged = self.disk.purged_through();
            return Err(format!(
                "the log was purged through {purged:?}, but the snapshot covers only {covered:?}"
            ));
        }
        let (connector, runtime) = (self.streams.connector(&self.name), Handle::current());
        RaftNode::start(self.identity(), self.settings, log, snapshots, connector, runtime)
            .await
            .map_err(error_text)
    }

    fn identity(&self) -> Identity {
        let name = self
            .initial_members
            .iter()
            .find(|member| member.node_id == self.node_id);
        Identity {
            cluster_id: self.cluster_id,
            node_id: self.node_id,
            name: name.expect("every machine is an initial member").name.clone(),
        }
    }

    fn running_slot(&self) -> MutexGuard<'_, Option<RunningNode>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[allow(clippy::needless_pass_by_value, reason = "it is used in map_err")]
fn error_text(error: impl ToString) -> String {
    error.to_string()
}

/// Serves the client port like `server`, but without its limits on connections.
async fn serve_clients(node: Node) -> io::Result<()> {
    let api = Api::default();
    api.start(node);
    let mut connections = Box::pin(network::listen(CLIENT_PORT).await?);
    while let Some(connection) = connections.next().await {
        let (connection, service) = (connection?, TowerToHyperService::new(api.clone()));
        tokio::spawn(async move {
            let mut builder = Builder::new(TokioExecutor::new()).http2_only();
            builder
                .http2()
                .timer(TokioTimer::new())
                .max_concurrent_streams(STREAMS_MAX);
            // Ignore connection errors; the client handles them.
            let _broken = builder.serve_connection(TokioIo::new(connection), service).await;
        });
    }
    Ok(())
}
