//! A simulated node, assembled like the real server but with a simulated disk, clock and network.

use std::{
    fs, io,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering},
    },
};

use futures_util::{FutureExt as _, StreamExt as _};
use hyper_util::{
    rt::{TokioExecutor, TokioIo, TokioTimer},
    server::conn::auto::Builder,
    service::TowerToHyperService,
};
use roster::{
    node::{Node, StopReason},
    service::Api,
};
use roster_core::{
    model::{ClusterId, Member, NodeId, NodeName},
    wire::internal::{BootstrapRequest, BootstrapResponse, HelloRequest, HelloResponse},
};
use roster_raft::{
    peer::{self, Addresses, BootstrapHandler, PeerHandlers, PeerService, Peers, ResponseFuture},
    raft::{DiskSpace, StartError},
    storage::{DataDir, Identity, SnapshotStore},
};
use tokio::runtime::Handle;

use super::{
    clock::SkewedClock,
    disk::Disk,
    network::{self, Streams},
    peer_wrapper::{FirstViolation, MessageDuplication, PeerWrapper},
    replica::Replica,
    trace::Trace,
};
use crate::{
    harness::in_process::{RaftNode, Settings},
    overlapping::OverlappingFaults,
    recorder::Recorder,
};

/// The initial peer port.
pub(super) const PEER_PORT: u16 = 7401;
/// The amount by which a node's peer port increases each time the node changes its address.
const MOVE_PORT_STEP: u16 = 10;
/// The port for clients.
pub(super) const CLIENT_PORT: u16 = 7402;
/// The maximum number of HTTP/2 streams on a client's connection.
const STREAMS_MAX: u32 = 1_024;
/// The timeout for one attempt to join the cluster. After a timeout, the node refreshes its list of seed addresses and
/// retries, because all members may have changed their addresses in the meantime.
const JOIN_ATTEMPT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(15);
/// The delay of an upgrade beyond the oldest format that accepts writes. A simulated cluster starts in the first format.
const FORMAT_UPGRADE_DELAY: std::time::Duration = std::time::Duration::from_secs(2);

/// A shared handle to a simulated host, which outlives crashes of the node that runs on it.
#[derive(Clone)]
pub(super) struct Machine(Arc<MachineState>);

pub(super) struct MachineState {
    pub(super) name: String,
    pub(super) cluster_id: ClusterId,
    pub(super) initial_members: Vec<Member>,
    pub(super) disk: Disk,
    /// The parent of the data directories.
    dir: PathBuf,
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
    /// All data directories that this machine has used, oldest first. The last entry is the current directory.
    replicas: Mutex<Vec<Replica>>,
    peer_port: AtomicU16,
    /// The value of `--join` for the next start. If it is empty, membership is static: the node doesn't announce its
    /// addresses to its peers or ask them whether it has been removed.
    seeds: Mutex<Vec<String>>,
    knows_of_removal: AtomicBool,
    images: AtomicU64,
    is_replaceable: AtomicBool,
}

/// A node's data as a disk snapshot would have it.
pub(super) struct Image {
    replica: Replica,
    /// An upper bound on the last index of its log and its snapshot.
    pub(super) last_index: u64,
}

/// A running node and its restart count.
#[derive(Clone)]
pub(super) struct RunningNode {
    pub(super) node: Node,
    pub(super) restart_count: u64,
    /// The value of `--join` for this process.
    pub(super) seeds: Arc<[String]>,
}

/// The parameters of a simulated host.
pub(super) struct MachineConfig {
    pub(super) name: String,
    pub(super) cluster_id: ClusterId,
    pub(super) initial_members: Vec<Member>,
    pub(super) dir: PathBuf,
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
        let mut members = config.initial_members.iter();
        let member = members.find(|member| member.name.as_str() == config.name);
        let id = member.map(|member| member.node_id.0);
        let machine = Self(Arc::new(MachineState {
            disk: Disk::new(config.seed),
            name: config.name,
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
            replicas: Mutex::default(),
            peer_port: AtomicU16::new(PEER_PORT),
            seeds: Mutex::default(),
            knows_of_removal: AtomicBool::new(false),
            images: AtomicU64::new(0),
            is_replaceable: AtomicBool::new(false),
        }));
        machine.add_replica(id);
        machine
    }

    /// Returns the node id of the current data directory, or `None` if the node hasn't joined yet.
    pub(super) fn id(&self) -> Option<u64> {
        self.with_replica(|replica| replica.id)
    }

    pub(super) fn replicas(&self) -> MutexGuard<'_, Vec<Replica>> {
        self.replicas.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn with_replica<T>(&self, access: impl FnOnce(&mut Replica) -> T) -> T {
        access(self.replicas().last_mut().expect("a machine has a data directory"))
    }

    fn add_replica(&self, id: Option<u64>) {
        let mut replicas = self.replicas();
        let dir = DataDir::open(&self.dir.join(format!("{}-{}", self.name, replicas.len())));
        replicas.push(Replica {
            id,
            is_image: false,
            disk: self.disk.clone(),
            dir: dir.expect("the scratch directory is writable"),
            snapshots: None,
        });
    }

    /// Replaces the stopped node's data directory with an empty directory.
    pub(super) fn wipe(&self) {
        self.with_replica(|replica| replica.disk = self.disk.take_contents());
        self.add_replica(None);
        self.knows_of_removal.store(false, Ordering::Relaxed);
        self.is_replaceable.store(false, Ordering::Relaxed);
    }

    /// Gives a machine that has just been wiped the data directory of its former node `id`.
    pub(super) fn return_disk(&self, id: Option<u64>) {
        let mut replicas = self.replicas();
        let position = replicas.iter().position(|replica| replica.id == id);
        let mut former = replicas.remove(position.expect("the machine has run this node"));
        self.disk.restore_contents(&former.disk);
        former.disk = self.disk.clone();
        replicas.push(former);
    }

    /// Copies the node's durable data.
    pub(super) fn take_image(&self) -> Image {
        let number = self.images.fetch_add(1, Ordering::Relaxed);
        let dir = DataDir::open(&self.dir.join(format!("{}-image-{number}", self.name)));
        let dir = dir.expect("the scratch directory is writable");
        let snapshot = self.with_replica(|replica| replica.snapshots.as_ref()?.latest());
        if let Some(snapshot) = &snapshot {
            let snapshots = dir.path().join("snapshots");
            let copy = snapshots.join(snapshot.path.file_name().expect("a snapshot is a file"));
            let copied = fs::create_dir(snapshots).and_then(|()| fs::copy(&snapshot.path, copy));
            copied.expect("the scratch directory is writable");
        }
        Image {
            last_index: self
                .disk
                .last_index()
                .max(snapshot.map_or(0, |snapshot| snapshot.index)),
            replica: Replica {
                id: self.id(),
                is_image: true,
                disk: self.disk.copy_contents(),
                dir,
                snapshots: None,
            },
        }
    }

    /// Replaces the stopped node's data with an image of it.
    pub(super) fn roll_back(&self, Image { mut replica, .. }: Image) {
        self.with_replica(|original| original.disk = self.disk.copy_contents());
        self.disk.restore_contents(&replica.disk);
        replica.disk = self.disk.clone();
        self.replicas().push(replica);
    }

    /// Gives the stopped node the data back that it had before [`Machine::roll_back`].
    pub(super) fn undo_rollback(&self) {
        self.replicas().pop();
        self.with_replica(|original| {
            self.disk.restore_contents(&original.disk);
            original.disk = self.disk.clone();
        });
    }

    pub(super) fn has_stored_quarantine(&self) -> bool {
        self.with_replica(|replica| replica.dir.path().join("quarantine").exists())
    }

    /// Returns true once a server with `--join` would set its data aside.
    pub(super) fn is_replaceable(&self) -> bool {
        self.is_replaceable.load(Ordering::Relaxed)
    }

    /// Returns true if the node has exited because it was removed. Such a node can't restart with the same data
    /// directory.
    pub(super) fn knows_of_removal(&self) -> bool {
        self.knows_of_removal.load(Ordering::Relaxed)
    }

    pub(super) fn peer_address(&self) -> String {
        format!("{}:{}", self.name, self.peer_port.load(Ordering::Relaxed))
    }

    /// Gives the stopped node a new peer address.
    pub(super) fn change_address(&self) {
        self.peer_port.fetch_add(MOVE_PORT_STEP, Ordering::Relaxed);
    }

    pub(super) fn seeds(&self) -> MutexGuard<'_, Vec<String>> {
        self.seeds.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Limits the disk space. Returns an id for [`Machine::remove_disk_limit`].
    pub(super) fn limit_disk(&self, space: DiskSpace) -> u64 {
        let id = self.lock_disk_limits().begin(space);
        self.update_disk_space();
        id
    }

    /// Undoes one call to [`Machine::limit_disk`].
    pub(super) fn remove_disk_limit(&self, id: u64) {
        self.lock_disk_limits().end(id);
        self.update_disk_space();
    }

    /// Tells the running node how much disk space it has, as the disk monitor does in `server`.
    fn update_disk_space(&self) {
        if let Some(running) = self.running() {
            let space = self.lock_disk_limits().current().copied().unwrap_or_default();
            running.node.raft().set_disk_space(space);
        }
    }

    fn lock_disk_limits(&self) -> MutexGuard<'_, OverlappingFaults<DiskSpace>> {
        self.space.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the node if it has started and not crashed.
    pub(super) fn running(&self) -> Option<RunningNode> {
        self.running_slot().clone()
    }

    /// Returns true if the node has exited on its own, because of an error or because it was removed.
    pub(super) fn has_exited(&self) -> bool {
        self.exited.load(Ordering::Relaxed)
    }

    /// Drops the node. Call this before turmoil crashes the host, because a node must not outlive its host.
    pub(super) fn drop_node(&self) {
        drop(self.running_slot().take());
        self.exited.store(false, Ordering::Relaxed);
    }

    /// Runs the node until it exits.
    pub(super) async fn run(self) -> turmoil::Result {
        let restart_count = self.starts.fetch_add(1, Ordering::Relaxed);
        self.trace
            .record(format_args!("{} starts process {restart_count}", self.name));
        let exit_reason = self.run_process(restart_count).await?;
        self.trace.record(format_args!("{} exits: {exit_reason}", self.name));
        self.exited.store(true, Ordering::Relaxed);
        std::future::pending().await
    }

    /// Runs the node until it exits. Returns `Ok` with the reason for an expected exit, or `Err` with a description of
    /// a violation.
    async fn run_process(&self, restart_count: u64) -> Result<String, String> {
        let peers = Peers::new(self.node_name(), Handle::current(), self.streams.connector(&self.name));
        let service = self.serve_peers(peers.nonce()).await.map_err(error_text)?;
        let mut seeds: Arc<[String]> = self.seeds().as_slice().into();
        let own = Addresses {
            peer: self.peer_address(),
            client: format!("{}:{CLIENT_PORT}", self.name),
        };
        while self.id().is_none() {
            match tokio::time::timeout(JOIN_ATTEMPT_TIMEOUT, peers.join(&seeds, &own, self.settings.format)).await {
                Ok(Ok((_, id))) => self.with_replica(|replica| replica.id = Some(id.0)),
                Ok(Err(error)) => return Ok(format!("cannot join: {error}")),
                Err(_) => seeds = self.seeds().as_slice().into(),
            }
        }
        let node = match self.start(restart_count, &service, peers).await {
            Ok(node) => node,
            // A node must always be able to restart from a working disk, so a failed start is a violation.
            Err(error) if !self.disk.has_failed() => return Err(format!("starts: {}: {error}", self.name)),
            Err(error) => return Ok(error),
        };
        *self.running_slot() = Some(RunningNode {
            node: node.clone(),
            restart_count,
            seeds: Arc::clone(&seeds),
        });
        self.update_disk_space();
        let (machine, raft) = (self.clone(), node.raft().clone());
        tokio::spawn(async move {
            raft.wait_until_replaceable().await;
            machine.is_replaceable.store(true, Ordering::Relaxed);
        });
        let mut fatal = node.raft().fatal();
        let failure = async {
            tokio::select! {
                () = self.disk.wait_for_failure() => "its disk failed".to_owned(),
                exit_reason = fatal.wait_for(Option::is_some) => match exit_reason {
                    Ok(reason) => reason.clone().unwrap_or_default(),
                    Err(_gone) => "Raft has stopped".to_owned(),
                },
            }
        };
        tokio::select! {
            biased;
            exit_reason = failure => Ok(exit_reason),
            stop_reason = node.maintain_membership(&own, &seeds), if !seeds.is_empty() => match stop_reason {
                StopReason::Removed => {
                    self.knows_of_removal.store(true, Ordering::Relaxed);
                    Ok("it was removed".to_owned())
                }
                StopReason::Duplicate(reason) => Err(format!("M1: {} was mistaken for a copy: {reason}", self.name)),
            },
        }
    }

    async fn serve_peers(&self, nonce: u64) -> io::Result<PeerService> {
        let machine = self.clone();
        let service = PeerService::new(Arc::new(HelloHandler { machine, nonce }));
        let connections = network::listen(self.peer_port.load(Ordering::Relaxed)).await?;
        tokio::spawn(peer::serve_connections(
            connections,
            service.clone(),
            std::future::pending(),
        ));
        Ok(service)
    }

    async fn start(&self, restart_count: u64, service: &PeerService, peers: Arc<Peers>) -> Result<Node, String> {
        let raft_node = self.start_raft(peers).await?;
        let node = roster_harness::start_node!(&raft_node, Arc::new(self.clock.clone()), FORMAT_UPGRADE_DELAY);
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
            .is_some_and(|first| Some(first.node_id.0) == self.id())
            && !self.disk.has_log()
        {
            match raft.initialize(&self.initial_members).await {
                Ok(()) | Err(StartError::ShuttingDown) => {}
                Err(error) => return Err(error_text(error)),
            }
        }
        Ok(node)
    }

    async fn start_raft(&self, peers: Arc<Peers>) -> Result<RaftNode, String> {
        let log = self.disk.open();
        let snapshots = self.with_replica(|replica| SnapshotStore::open(&replica.dir));
        let snapshots = snapshots.map_err(error_text)?;
        self.with_replica(|replica| replica.snapshots = Some(snapshots.clone()));
        let covered = snapshots.latest().map(|latest| latest.index);
        if self.disk.purged_through() > covered {
            let purged = self.disk.purged_through();
            return Err(format!(
                "the log was purged through {purged:?}, but the snapshot covers only {covered:?}"
            ));
        }
        let identity = Identity {
            cluster_id: self.cluster_id,
            node_id: NodeId(self.id().expect("the node has joined")),
            name: self.node_name(),
        };
        RaftNode::start_with_peers(identity, self.settings, log, snapshots, peers, Handle::current())
            .await
            .map_err(error_text)
    }

    fn node_name(&self) -> NodeName {
        NodeName::parse(&self.name).expect("a letter and a number form a valid name")
    }

    fn running_slot(&self) -> MutexGuard<'_, Option<RunningNode>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Responds to Hello with the node's identity. Rejects Bootstrap, because the simulation assigns the identities of the
/// initial members directly.
struct HelloHandler {
    machine: Machine,
    nonce: u64,
}

impl BootstrapHandler for HelloHandler {
    fn hello(&self, _request: HelloRequest) -> HelloResponse {
        let (machine, id) = (&self.machine, self.machine.id());
        HelloResponse {
            name: machine.name.clone(),
            cluster_id: id.map(|_| machine.cluster_id.to_string()).unwrap_or_default(),
            node_id: id.unwrap_or(0),
            nonce: self.nonce,
            format: self.machine.settings.format,
            ..HelloResponse::default()
        }
    }

    fn bootstrap(&self, _request: BootstrapRequest) -> ResponseFuture<BootstrapResponse> {
        async { Err(tonic::Status::failed_precondition("cluster already exists")) }.boxed()
    }
}

#[allow(clippy::needless_pass_by_value, reason = "it is used in map_err")]
fn error_text(error: impl ToString) -> String {
    error.to_string()
}

/// Serves the client port as the real server does, but without connection limits.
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
