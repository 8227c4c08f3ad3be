//! Runs the nodes of a cluster in one process, with real sockets and disks. Each node has its own runtime, so that a
//! test can kill it.

mod full_disk;

use std::{
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use full_disk::Disk;
use futures_util::{FutureExt as _, future::BoxFuture};
use roster::{
    model::{ClusterId, LogIndex, Member, NodeId, NodeName, Scope, Selector, Term},
    node::{MachineClock, NodeParts},
    peer::{self, BootstrapHandler, ForwardHandler, PeerHandlers, PeerService, Peers, PeersConfig},
    raft::{Committed, ProposeError, Raft, RaftOptions, StartError, Timings},
    storage::{DataDir, Identity, LogStore, OpenError, SnapshotStore},
    watch::{Hub, HubLimits},
    wire::{
        FORMAT,
        internal::{
            BootstrapRequest, BootstrapResponse, ForwardPageRequest, ForwardPageResponse, ForwardRequest,
            ForwardResponse, HelloRequest, HelloResponse, forward_request, forward_response,
        },
        log::Proposal,
        snapshot::write_item,
    },
};
use roster_api::transport::Connector;
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use crate::{loopback, writes::register_entry};

/// The timeout of all waits. Nothing takes that long, not even on a busy machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);
/// The cluster's id.
pub(crate) const CLUSTER: u64 = 0xc0ffee;

/// Polls until `look` returns a value.
pub(crate) async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out waiting for: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub(crate) struct Node {
    pub(crate) node_id: NodeId,
    pub(crate) raft: Raft,
    pub(crate) hub: Arc<Hub>,
    pub(crate) peers: Arc<Peers>,
    disk: Disk,
    runtime: Option<Runtime>,
}

impl Node {
    /// Fills the node's disk, or frees its space. The node doesn't measure it: call [`Raft::set_disk_space`] as well.
    pub(crate) fn set_disk_full(&self, full: bool) {
        if full { self.disk.fill() } else { self.disk.free() }
    }

    /// Stops all tasks of the node and closes its sockets, like `kill -9`. Writes that were handed to the disk still
    /// reach it.
    pub(crate) fn kill(mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }

    /// Returns all items of the state as bytes, to compare it with the states of other nodes.
    pub(crate) fn content(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for item in self.hub.view().state.items() {
            write_item(&mut bytes, &item);
        }
        bytes
    }

    /// Returns the ids of all instances.
    pub(crate) fn instances(&self) -> impl Iterator<Item = String> {
        let view = self.hub.view();
        let all = Selector {
            namespace: None,
            scope: Scope::All,
            serving: false,
            matches: vec![],
        };
        let ids: Vec<_> = view
            .state
            .select(&all, None)
            .map(|instance| instance.key().id.to_string())
            .collect();
        ids.into_iter()
    }

    pub(crate) fn applied(&self) -> LogIndex {
        self.hub.view().applied
    }

    /// Returns the term in which this node leads and may stamp entries.
    pub(crate) fn leading_term(&self) -> Option<Term> {
        self.raft.leadership().borrow().lead.map(|lead| lead.term)
    }

    /// Waits until the node has applied the log through `index`.
    pub(crate) async fn wait_until_applied(&self, index: LogIndex) {
        let reached = tokio::time::timeout(TIMEOUT, self.hub.wait_applied(index)).await;
        assert!(
            reached.is_ok(),
            "node {} didn't apply {index} in time: {:?}",
            self.node_id,
            self.raft.status()
        );
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

pub(crate) struct Cluster {
    folder: TempDir,
    members: Vec<Member>,
    /// `RaftOptions::kept_behind_snapshot`, or 0 for the default.
    pub(crate) kept_behind_snapshot: u64,
    /// The number of attempts to connect to other nodes.
    pub(crate) connection_attempts: Arc<AtomicUsize>,
    pub(crate) hub_limits: HubLimits,
    pub(crate) timings: Timings,
    /// The newest format that nodes support if they start from now on.
    pub(crate) format: u32,
    /// The number of Hello requests that the nodes have received.
    pub(crate) hello_count: Arc<AtomicUsize>,
    pub(crate) nodes: Vec<Option<Node>>,
}

impl Cluster {
    /// Starts a cluster of `size` nodes, which the first one creates.
    pub(crate) async fn of(size: u64) -> Self {
        let mut cluster = Self::stopped(size);
        for at in 0..cluster.members.len() {
            cluster.start(at).await;
        }
        cluster.node(0).raft.initialize(&cluster.members).await.unwrap();
        cluster
    }

    /// Creates a cluster of `size` nodes, but starts none of them.
    pub(crate) fn stopped(size: u64) -> Self {
        let member = |id| Member {
            node_id: NodeId(id),
            name: NodeName::parse(&format!("n{id}")).unwrap(),
            peer_address: loopback::free_address().to_string(),
            client_address: String::new(),
            voter: true,
        };
        let members: Vec<Member> = (1..=size).map(member).collect();
        Self {
            folder: tempfile::tempdir().unwrap(),
            nodes: members.iter().map(|_| None).collect(),
            kept_behind_snapshot: 0,
            connection_attempts: Arc::default(),
            hub_limits: HubLimits::default(),
            timings: Timings::default(),
            format: FORMAT,
            hello_count: Arc::default(),
            members,
        }
    }

    pub(crate) fn members(&self) -> &[Member] {
        &self.members
    }

    pub(crate) fn folder(&self, at: usize) -> PathBuf {
        self.folder.path().join(format!("n{}", at + 1))
    }

    /// Starts a node that serves no clients and only confirms leaders.
    pub(crate) async fn start(&mut self, at: usize) {
        self.try_start(at).await.unwrap();
    }

    /// Like `start`, but returns an error if Raft doesn't start.
    pub(crate) async fn try_start(&mut self, at: usize) -> Result<(), StartError> {
        self.try_start_with(at, |raft| Arc::new(LeaderConfirmer(raft))).await
    }

    /// Starts a node. `forwards` creates the handler for requests that other nodes forward.
    pub(crate) async fn start_with(&mut self, at: usize, forwards: impl FnOnce(Raft) -> Arc<dyn ForwardHandler>) {
        self.try_start_with(at, forwards).await.unwrap();
    }

    async fn try_start_with(
        &mut self,
        at: usize,
        forwards: impl FnOnce(Raft) -> Arc<dyn ForwardHandler>,
    ) -> Result<(), StartError> {
        let member = self.members[at].clone();
        let identity = Identity {
            cluster_id: ClusterId::new(CLUSTER).unwrap(),
            node_id: member.node_id,
            name: member.name.clone(),
        };
        let folder = self.folder(at);
        let data_dir = eventually("the data directory is released", async || open(&folder)).await;
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let handle = runtime.handle().clone();
        let disk = Disk::default();
        let log = full_disk::Log {
            store: LogStore::open(&data_dir, |error| eprintln!("log failed: {error}")).unwrap(),
            disk: disk.clone(),
        };
        data_dir.save_identity(&identity).unwrap();
        let snapshots = SnapshotStore::open(&data_dir).unwrap();
        let hub = Hub::new(self.hub_limits);
        let peers = Peers::new(PeersConfig {
            name: member.name.clone(),
            runtime: handle.clone(),
            connector: counting_connector(&self.connection_attempts),
        });
        let mut options = RaftOptions {
            timings: self.timings,
            format: self.format,
            ..RaftOptions::new(identity.clone(), handle.clone())
        };
        if self.kept_behind_snapshot > 0 {
            options.kept_behind_snapshot = self.kept_behind_snapshot;
        }
        let raft = Raft::start(options, log, snapshots, Arc::clone(&hub), Arc::clone(&peers)).await;
        let raft = match raft {
            Ok(raft) => raft,
            Err(error) => {
                runtime.shutdown_background();
                return Err(error);
            }
        };
        let service = PeerService::new(Arc::new(HelloHandler {
            node_id: member.node_id,
            format: self.format,
            greeted: Arc::clone(&self.hello_count),
        }));
        service.set_handlers(PeerHandlers {
            cluster_id: identity.cluster_id,
            node_id: identity.node_id,
            consensus: Arc::new(raft.clone()),
            forwards: forwards(raft.clone()),
        });
        let listener = eventually("the port is free", async || {
            std::net::TcpListener::bind(&member.peer_address).ok()
        })
        .await;
        listener.set_nonblocking(true).unwrap();
        handle.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            peer::serve(listener, service, std::future::pending()).await.unwrap();
        });
        self.nodes[at] = Some(Node {
            node_id: member.node_id,
            raft,
            hub,
            peers,
            disk,
            runtime: Some(runtime),
        });
        Ok(())
    }

    pub(crate) fn kill(&mut self, at: usize) {
        self.nodes[at].take().expect("node is running").kill();
    }

    pub(crate) fn node(&self, at: usize) -> &Node {
        self.nodes[at].as_ref().expect("node is running")
    }

    /// Starts the registry's node on top of a Raft node.
    pub(crate) fn registry_node(&self, at: usize, format_delay: Duration) -> roster::node::Node {
        let below = self.node(at);
        roster::node::Node::start(NodeParts {
            cluster_id: ClusterId::new(CLUSTER).unwrap(),
            node_id: below.node_id,
            name: self.members[at].name.clone(),
            raft: below.raft.clone(),
            hub: Arc::clone(&below.hub),
            peers: Arc::clone(&below.peers),
            clock: Arc::new(MachineClock),
            quorum_timeout: Timings::default().election_max,
            format_delay,
        })
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    /// Waits until a running node leads, and returns its index and term.
    pub(crate) async fn leader(&self) -> (usize, Term) {
        eventually("a leader", async || {
            let leads = |(at, node): (usize, &Option<Node>)| Some((at, node.as_ref()?.leading_term()?));
            self.nodes.iter().enumerate().find_map(leads)
        })
        .await
    }

    /// Returns a running node that doesn't lead.
    pub(crate) async fn follower(&self) -> usize {
        let (leader, _) = self.leader().await;
        let mut others = (0..self.nodes.len()).filter(|&at| at != leader && self.nodes[at].is_some());
        others.next_back().expect("a follower is running")
    }

    /// Proposes an entry to the leader, and tries again as long as it certainly wasn't appended.
    pub(crate) async fn commit(&self, entry: Proposal) -> Committed {
        eventually("a commit", async || {
            let (at, term) = self.leader().await;
            match self.node(at).raft.propose(term, entry.clone()).await {
                Ok(committed) => Some(committed),
                Err(ProposeError::NotLeader { .. } | ProposeError::NoQuorum) => None,
                Err(error) => panic!("{error}"),
            }
        })
        .await
    }

    /// Registers the instances `numbers` with several entries in flight, and returns the last log index.
    pub(crate) async fn register(&self, numbers: std::ops::Range<u64>) -> LogIndex {
        let (at, term) = self.leader().await;
        let raft = &self.node(at).raft;
        let proposals: Vec<_> = numbers
            .map(|number| (number, raft.propose(term, register_entry(number))))
            .collect();
        let mut last = LogIndex(0);
        for (number, proposal) in proposals {
            let committed = match proposal.await {
                Ok(committed) => committed,
                Err(ProposeError::NotLeader { .. } | ProposeError::NoQuorum) => {
                    self.commit(register_entry(number)).await
                }
                Err(error) => panic!("{number}: {error}"),
            };
            assert!(committed.applied.replies[0].result.is_ok());
            last = last.max(committed.index);
        }
        last
    }

    /// Waits until all running nodes have applied the log through `index`, and compares their states.
    pub(crate) async fn assert_equal_states_at(&self, index: LogIndex) {
        for node in self.running() {
            node.wait_until_applied(index).await;
        }
        let contents: Vec<Vec<u8>> = self.running().map(Node::content).collect();
        assert!(
            contents.windows(2).all(|pair| pair[0] == pair[1]),
            "the nodes have different states at {index}"
        );
    }
}

impl Drop for Cluster {
    /// Waits until every node has released its data directory, because the process must not end while RocksDB works.
    fn drop(&mut self) {
        self.nodes.clear();
        let start = Instant::now();
        for at in 0..self.members.len() {
            let in_use = || matches!(DataDir::open(&self.folder(at)), Err(OpenError::InUse { .. }));
            while self.folder(at).exists() && in_use() && start.elapsed() < TIMEOUT {
                std::thread::yield_now();
            }
        }
    }
}

fn open(folder: &Path) -> Option<DataDir> {
    match DataDir::open(folder) {
        Ok(data_dir) => Some(data_dir),
        Err(OpenError::InUse { .. }) => None,
        Err(error) => panic!("{error}"),
    }
}

/// Returns a connector that opens TCP connections and counts the attempts.
fn counting_connector(dialled: &Arc<AtomicUsize>) -> Connector {
    let dialled = Arc::clone(dialled);
    Connector::new(move |uri| {
        dialled.fetch_add(1, Ordering::Relaxed);
        async move {
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            let stream = tokio::net::TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(stream)
        }
    })
}

/// Returns the number in an instance's id.
pub(crate) fn number_of(id: impl AsRef<str>) -> u64 {
    id.as_ref().trim_start_matches('i').parse().unwrap()
}

/// Answers Hello requests with the node's id and the format that it supports.
struct HelloHandler {
    node_id: NodeId,
    format: u32,
    greeted: Arc<AtomicUsize>,
}

impl BootstrapHandler for HelloHandler {
    fn hello(&self, _request: HelloRequest) -> HelloResponse {
        self.greeted.fetch_add(1, Ordering::Relaxed);
        HelloResponse {
            node_id: self.node_id.0,
            format: self.format,
            ..HelloResponse::default()
        }
    }

    fn bootstrap(&self, _request: BootstrapRequest) -> BoxFuture<'static, Result<BootstrapResponse, tonic::Status>> {
        async { Err(tonic::Status::failed_precondition("cluster exists already")) }.boxed()
    }
}

/// Confirms leaders, and supports no other forwarded request.
struct LeaderConfirmer(Raft);

impl ForwardHandler for LeaderConfirmer {
    fn forwarded(&self, from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        let last = match request.request {
            Some(forward_request::Request::ConfirmLeader(_)) => self.0.confirm_leader(Term(request.term), from),
            _ => None,
        };
        let answer = ForwardResponse {
            seq: request.seq,
            response: last.map(|last| forward_response::Response::ConfirmedThrough(last.0)),
            clock_ns: 0,
        };
        std::future::ready(answer).boxed()
    }

    fn forward_page(
        &self,
        _request: ForwardPageRequest,
    ) -> BoxFuture<'static, Result<ForwardPageResponse, tonic::Status>> {
        async { Err(tonic::Status::unimplemented("not supported by this test")) }.boxed()
    }
}
