//! The gRPC server on the peer port. It hands calls to the traits that other modules implement.

use std::{
    collections::VecDeque,
    future::poll_fn,
    io,
    pin::Pin,
    sync::{Arc, OnceLock},
    task::Poll,
    time::Duration,
};

use futures_util::{
    Stream, StreamExt,
    future::BoxFuture,
    stream::{BoxStream, FuturesUnordered},
};
use roster_api::transport::ByteStream;
use tokio::{net::TcpListener, sync::mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{
    Request, Response, Status, Streaming,
    metadata::MetadataMap,
    transport::{Server, server::Connected},
};

use super::{
    PEER_MESSAGE_MAX_BYTES, accept, check_metadata,
    dial::{CONNECTION_WINDOW_BYTES, STREAM_WINDOW_BYTES},
    forward::IN_FLIGHT_MAX,
};
use crate::{
    model::{ClusterId, NodeId},
    wire::internal::{
        AppendRequest, AppendResponse, BootstrapRequest, BootstrapResponse, ForwardPageRequest, ForwardPageResponse,
        ForwardRequest, ForwardResponse, HelloRequest, HelloResponse, SnapshotChunk, SnapshotResponse,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
        peer_server::{Peer, PeerServer},
    },
};

/// The maximum number of streams on a connection. Each node has one connection per `ConnectionClass`.
const STREAMS_PER_CONNECTION_MAX: u32 = 64;
/// The maximum number of streams that another node has opened and reset before they were accepted.
const PENDING_RESETS_MAX: usize = 64;
/// The interval at which a connection is checked with a ping.
const PING_EVERY: Duration = Duration::from_secs(1);
/// The timeout for the response to a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of responses to forwarded requests that wait for the transport.
const RESPONSES_WAITING_MAX: usize = 64;

/// A stream of messages between two nodes.
pub type MessageStream<T> = BoxStream<'static, Result<T, Status>>;

/// Handles the calls that a node also accepts before it belongs to a cluster.
pub trait BootstrapHandler: Send + Sync + 'static {
    /// Returns the identity and state of this node.
    fn hello(&self, request: HelloRequest) -> HelloResponse;

    /// Joins the cluster that the bootstrapping node has created. The identity is durable when this completes.
    fn bootstrap(&self, request: BootstrapRequest) -> BoxFuture<'static, Result<BootstrapResponse, Status>>;
}

/// Handles the calls with which nodes agree on the log. `from` is the calling node.
pub trait Consensus: Send + Sync + 'static {
    /// Handles a vote request or a pre-vote.
    fn vote(&self, from: NodeId, request: VoteRequest) -> BoxFuture<'static, Result<VoteResponse, Status>>;

    /// Appends the records that the leader sends. Responses are in the order of the requests, and each follows once its
    /// records are durable.
    fn append(&self, from: NodeId, requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse>;

    /// Receives a snapshot and replaces the state with it.
    fn install_snapshot(
        &self,
        from: NodeId,
        chunks: MessageStream<SnapshotChunk>,
    ) -> BoxFuture<'static, Result<SnapshotResponse, Status>>;

    /// Handles `Hello` from a member that has just started.
    fn greeted(&self, from: NodeId) -> BoxFuture<'static, ()>;

    /// Handles a leadership transfer request.
    fn transfer_leader(
        &self,
        from: NodeId,
        request: TransferLeaderRequest,
    ) -> BoxFuture<'static, Result<TransferLeaderResponse, Status>>;
}

/// Handles the requests that nodes send to each other on behalf of their clients.
pub trait ForwardHandler: Send + Sync + 'static {
    /// Handles a forwarded request, and returns a response with the same `seq`. The requests of a stream are passed in
    /// their original order. Dropping the future discards the response, but doesn't cancel the request.
    fn forwarded(&self, from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse>;

    /// Returns a page of a list whose revision this node has pinned.
    fn forward_page(&self, request: ForwardPageRequest) -> BoxFuture<'static, Result<ForwardPageResponse, Status>>;
}

/// The identity of this node in its cluster, and the handlers for calls from other members.
#[derive(Clone)]
pub struct PeerHandlers {
    /// The cluster that this node belongs to.
    pub cluster_id: ClusterId,
    /// The id of this node.
    pub node_id: NodeId,
    /// Handles the calls that concern the log.
    pub consensus: Arc<dyn Consensus>,
    /// Handles the requests on behalf of clients.
    pub forwards: Arc<dyn ForwardHandler>,
}

/// The gRPC service of the peer port. It is cheap to clone. It accepts `Hello` and `Bootstrap` from the start, and all
/// other calls after [`PeerService::set_handlers`].
#[derive(Clone)]
pub struct PeerService {
    bootstrap: Arc<dyn BootstrapHandler>,
    handlers: Arc<OnceLock<PeerHandlers>>,
}

impl PeerService {
    /// Creates a service that accepts only `Hello` and `Bootstrap`.
    #[must_use]
    pub fn new(bootstrap: Arc<dyn BootstrapHandler>) -> Self {
        Self {
            bootstrap,
            handlers: Arc::default(),
        }
    }

    /// Enables all other calls. Only the first call of this method has an effect.
    pub fn set_handlers(&self, handlers: PeerHandlers) {
        self.handlers.get_or_init(|| handlers);
    }

    /// Returns the service for tonic, with the message limits of the peer port.
    fn into_server(self) -> PeerServer<Self> {
        PeerServer::new(self)
            .max_decoding_message_size(PEER_MESSAGE_MAX_BYTES)
            .max_encoding_message_size(PEER_MESSAGE_MAX_BYTES)
    }

    /// Returns the handlers and the calling node. Rejects calls that aren't for this node of this cluster.
    fn check_call(&self, metadata: &MetadataMap) -> Result<(&PeerHandlers, NodeId), Status> {
        let handlers = self
            .handlers
            .get()
            .ok_or_else(|| Status::unavailable("this node has not joined the cluster yet"))?;
        let from = check_metadata(metadata, handlers.cluster_id, handlers.node_id)?;
        Ok((handlers, from))
    }
}

/// Serves the peer port until `shutdown` completes. After that, it accepts no more connections. It doesn't wait for the
/// open ones, which close when Raft's runtime shuts down. Must be called on that runtime.
///
/// # Errors
/// The listener failed.
pub async fn serve(
    listener: TcpListener,
    service: PeerService,
    shutdown: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    serve_connections(accept::connections(listener), service, shutdown).await
}

/// Like [`serve`], for connections that don't come from a TCP listener.
///
/// # Errors
/// The stream of connections failed.
pub async fn serve_connections<S: ByteStream + Connected>(
    connections: impl Stream<Item = io::Result<S>> + Send,
    service: PeerService,
    shutdown: impl Future<Output = ()> + Send,
) -> io::Result<()> {
    let serving = Server::builder()
        .trace_fn(|request| tracing::debug_span!("peer_call", path = request.uri().path()))
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
        .http2_max_pending_accept_reset_streams(Some(PENDING_RESETS_MAX))
        .http2_keepalive_interval(Some(PING_EVERY))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .add_service(service.into_server())
        .serve_with_incoming(connections);
    tokio::select! {
        served = serving => served.map_err(io::Error::other),
        () = shutdown => Ok(()),
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type AppendStream = MessageStream<AppendResponse>;
    type ForwardStream = Pin<Box<dyn Stream<Item = Result<ForwardResponse, Status>> + Send>>;

    async fn hello(&self, request: Request<HelloRequest>) -> Result<Response<HelloResponse>, Status> {
        // A member that has just started sends metadata. Other callers only ask for the identity of this node.
        if let Ok((handlers, from)) = self.check_call(request.metadata()) {
            handlers.consensus.greeted(from).await;
        }
        Ok(Response::new(self.bootstrap.hello(request.into_inner())))
    }

    async fn bootstrap(&self, request: Request<BootstrapRequest>) -> Result<Response<BootstrapResponse>, Status> {
        self.bootstrap.bootstrap(request.into_inner()).await.map(Response::new)
    }

    async fn vote(&self, request: Request<VoteRequest>) -> Result<Response<VoteResponse>, Status> {
        let (handlers, from) = self.check_call(request.metadata())?;
        handlers
            .consensus
            .vote(from, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn append(&self, request: Request<Streaming<AppendRequest>>) -> Result<Response<Self::AppendStream>, Status> {
        let (handlers, from) = self.check_call(request.metadata())?;
        let requests = request.into_inner().boxed();
        Ok(Response::new(handlers.consensus.append(from, requests)))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<SnapshotResponse>, Status> {
        let (handlers, from) = self.check_call(request.metadata())?;
        let chunks = request.into_inner().boxed();
        handlers
            .consensus
            .install_snapshot(from, chunks)
            .await
            .map(Response::new)
    }

    async fn transfer_leader(
        &self,
        request: Request<TransferLeaderRequest>,
    ) -> Result<Response<TransferLeaderResponse>, Status> {
        let (handlers, from) = self.check_call(request.metadata())?;
        handlers
            .consensus
            .transfer_leader(from, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let (handlers, from) = self.check_call(request.metadata())?;
        let (answers, outbound) = mpsc::channel(RESPONSES_WAITING_MAX);
        let task = tokio::spawn(serve_forwards(
            Arc::clone(&handlers.forwards),
            from,
            request.into_inner(),
            answers,
        ));
        let task = AbortOnDropHandle::new(task);
        // The response stream owns the task, so closing the connection aborts the task.
        let outbound = ReceiverStream::new(outbound).map(move |answer| {
            let _owned = &task;
            Ok(answer)
        });
        Ok(Response::new(Box::pin(outbound)))
    }

    async fn forward_page(
        &self,
        request: Request<ForwardPageRequest>,
    ) -> Result<Response<ForwardPageResponse>, Status> {
        let (handlers, _from) = self.check_call(request.metadata())?;
        handlers
            .forwards
            .forward_page(request.into_inner())
            .await
            .map(Response::new)
    }
}

/// Handles the requests of one stream, at most [`IN_FLIGHT_MAX`] at a time. Sends each response as soon as it is ready.
async fn serve_forwards(
    forwards: Arc<dyn ForwardHandler>,
    from: NodeId,
    mut requests: Streaming<ForwardRequest>,
    answers: mpsc::Sender<ForwardResponse>,
) {
    let mut under_way = FuturesUnordered::new();
    let mut ready = VecDeque::new();
    let mut open = true;
    while open || !under_way.is_empty() || !ready.is_empty() {
        tokio::select! {
            request = requests.message(), if open && under_way.len() + ready.len() < IN_FLIGHT_MAX => match request {
                Ok(Some(request)) => {
                    let mut answer = forwards.forwarded(from, request);
                    // The first poll puts the request into the queue of its handler. It must happen here, so that
                    // requests keep their order.
                    match poll_fn(|context| Poll::Ready(answer.as_mut().poll(context))).await {
                        Poll::Ready(answer) => ready.push_back(answer),
                        Poll::Pending => under_way.push(answer),
                    }
                }
                Ok(None) | Err(_) => open = false,
            },
            Some(answer) = under_way.next(), if !under_way.is_empty() => ready.push_back(answer),
            slot = answers.reserve(), if !ready.is_empty() => match slot {
                Ok(slot) => if let Some(answer) = ready.pop_front() { slot.send(answer) },
                Err(_stream_gone) => return,
            },
        }
    }
}
