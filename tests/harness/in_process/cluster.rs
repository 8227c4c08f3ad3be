//! Runs the nodes of a cluster in one process, with real sockets and disks. Each node has its own runtime, so that a
//! test can kill it.

use std::{
    ops::Deref,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use futures_util::{FutureExt as _, future::BoxFuture};
use roster_api::transport::Connector;
use roster_core::{
    model::{LogIndex, Member, NodeId, Scope, Selector, Term},
    wire::{
        internal::{
            ClusterRequest, ClusterResponse, ForwardPageRequest, ForwardPageResponse, ForwardRequest, ForwardResponse,
            HelloResponse, JoinRequest, JoinResponse, forward_request, forward_response,
        },
        log::Proposal,
        snapshot::write_item,
    },
};
use roster_raft::{
    peer::{self, ForwardHandler, ResponseFuture},
    raft::{CommittedEntry, ProposeError, Raft, StartError},
    storage::{DataDir, LogStore, OpenError, SnapshotStore},
};
use tempfile::TempDir;
use tokio::runtime::{Builder, Runtime};

use super::{
    RaftNode, Settings,
    full_disk::{self, SimulatedDisk},
    identity, member, peer_service,
};
use crate::{loopback::free_address, poll, writes::registration_entry};

/// Upper bound on any wait, generous enough for a heavily loaded machine.
pub const TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Polls until `condition` returns a value. Panics after [`TIMEOUT`].
pub async fn eventually<T>(description: &str, condition: impl AsyncFnMut() -> Option<T>) -> T {
    let value = poll(TIMEOUT, POLL_INTERVAL, condition).await;
    value.unwrap_or_else(|| panic!("timed out waiting for: {description}"))
}

/// A running node. Dropping it stops its tasks and closes its sockets, like `kill -9`. Queued writes still reach the
/// disk.
pub struct Node {
    pub node_id: NodeId,
    inner: RaftNode,
    disk: SimulatedDisk,
    runtime: Option<Runtime>,
}

impl Deref for Node {
    type Target = RaftNode;

    fn deref(&self) -> &RaftNode {
        &self.inner
    }
}

impl Node {
    /// Makes the simulated disk full, or frees it. These nodes don't monitor free disk space, so the test must also
    /// call [`Raft::set_disk_space`].
    pub fn set_disk_full(&self, full: bool) {
        if full { self.disk.fill() } else { self.disk.free() }
    }

    /// Serializes the state for comparison with other nodes.
    pub fn serialized_state(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        for item in self.hub.view().state.items() {
            write_item(&mut bytes, &item);
        }
        bytes
    }

    /// Returns the ids of all instances.
    pub fn instance_ids(&self) -> impl Iterator<Item = String> {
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

    pub fn applied_index(&self) -> LogIndex {
        self.hub.view().applied
    }

    /// Returns the current term if this node is the leader and is ready to assign lease timestamps.
    pub fn leader_term(&self) -> Option<Term> {
        self.raft.leadership().borrow().lead.map(|lead| lead.term)
    }

    /// Waits until the node has purged its log beyond `index`.
    pub async fn wait_until_purged(&self, index: LogIndex) {
        eventually("the log is purged", async || {
            self.raft.status().purged_index.filter(|purged| *purged > index)
        })
        .await;
    }

    /// Waits until the node has applied the log through `index`.
    pub async fn wait_until_applied(&self, index: LogIndex) {
        let reached = tokio::time::timeout(TIMEOUT, self.hub.wait_applied(index)).await;
        assert!(
            reached.is_ok(),
            "node {} didn't apply log index {index} in time: {:?}",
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

pub struct Cluster {
    directory: TempDir,
    members: Vec<Member>,
    /// Settings applied to each node the next time it starts.
    pub settings: Settings,
    /// The number of attempts to connect to other nodes.
    pub connection_attempts: Arc<AtomicUsize>,
    /// The number of Hello requests that the nodes have received.
    pub hello_count: Arc<AtomicUsize>,
    pub nodes: Vec<Option<Node>>,
}

impl Cluster {
    /// Starts a cluster of `size` nodes with the default settings.
    pub async fn with_size(size: u64) -> Self {
        Self::with_settings(size, Settings::default()).await
    }

    /// Starts `size` nodes, and initializes the cluster on the first node.
    pub async fn with_settings(size: u64, settings: Settings) -> Self {
        let mut cluster = Self::stopped(size);
        cluster.settings = settings;
        for node_index in 0..cluster.members.len() {
            cluster.start(node_index).await;
        }
        cluster.node(0).raft.initialize(&cluster.members).await.unwrap();
        cluster
    }

    /// Creates a cluster of `size` nodes, but starts none of them.
    pub fn stopped(size: u64) -> Self {
        let members: Vec<Member> = (1..=size).map(|id| member(id, free_address().to_string())).collect();
        Self {
            directory: tempfile::tempdir().unwrap(),
            nodes: members.iter().map(|_| None).collect(),
            settings: Settings::default(),
            connection_attempts: Arc::default(),
            hello_count: Arc::default(),
            members,
        }
    }

    pub fn members(&self) -> &[Member] {
        &self.members
    }

    pub fn data_dir_path(&self, node_index: usize) -> PathBuf {
        self.directory.path().join(format!("n{}", node_index + 1))
    }

    /// Opens a node's data directory, after waiting for a killed node to release it.
    pub async fn open_data_dir(&self, node_index: usize) -> DataDir {
        eventually("the data directory is released", async || {
            match DataDir::open(&self.data_dir_path(node_index)) {
                Ok(data_dir) => Some(data_dir),
                Err(OpenError::InUse { .. }) => None,
                Err(error) => panic!("{error}"),
            }
        })
        .await
    }

    /// Starts a node without a client API. The only forwarded request it handles is `ConfirmLeader`.
    pub async fn start(&mut self, node_index: usize) {
        self.try_start(node_index).await.unwrap();
    }

    /// Like `start`, but returns an error if Raft doesn't start.
    pub async fn try_start(&mut self, node_index: usize) -> Result<(), StartError> {
        self.try_start_with(node_index, |raft| Arc::new(ConfirmLeaderHandler(raft)))
            .await
    }

    /// Starts a node. `new_handler` creates the handler for requests forwarded by other nodes.
    pub async fn start_with(&mut self, node_index: usize, new_handler: impl FnOnce(Raft) -> Arc<dyn ForwardHandler>) {
        self.try_start_with(node_index, new_handler).await.unwrap();
    }

    async fn try_start_with(
        &mut self,
        node_index: usize,
        new_handler: impl FnOnce(Raft) -> Arc<dyn ForwardHandler>,
    ) -> Result<(), StartError> {
        let member = self.members[node_index].clone();
        let identity = identity(&member);
        let data_dir = self.open_data_dir(node_index).await;
        let runtime = Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let handle = runtime.handle().clone();
        let disk = SimulatedDisk::default();
        let log = full_disk::FullDiskLog {
            store: LogStore::open(&data_dir, |error| eprintln!("log failed: {error}")).unwrap(),
            disk: disk.clone(),
        };
        data_dir.save_identity(&identity).unwrap();
        let snapshots = SnapshotStore::open(&data_dir).unwrap();
        let connector = counting_connector(&self.connection_attempts);
        let inner = match RaftNode::start(identity, self.settings, log, snapshots, connector, handle.clone()).await {
            Ok(inner) => inner,
            Err(error) => {
                runtime.shutdown_background();
                return Err(error);
            }
        };
        let hello = HelloResponse {
            name: member.name.to_string(),
            cluster_id: inner.identity.cluster_id.to_string(),
            node_id: member.node_id.0,
            format: self.settings.format,
            ..HelloResponse::default()
        };
        let service = peer_service(hello, self.hello_count.clone());
        service.set_handlers(inner.peer_handlers(new_handler(inner.raft.clone())));
        let listener = eventually("the port is free", async || {
            std::net::TcpListener::bind(&member.peer_address).ok()
        })
        .await;
        listener.set_nonblocking(true).unwrap();
        handle.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            peer::serve(listener, None, service, std::future::pending())
                .await
                .unwrap();
        });
        self.nodes[node_index] = Some(Node {
            node_id: member.node_id,
            inner,
            disk,
            runtime: Some(runtime),
        });
        Ok(())
    }

    pub fn kill(&mut self, node_index: usize) {
        drop(self.nodes[node_index].take().expect("node is running"));
    }

    pub fn node(&self, node_index: usize) -> &Node {
        self.nodes[node_index].as_ref().expect("node is running")
    }

    pub fn running_nodes(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    /// Waits for a leader and returns its node index and term.
    pub async fn leader(&self) -> (usize, Term) {
        eventually("a leader", async || {
            let as_leader =
                |(node_index, node): (usize, &Option<Node>)| Some((node_index, node.as_ref()?.leader_term()?));
            self.nodes.iter().enumerate().find_map(as_leader)
        })
        .await
    }

    /// Returns the index of a running follower.
    pub async fn follower(&self) -> usize {
        let (leader, _) = self.leader().await;
        let mut others =
            (0..self.nodes.len()).filter(|&node_index| node_index != leader && self.nodes[node_index].is_some());
        others.next_back().expect("a follower is running")
    }

    /// Proposes an entry to the leader, retrying on errors that guarantee it wasn't appended.
    pub async fn commit(&self, entry: Proposal) -> CommittedEntry {
        eventually("a commit", async || {
            let (node_index, term) = self.leader().await;
            match self.node(node_index).raft.propose(term, entry.clone()).await {
                Ok(committed) => Some(committed),
                Err(ProposeError::NotLeader | ProposeError::NoQuorum) => None,
                Err(error) => panic!("{error}"),
            }
        })
        .await
    }

    /// Commits an entry that triggers a snapshot on the given node (and usually on all running nodes), and returns the
    /// entry's index. Requires [`Settings::short_log`].
    pub async fn trigger_snapshot(&self, node_index: usize) -> LogIndex {
        let committed = self.commit(self.node(node_index).snapshot_trigger_entry()).await;
        assert!(committed.applied.replies.iter().all(|reply| reply.result.is_err()));
        committed.index
    }

    /// Registers an instance for each number in the range, pipelining the proposals. Returns the last log index.
    pub async fn register(&self, numbers: std::ops::Range<u64>) -> LogIndex {
        let (node_index, term) = self.leader().await;
        let raft = &self.node(node_index).raft;
        let proposals: Vec<_> = numbers
            .map(|number| (number, raft.propose(term, registration_entry(number))))
            .collect();
        let mut last = LogIndex(0);
        for (number, proposal) in proposals {
            let committed = match proposal.await {
                Ok(committed) => committed,
                Err(ProposeError::NotLeader | ProposeError::NoQuorum) => self.commit(registration_entry(number)).await,
                Err(error) => panic!("{number}: {error}"),
            };
            assert!(committed.applied.replies[0].result.is_ok());
            last = last.max(committed.index);
        }
        last
    }

    /// Waits until all running nodes have applied the log through `index`, and compares their states.
    pub async fn assert_equal_states_at(&self, index: LogIndex) {
        for node in self.running_nodes() {
            node.wait_until_applied(index).await;
        }
        let states: Vec<Vec<u8>> = self.running_nodes().map(Node::serialized_state).collect();
        assert!(
            states.windows(2).all(|pair| pair[0] == pair[1]),
            "node states differ at log index {index}"
        );
    }
}

impl Drop for Cluster {
    /// Waits for every node to release its data directory. Exiting while RocksDB is still open can crash the process.
    fn drop(&mut self) {
        self.nodes.clear();
        let start = Instant::now();
        for node_index in 0..self.members.len() {
            let in_use = || {
                matches!(
                    DataDir::open(&self.data_dir_path(node_index)),
                    Err(OpenError::InUse { .. })
                )
            };
            while self.data_dir_path(node_index).exists() && in_use() && start.elapsed() < TIMEOUT {
                std::thread::sleep(POLL_INTERVAL);
            }
        }
    }
}

/// Returns a connector that opens TCP connections and counts the attempts.
fn counting_connector(attempts: &Arc<AtomicUsize>) -> Connector {
    let attempts = Arc::clone(attempts);
    Connector::new(move |uri| {
        attempts.fetch_add(1, Ordering::Relaxed);
        async move {
            let address = uri.authority().map(ToString::to_string).unwrap_or_default();
            let stream = tokio::net::TcpStream::connect(address).await?;
            stream.set_nodelay(true)?;
            Ok(stream)
        }
    })
}

/// A forward handler that only supports `ConfirmLeader`.
struct ConfirmLeaderHandler(Raft);

impl ForwardHandler for ConfirmLeaderHandler {
    fn handle_cluster_request(&self, _: ClusterRequest) -> ResponseFuture<ClusterResponse> {
        Box::pin(async { Err(tonic::Status::unimplemented("not used by these tests")) })
    }

    fn handle_join(&self, _: JoinRequest) -> ResponseFuture<JoinResponse> {
        Box::pin(async { Err(tonic::Status::unimplemented("not used by these tests")) })
    }

    fn handle_request(&self, from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        let last = match request.request {
            Some(forward_request::Request::ConfirmLeader(_)) => self.0.confirm_leader(Term(request.term), from),
            _ => None,
        };
        let response = ForwardResponse {
            seq: request.seq,
            response: last.map(|last| forward_response::Response::ConfirmedThrough(last.0)),
            clock_ns: 0,
        };
        std::future::ready(response).boxed()
    }

    fn handle_page_request(
        &self,
        _request: ForwardPageRequest,
    ) -> BoxFuture<'static, Result<ForwardPageResponse, tonic::Status>> {
        async { Err(tonic::Status::unimplemented("not supported by this test")) }.boxed()
    }
}
