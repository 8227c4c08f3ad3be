//! Sends openraft's messages to other nodes through [`peer`](crate::peer). Votes and heartbeats, the log, and snapshots
//! have separate connections, so that they don't delay each other.

use std::{
    future::Future,
    io::{self, Read as _},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use openraft::{
    OptionalSend, RPCTypes, RaftNetworkFactory, RaftNetworkV2,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError, StreamAppendResult,
        TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Request, Status, transport::Channel};

use super::{
    codec, commit_notice,
    disk_space::{DiskSpace, Disks},
    quarantine::Acknowledgements,
    snapshot::SnapshotData,
    types::{NodeAddress, Snapshot, TypeConfig, Vote},
};
use crate::{
    blocking,
    model::NodeId,
    peer::{ConnectionClass, PeerError, Peers},
    storage::SnapshotBytes,
    wire::internal::{self, SnapshotChunk, SnapshotHead, peer_client::PeerClient, snapshot_chunk::Chunk},
};

/// The timeout for opening an append stream.
const STREAM_OPEN_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum time for sending and installing a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum number of chunks that wait to be sent.
const CHUNK_QUEUE_CAPACITY: usize = 2;
/// The delay before resending a snapshot to a node without disk space.
const SNAPSHOT_DISK_FULL_BACKOFF: Duration = Duration::from_secs(10);
/// The delays before an unreachable node is retried. The last one repeats.
const BACKOFF: [Duration; 3] = [
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(200),
];

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type AppendResult = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

/// Creates the connections to other nodes.
pub(super) struct ConnectionFactory {
    pub(super) node_id: NodeId,
    pub(super) peers: Arc<Peers>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
    pub(super) disks: Arc<Disks>,
}

impl ConnectionFactory {
    fn connection(&self, target: u64, address: &NodeAddress, class: ConnectionClass) -> RaftConnection {
        if !address.peer_address.is_empty() {
            self.peers.set_address(NodeId(target), &address.peer_address);
        }
        RaftConnection {
            node_id: self.node_id,
            target: NodeId(target),
            class,
            peers: Arc::clone(&self.peers),
            acknowledgements: Arc::clone(&self.acknowledgements),
            disks: Arc::clone(&self.disks),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for ConnectionFactory {
    type Network = RaftConnection;

    async fn new_client(&mut self, target: u64, node: &NodeAddress) -> RaftConnection {
        self.connection(target, node, ConnectionClass::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &NodeAddress) -> RaftConnection {
        self.connection(target, node, ConnectionClass::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &NodeAddress) -> RaftConnection {
        self.connection(target, node, ConnectionClass::Snapshot)
    }
}

/// A connection to one node.
pub(super) struct RaftConnection {
    node_id: NodeId,
    target: NodeId,
    /// The connection for appends. Votes and leadership transfers always use [`ConnectionClass::Control`].
    class: ConnectionClass,
    peers: Arc<Peers>,
    acknowledgements: Arc<Acknowledgements>,
    disks: Arc<Disks>,
}

impl RaftConnection {
    fn timeout(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        Timeout {
            action,
            id: self.node_id.0,
            target: self.target.0,
            timeout,
        }
    }

    /// Returns a client for the node, and a request that carries this node's identity.
    fn prepare<T>(
        &self,
        class: ConnectionClass,
        message: T,
    ) -> Result<(PeerClient<Channel>, Request<T>), Unreachable<TypeConfig>> {
        let unreachable = |error: PeerError| Unreachable::new(&error);
        let client = self.peers.client(self.target, class).map_err(unreachable)?;
        Ok((client, self.peers.request(self.target, message).map_err(unreachable)?))
    }

    /// Returns an error if the node is quarantined.
    fn check_quarantine(&self) -> Result<(), Unreachable<TypeConfig>> {
        if self.acknowledgements.is_quarantined(self.target) {
            return Err(Unreachable::from_string(format!("node {} is quarantined", self.target)));
        }
        Ok(())
    }

    async fn request_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        pre_vote: bool,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let message = internal::VoteRequest {
            vote: Some(codec::vote_to_proto(&request.vote)),
            last_log_id: request.last_log_id.as_ref().map(codec::log_id_to_proto),
            pre_vote,
            leader_transfer: request.leadership_transfer,
        };
        let (mut client, message) = self.prepare(ConnectionClass::Control, message)?;
        let committed_ack = self.acknowledgements.committed_ack(self.target);
        let response = tokio::time::timeout(option.hard_ttl(), client.vote(message)).await;
        let response = response.map_err(|_elapsed| self.timeout(RPCTypes::Vote, option.hard_ttl()))?;
        let response = response.map_err(|status| rpc_error(&status))?.into_inner();
        let last = codec::optional_log_id_from_proto(response.last_log_id.as_ref())
            .map_err(|error| NetworkError::new(&error))?;
        let vote = codec::vote_from_proto(response.vote.as_ref()).map_err(|error| NetworkError::new(&error))?;
        if !Acknowledgements::verify_voter_log(self.target, committed_ack, last) {
            return Err(Unreachable::from_string(format!("node {} lost acknowledged log entries", self.target)).into());
        }
        Ok(VoteResponse::new(vote, last, response.granted))
    }

    async fn append<'s>(
        &self,
        mut input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    ) -> RpcResult<BoxStream<'s, AppendResult>> {
        // After a failure, openraft delays its next request, not the next stream. So wait for the first request before
        // connecting. Otherwise, a node that refuses connections would be retried without a delay.
        let Some(first) = input.next().await else {
            return Ok(Box::pin(stream::empty()));
        };
        let input = commit_notice::merge_notices(stream::iter([first]).chain(input));
        self.check_quarantine()?;
        let acks = Arc::clone(&self.acknowledgements);
        // All requests of a stream belong to one term. Responses may arrive after that term has ended.
        let term = Arc::new(AtomicU64::new(0));
        let request_term = Arc::clone(&term);
        let requests = input.map(move |request| {
            request_term.store(request.vote.leader_id.term, Ordering::Relaxed);
            acks.record_leadership(request.vote.leader_id.term, request.leader_commit);
            codec::append_request_to_proto(&request)
        });
        let (mut client, requests) = self.prepare(self.class, requests)?;
        let responses = tokio::time::timeout(STREAM_OPEN_TIMEOUT, client.append(requests)).await;
        let responses = responses.map_err(|_elapsed| self.timeout(RPCTypes::AppendEntries, STREAM_OPEN_TIMEOUT))?;
        let (acks, disks, target) = (Arc::clone(&self.acknowledgements), Arc::clone(&self.disks), self.target);
        let responses = responses
            .map_err(|status| rpc_error(&status))?
            .into_inner()
            .map(move |response| {
                let term = term.load(Ordering::Relaxed);
                let response = response.map_err(|status| match status.code() {
                    Code::ResourceExhausted => {
                        disks.record(term, target, DiskSpace::Exhausted);
                        rpc_error(&status)
                    }
                    _ => NetworkError::new(&status).into(),
                })?;
                let space = if response.disk_full {
                    DiskSpace::Full
                } else {
                    DiskSpace::Enough
                };
                disks.record(term, target, space);
                let result = codec::append_response_from_proto(&response).map_err(|error| NetworkError::new(&error))?;
                match &result {
                    Ok(Some(matched)) => acks.record_ack(target, term, *matched),
                    Err(StreamAppendError::Conflict(conflict)) if acks.report_conflict(target, term, *conflict) => {
                        return Err(Unreachable::from_string(format!("node {target} is quarantined")).into());
                    }
                    Ok(None) | Err(_) => {}
                }
                Ok(result)
            });
        Ok(Box::pin(responses))
    }
}

impl RaftNetworkV2<TypeConfig> for RaftConnection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendEntriesResponse<TypeConfig>> {
        let call = async {
            let mut responses = self.append(stream::iter([request])).await?;
            responses
                .next()
                .await
                .unwrap_or_else(|| Err(NetworkError::from_string("append stream closed without a response").into()))
        };
        let response = tokio::time::timeout(option.hard_ttl(), call).await;
        let response = response.map_err(|_elapsed| self.timeout(RPCTypes::AppendEntries, option.hard_ttl()))?;
        response.map(AppendEntriesResponse::from)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, AppendResult>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // openraft's timeout isn't used. It is derived from the heartbeat interval, and large appends may take longer.
        // Keep-alive pings detect a broken connection.
        Box::pin(self.append(input))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(request, false, option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.request_vote(request, true, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.check_quarantine()?;
        let (chunks, outbound) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
        let (mut client, request) = self.prepare(ConnectionClass::Snapshot, ReceiverStream::new(outbound))?;
        // This task exits after the last chunk, or is aborted when this function returns.
        let read_task = AbortOnDropHandle::new(tokio::spawn(send_chunks(vote, snapshot, chunks)));
        tokio::pin!(cancel);
        tokio::select! {
            closed = &mut cancel => Err(closed.into()),
            response = tokio::time::timeout(SNAPSHOT_TIMEOUT, client.install_snapshot(request)) => {
                let response = response.map_err(|_elapsed| self.timeout(RPCTypes::InstallSnapshot, SNAPSHOT_TIMEOUT))?;
                let response = match response {
                    Ok(response) => response.into_inner(),
                    Err(status) => {
                        let cause = read_task.await.ok().and_then(Result::err);
                        // An unreachable node is retried continuously, and its status already shows the problem.
                        if status.code() != Code::Unavailable {
                            tracing::warn!(node = self.target.0, %status, ?cause, "cannot send snapshot");
                        }
                        if status.code() == Code::ResourceExhausted {
                            tokio::select! {
                                closed = &mut cancel => return Err(closed.into()),
                                () = tokio::time::sleep(SNAPSHOT_DISK_FULL_BACKOFF) => {}
                            }
                        }
                        return Err(rpc_error(&status).into());
                    }
                };
                let vote = codec::vote_from_proto(response.vote.as_ref());
                Ok(SnapshotResponse::new(vote.map_err(|error| NetworkError::new(&error))?))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let (mut client, message) = self.prepare(ConnectionClass::Control, codec::transfer_to_proto(&request))?;
        let response = tokio::time::timeout(option.hard_ttl(), client.transfer_leader(message)).await;
        let response = response.map_err(|_elapsed| self.timeout(RPCTypes::TransferLeader, option.hard_ttl()))?;
        Ok(
            if response.map_err(|status| rpc_error(&status))?.into_inner().accepted {
                Ok(())
            } else {
                // The other node doesn't give a reason. Either its log or its vote isn't what this leader expects.
                Err(TransferLeaderError::LogNotFlushed {
                    expected: request.last_log_id().copied(),
                    actual: None,
                })
            },
        )
    }

    fn backoff(&self) -> Option<Backoff> {
        let last = BACKOFF.last().copied().into_iter().cycle();
        Some(Backoff::new(BACKOFF.into_iter().chain(last)))
    }
}

/// Sends a snapshot's header and then its file in chunks. Stops early if the receiver is dropped.
async fn send_chunks(vote: Vote, snapshot: Snapshot, chunks: mpsc::Sender<SnapshotChunk>) -> io::Result<()> {
    let send = |chunk: Chunk| chunks.send(SnapshotChunk { chunk: Some(chunk) });
    let (mut file, size_bytes) = snapshot.snapshot.bytes()?;
    let head = SnapshotHead {
        vote: Some(codec::vote_to_proto(&vote)),
        meta: Some(codec::meta_to_proto(&snapshot.meta, snapshot.snapshot.id())),
        size_bytes,
    };
    let mut open = send(Chunk::Head(head)).await.is_ok();
    while open {
        let read_task = blocking::run(move || read_chunk(&mut file).map(|chunk| (file, chunk)));
        let chunk;
        (file, chunk) = read_task.await.map_err(io::Error::other)??;
        if chunk.is_empty() {
            break;
        }
        open = send(Chunk::Data(chunk)).await.is_ok();
    }
    Ok(())
}

/// Reads the next chunk of a file, which is empty at the end of the file. Performs blocking I/O.
fn read_chunk(file: &mut SnapshotBytes) -> io::Result<Bytes> {
    let mut chunk = Vec::with_capacity(CHUNK_BYTES);
    file.take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
    Ok(chunk.into())
}

/// Converts an error response. openraft delays further attempts only if a node is unreachable, so a node that rejects
/// this node's calls counts as unreachable, too.
fn rpc_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Unavailable | Code::FailedPrecondition | Code::ResourceExhausted => Unreachable::new(status).into(),
        _ => NetworkError::new(status).into(),
    }
}
