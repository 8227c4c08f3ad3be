//! Sends openraft's messages to other nodes through [`peer`](crate::peer). Control messages, log replication and
//! snapshots use separate connections to avoid head-of-line blocking. The receiving side is [`serve`](super::serve).

use std::{
    error::Error as _,
    io::{self, Read as _},
    iter,
    sync::Arc,
    time::Duration,
};

use futures_util::{Stream, StreamExt as _, stream};
use openraft::{
    OptionalSend, RPCTypes, RaftNetworkFactory,
    base::{BoxFuture, BoxStream},
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable},
    network::{Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, StreamAppendError, TransferLeaderError,
        TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};
use tokio::{sync::mpsc, time::Instant};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Code, Request, Response, Status};

use super::{
    Timings,
    backlog::Backlogs,
    codec::{self, CodecError},
    commit_notice,
    disk_space::{DiskSpace, DiskSpaceTracker},
    heartbeats::{HeartbeatResult, Heartbeats},
    log::Log,
    quarantine::Acknowledgements,
    quiet_periods::QuietPeriods,
    snapshot::{Snapshot, SnapshotData},
    standing::Standing,
    term_limit,
    types::{NodeAddress, RpcResult, TypeConfig, Vote},
};
use crate::{
    blocking,
    model::NodeId,
    peer::{ConnectionClass, PeerChannel, PeerError, Peers},
    wire::internal::{self, SnapshotChunk, SnapshotHead, peer_client::PeerClient, snapshot_chunk::Chunk},
};

/// The maximum number of unacknowledged appends per stream.
pub(super) const APPENDS_IN_FLIGHT_MAX: usize = 16;

/// The timeout for a call that may have to wait for the other node's disk. A broken connection fails the call sooner.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The minimum timeout of a pre-vote. Pre-votes are repeated, so unanswered ones must not pile up.
const PRE_VOTE_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for sending and installing a snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30 * 60);
const CHUNK_BYTES: usize = 1 << 20;
const CHUNK_QUEUE_CAPACITY: usize = 2;
/// The delay before resending a snapshot to a node that is out of disk space, or follows a rival leader.
const SNAPSHOT_REFUSAL_BACKOFF: Duration = Duration::from_secs(10);
/// The successive retry delays for an unreachable node, in milliseconds. The last delay is used for all further
/// retries.
const BACKOFF_MS: [u64; 3] = [50, 100, 200];

type VoteResult = RpcResult<VoteResponse<TypeConfig>>;
type AppendResponses<'s> = BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>;

/// Creates connections to other nodes, and tracks the acknowledgements and disk space reported in their responses.
#[derive(Clone)]
pub(super) struct Network {
    pub(super) node_id: NodeId,
    pub(super) peers: Arc<Peers>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
    pub(super) standing: Arc<Standing>,
    pub(super) disks: Arc<DiskSpaceTracker>,
    pub(super) backlogs: Arc<Backlogs>,
    pub(super) quiet_periods: Arc<QuietPeriods>,
    pub(super) log: Log,
    pub(super) timings: Timings,
}

fn check_term(vote: &Vote) -> RpcResult<()> {
    term_limit::check(vote).map_err(|status| rpc_error(&status))
}

/// Returns the vote with which `leader` steps down, after node `from` has rejected it and named `vote`.
///
/// Either node's disk may be old. The majority may then elect another leader in the term of `vote`, whom a committed
/// vote would reject for good. And a vote for the leader itself would keep it leading.
fn vote_to_step_down(leader: &Vote, from: NodeId, vote: &Vote) -> RpcResult<Vote> {
    check_term(vote)?;
    let (term, candidate) = (vote.leader_id.term, vote.leader_id.voted_for);
    if term <= leader.leader_id.term {
        // openraft would take any other response to a snapshot for an acknowledgement.
        return Err(Unreachable::from_string(format!("node {from} follows another leader in term {term}")).into());
    }
    Ok(Vote::new(
        term,
        if candidate == leader.leader_id.voted_for {
            from.0
        } else {
            candidate
        },
    ))
}

impl Network {
    fn connection(&self, target: u64, address: &NodeAddress, class: ConnectionClass) -> RaftConnection {
        if !address.peer_address.is_empty() {
            self.peers.set_address(NodeId(target), &address.peer_address);
        }
        RaftConnection::new(self.clone(), NodeId(target), class)
    }

    /// Decodes a follower's response to an append sent in `term`, and records its acknowledgement and disk space.
    fn handle_append_response(
        &self,
        from: NodeId,
        term: u64,
        response: Result<internal::AppendResponse, Status>,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let response = response.map_err(|status| match status.code() {
            // A status with a source comes from HTTP/2, not from the follower.
            Code::ResourceExhausted if status.source().is_none() => {
                self.disks.record(term, from, DiskSpace::Exhausted);
                rpc_error(&status)
            }
            Code::FailedPrecondition => rpc_error(&status),
            _ => NetworkError::new(&status).into(),
        })?;
        let space = if response.disk_full {
            DiskSpace::Full
        } else {
            DiskSpace::Enough
        };
        self.disks.record(term, from, space);
        if response.has_backlog {
            self.backlogs.followers.record();
        }
        let result = codec::append_response_from_proto(&response)?;
        match &result {
            Ok(Some(matched)) => self.acknowledgements.record_ack(from, term, *matched),
            Err(StreamAppendError::Conflict(id)) if self.acknowledgements.handle_conflict(from, term, *id) => {
                return Err(quarantine_error(from).into());
            }
            Err(StreamAppendError::HigherVote(vote)) => {
                let vote = vote_to_step_down(&Vote::new_committed(term, self.node_id.0), from, vote)?;
                return Ok(Err(StreamAppendError::HigherVote(vote).into()));
            }
            Ok(None) | Err(_) => {}
        }
        Ok(result.map_err(Into::into))
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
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
    network: Network,
    target: NodeId,
    /// The connection class used for appends. Votes and leadership transfers always use [`ConnectionClass::Control`].
    class: ConnectionClass,
    heartbeats: Heartbeats,
}

impl RaftConnection {
    fn new(network: Network, target: NodeId, class: ConnectionClass) -> Self {
        Self {
            network,
            target,
            class,
            heartbeats: Heartbeats::default(),
        }
    }

    /// Returns a client for the node, and a request that carries this node's identity.
    fn prepare<T>(&self, class: ConnectionClass, message: T) -> RpcResult<(PeerClient<PeerChannel>, Request<T>)> {
        let unreachable = |error: PeerError| Unreachable::new(&error);
        let client = self.network.peers.client(self.target, class).map_err(unreachable)?;
        let request = self
            .network
            .peers
            .request_with_address(self.target, message)
            .map_err(unreachable)?;
        Ok((client, request))
    }

    fn timeout_error(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        Timeout {
            action,
            id: self.network.node_id.0,
            target: self.target.0,
            timeout,
        }
    }

    async fn call<T, F>(&self, action: RPCTypes, timeout: Duration, rpc: F) -> RpcResult<T>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let response = tokio::time::timeout(timeout, rpc).await;
        let response = response.map_err(|_elapsed| self.timeout_error(action, timeout))?;
        let response = response.inspect_err(|status| self.network.peers.record_rejection(self.target, status));
        response.map(Response::into_inner).map_err(|status| rpc_error(&status))
    }

    fn check_quarantine(&self) -> Result<(), Unreachable<TypeConfig>> {
        if self.network.standing.cause().is_some() {
            return Err(quarantine_error(self.network.node_id));
        }
        if self.network.acknowledgements.quarantine(self.target).is_some() {
            return Err(quarantine_error(self.target));
        }
        Ok(())
    }

    async fn request_vote(&self, request: VoteRequest<TypeConfig>, pre_vote: bool, timeout: Duration) -> VoteResult {
        if !self.network.standing.may_vote_for(request.last_log_id) {
            return Err(Unreachable::from_string("this node's log may lack committed entries").into());
        }
        let message = internal::VoteRequest {
            vote: Some(codec::vote_to_proto(&request.vote)),
            last_log_id: request.last_log_id.as_ref().map(codec::log_id_to_proto),
            pre_vote,
            leader_transfer: request.leadership_transfer_from.is_some(),
        };
        let (mut client, message) = self.prepare(ConnectionClass::Control, message)?;
        let last_acked_commit = self.network.acknowledgements.last_acked_commit(self.target);
        let rpc = client.vote(message);
        let response = self.call(RPCTypes::Vote, timeout, rpc).await?;
        let last = codec::optional_log_id_from_proto(response.last_log_id.as_ref())?;
        let vote = codec::vote_from_proto(response.vote.as_ref())?;
        check_term(&vote)?;
        let acknowledgements = &self.network.acknowledgements;
        if !acknowledgements.verify_voter_log(self.target, last_acked_commit, last) {
            return Err(Unreachable::from_string(format!("node {} lost acknowledged log entries", self.target)).into());
        }
        Ok(VoteResponse::new(vote, last, response.granted))
    }

    /// Opens a stream of appends in `term`, and returns the responses.
    async fn append(
        &self,
        term: u64,
        requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    ) -> RpcResult<AppendResponses<'_>> {
        let acks = Arc::clone(&self.network.acknowledgements);
        let requests = requests.map(move |request| {
            acks.record_leadership(term, request.leader_commit);
            codec::append_request_to_proto(&request)
        });
        let (mut client, requests) = self.prepare(self.class, requests)?;
        let responses = self
            .call(RPCTypes::AppendEntries, CALL_TIMEOUT, client.append(requests))
            .await?;
        let handle = move |response| self.network.handle_append_response(self.target, term, response);
        Ok(responses.map(handle).boxed())
    }

    async fn heartbeat(self, request: AppendEntriesRequest<TypeConfig>) -> HeartbeatResult {
        let (term, sent_at) = (request.vote.leader_id.term, Instant::now());
        let responses = self.append(term, stream::iter([request])).await?;
        // The follower accepts the stream without waiting for its disk.
        self.network.peers.record_round_trip(self.target, sent_at.elapsed());
        // Read the stream to its end, because HTTP/2 servers limit the number of cancelled streams.
        let response = responses.collect::<Vec<_>>().await.into_iter().next();
        response.unwrap_or_else(|| Err(Unreachable::from_string("the heartbeat got no response").into()))
    }

    /// Streams entries, and takes no more appends from openraft than the follower reads. openraft then merges the
    /// waiting entries into large appends. Otherwise, a slow follower would fall behind by a backlog of small ones.
    async fn replicate(
        &self,
        term: u64,
        requests: impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static,
    ) -> RpcResult<AppendResponses<'_>> {
        let (slots, mut used_slots) = mpsc::channel(APPENDS_IN_FLIGHT_MAX);
        let requests = stream::unfold((Box::pin(requests), slots), |(mut requests, slots)| async move {
            slots.send(()).await.ok()?;
            Some((requests.next().await?, (requests, slots)))
        });
        let responses = self.append(term, requests).await?;
        let free_slot = move |_: &_| used_slots.try_recv().unwrap_or_default();
        Ok(responses.inspect(free_slot).boxed())
    }
}

impl NetStreamAppend<TypeConfig> for RaftConnection {
    /// Streams the leader's entries to a follower, where the [peer port](crate::peer::PeerService#method.append) passes
    /// them to [`Raft::append`](super::Raft#method.append).
    ///
    /// Ignores openraft's timeout, which is derived from the heartbeat interval and too short for large appends.
    /// The connection fails instead if it carries no bytes.
    fn stream_append<'s, S>(&'s mut self, mut input: S, _: RPCOption) -> BoxFuture<'s, RpcResult<AppendResponses<'s>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            // Only a request tells which term the stream belongs to.
            let Some(first) = input.next().await else {
                return Ok(stream::empty().boxed());
            };
            self.check_quarantine()?;
            // All requests of a stream belong to one term. Responses may arrive after that term has ended.
            let term = first.vote.leader_id.term;
            let may_send = self.network.quiet_periods.may_send(term, &self.network.timings);
            if self.class == ConnectionClass::Control {
                if may_send {
                    self.heartbeats
                        .send(Self::new(self.network.clone(), self.target, self.class).heartbeat(first));
                }
                return Ok(stream::iter(self.heartbeats.collect(self.network.timings.heartbeat).await).boxed());
            }
            if !may_send {
                return Err(Unreachable::from_string("this leader has no quorum").into());
            }
            // The first append probes the follower's log, so it is never delayed.
            let requests = stream::iter([first]).chain(commit_notice::skip_redundant_empty_appends(input));
            self.replicate(term, requests).await
        })
    }
}

impl NetVote<TypeConfig> for RaftConnection {
    async fn vote(&mut self, request: VoteRequest<TypeConfig>, option: RPCOption) -> VoteResult {
        let _unanswered = self.network.log.elections.begin_vote_request(self.target);
        self.request_vote(request, false, CALL_TIMEOUT.max(option.hard_ttl()))
            .await
    }

    async fn pre_vote(&mut self, request: VoteRequest<TypeConfig>, option: RPCOption) -> VoteResult {
        let elections = &self.network.log.elections;
        let in_progress = || Err(Unreachable::from_string("another election is in progress").into());
        if elections.is_paused(self.network.timings.heartbeat)
            || elections.preferred_candidate().is_some()
            || elections.awaits_vote_of(self.target)
        {
            return in_progress();
        }
        let (term, sent_at) = (request.vote.leader_id.term, Instant::now());
        let response = self
            .request_vote(request, true, PRE_VOTE_TIMEOUT.max(option.hard_ttl()))
            .await?;
        if response.vote_granted && elections.has_yielded_since(term, sent_at) {
            return in_progress();
        }
        Ok(response)
    }
}

impl NetSnapshot<TypeConfig> for RaftConnection {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.check_quarantine()?;
        let last = snapshot.meta.last_log_id;
        let (chunks, outbound) = mpsc::channel(CHUNK_QUEUE_CAPACITY);
        let (mut client, request) = self.prepare(ConnectionClass::Snapshot, ReceiverStream::new(outbound))?;
        let read_task = AbortOnDropHandle::new(tokio::spawn(send_chunks(vote, snapshot, chunks)));
        let send = async {
            let status = match tokio::time::timeout(SNAPSHOT_TIMEOUT, client.install_snapshot(request)).await {
                Ok(Ok(response)) => {
                    return match codec::vote_from_proto(response.get_ref().vote.as_ref())? {
                        accepted if accepted == vote => Ok(accepted),
                        other => {
                            let result = vote_to_step_down(&vote, self.target, &other);
                            if result.is_err() {
                                tokio::time::sleep(SNAPSHOT_REFUSAL_BACKOFF).await;
                            }
                            result
                        }
                    };
                }
                Ok(Err(status)) => status,
                Err(_elapsed) => return Err(self.timeout_error(RPCTypes::InstallSnapshot, SNAPSHOT_TIMEOUT).into()),
            };
            let cause = read_task.await.ok().and_then(Result::err);
            // Don't log every retry to an unreachable node. The cluster status already shows that it is down.
            if status.code() != Code::Unavailable {
                tracing::warn!(
                    target: "roster::raft::network",
                    node = self.target.0,
                    %status,
                    ?cause,
                    "cannot send snapshot"
                );
            }
            if status.code() == Code::ResourceExhausted {
                tokio::time::sleep(SNAPSHOT_REFUSAL_BACKOFF).await;
            }
            Err(rpc_error(&status))
        };
        let follower_vote = tokio::select! {
            closed = cancel => return Err(closed.into()),
            follower_vote = send => follower_vote?,
        };
        // A follower that accepts this leader responds once the snapshot is durable.
        if let Some(last) = last.filter(|_| follower_vote == vote) {
            let (acknowledgements, term) = (&self.network.acknowledgements, vote.leader_id.term);
            acknowledgements.record_leadership(term, Some(last));
            acknowledgements.record_ack(self.target, term, last);
        }
        Ok(SnapshotResponse::new(follower_vote))
    }
}

impl NetTransferLeader<TypeConfig> for RaftConnection {
    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let (mut client, message) = self.prepare(ConnectionClass::Control, codec::transfer_to_proto(&request))?;
        self.network
            .log
            .elections
            .record_transfer(self.network.log.commit_allowance());
        let rpc = client.transfer_leader(message);
        let response = self
            .call(RPCTypes::TransferLeader, CALL_TIMEOUT.max(option.hard_ttl()), rpc)
            .await?;
        if response.accepted {
            return Ok(Ok(()));
        }
        // The response doesn't say why the transfer was rejected. Either the target's log is behind, or its vote has
        // changed.
        let expected = request.last_log_id().copied();
        Ok(Err(TransferLeaderError::LogNotFlushed { expected, actual: None }))
    }
}

impl NetBackoff<TypeConfig> for RaftConnection {
    fn backoff(&self) -> Option<Backoff> {
        let [.., last] = BACKOFF_MS;
        let delays_ms = BACKOFF_MS.into_iter().chain(iter::repeat(last));
        Some(Backoff::new(delays_ms.map(Duration::from_millis)))
    }
}

/// Sends a snapshot's header and then its file in chunks. Stops early if the receiver is dropped.
async fn send_chunks(vote: Vote, snapshot: Snapshot, chunks: mpsc::Sender<SnapshotChunk>) -> io::Result<()> {
    let SnapshotData::Stored(file) = snapshot.snapshot else {
        return Err(io::Error::other(
            "cannot send a snapshot that was received from a leader and is not installed yet",
        ));
    };
    let mut chunk = Chunk::Head(SnapshotHead {
        vote: Some(codec::vote_to_proto(&vote)),
        meta: Some(codec::meta_to_proto(&snapshot.meta)),
        size_bytes: file.size_bytes,
    });
    let mut reader = file.file_reader();
    while chunks.send(SnapshotChunk { chunk: Some(chunk) }).await.is_ok() {
        let mut data = Vec::with_capacity(CHUNK_BYTES);
        let read_chunk = move || {
            reader.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut data)?;
            io::Result::Ok((reader, data))
        };
        (reader, data) = blocking::run(read_chunk).await??;
        if data.is_empty() {
            break;
        }
        chunk = Chunk::Data(data.into());
    }
    Ok(())
}

impl From<CodecError> for RPCError<TypeConfig> {
    fn from(error: CodecError) -> Self {
        NetworkError::new(&error).into()
    }
}

fn quarantine_error(node: NodeId) -> Unreachable<TypeConfig> {
    Unreachable::from_string(format!("node {node} is quarantined"))
}

/// Converts an error response. openraft only backs off from unreachable nodes, so a node that rejects the call is
/// treated as unreachable, too.
fn rpc_error(status: &Status) -> RPCError<TypeConfig> {
    match status.code() {
        Code::Unavailable | Code::FailedPrecondition | Code::ResourceExhausted => Unreachable::new(status).into(),
        _ => NetworkError::new(status).into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejection_only_moves_a_leader_to_a_later_term_without_a_leader() {
        let leader = Vote::new_committed(4, 1);
        let step_down = |(term, winner)| vote_to_step_down(&leader, NodeId(3), &Vote::new_committed(term, winner)).ok();
        let expected = [None, None, Some(Vote::new(5, 2)), Some(Vote::new(5, 3))];
        assert_eq!([(3, 2), (4, 2), (5, 2), (5, 1)].map(step_down), expected);
    }
}
