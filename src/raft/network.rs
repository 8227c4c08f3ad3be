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

/// The maximum time until the other node accepts a stream of appends.
const OPEN_MAX: Duration = Duration::from_secs(2);
/// The maximum time for sending and installing a snapshot.
const SNAPSHOT_MAX: Duration = Duration::from_secs(30 * 60);
/// The size of a snapshot's chunks.
const CHUNK_BYTES: usize = 1 << 20;
/// The maximum number of chunks that wait to be sent.
const CHUNKS_WAITING_MAX: usize = 2;
/// The pause before retrying to send a snapshot to a node without disk space.
const NO_SNAPSHOT_PAUSE: Duration = Duration::from_secs(10);
/// The delays before an unreachable node is tried again. The last one repeats.
const BACKOFF: [Duration; 3] = [
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(200),
];

type Rpc<T> = Result<T, RPCError<TypeConfig>>;
type Appended = Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>;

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
    ) -> Rpc<VoteResponse<TypeConfig>> {
        let sent = internal::VoteRequest {
            vote: Some(codec::vote_to_proto(&request.vote)),
            last_log_id: request.last_log_id.as_ref().map(codec::log_id_to_proto),
            pre_vote,
            leader_transfer: request.leadership_transfer,
        };
        let (mut client, sent) = self.prepare(ConnectionClass::Control, sent)?;
        let held = self.acknowledgements.held_by(self.target);
        let answer = tokio::time::timeout(option.hard_ttl(), client.vote(sent)).await;
        let answer = answer.map_err(|_elapsed| self.timeout(RPCTypes::Vote, option.hard_ttl()))?;
        let answer = answer.map_err(|status| rpc_error(&status))?.into_inner();
        let last =
            codec::some_log_id(answer.last_log_id.as_ref()).map_err(|malformed| NetworkError::new(&malformed))?;
        let vote = codec::vote_from_proto(answer.vote.as_ref()).map_err(|malformed| NetworkError::new(&malformed))?;
        if !Acknowledgements::is_plausible(self.target, held, last) {
            return Err(Unreachable::from_string(format!("node {} lost acknowledged log entries", self.target)).into());
        }
        Ok(VoteResponse::new(vote, last, answer.granted))
    }

    async fn append<'s>(
        &self,
        mut input: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    ) -> Rpc<BoxStream<'s, Appended>> {
        // After a failure, openraft delays its next request, not the next stream. So wait for the first request before
        // connecting. Otherwise, a node that refuses connections would be tried again without a delay.
        let Some(first) = input.next().await else {
            return Ok(Box::pin(stream::empty()));
        };
        let input = commit_notice::merge_notices(stream::iter([first]).chain(input));
        self.check_quarantine()?;
        let known = Arc::clone(&self.acknowledgements);
        // All requests of a stream belong to one term. Responses may arrive after that term has ended.
        let term = Arc::new(AtomicU64::new(0));
        let sent_in = Arc::clone(&term);
        let requests = input.map(move |request| {
            sent_in.store(request.vote.leader_id.term, Ordering::Relaxed);
            known.record_leadership(request.vote.leader_id.term, request.leader_commit);
            codec::append_request_to_proto(&request)
        });
        let (mut client, requests) = self.prepare(self.class, requests)?;
        let answers = tokio::time::timeout(OPEN_MAX, client.append(requests)).await;
        let answers = answers.map_err(|_elapsed| self.timeout(RPCTypes::AppendEntries, OPEN_MAX))?;
        let (known, disks, target) = (Arc::clone(&self.acknowledgements), Arc::clone(&self.disks), self.target);
        let answers = answers
            .map_err(|status| rpc_error(&status))?
            .into_inner()
            .map(move |answer| {
                let term = term.load(Ordering::Relaxed);
                let answer = answer.map_err(|status| match status.code() {
                    Code::ResourceExhausted => {
                        disks.record(term, target, DiskSpace::Exhausted);
                        rpc_error(&status)
                    }
                    _ => NetworkError::new(&status).into(),
                })?;
                let space = if answer.disk_full {
                    DiskSpace::Full
                } else {
                    DiskSpace::Enough
                };
                disks.record(term, target, space);
                let appended =
                    codec::append_response_from_proto(&answer).map_err(|malformed| NetworkError::new(&malformed))?;
                match &appended {
                    Ok(Some(matched)) => known.acknowledged(target, term, *matched),
                    Err(StreamAppendError::Conflict(at)) if known.report_conflict(target, term, *at) => {
                        return Err(Unreachable::from_string(format!("node {target} is quarantined")).into());
                    }
                    Ok(None) | Err(_) => {}
                }
                Ok(appended)
            });
        Ok(Box::pin(answers))
    }
}

impl RaftNetworkV2<TypeConfig> for RaftConnection {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<AppendEntriesResponse<TypeConfig>> {
        let one = async {
            let mut answers = self.append(stream::iter([request])).await?;
            answers
                .next()
                .await
                .unwrap_or_else(|| Err(NetworkError::from_string("append stream ended without a response").into()))
        };
        let answer = tokio::time::timeout(option.hard_ttl(), one).await;
        let answer = answer.map_err(|_elapsed| self.timeout(RPCTypes::AppendEntries, option.hard_ttl()))?;
        answer.map(AppendEntriesResponse::from)
    }

    fn stream_append<'s, S>(&'s mut self, input: S, _option: RPCOption) -> BoxFuture<'s, Rpc<BoxStream<'s, Appended>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // openraft's timeout isn't used. It is derived from the heartbeat interval, and large appends may take longer.
        // Keep-alive pings detect a broken connection.
        Box::pin(self.append(input))
    }

    async fn vote(&mut self, request: VoteRequest<TypeConfig>, option: RPCOption) -> Rpc<VoteResponse<TypeConfig>> {
        self.request_vote(request, false, option).await
    }

    async fn pre_vote(&mut self, request: VoteRequest<TypeConfig>, option: RPCOption) -> Rpc<VoteResponse<TypeConfig>> {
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
        let (chunks, outbound) = mpsc::channel(CHUNKS_WAITING_MAX);
        let (mut client, request) = self.prepare(ConnectionClass::Snapshot, ReceiverStream::new(outbound))?;
        // This task exits after the last chunk, or is aborted when this function returns.
        let reading = AbortOnDropHandle::new(tokio::spawn(send_chunks(vote, snapshot, chunks)));
        tokio::pin!(cancel);
        tokio::select! {
            closed = &mut cancel => Err(closed.into()),
            answer = tokio::time::timeout(SNAPSHOT_MAX, client.install_snapshot(request)) => {
                let answer = answer.map_err(|_elapsed| self.timeout(RPCTypes::InstallSnapshot, SNAPSHOT_MAX))?;
                let answer = match answer {
                    Ok(answer) => answer.into_inner(),
                    Err(status) => {
                        let cause = reading.await.ok().and_then(Result::err);
                        // An unreachable node is tried again continuously, and its status already shows the problem.
                        if status.code() != Code::Unavailable {
                            tracing::warn!(node = self.target.0, %status, ?cause, "cannot send snapshot");
                        }
                        if status.code() == Code::ResourceExhausted {
                            tokio::select! {
                                closed = &mut cancel => return Err(closed.into()),
                                () = tokio::time::sleep(NO_SNAPSHOT_PAUSE) => {}
                            }
                        }
                        return Err(rpc_error(&status).into());
                    }
                };
                let vote = codec::vote_from_proto(answer.vote.as_ref());
                Ok(SnapshotResponse::new(vote.map_err(|malformed| NetworkError::new(&malformed))?))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Rpc<TransferLeaderResponse<TypeConfig>> {
        let (mut client, sent) = self.prepare(ConnectionClass::Control, codec::transfer_to_proto(&request))?;
        let answer = tokio::time::timeout(option.hard_ttl(), client.transfer_leader(sent)).await;
        let answer = answer.map_err(|_elapsed| self.timeout(RPCTypes::TransferLeader, option.hard_ttl()))?;
        Ok(if answer.map_err(|status| rpc_error(&status))?.into_inner().accepted {
            Ok(())
        } else {
            // The other node doesn't give a reason. Either its log or its vote isn't what this leader expects.
            Err(TransferLeaderError::LogNotFlushed {
                expected: request.last_log_id().copied(),
                actual: None,
            })
        })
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
        let reading = blocking::run(move || read_chunk(&mut file).map(|piece| (file, piece)));
        let piece;
        (file, piece) = reading.await.map_err(io::Error::other)??;
        if piece.is_empty() {
            break;
        }
        open = send(Chunk::Data(piece)).await.is_ok();
    }
    Ok(())
}

/// Reads the next chunk of a file, which is empty at the end of the file. Blocks.
fn read_chunk(file: &mut SnapshotBytes) -> io::Result<Bytes> {
    let mut piece = Vec::with_capacity(CHUNK_BYTES);
    file.take(CHUNK_BYTES as u64).read_to_end(&mut piece)?;
    Ok(piece.into())
}

/// Converts an error response. openraft delays further attempts only if a node is unreachable, so a node that rejects
/// this node's calls counts as unreachable, too.
fn rpc_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Unavailable | Code::FailedPrecondition | Code::ResourceExhausted => Unreachable::new(status).into(),
        _ => NetworkError::new(status).into(),
    }
}
