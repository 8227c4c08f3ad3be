//! A test fixture that runs a cluster in one process. Raft uses real sockets and disks, but tests call the client API
//! directly.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    time::Duration,
};

use futures_util::{FutureExt as _, future::BoxFuture};
use parking_lot::Mutex;
use roster::{
    node::{FORMAT_UPGRADE_DELAY, Node},
    service::Api,
};
use roster_core::{
    model::{LeaseId, NodeId, Revision},
    registry::Outcome,
    watch::HubLimits,
    wire::{
        command::{Write, WriteRequest},
        internal::{
            ClusterRequest, ClusterResponse, ForwardPageRequest, ForwardPageResponse, ForwardRequest, ForwardResponse,
            JoinRequest, JoinResponse, forward_request::Request,
        },
        v1::{self, registry_client::RegistryClient},
    },
};
use roster_raft::{
    peer::{ForwardHandler, ResponseFuture},
    raft::DiskSpace,
};
use tokio::{runtime::Builder, time::Instant};

pub(crate) use crate::cluster::harness::in_process::TIMEOUT;
use crate::cluster::{
    harness::in_process::{Cluster, eventually},
    writes::{grant, instance, register, validated_write},
};

/// The maximum size of a metadata value in these tests.
const VALUE_MAX_BYTES: usize = 4_000;

/// An in-process cluster with a fault interceptor in front of each node.
pub(crate) struct TestCluster {
    pub(crate) nodes: Vec<Node>,
    interceptors: Vec<Interceptor>,
    cluster: Cluster,
}

/// Runs a test against a new cluster of `size` nodes, on a runtime with `threads` worker threads (0 for
/// single-threaded). The runtime is shut down before the nodes are dropped, so that no leftover task keeps a data
/// directory open.
pub(crate) fn run_test<T>(
    size: u64,
    limits: HubLimits,
    threads: usize,
    test: impl AsyncFnOnce(&TestCluster) -> T,
) -> T {
    // Locals are dropped in reverse order, so the runtime stops first, even if the test panics.
    let mut nodes = None;
    let runtime = match threads {
        0 => Builder::new_current_thread().enable_all().build(),
        threads => Builder::new_multi_thread().worker_threads(threads).enable_all().build(),
    };
    let runtime = runtime.unwrap();
    let nodes: &TestCluster = nodes.insert(runtime.block_on(TestCluster::start(size, limits)));
    runtime.block_on(test(nodes))
}

impl TestCluster {
    /// Starts `size` nodes and waits until each can serve a linearizable read.
    async fn start(size: u64, limits: HubLimits) -> Self {
        let mut cluster = Cluster::stopped(size);
        cluster.settings.hub_limits = limits;
        let (mut nodes, mut interceptors) = (Vec::new(), Vec::new());
        for index in 0..cluster.members().len() {
            let interceptor = Interceptor::default();
            cluster.start_with(index, |_raft| Arc::new(interceptor.clone())).await;
            let node = crate::cluster::start_registry_node(cluster.node(index), FORMAT_UPGRADE_DELAY);
            interceptor.attach(node.clone());
            nodes.push(node);
            interceptors.push(interceptor);
        }
        cluster.node(0).raft.initialize(cluster.members()).await.unwrap();
        let nodes = Self {
            nodes,
            interceptors,
            cluster,
        };
        for node in &nodes.nodes {
            eventually("a linearizable read", async || {
                node.read(Default::default(), deadline_in(TIMEOUT)).await.ok()
            })
            .await;
        }
        nodes
    }

    /// Fills a node's disk, so that the node can't write anything.
    pub(crate) fn fill_disk(&self, node: &Node) {
        let mut raft_nodes = self.cluster.running_nodes();
        let raft_node = raft_nodes.find(|raft_node| raft_node.node_id == node.node_id());
        raft_node.expect("the node is running").set_disk_full(true);
        node.raft().set_disk_space(DiskSpace::Exhausted);
    }

    /// Returns the leader, its [`Interceptor`], and a follower.
    pub(crate) async fn leader_and_follower(&self) -> (&Node, &Interceptor, &Node) {
        let (leader, _term) = self.cluster.leader().await;
        let follower = (leader + 1) % self.nodes.len();
        (&self.nodes[leader], &self.interceptors[leader], &self.nodes[follower])
    }
}

/// Returns a client that calls the node's API in-process. There are no network buffers, so backpressure reaches the
/// node immediately.
pub(crate) fn in_process_client(node: &Node) -> RegistryClient<Api> {
    let api = Api::default();
    api.start(node.clone());
    RegistryClient::new(api)
}

/// Returns a deadline `duration` from now.
pub(crate) fn deadline_in(duration: Duration) -> Instant {
    Instant::now() + duration
}

/// Registers a permanent test instance with the given number and version. Returns the new revision.
pub(crate) async fn put(node: &Node, number: u64, version: &str) -> Revision {
    let instance = v1::Instance {
        version: version.into(),
        ..instance(number)
    };
    write(node, register(instance, "")).await
}

/// Registers many instances with `bytes` of metadata each, in one revision.
pub(crate) async fn put_many(node: &Node, numbers: std::ops::Range<u64>, bytes: usize) -> Revision {
    let instances = numbers.map(|number| {
        let mut instance = instance(number);
        // Split the metadata across several keys to stay under the value size limit.
        for index in 0..bytes.div_ceil(VALUE_MAX_BYTES) {
            let value = "x".repeat(VALUE_MAX_BYTES.min(bytes - index * VALUE_MAX_BYTES));
            instance.metadata.insert(format!("k{index:02}"), value);
        }
        instance
    });
    let batch = v1::BatchRegisterRequest {
        instances: instances.collect(),
        hold: Some(v1::batch_register_request::Hold::Permanent(true)),
        ..Default::default()
    };
    write(node, validated_write(WriteRequest::BatchRegister(batch))).await
}

/// Deregisters the test instance with the given number.
pub(crate) async fn deregister(node: &Node, number: u64) -> Revision {
    let deregister = v1::DeregisterRequest {
        key: instance(number).key,
        ..Default::default()
    };
    write(node, validated_write(WriteRequest::Deregister(deregister))).await
}

pub(crate) async fn grant_lease(node: &Node) -> LeaseId {
    match node.write(grant(0), None, deadline_in(TIMEOUT)).await.unwrap() {
        (_, Outcome::Granted(lease)) => lease.lease_id,
        other => panic!("{other:?}"),
    }
}

async fn write(node: &Node, write: Write) -> Revision {
    let (revision, _outcome) = node.write(write, None, deadline_in(TIMEOUT)).await.unwrap();
    revision
}

/// Intercepts requests forwarded to a node, and can block or delay them. This simulates a node whose Raft layer is
/// healthy but whose API is stuck.
#[derive(Clone, Default)]
pub(crate) struct Interceptor(Arc<InterceptorState>);

#[derive(Default)]
struct InterceptorState {
    handler: OnceLock<Box<dyn ForwardHandler>>,
    is_blocking: AtomicBool,
    blocked_renewals: AtomicUsize,
    blocked_reads: AtomicUsize,
    is_delaying_writes: AtomicBool,
    delayed_writes: Mutex<Vec<(NodeId, ForwardRequest)>>,
}

impl Interceptor {
    fn attach(&self, node: Node) {
        assert!(
            self.0.handler.set(Box::new(node)).is_ok(),
            "the interceptor is already attached to a node"
        );
    }

    /// Makes all subsequent client calls hang.
    pub(crate) fn block_calls(&self) {
        self.0.is_blocking.store(true, Ordering::SeqCst);
    }

    /// Queues subsequent writes instead of delivering them. Their senders get an unknown outcome, as if the connection
    /// had broken.
    pub(crate) fn delay_writes(&self) {
        self.0.is_delaying_writes.store(true, Ordering::SeqCst);
    }

    /// Delivers the queued writes, and returns how many there were.
    pub(crate) async fn release_writes(&self) -> usize {
        let delayed = std::mem::take(&mut *self.0.delayed_writes.lock());
        let handler = self.0.handler.get().expect("the interceptor is attached to a node");
        let deliveries = delayed
            .into_iter()
            .map(|(from, write)| handler.handle_request(from, write));
        futures_util::future::join_all(deliveries).await.len()
    }

    /// Returns the number of blocked renewal requests.
    pub(crate) fn blocked_renewals(&self) -> usize {
        self.0.blocked_renewals.load(Ordering::SeqCst)
    }

    /// Returns the number of blocked read index requests.
    pub(crate) fn blocked_reads(&self) -> usize {
        self.0.blocked_reads.load(Ordering::SeqCst)
    }
}

impl ForwardHandler for Interceptor {
    fn handle_cluster_request(&self, _: ClusterRequest) -> ResponseFuture<ClusterResponse> {
        Box::pin(async { Err(tonic::Status::unimplemented("not used by these tests")) })
    }

    fn handle_join(&self, _: JoinRequest) -> ResponseFuture<JoinResponse> {
        Box::pin(async { Err(tonic::Status::unimplemented("not used by these tests")) })
    }

    fn handle_request(&self, from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        // `ConfirmLeader` is part of the peer protocol rather than a client call, so it always gets through.
        let is_client_call = !matches!(request.request, Some(Request::ConfirmLeader(_)));
        if is_client_call && self.0.is_blocking.load(Ordering::SeqCst) {
            match &request.request {
                Some(Request::Renewals(_)) => self.0.blocked_renewals.fetch_add(1, Ordering::SeqCst),
                Some(Request::ReadIndex(_)) => self.0.blocked_reads.fetch_add(1, Ordering::SeqCst),
                Some(Request::Command(_) | Request::ConfirmLeader(_)) | None => 0,
            };
            return std::future::pending().boxed();
        }
        if matches!(request.request, Some(Request::Command(_))) && self.0.is_delaying_writes.load(Ordering::SeqCst) {
            let unknown = ForwardResponse {
                seq: request.seq,
                ..ForwardResponse::default()
            };
            self.0.delayed_writes.lock().push((from, request));
            return std::future::ready(unknown).boxed();
        }
        let handler = self.0.handler.get().expect("the interceptor is attached to a node");
        handler.handle_request(from, request)
    }

    fn handle_page_request(
        &self,
        request: ForwardPageRequest,
    ) -> BoxFuture<'static, Result<ForwardPageResponse, tonic::Status>> {
        let handler = self.0.handler.get().expect("the interceptor is attached to a node");
        handler.handle_page_request(request)
    }
}
