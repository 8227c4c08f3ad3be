//! The gRPC server on the peer port. It dispatches calls to handlers that other modules implement.

use std::{
    io,
    sync::{Arc, OnceLock},
    task::Poll,
    time::Duration,
};

use futures_util::{
    Stream, StreamExt,
    future::BoxFuture,
    stream::{self, BoxStream, FuturesUnordered},
};
use roster_api::transport::ByteStream;
use tokio::net::TcpListener;
use tonic::{
    Request, Response, Status, Streaming,
    metadata::MetadataMap,
    transport::{Server, server::Connected},
};

use super::{
    LogReport, OtherClusters, Voters,
    dial::{CONNECTION_WINDOW_BYTES, PEER_MESSAGE_MAX_BYTES, STREAM_WINDOW_BYTES},
    forward::IN_FLIGHT_MAX,
    idle_timeout::{IdleTimeout, PING_TIMEOUT},
    metadata::{check_metadata, cluster_id, sender_address},
};
use crate::{
    budget::Budget,
    model::{ClusterId, NodeId},
    transport::{Acceptor, Port, Tls},
    wire::internal::{
        AppendRequest, AppendResponse, BootstrapRequest, BootstrapResponse, ClusterRequest, ClusterResponse,
        ForwardPageRequest, ForwardPageResponse, ForwardRequest, ForwardResponse, HelloRequest, HelloResponse,
        JoinRequest, JoinResponse, SnapshotChunk, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
        VoteRequest, VoteResponse,
        peer_server::{Peer, PeerServer},
    },
};

/// The maximum number of connections to the peer port. Each peer opens one connection per `ConnectionClass`, and may
/// briefly hold more while it reconnects.
const CONNECTIONS_MAX: usize = 128;
/// The maximum number of concurrent HTTP/2 streams per connection.
const STREAMS_PER_CONNECTION_MAX: u32 = 64;
/// The maximum number of streams that a peer may reset before they are accepted. Mitigates HTTP/2 rapid reset attacks.
const PENDING_RESETS_MAX: usize = 64;
const PING_INTERVAL: Duration = Duration::from_secs(1);
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

pub type MessageStream<T> = BoxStream<'static, Result<T, Status>>;
pub type ResponseFuture<T> = BoxFuture<'static, Result<T, Status>>;

/// Handles the RPCs that are available even before the node has joined a cluster.
pub trait BootstrapHandler: Send + Sync + 'static {
    /// Returns the identity and state of this node.
    fn hello(&self, request: HelloRequest) -> HelloResponse;

    /// Joins a newly bootstrapped cluster. Responds once this node's cluster identity is durable.
    fn bootstrap(&self, request: BootstrapRequest) -> ResponseFuture<BootstrapResponse>;
}

/// Handles the Raft RPCs. `from` is the calling node.
pub trait Consensus: Send + Sync + 'static {
    /// Handles a vote request or a pre-vote.
    fn vote(&self, from: NodeId, request: VoteRequest) -> ResponseFuture<VoteResponse>;

    /// Appends the leader's entries. Responds to each request in order, once its entries are durable.
    fn append(&self, from: NodeId, requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse>;

    /// Receives a snapshot and replaces the state with it.
    fn install_snapshot(&self, from: NodeId, chunks: MessageStream<SnapshotChunk>) -> ResponseFuture<SnapshotResponse>;

    /// Handles `Hello` from a member that has just started.
    fn peer_started(&self, from: NodeId) -> BoxFuture<'static, ()>;

    fn transfer_leader(&self, from: NodeId, request: TransferLeaderRequest) -> ResponseFuture<TransferLeaderResponse>;

    /// Takes a member's report, and returns this node's report for that member.
    fn exchange_reports(&self, _from: NodeId, _report: LogReport) -> LogReport {
        LogReport::default()
    }

    /// Fails if a node that goes by these voters must not ask for a vote or act as the leader.
    fn check_voters(&self, _from: NodeId, _voters: &Voters) -> Result<(), Status> {
        Ok(())
    }
}

/// Handles the client requests that other nodes forward, as well as join requests.
///
/// `Node` implements this trait in `service/forward_handler.rs`.
pub trait ForwardHandler: Send + Sync + 'static {
    /// Handles a forwarded request, and returns a response with the same `seq`. The requests of a stream are passed in
    /// their original order. Dropping the future discards the response, but doesn't cancel the request.
    fn handle_request(&self, from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse>;

    /// Serves a page of a paginated list from a state pinned on this node.
    fn handle_page_request(&self, request: ForwardPageRequest) -> ResponseFuture<ForwardPageResponse>;

    /// Returns this node's status or state hash. On the leader, also lists or changes the members.
    fn handle_cluster_request(&self, request: ClusterRequest) -> ResponseFuture<ClusterResponse>;

    fn handle_join(&self, request: JoinRequest) -> ResponseFuture<JoinResponse>;
}

/// The identity of this node in its cluster, and the handlers for calls from other members.
#[derive(Clone)]
pub struct PeerHandlers {
    pub cluster_id: ClusterId,
    pub node_id: NodeId,
    pub consensus: Arc<dyn Consensus>,
    pub forwards: Arc<dyn ForwardHandler>,
}

impl PeerHandlers {
    /// Returns the handler for a call from a candidate or a leader, unless it refuses the voters that the call names.
    fn consensus_for(&self, from: NodeId, metadata: &MetadataMap) -> Result<&dyn Consensus, Status> {
        if let Some(voters) = Voters::from_metadata(metadata) {
            self.consensus.check_voters(from, &voters)?;
        }
        Ok(&*self.consensus)
    }
}

/// The gRPC service of the peer port. It is cheap to clone. It accepts `Hello` and `Bootstrap` from the start, and all
/// other calls after [`PeerService::set_handlers`].
#[derive(Clone)]
pub struct PeerService {
    bootstrap: Arc<dyn BootstrapHandler>,
    handlers: Arc<OnceLock<PeerHandlers>>,
    other_clusters: OtherClusters,
}

impl PeerService {
    pub fn new(bootstrap: Arc<dyn BootstrapHandler>) -> Self {
        Self {
            bootstrap,
            handlers: Arc::default(),
            other_clusters: OtherClusters::default(),
        }
    }

    /// Installs the handlers, which enables the remaining RPCs. Calling this again is a no-op.
    pub fn set_handlers(&self, handlers: PeerHandlers) {
        self.handlers.get_or_init(|| handlers);
    }

    /// Records the calls of other clusters in `other_clusters`.
    pub fn with_other_clusters(self, other_clusters: OtherClusters) -> Self {
        Self { other_clusters, ..self }
    }

    /// Returns the handlers, or fails if they aren't set yet. Records the call unless it is known to come from this
    /// node's cluster.
    fn handlers(&self, caller: Option<ClusterId>, metadata: &MetadataMap) -> Result<&PeerHandlers, Status> {
        let handlers = self.handlers.get();
        if let Some(cluster_id) = caller.filter(|id| handlers.is_none_or(|own| own.cluster_id != *id)) {
            self.other_clusters.record(cluster_id, sender_address(metadata));
        }
        handlers.ok_or_else(|| Status::unavailable("this node has not joined the cluster yet"))
    }

    /// Returns the handlers and the calling node. Rejects calls that are addressed to another cluster or node.
    fn check_call(&self, metadata: &MetadataMap) -> Result<(&PeerHandlers, NodeId), Status> {
        let handlers = self.handlers(cluster_id(metadata), metadata)?;
        let from = check_metadata(metadata, handlers.cluster_id, handlers.node_id)?;
        Ok((handlers, from))
    }
}

/// Serves the peer port until `shutdown` completes, then stops accepting connections. Must run on Raft's runtime: open
/// connections aren't drained, and close when that runtime shuts down.
pub async fn serve(
    listener: TcpListener,
    tls: Option<Tls>,
    service: PeerService,
    shutdown: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    let acceptor = Acceptor::new(listener, Port::Peer, Budget::new(CONNECTIONS_MAX), tls);
    serve_connections(acceptor.into_stream(), service, shutdown).await
}

/// Like [`serve`], for connections that don't come from a TCP listener.
pub async fn serve_connections<S: ByteStream + Connected>(
    connections: impl Stream<Item = io::Result<S>> + Send,
    service: PeerService,
    shutdown: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    let service = PeerServer::new(service)
        .max_decoding_message_size(PEER_MESSAGE_MAX_BYTES)
        .max_encoding_message_size(PEER_MESSAGE_MAX_BYTES);
    let server = Server::builder()
        .trace_fn(
            |request| tracing::debug_span!(target: "roster::peer::serve", "peer_call", path = request.uri().path()),
        )
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .add_service(service)
        .serve_with_incoming(connections.map(|result| result.map(|stream| IdleTimeout::new(stream, IDLE_TIMEOUT))));
    tokio::select! {
        result = server => result.map_err(io::Error::other),
        () = shutdown => Ok(()),
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type AppendStream = MessageStream<AppendResponse>;
    type ForwardStream = MessageStream<ForwardResponse>;

    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloResponse>, Status> {
        // A `Hello` with cluster and node ids in its gRPC metadata announces that a member has started. Without them,
        // the caller is only asking for this node's identity.
        if cluster_id(request.metadata()).is_some()
            && let Ok((handlers, from)) = self.check_call(request.metadata())
        {
            handlers.consensus.peer_started(from).await;
        }
        Ok(Response::new(self.bootstrap.hello(request.into_inner())))
    }

    async fn bootstrap(&self, request: Request<BootstrapRequest>) -> Result<Response<BootstrapResponse>, Status> {
        self.bootstrap.bootstrap(request.into_inner()).await.map(Response::new)
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        // A caller without a log is no sign of a running cluster. It may just have got its identity before this node.
        let has_log = request.get_ref().last_log_index > 0;
        let caller = ClusterId::parse(&request.get_ref().cluster_id).filter(|_| has_log);
        let handlers = self.handlers(caller, request.metadata())?;
        let response = handlers.forwards.handle_join(request.into_inner()).await?;
        Ok(Response::new(response))
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteResponse>, Status> {
        let (handlers, from) = self.check_call(request.metadata())?;
        let consensus = handlers.consensus_for(from, request.metadata())?;
        let response = consensus.vote(from, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    /// Passes the stream to [`Consensus::append`], which is implemented by [`Raft`](crate::raft::Raft#method.append).
    async fn append(&self, request: Request<Streaming<AppendRequest>>) -> Result<Response<Self::AppendStream>, Status> {
        let (handlers, from) = self.check_call(request.metadata())?;
        if let Some(report) = LogReport::from_metadata(request.metadata()) {
            // Wait for the end of the request, so that the response doesn't reset the stream.
            request.into_inner().message().await?;
            let mut response = Response::new(stream::empty().boxed());
            let report = handlers.consensus.exchange_reports(from, report);
            report.insert_into(response.metadata_mut());
            return Ok(response);
        }
        let consensus = handlers.consensus_for(from, request.metadata())?;
        let requests = request.into_inner().boxed();
        Ok(Response::new(consensus.append(from, requests)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<SnapshotResponse>, Status> {
        let (handlers, from) = self.check_call(request.metadata())?;
        let consensus = handlers.consensus_for(from, request.metadata())?;
        let chunks = request.into_inner().boxed();
        let response = consensus.install_snapshot(from, chunks).await?;
        Ok(Response::new(response))
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let (handlers, from) = self.check_call(request.metadata())?;
        let response = handlers.consensus.transfer_leader(from, request.into_inner()).await?;
        Ok(Response::new(response))
    }

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let (handlers, from) = self.check_call(request.metadata())?;
        let responses = serve_forward_stream(Arc::clone(&handlers.forwards), from, request.into_inner());
        Ok(Response::new(responses))
    }

    async fn forward_page(
        &self,
        request: Request<ForwardPageRequest>,
    ) -> Result<Response<ForwardPageResponse>, Status> {
        let (handlers, _from) = self.check_call(request.metadata())?;
        let response = handlers.forwards.handle_page_request(request.into_inner()).await?;
        Ok(Response::new(response))
    }

    async fn forward_cluster_call(
        &self,
        request: Request<ClusterRequest>,
    ) -> Result<Response<ClusterResponse>, Status> {
        let (handlers, _from) = self.check_call(request.metadata())?;
        let response = handlers.forwards.handle_cluster_request(request.into_inner()).await?;
        Ok(Response::new(response))
    }
}

/// Handles the requests of one stream, at most [`IN_FLIGHT_MAX`] at a time. Yields each response as soon as it is
/// ready.
fn serve_forward_stream(
    handler: Arc<dyn ForwardHandler>,
    from: NodeId,
    mut requests: Streaming<ForwardRequest>,
) -> MessageStream<ForwardResponse> {
    let mut in_flight = FuturesUnordered::new();
    let mut is_open = true;
    Box::pin(stream::poll_fn(move |cx| {
        while is_open && in_flight.len() < IN_FLIGHT_MAX {
            match requests.poll_next_unpin(cx) {
                Poll::Ready(Some(Ok(request))) => {
                    let mut response = handler.handle_request(from, request);
                    // The first poll queues the request in its handler. Polling here keeps the requests in order.
                    match response.as_mut().poll(cx) {
                        Poll::Ready(response) => return Poll::Ready(Some(Ok(response))),
                        Poll::Pending => in_flight.push(response),
                    }
                }
                Poll::Ready(_) => is_open = false,
                Poll::Pending => break,
            }
        }
        match in_flight.poll_next_unpin(cx) {
            Poll::Ready(None) if is_open => Poll::Pending,
            poll => poll.map(|response| response.map(Ok)),
        }
    }))
}
