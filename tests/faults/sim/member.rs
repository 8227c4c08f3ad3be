//! A node of the simulated cluster: the parts that `server` assembles, with a simulated disk, clock and network.

use std::{
    io,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use futures_util::{FutureExt as _, StreamExt as _, future::BoxFuture};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use roster::{
    model::{ClusterId, Member, NodeId},
    node::{Clock, FORMAT_DELAY, Node, NodeParts},
    peer::{self, BootstrapHandler, PeerHandlers, PeerService, Peers, PeersConfig},
    raft::{DiskSpace, InitializeError, Raft, RaftOptions},
    service::{self, Api},
    storage::{DataDir, Identity, SnapshotStore},
    watch::{Hub, HubLimits},
    wire::internal::{BootstrapRequest, BootstrapResponse, HelloRequest, HelloResponse},
};
use tokio::runtime::Handle;

use super::{
    clock::SkewedClock,
    disk::Disk,
    network::{self, Streams},
    overlapping::Overlapping,
    peer_wrapper::{FirstViolation, MessageRepeats, PeerWrapper},
    trace::Trace,
};
use crate::recorder::Recorder;

/// The port for other nodes.
pub(super) const PEER_PORT: u16 = 7401;
/// The port for clients.
pub(super) const CLIENT_PORT: u16 = 7402;
/// The maximum number of HTTP/2 streams on a client's connection.
const STREAMS_MAX: u32 = 1_024;

/// A machine with its node. Clones share it, and it outlives the node's crashes.
#[derive(Clone)]
pub(super) struct Machine(Arc<Inner>);

pub(super) struct Inner {
    pub(super) name: String,
    pub(super) node_id: NodeId,
    pub(super) cluster_id: ClusterId,
    pub(super) initial_members: Vec<Member>,
    pub(super) disk: Disk,
    pub(super) folder: DataDir,
    pub(super) clock: SkewedClock,
    pub(super) streams: Streams,
    pub(super) trace: Trace,
    pub(super) counts: MessageRepeats,
    pub(super) alarms: FirstViolation,
    pub(super) recorder: Recorder,
    pub(super) kept_behind_snapshot: u64,
    pub(super) seed: u64,
    /// The limits on the disk space that are currently in effect.
    space: Mutex<Overlapping<DiskSpace>>,
    running: Mutex<Option<Running>>,
    lives: AtomicU64,
    exited: AtomicBool,
}

/// The running node, and the number of its process.
#[derive(Clone)]
pub(super) struct Running {
    pub(super) node: Node,
    pub(super) life: u64,
}

/// The parameters of a machine.
pub(super) struct MachineParts {
    pub(super) name: String,
    pub(super) node_id: NodeId,
    pub(super) cluster_id: ClusterId,
    pub(super) founders: Vec<Member>,
    pub(super) folder: DataDir,
    pub(super) clock: SkewedClock,
    pub(super) streams: Streams,
    pub(super) trace: Trace,
    pub(super) counts: MessageRepeats,
    pub(super) alarms: FirstViolation,
    pub(super) recorder: Recorder,
    pub(super) kept_behind_snapshot: u64,
    pub(super) seed: u64,
}

impl std::ops::Deref for Machine {
    type Target = Inner;

    fn deref(&self) -> &Inner {
        &self.0
    }
}

impl Machine {
    pub(super) fn new(parts: MachineParts) -> Self {
        Self(Arc::new(Inner {
            disk: Disk::new(parts.seed),
            name: parts.name,
            node_id: parts.node_id,
            cluster_id: parts.cluster_id,
            initial_members: parts.founders,
            folder: parts.folder,
            clock: parts.clock,
            streams: parts.streams,
            trace: parts.trace,
            counts: parts.counts,
            alarms: parts.alarms,
            recorder: parts.recorder,
            kept_behind_snapshot: parts.kept_behind_snapshot,
            seed: parts.seed,
            space: Mutex::default(),
            running: Mutex::default(),
            lives: AtomicU64::new(0),
            exited: AtomicBool::new(false),
        }))
    }

    /// Limits the disk space. Returns a number with which [`Machine::free_disk`] undoes it.
    pub(super) fn limit_disk(&self, space: DiskSpace) -> u64 {
        let number = self.space().begin(space);
        self.update_disk_space();
        number
    }

    /// Undoes one call of [`Machine::limit_disk`].
    pub(super) fn free_disk(&self, number: u64) {
        self.space().end(number);
        self.update_disk_space();
    }

    /// Tells the running node how much disk space it has, as the disk monitor does in `server`.
    fn update_disk_space(&self) {
        if let Some(running) = self.running() {
            let space = self.space().current().copied().unwrap_or_default();
            running.node.raft().set_disk_space(space);
        }
    }

    fn space(&self) -> MutexGuard<'_, Overlapping<DiskSpace>> {
        self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the node if it has started and not crashed.
    pub(super) fn running(&self) -> Option<Running> {
        self.running_slot().clone()
    }

    /// Returns whether the node has exited because of an error.
    pub(super) fn has_exited(&self) -> bool {
        self.exited.load(Ordering::Relaxed)
    }

    /// Drops the node. Call this before turmoil crashes the host, because a node must not outlive its host.
    pub(super) fn drop_node(&self) {
        drop(self.running_slot().take());
        self.exited.store(false, Ordering::Relaxed);
    }

    /// Runs the node until its disk or its Raft fails.
    pub(super) async fn run(self) -> turmoil::Result {
        let life = self.lives.fetch_add(1, Ordering::Relaxed);
        self.trace.note(format_args!("{} starts process {life}", self.name));
        let failed = match self.start(life).await {
            Ok(raft) => {
                let mut fatal = raft.fatal();
                drop(raft);
                tokio::select! {
                    () = self.disk.wait_failed() => "its disk failed".to_owned(),
                    failed = fatal.wait_for(Option::is_some) => match failed {
                        Ok(reason) => reason.clone().unwrap_or_default(),
                        Err(_gone) => "Raft has stopped".to_owned(),
                    },
                }
            }
            // A node that can't restart from its own disk violates a promise, unless the disk failed. Report it.
            Err(problem) if !self.disk.has_failed() => return Err(format!("starts: {}: {problem}", self.name).into()),
            Err(problem) => problem,
        };
        self.trace.note(format_args!("{} exits: {failed}", self.name));
        self.exited.store(true, Ordering::Relaxed);
        std::future::pending().await
    }

    async fn start(&self, life: u64) -> Result<Raft, String> {
        let service = PeerService::new(Arc::new(BootstrapStub(self.name.clone())));
        let connections = network::listen(PEER_PORT).await.map_err(text)?;
        tokio::spawn({
            let service = service.clone();
            async move { peer::serve_connections(connections, service, std::future::pending()).await }
        });
        let (raft, hub, peers) = self.start_raft().await?;
        let timings = RaftOptions::new(self.identity(), Handle::current()).timings;
        let clock: Arc<dyn Clock> = Arc::new(self.clock.clone());
        let node = Node::start(NodeParts {
            cluster_id: self.cluster_id,
            node_id: self.node_id,
            name: self.identity().name,
            raft: raft.clone(),
            hub,
            peers: peers.clone(),
            clock,
            quorum_timeout: timings.election_max,
            format_delay: FORMAT_DELAY,
        });
        let courier = PeerWrapper::new(self, raft.clone(), life);
        service.set_handlers(PeerHandlers {
            cluster_id: self.cluster_id,
            node_id: self.node_id,
            consensus: Arc::new(courier),
            forwards: Arc::new(service::Forwards::new(node.clone())),
        });
        tokio::spawn(serve_clients(node.clone()));
        if self.disk.has_log() {
            let raft = raft.clone();
            tokio::spawn(async move {
                peers.greet_all(&raft.members()).await;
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
                Ok(()) | Err(InitializeError::AlreadyInitialized | InitializeError::ShuttingDown) => {}
                Err(error) => return Err(text(error)),
            }
        }
        *self.running_slot() = Some(Running { node, life });
        self.update_disk_space();
        Ok(raft)
    }

    async fn start_raft(&self) -> Result<(Raft, Arc<Hub>, Arc<Peers>), String> {
        let log = self.disk.open();
        let snapshots = SnapshotStore::open(&self.folder).map_err(text)?;
        let covered = snapshots.latest().map(|latest| latest.index);
        if self.disk.purged_through() > covered {
            let purged = self.disk.purged_through();
            return Err(format!(
                "the log was purged through {purged:?}, but the snapshot covers only {covered:?}"
            ));
        }
        // Keep a short history, so that some resumed watches find it compacted.
        let history_changes = usize::try_from(self.kept_behind_snapshot).unwrap_or(usize::MAX);
        let hub = Hub::new(HubLimits {
            history_changes,
            ..HubLimits::default()
        });
        let peers = Peers::new(PeersConfig {
            name: self.identity().name,
            runtime: Handle::current(),
            connector: self.streams.connector(&self.name),
        });
        let options = RaftOptions {
            kept_behind_snapshot: self.kept_behind_snapshot,
            ..RaftOptions::new(self.identity(), Handle::current())
        };
        let raft = Raft::start(options, log, snapshots, hub.clone(), peers.clone()).await;
        Ok((raft.map_err(text)?, hub, peers))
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

    fn running_slot(&self) -> MutexGuard<'_, Option<Running>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[allow(clippy::needless_pass_by_value, reason = "it is used in map_err")]
fn text(error: impl ToString) -> String {
    error.to_string()
}

/// Serves the client port like `server`, but without its limits on connections.
async fn serve_clients(node: Node) -> io::Result<()> {
    let api = Api::new(axum::Router::new());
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
            // The client handles a broken connection.
            let _broken = builder.serve_connection(TokioIo::new(connection), service).await;
        });
    }
    Ok(())
}

/// Answers bootstrap requests. A simulated cluster has its identity from the beginning, so nothing is left to agree on.
struct BootstrapStub(String);

impl BootstrapHandler for BootstrapStub {
    fn hello(&self, _request: HelloRequest) -> HelloResponse {
        HelloResponse {
            name: self.0.clone(),
            ..HelloResponse::default()
        }
    }

    fn bootstrap(&self, _request: BootstrapRequest) -> BoxFuture<'static, Result<BootstrapResponse, tonic::Status>> {
        async { Err(tonic::Status::failed_precondition("bootstrapped")) }.boxed()
    }
}
