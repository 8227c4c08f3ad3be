//! A cluster of complete nodes in one process. Raft uses real sockets and disks, and the tests call the API directly.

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
    model::{LeaseId, NodeId, Revision},
    node::{FORMAT_DELAY, Node},
    peer::ForwardHandler,
    raft::DiskSpace,
    registry::Outcome,
    service::Api,
    watch::HubLimits,
    wire::{
        internal::{
            ForwardPageRequest, ForwardPageResponse, ForwardRequest, ForwardResponse, forward_request::Request,
        },
        request::{Write, WriteRequest},
        v1::{self, registry_client::RegistryClient},
    },
};
use tokio::{runtime::Builder, time::Instant};

pub(crate) use crate::harness::in_process::TIMEOUT;
use crate::{
    harness::in_process::{Cluster, eventually},
    writes::{checked, grant, instance, register},
};

/// The maximum size of a metadata value in these tests.
const VALUE_BYTES: usize = 4_000;

/// A cluster of complete nodes.
pub(crate) struct Nodes {
    pub(crate) nodes: Vec<Node>,
    gates: Vec<Gate>,
    cluster: Cluster,
}

/// Runs a test on a new cluster of `size` nodes. The runtime has `threads` worker threads; 0 means single-threaded.
/// It stops before the nodes are dropped, so no remaining task can keep a data directory open.
pub(crate) fn run_test<T>(size: u64, limits: HubLimits, threads: usize, test: impl AsyncFnOnce(&Nodes) -> T) -> T {
    // Locals are dropped in reverse order, so the runtime stops first, even if the test panics.
    let mut nodes = None;
    let runtime = match threads {
        0 => Builder::new_current_thread().enable_all().build(),
        threads => Builder::new_multi_thread().worker_threads(threads).enable_all().build(),
    };
    let runtime = runtime.unwrap();
    let nodes: &Nodes = nodes.insert(runtime.block_on(Nodes::of(size, limits)));
    runtime.block_on(test(nodes))
}

impl Nodes {
    /// Starts `size` nodes and waits until each can serve a linearizable read.
    async fn of(size: u64, limits: HubLimits) -> Self {
        let mut cluster = Cluster::stopped(size);
        cluster.settings.hub_limits = limits;
        let (mut nodes, mut gates) = (Vec::new(), Vec::new());
        for at in 0..cluster.members().len() {
            let gate = Gate::default();
            cluster.start_with(at, |_raft| Arc::new(gate.clone())).await;
            let node = cluster.registry_node(at, FORMAT_DELAY);
            gate.open_to(node.clone());
            nodes.push(node);
            gates.push(gate);
        }
        cluster.node(0).raft.initialize(cluster.members()).await.unwrap();
        let nodes = Self { nodes, gates, cluster };
        for node in &nodes.nodes {
            eventually("a linearizable read", async || {
                node.read(Default::default(), deadline_in(TIMEOUT)).await.ok()
            })
            .await;
        }
        nodes
    }

    /// Fills a node's disk, so that the node can't write anything.
    pub(crate) fn exhaust_disk(&self, node: &Node) {
        let mut all = self.cluster.running();
        let raft_node = all.find(|raft_node| raft_node.node_id == node.node_id());
        raft_node.expect("the node is running").set_disk_full(true);
        node.raft().set_disk_space(DiskSpace::Exhausted);
    }

    /// Returns the leader, its [`Gate`], and a follower.
    pub(crate) async fn leader_and_follower(&self) -> (&Node, &Gate, &Node) {
        let (leader, _term) = self.cluster.leader().await;
        let follower = (leader + 1) % self.nodes.len();
        (&self.nodes[leader], &self.gates[leader], &self.nodes[follower])
    }
}

/// Returns a client that calls a node's API without a network, so that only the node itself buffers messages.
pub(crate) fn registry(node: &Node) -> RegistryClient<Api> {
    let api = Api::new(axum::Router::new());
    api.start(node.clone());
    RegistryClient::new(api)
}

/// Returns a deadline `duration` from now.
pub(crate) fn deadline_in(duration: Duration) -> Instant {
    Instant::now() + duration
}

/// Registers permanent instance `number` of `web` with `text` as its version, and returns the revision.
pub(crate) async fn put(node: &Node, number: u64, text: &str) -> Revision {
    let instance = v1::Instance {
        version: text.into(),
        ..instance(number)
    };
    write(node, register(instance, "")).await
}

/// Registers many instances with `bytes` of metadata each, in one revision.
pub(crate) async fn put_many(node: &Node, numbers: std::ops::Range<u64>, bytes: usize) -> Revision {
    let instances = numbers.map(|number| {
        let mut instance = instance(number);
        // Split the metadata across several keys to stay under the value size limit.
        for at in 0..bytes.div_ceil(VALUE_BYTES) {
            let value = "x".repeat(VALUE_BYTES.min(bytes - at * VALUE_BYTES));
            instance.metadata.insert(format!("k{at:02}"), value);
        }
        instance
    });
    let batch = v1::BatchRegisterRequest {
        instances: instances.collect(),
        hold: Some(v1::batch_register_request::Hold::Permanent(true)),
        ..Default::default()
    };
    write(node, checked(WriteRequest::BatchRegister(batch))).await
}

/// Deregisters instance `number` of `web`.
pub(crate) async fn deregister(node: &Node, number: u64) -> Revision {
    let deregister = v1::DeregisterRequest {
        key: instance(number).key,
        ..Default::default()
    };
    write(node, checked(WriteRequest::Deregister(deregister))).await
}

pub(crate) async fn grant_lease(node: &Node) -> LeaseId {
    match node.write(grant(0), deadline_in(TIMEOUT)).await.unwrap() {
        (_, Outcome::Granted(lease)) => lease.lease_id,
        other => panic!("{other:?}"),
    }
}

async fn write(node: &Node, write: Write) -> Revision {
    let (revision, _outcome) = node.write(write, deadline_in(TIMEOUT)).await.unwrap();
    revision
}

/// Intercepts calls forwarded to a node. Once the gate is shut they hang forever, which simulates a node whose Raft
/// layer is healthy but whose API is stuck.
#[derive(Clone, Default)]
pub(crate) struct Gate(Arc<GateState>);

#[derive(Default)]
struct GateState {
    forwards: OnceLock<Box<dyn ForwardHandler>>,
    shut: AtomicBool,
    renewals: AtomicUsize,
    reads: AtomicUsize,
    holds_writes: AtomicBool,
    held_writes: Mutex<Vec<(NodeId, ForwardRequest)>>,
}

impl Gate {
    fn open_to(&self, node: Node) {
        assert!(
            self.0.forwards.set(Box::new(node)).is_ok(),
            "the gate already has a node"
        );
    }

    /// Makes all subsequent client calls hang.
    pub(crate) fn shut(&self) {
        self.0.shut.store(true, Ordering::SeqCst);
    }

    /// Holds back all subsequent writes, and tells their senders that the outcome is unknown, as a broken connection
    /// does.
    pub(crate) fn hold_writes(&self) {
        self.0.holds_writes.store(true, Ordering::SeqCst);
    }

    /// Delivers the writes that were held back, and returns their number.
    pub(crate) async fn release_writes(&self) -> usize {
        let held = std::mem::take(&mut *self.0.held_writes.lock());
        let forwards = self.0.forwards.get().expect("the gate has a node");
        let deliveries = held.into_iter().map(|(from, write)| forwards.forwarded(from, write));
        futures_util::future::join_all(deliveries).await.len()
    }

    /// Returns the number of renewal messages the gate has blocked.
    pub(crate) fn renewals(&self) -> usize {
        self.0.renewals.load(Ordering::SeqCst)
    }

    /// Returns the number of read index requests the gate has blocked.
    pub(crate) fn reads(&self) -> usize {
        self.0.reads.load(Ordering::SeqCst)
    }
}

impl ForwardHandler for Gate {
    fn forwarded(&self, from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        // `ConfirmLeader` is part of the peer protocol rather than a client call, so it always gets through.
        let is_client_call = !matches!(request.request, Some(Request::ConfirmLeader(_)));
        if is_client_call && self.0.shut.load(Ordering::SeqCst) {
            match &request.request {
                Some(Request::Renewals(_)) => self.0.renewals.fetch_add(1, Ordering::SeqCst),
                Some(Request::ReadIndex(_)) => self.0.reads.fetch_add(1, Ordering::SeqCst),
                Some(Request::Command(_) | Request::ConfirmLeader(_)) | None => 0,
            };
            return std::future::pending().boxed();
        }
        if matches!(request.request, Some(Request::Command(_))) && self.0.holds_writes.load(Ordering::SeqCst) {
            let unknown = ForwardResponse {
                seq: request.seq,
                ..ForwardResponse::default()
            };
            self.0.held_writes.lock().push((from, request));
            return std::future::ready(unknown).boxed();
        }
        let forwards = self.0.forwards.get().expect("the gate has a node");
        forwards.forwarded(from, request)
    }

    fn forward_page(
        &self,
        request: ForwardPageRequest,
    ) -> BoxFuture<'static, Result<ForwardPageResponse, tonic::Status>> {
        let forwards = self.0.forwards.get().expect("the gate has a node");
        forwards.forward_page(request)
    }
}
