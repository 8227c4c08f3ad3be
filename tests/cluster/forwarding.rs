//! Tests request forwarding between nodes. Failures must distinguish requests that were never sent from those whose
//! outcome is unknown.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the output helps debug failures"
)]

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, join_all},
};
use roster_api::transport::Connector;
use roster_core::{
    model::{ClusterId, Member, NodeId, NodeName, Term},
    wire::internal::{
        AppendRequest, AppendResponse, BootstrapRequest, BootstrapResponse, ClusterRequest, ClusterResponse,
        ForwardPageRequest, ForwardPageResponse, ForwardRenewals, ForwardRequest, ForwardResponse, HelloRequest,
        HelloResponse, JoinRequest, JoinResponse, ReadIndexRequest, SnapshotChunk, SnapshotResponse,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse, forward_request::Request,
        forward_response::Response,
    },
};
use roster_raft::peer::{
    self, BootstrapHandler, Consensus, ForwardHandler, MessageStream, PeerError, PeerHandlers, PeerService, Peers,
    ResponseFuture,
};
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::Semaphore,
};
use tonic::Status;

use crate::cluster::harness::loopback;

const TIMEOUT: Duration = Duration::from_secs(60);
const TERM: Term = Term(3);

/// A fake leader that waits for a permit before answering each request. The response echoes the request's term, or the
/// first lease id of a renewal. The fake records the requests in arrival order. It also records which peers have
/// announced their startup.
#[derive(Clone)]
struct FakeLeader {
    permits: Arc<Semaphore>,
    requests: Arc<Mutex<Vec<u64>>>,
    started_peers: Arc<Mutex<Vec<NodeId>>>,
}

impl FakeLeader {
    fn new(permits: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(permits)),
            requests: Arc::default(),
            started_peers: Arc::default(),
        }
    }
}

impl ForwardHandler for FakeLeader {
    fn handle_cluster_request(&self, _: ClusterRequest) -> ResponseFuture<ClusterResponse> {
        Box::pin(async { Err(tonic::Status::unimplemented("not used by these tests")) })
    }

    fn handle_join(&self, _: JoinRequest) -> ResponseFuture<JoinResponse> {
        Box::pin(async { Err(tonic::Status::unimplemented("not used by these tests")) })
    }

    fn handle_request(&self, _from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        let number = match &request.request {
            Some(Request::Renewals(renewals)) => renewals.lease_id_deltas[0],
            _ => request.term,
        };
        self.requests.lock().unwrap().push(number);
        let permits = Arc::clone(&self.permits);
        async move {
            permits.acquire().await.unwrap().forget();
            ForwardResponse {
                seq: request.seq,
                response: Some(Response::ReadIndex(number)),
                clock_ns: 1,
            }
        }
        .boxed()
    }

    fn handle_page_request(
        &self,
        request: ForwardPageRequest,
    ) -> BoxFuture<'static, Result<ForwardPageResponse, Status>> {
        async move {
            Ok(ForwardPageResponse {
                response: request.request,
            })
        }
        .boxed()
    }
}

struct HelloHandler;

impl BootstrapHandler for HelloHandler {
    fn hello(&self, request: HelloRequest) -> HelloResponse {
        HelloResponse {
            name: format!("not {}", request.name),
            ..HelloResponse::default()
        }
    }

    fn bootstrap(&self, _request: BootstrapRequest) -> BoxFuture<'static, Result<BootstrapResponse, Status>> {
        async { Ok(BootstrapResponse {}) }.boxed()
    }
}

/// A Raft stub that only records which peers have announced their startup.
struct RaftStub(Arc<Mutex<Vec<NodeId>>>);

impl Consensus for RaftStub {
    fn vote(&self, _from: NodeId, _request: VoteRequest) -> BoxFuture<'static, Result<VoteResponse, Status>> {
        async { Err(Status::unimplemented("")) }.boxed()
    }

    fn append(&self, _from: NodeId, _requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse> {
        Box::pin(futures_util::stream::empty())
    }

    fn install_snapshot(
        &self,
        _from: NodeId,
        _chunks: MessageStream<SnapshotChunk>,
    ) -> BoxFuture<'static, Result<SnapshotResponse, Status>> {
        async { Err(Status::unimplemented("")) }.boxed()
    }

    fn peer_started(&self, from: NodeId) -> BoxFuture<'static, ()> {
        self.0.lock().unwrap().push(from);
        async {}.boxed()
    }

    fn transfer_leader(
        &self,
        _from: NodeId,
        _request: TransferLeaderRequest,
    ) -> BoxFuture<'static, Result<TransferLeaderResponse, Status>> {
        async { Err(Status::unimplemented("")) }.boxed()
    }
}

fn test_cluster_id() -> ClusterId {
    ClusterId::new(7).unwrap()
}

/// The peer server of node 2. Dropping it closes the listener and all connections.
struct PeerServer {
    address: String,
    runtime: Option<Runtime>,
}

impl PeerServer {
    fn open(address: &str, leader: &FakeLeader, has_joined: bool) -> Self {
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let start = Instant::now();
        let listener = loop {
            match std::net::TcpListener::bind(address) {
                Ok(listener) => break listener,
                Err(error) => assert!(start.elapsed() < TIMEOUT, "{error}"),
            }
            std::thread::sleep(Duration::from_millis(5));
        };
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let service = PeerService::new(Arc::new(HelloHandler));
        if has_joined {
            service.set_handlers(PeerHandlers {
                cluster_id: test_cluster_id(),
                node_id: NodeId(2),
                consensus: Arc::new(RaftStub(Arc::clone(&leader.started_peers))),
                forwards: Arc::new(leader.clone()),
            });
        }
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            peer::serve(listener, None, service, std::future::pending())
                .await
                .unwrap();
        });
        Self {
            address,
            runtime: Some(runtime),
        }
    }
}

impl Drop for PeerServer {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Returns the peer client of node 1, configured to reach node 2 at `address`.
fn peer_client(address: &str, cluster_id: ClusterId) -> Arc<Peers> {
    let peers = Peers::new(NodeName::parse("n1").unwrap(), Handle::current(), Connector::default());
    peers.set_identity(cluster_id, NodeId(1));
    peers.set_members(&[Member {
        node_id: NodeId(2),
        name: NodeName::parse("n2").unwrap(),
        peer_address: address.to_owned(),
        client_address: String::new(),
        voter: true,
    }]);
    peers
}

fn renewal_request(number: u64) -> Request {
    Request::Renewals(ForwardRenewals {
        lease_id_deltas: vec![number],
        propose_by_ns: u64::MAX,
    })
}

fn read_index_request() -> Request {
    Request::ReadIndex(ReadIndexRequest::default())
}

/// Returns an address that nothing listens on.
fn unused_address() -> String {
    loopback::free_address().to_string()
}

#[tokio::test]
async fn requests_arrive_in_call_order() {
    let leader = FakeLeader::new(1_000);
    let server = PeerServer::open("127.0.0.1:0", &leader, true);
    let peers = peer_client(&server.address, test_cluster_id());
    let pending: Vec<_> = (0..500)
        .map(|number| peers.forward(NodeId(2), TERM, renewal_request(number), TIMEOUT))
        .collect();
    // Poll the futures in reverse, to check that requests are sent in call order rather than poll order.
    let responses = join_all(pending.into_iter().rev()).await;
    for (number, reply) in (0..500).rev().zip(responses) {
        assert_eq!(reply.unwrap().response, Response::ReadIndex(number));
    }
    assert!(leader.requests.lock().unwrap().is_sorted());
}

#[tokio::test]
async fn renewals_do_not_wait_behind_other_requests() {
    let leader = FakeLeader::new(0);
    let server = PeerServer::open("127.0.0.1:0", &leader, true);
    let peers = peer_client(&server.address, test_cluster_id());
    let (start, mut unanswered) = (Instant::now(), Vec::new());
    // Reach the limit on in-flight requests per stream.
    while leader.requests.lock().unwrap().len() < 8_192 {
        assert!(start.elapsed() < TIMEOUT);
        let mut request = Box::pin(peers.forward(NodeId(2), TERM, read_index_request(), TIMEOUT));
        if (&mut request).now_or_never().is_none() {
            unanswered.push(request);
        }
        tokio::task::yield_now().await;
    }
    let _renewal = peers.forward(NodeId(2), TERM, renewal_request(77), TIMEOUT);
    while !leader.requests.lock().unwrap().contains(&77) {
        assert!(start.elapsed() < TIMEOUT, "the renewal didn't arrive");
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn broken_connection_makes_outcome_unknown() {
    let leader = FakeLeader::new(0);
    let server = PeerServer::open("127.0.0.1:0", &leader, true);
    let address = server.address.clone();
    let peers = peer_client(&address, test_cluster_id());
    let pending = tokio::spawn(peers.forward(NodeId(2), TERM, read_index_request(), TIMEOUT));
    let start = Instant::now();
    while leader.requests.lock().unwrap().is_empty() {
        assert!(start.elapsed() < TIMEOUT);
        tokio::task::yield_now().await;
    }
    drop(server);
    let error = pending.await.unwrap().unwrap_err();
    assert!(matches!(error, PeerError::Broken), "{error:?}");

    let leader = FakeLeader::new(10);
    let _server = PeerServer::open(&address, &leader, true);
    let start = Instant::now();
    let reply = loop {
        match peers.forward(NodeId(2), TERM, read_index_request(), TIMEOUT).await {
            Ok(reply) => break reply,
            Err(error) => assert!(
                matches!(error, PeerError::NotSent(_) | PeerError::Remote(_)) && start.elapsed() < TIMEOUT,
                "{error:?}"
            ),
        }
    };
    assert_eq!(reply.response, Response::ReadIndex(TERM.0));
}

#[tokio::test]
async fn request_without_connection_is_not_sent() {
    let peers = peer_client(&unused_address(), test_cluster_id());
    let error = peers
        .forward(NodeId(2), TERM, read_index_request(), TIMEOUT)
        .await
        .unwrap_err();
    assert!(matches!(error, PeerError::NotSent(_)), "{error:?}");
    let error = peers
        .forward(NodeId(9), TERM, read_index_request(), TIMEOUT)
        .await
        .unwrap_err();
    assert!(matches!(error, PeerError::NotSent(_)), "unknown member: {error:?}");
}

#[tokio::test]
async fn timed_out_request_has_unknown_outcome() {
    let leader = FakeLeader::new(0);
    let server = PeerServer::open("127.0.0.1:0", &leader, true);
    let peers = peer_client(&server.address, test_cluster_id());
    let error = peers
        .forward(NodeId(2), TERM, read_index_request(), Duration::from_secs(1))
        .await
        .unwrap_err();
    assert!(matches!(error, PeerError::TimedOut), "{error:?}");
}

#[tokio::test]
async fn node_outside_cluster_rejects_forwarded_requests() {
    let leader = FakeLeader::new(10);
    let server = PeerServer::open("127.0.0.1:0", &leader, true);
    let other = ClusterId::new(8).unwrap();
    let error = peer_client(&server.address, other)
        .forward(NodeId(2), TERM, read_index_request(), TIMEOUT)
        .await
        .unwrap_err();
    assert!(matches!(error, PeerError::NotSent(_)), "{error:?}");

    let unjoined = PeerServer::open("127.0.0.1:0", &leader, false);
    let peers = peer_client(&unjoined.address, test_cluster_id());
    let error = peers
        .forward(NodeId(2), TERM, read_index_request(), TIMEOUT)
        .await
        .unwrap_err();
    assert!(matches!(error, PeerError::NotSent(_)), "{error:?}");
    assert!(leader.requests.lock().unwrap().is_empty());
    // A node that hasn't joined a cluster still serves Hello and Bootstrap.
    assert_eq!(peers.hello(&unjoined.address).await.unwrap().name, "not n1");
    peers
        .bootstrap(&unjoined.address, BootstrapRequest::default())
        .await
        .unwrap();
}

#[tokio::test]
async fn startup_announcement_from_another_cluster_is_ignored() {
    let leader = FakeLeader::new(0);
    let server = PeerServer::open("127.0.0.1:0", &leader, true);
    let member = peer_client(&server.address, test_cluster_id());
    member.hello(&server.address).await.unwrap();
    let non_member = peer_client(&server.address, ClusterId::new(8).unwrap());
    // A startup announcement from another cluster gets a response, but is otherwise ignored.
    non_member.announce_start(NodeId(2)).await.unwrap();
    assert_eq!(*leader.started_peers.lock().unwrap(), []);
    member.announce_start(NodeId(2)).await.unwrap();
    assert_eq!(*leader.started_peers.lock().unwrap(), [NodeId(1)]);
    assert!(matches!(
        member.announce_start(NodeId(3)).await,
        Err(PeerError::NotSent(_))
    ));

    // A node that hasn't joined a cluster ignores startup announcements.
    let unjoined = PeerServer::open("127.0.0.1:0", &leader, false);
    peer_client(&unjoined.address, test_cluster_id())
        .announce_start(NodeId(2))
        .await
        .unwrap();
    assert_eq!(leader.started_peers.lock().unwrap().len(), 1);
}

/// More requests than a stream can queue and have in flight.
const BURST: u64 = 16_000;

#[tokio::test]
async fn burst_beyond_the_queue_limit_waits_for_room() {
    let leader = FakeLeader::new(Semaphore::MAX_PERMITS);
    let server = PeerServer::open("127.0.0.1:0", &leader, true);
    let peers = peer_client(&server.address, test_cluster_id());
    let burst = (0..BURST).map(|number| tokio::spawn(peers.forward(NodeId(2), TERM, renewal_request(number), TIMEOUT)));
    for (number, task) in (0..).zip(Vec::from_iter(burst)) {
        assert_eq!(task.await.unwrap().unwrap().response, Response::ReadIndex(number));
    }
}

#[tokio::test]
async fn request_that_finds_no_room_is_never_sent() {
    let leader = FakeLeader::new(0);
    let server = PeerServer::open("127.0.0.1:0", &leader, true);
    let peers = peer_client(&server.address, test_cluster_id());
    let forward = |number, timeout| peers.forward(NodeId(2), TERM, renewal_request(number), timeout);
    let burst = Vec::from_iter((0..BURST).map(|number| tokio::spawn(forward(number, TIMEOUT))));
    let rejection = tokio::spawn(forward(BURST, Duration::from_millis(100)))
        .await
        .unwrap()
        .unwrap_err();
    assert!(matches!(rejection, PeerError::QueueFull), "{rejection:?}");
    leader.permits.add_permits(Semaphore::MAX_PERMITS);
    for task in burst {
        task.await.unwrap().unwrap();
    }
    assert!(!leader.requests.lock().unwrap().contains(&BURST));
}

#[tokio::test]
async fn page_requests_are_forwarded() {
    let leader = FakeLeader::new(0);
    let server = PeerServer::open("127.0.0.1:0", &leader, true);
    let peers = peer_client(&server.address, test_cluster_id());
    let request = ForwardPageRequest {
        method: "List".into(),
        request: b"page".as_slice().into(),
    };
    let reply = peers.forward_page(NodeId(2), request, TIMEOUT).await.unwrap();
    assert_eq!(&reply.response[..], b"page");
}
