//! Tests request forwarding between nodes. Failures must distinguish requests that were never sent from those whose
//! outcome is unknown.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the output helps to debug failures"
)]

use std::{
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use futures_util::{
    FutureExt as _,
    future::{BoxFuture, join_all},
};
use roster::{
    model::{ClusterId, Member, NodeId, NodeName, Term},
    peer::{
        self, BootstrapHandler, Consensus, ForwardHandler, MessageStream, PeerError, PeerHandlers, PeerService, Peers,
    },
    wire::internal::{
        AppendRequest, AppendResponse, BootstrapRequest, BootstrapResponse, ForwardPageRequest, ForwardPageResponse,
        ForwardRenewals, ForwardRequest, ForwardResponse, HelloRequest, HelloResponse, ReadIndexRequest, SnapshotChunk,
        SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
        forward_request::Request, forward_response::Response,
    },
};
use roster_api::transport::Connector;
use tokio::{
    runtime::{Builder, Handle, Runtime},
    sync::Semaphore,
};
use tonic::Status;

use crate::harness::loopback;

const TIMEOUT: Duration = Duration::from_secs(60);
const TERM: Term = Term(3);

/// A fake leader that echoes each request's term (or lease id, for renewals) once a permit is available. Records the
/// request order and the senders of greetings (the messages that nodes send to their peers on startup).
#[derive(Clone)]
struct Leader {
    permits: Arc<Semaphore>,
    requests: Arc<Mutex<Vec<u64>>>,
    greetings: Arc<Mutex<Vec<NodeId>>>,
}

impl Leader {
    fn new(permits: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(permits)),
            requests: Arc::default(),
            greetings: Arc::default(),
        }
    }
}

impl ForwardHandler for Leader {
    fn forwarded(&self, _from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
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

    fn forward_page(&self, request: ForwardPageRequest) -> BoxFuture<'static, Result<ForwardPageResponse, Status>> {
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

/// Records greetings. Forwarding needs nothing else from Raft.
struct NoRaft(Arc<Mutex<Vec<NodeId>>>);

impl Consensus for NoRaft {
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

fn cluster() -> ClusterId {
    ClusterId::new(7).unwrap()
}

/// The peer server of node 2. Dropping it closes the listener and all connections.
struct Port {
    address: String,
    runtime: Option<Runtime>,
}

impl Port {
    fn open(address: &str, leader: &Leader, has_cluster: bool) -> Self {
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
        if has_cluster {
            service.set_handlers(PeerHandlers {
                cluster_id: cluster(),
                node_id: NodeId(2),
                consensus: Arc::new(NoRaft(Arc::clone(&leader.greetings))),
                forwards: Arc::new(leader.clone()),
            });
        }
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            peer::serve(listener, service, std::future::pending()).await.unwrap();
        });
        Self {
            address,
            runtime: Some(runtime),
        }
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Returns the connections from node 1 to node 2.
fn peers(address: &str, cluster_id: ClusterId) -> Arc<Peers> {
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

fn numbered(number: u64) -> Request {
    Request::Renewals(ForwardRenewals {
        lease_id_deltas: vec![number],
        propose_by_ns: u64::MAX,
    })
}

fn read_index() -> Request {
    Request::ReadIndex(ReadIndexRequest::default())
}

/// Returns an address without a listener.
fn unused_address() -> String {
    loopback::free_address().to_string()
}

#[tokio::test]
async fn requests_arrive_in_call_order() {
    let leader = Leader::new(1_000);
    let port = Port::open("127.0.0.1:0", &leader, true);
    let peers = peers(&port.address, cluster());
    let pending: Vec<_> = (0..500)
        .map(|number| peers.forward(NodeId(2), TERM, numbered(number), TIMEOUT))
        .collect();
    // The order of polling must not matter.
    let responses = join_all(pending.into_iter().rev()).await;
    for (number, reply) in (0..500).rev().zip(responses) {
        assert_eq!(reply.unwrap().response, Response::ReadIndex(number));
    }
    assert!(leader.requests.lock().unwrap().is_sorted());
}

#[tokio::test]
async fn broken_connection_makes_outcome_unknown() {
    let leader = Leader::new(0);
    let port = Port::open("127.0.0.1:0", &leader, true);
    let address = port.address.clone();
    let peers = peers(&address, cluster());
    let pending = tokio::spawn(peers.forward(NodeId(2), TERM, read_index(), TIMEOUT));
    let start = Instant::now();
    while leader.requests.lock().unwrap().is_empty() {
        assert!(start.elapsed() < TIMEOUT);
        tokio::task::yield_now().await;
    }
    drop(port);
    let error = pending.await.unwrap().unwrap_err();
    assert!(matches!(error, PeerError::Broken), "{error:?}");

    let leader = Leader::new(10);
    let _port = Port::open(&address, &leader, true);
    let start = Instant::now();
    let reply = loop {
        match peers.forward(NodeId(2), TERM, read_index(), TIMEOUT).await {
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
    let peers = peers(&unused_address(), cluster());
    let error = peers.forward(NodeId(2), TERM, read_index(), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, PeerError::NotSent(_)), "{error:?}");
    let error = peers.forward(NodeId(9), TERM, read_index(), TIMEOUT).await.unwrap_err();
    assert!(matches!(error, PeerError::NotSent(_)), "unknown member: {error:?}");
}

#[tokio::test]
async fn timed_out_request_has_unknown_outcome() {
    let leader = Leader::new(0);
    let port = Port::open("127.0.0.1:0", &leader, true);
    let peers = peers(&port.address, cluster());
    let error = peers
        .forward(NodeId(2), TERM, read_index(), Duration::from_secs(1))
        .await
        .unwrap_err();
    assert!(matches!(error, PeerError::TimedOut), "{error:?}");
}

#[tokio::test]
async fn only_members_of_the_cluster_accept_requests() {
    let leader = Leader::new(10);
    let port = Port::open("127.0.0.1:0", &leader, true);
    let other = ClusterId::new(8).unwrap();
    let error = peers(&port.address, other)
        .forward(NodeId(2), TERM, read_index(), TIMEOUT)
        .await
        .unwrap_err();
    assert!(matches!(error, PeerError::NotSent(_)), "{error:?}");

    let unjoined = Port::open("127.0.0.1:0", &leader, false);
    let peers = peers(&unjoined.address, cluster());
    let error = peers.forward(NodeId(2), TERM, read_index(), TIMEOUT).await.unwrap_err();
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
async fn only_members_of_the_cluster_can_greet() {
    let leader = Leader::new(0);
    let port = Port::open("127.0.0.1:0", &leader, true);
    let member = peers(&port.address, cluster());
    member.hello(&port.address).await.unwrap();
    let stranger = peers(&port.address, ClusterId::new(8).unwrap());
    // A greeting from another cluster gets a response but is otherwise ignored.
    stranger.greet(NodeId(2)).await.unwrap();
    assert_eq!(*leader.greetings.lock().unwrap(), []);
    member.greet(NodeId(2)).await.unwrap();
    assert_eq!(*leader.greetings.lock().unwrap(), [NodeId(1)]);
    assert!(matches!(member.greet(NodeId(3)).await, Err(PeerError::NotSent(_))));

    // A node without a cluster ignores greetings.
    let unjoined = Port::open("127.0.0.1:0", &leader, false);
    peers(&unjoined.address, cluster()).greet(NodeId(2)).await.unwrap();
    assert_eq!(leader.greetings.lock().unwrap().len(), 1);
}

#[tokio::test]
async fn requests_beyond_the_queue_limit_fail_immediately() {
    let leader = Leader::new(0);
    let port = Port::open("127.0.0.1:0", &leader, true);
    let peers = peers(&port.address, cluster());
    let mut pending = Vec::new();
    let rejection = loop {
        assert!(pending.len() < 100_000, "the queue is unbounded");
        let mut next = Box::pin(peers.forward(NodeId(2), TERM, read_index(), TIMEOUT));
        match (&mut next).now_or_never() {
            Some(rejection) => break rejection.unwrap_err(),
            None => pending.push(next),
        }
    };
    assert!(matches!(rejection, PeerError::Full), "{rejection:?}");
}

#[tokio::test]
async fn pages_are_forwarded() {
    let leader = Leader::new(0);
    let port = Port::open("127.0.0.1:0", &leader, true);
    let peers = peers(&port.address, cluster());
    let request = ForwardPageRequest {
        method: "List".into(),
        request: b"page".as_slice().into(),
    };
    let reply = peers.forward_page(NodeId(2), request, TIMEOUT).await.unwrap();
    assert_eq!(&reply.response[..], b"page");
}
