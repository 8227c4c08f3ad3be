//! Handles Raft messages from other nodes. The sending side is [`network`](super::network).

use std::{io::Write as _, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, stream};
use openraft::raft::{AppendEntriesRequest, TransferLeaderError, VoteRequest, VoteResponse};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::{sync::CancellationToken, task::task_tracker::TaskTrackerToken};
use tonic::Status;

use super::{
    DiskSpace, Raft,
    codec::{self, CodecError},
    fatal::FatalErrorSlot,
    leader_contact::Leader,
    network::APPENDS_IN_FLIGHT_MAX,
    shared::SharedState,
    snapshot::{self, SNAPSHOT_HEADROOM_BYTES, Snapshot, SnapshotData},
    term_limit,
    types::{LogId, SnapshotMeta, TypeConfig, Vote},
};
use crate::{
    blocking,
    model::NodeId,
    peer::{Consensus, LogReport, MessageStream, ResponseFuture, Voters},
    storage::{IncomingSnapshot, SnapshotStore, is_disk_full},
    wire::internal::{
        self, AppendRequest, AppendResponse, SnapshotChunk, SnapshotHead, SnapshotResponse, TransferLeaderRequest,
        TransferLeaderResponse, snapshot_chunk::Chunk,
    },
};

/// The timeout for receiving the next snapshot chunk, so that a stalled transfer can't block new ones. It is long
/// enough for a 1 MiB chunk even on a very slow connection.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
const SNAPSHOT_MAX_BYTES: u64 = 256 << 30;

impl Consensus for Raft {
    fn vote(&self, from: NodeId, request: internal::VoteRequest) -> ResponseFuture<internal::VoteResponse> {
        let raft = Arc::clone(&self.shared);
        Box::pin(async move {
            raft.wait_until_active().await?;
            let vote = codec::vote_from_proto(request.vote.as_ref())?;
            check_vote(from, &vote)?;
            let leadership_transfer_from = if request.leader_transfer {
                let own_vote = raft.core.with_raft_state(|state| *state.vote_ref()).await;
                transferring_leader(&vote, own_vote.map_err(shutting_down)?)
            } else {
                None
            };
            let vote_request = VoteRequest {
                vote,
                last_log_id: codec::optional_log_id_from_proto(request.last_log_id.as_ref())?,
                leadership_transfer_from,
            };
            let response = if !raft.standing.may_vote_for(vote_request.last_log_id) {
                raft.reject_vote().await?
            } else if request.pre_vote {
                raft.handle_pre_vote(from, vote_request).await?
            } else {
                raft.core.vote(vote_request).await.map_err(shutting_down)?
            };
            Ok(internal::VoteResponse {
                vote: Some(codec::vote_to_proto(&response.vote)),
                granted: response.vote_granted,
                last_log_id: response.last_log_id.as_ref().map(codec::log_id_to_proto),
            })
        })
    }

    /// Appends the leader's entries. Responds to each append once it is durable, in request order. The stream closes
    /// after the first rejected append.
    ///
    /// openraft reads each request with [`IncomingAppends::next`], and passes the entries that it accepts to
    /// [`Log::append`](super::log::Log#method.append).
    fn append(&self, from: NodeId, requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse> {
        let window = Arc::new(Semaphore::new(APPENDS_IN_FLIGHT_MAX));
        let close_status = Arc::new(Mutex::new(None));
        let disk_is_full = CancellationToken::new();
        let incoming = IncomingAppends {
            raft: Arc::clone(&self.shared),
            from,
            requests,
            window: Arc::clone(&window),
            close_status: Arc::clone(&close_status),
            disk_is_full: disk_is_full.clone(),
            leader: None,
            _task_token: self.shared.core_tasks.token(),
        };
        let requests = stream::unfold(incoming, async |mut incoming| Some((incoming.next().await?, incoming)));
        // openraft spawns a task for each stream. Enter Raft's runtime, because that task must run there.
        let _guard = self.shared.options.runtime.enter();
        let task_token = self.shared.core_tasks.token();
        let (disks, backlogs) = (Arc::clone(&self.shared.disks), Arc::clone(&self.shared.backlogs));
        let responses = self.shared.core.stream_append(requests).map(move |result| {
            // The stream owns the token, which delays shutdown until the last response has been sent.
            let _task_token = &task_token;
            window.add_permits(1);
            let disk_full = disks.local() >= DiskSpace::Full;
            let result = result.map_err(shutting_down)?;
            Ok(internal::AppendResponse {
                has_backlog: backlogs.local.is_recent(),
                ..codec::append_response_to_proto(&result.map_err(Into::into), disk_full)
            })
        });
        let error = stream::iter(std::iter::from_fn(move || close_status.lock().take().map(Err)));
        Box::pin(responses.take_until(disk_is_full.cancelled_owned()).chain(error))
    }

    fn install_snapshot(&self, from: NodeId, chunks: MessageStream<SnapshotChunk>) -> ResponseFuture<SnapshotResponse> {
        let raft = Arc::clone(&self.shared);
        Box::pin(async move {
            // Abort the transfer on shutdown, because openraft logs an error if it receives a snapshot after it has
            // stopped.
            let transfer = raft.stopping.run_until_cancelled(raft.handle_snapshot(from, chunks));
            transfer.await.unwrap_or_else(|| Err(raft.stopped_status()))
        })
    }

    /// Handles `Hello` from a member that has just started. The leader skips its backoff and replicates to the member
    /// right away. If there is no leader, an election may succeed now.
    fn peer_started(&self, from: NodeId) -> BoxFuture<'static, ()> {
        let raft = self.clone();
        Box::pin(async move {
            if raft.shared.stopping.is_cancelled() || raft.members().iter().all(|member| member.node_id != from) {
                return;
            }
            let trigger = raft.shared.core.trigger();
            if raft.shared.leadership.borrow().leader != Some(raft.shared.node_id) {
                raft.elect_if_no_leader();
            } else if trigger.reset_backoff([from.0]).await.is_ok() {
                // An up-to-date member receives no entries, so it needs a heartbeat to learn who the leader is.
                let _ = trigger.heartbeat().await;
            }
        })
    }

    fn transfer_leader(&self, from: NodeId, request: TransferLeaderRequest) -> ResponseFuture<TransferLeaderResponse> {
        let raft = Arc::clone(&self.shared);
        Box::pin(async move {
            raft.wait_until_active().await?;
            let request = codec::transfer_from_proto(&request)?;
            check_vote(from, request.from_leader())?;
            let allowance = raft.log.commit_allowance();
            raft.log.elections.record_transfer(allowance);
            // openraft waits only for one election timeout until the target has synced the leader's entries.
            let deadline = Instant::now() + allowance;
            loop {
                match raft
                    .core
                    .handle_transfer_leader(request.clone())
                    .await
                    .map_err(shutting_down)?
                {
                    Err(TransferLeaderError::LogNotFlushed { .. }) if Instant::now() < deadline => {}
                    result => {
                        return Ok(TransferLeaderResponse {
                            accepted: result.is_ok(),
                        });
                    }
                }
            }
        })
    }

    fn exchange_reports(&self, from: NodeId, report: LogReport) -> LogReport {
        // The sender repeats a report that doesn't fit into the queue.
        let _ = self.shared.incoming_reports.try_send((from, report));
        self.shared.report_for(from)
    }

    fn check_voters(&self, from: NodeId, voters: &Voters) -> Result<(), Status> {
        self.shared.check_voters(from, voters)
    }
}

/// Returns the leader that has transferred its leadership to `candidate`, if this node follows that leader. The request
/// doesn't name it, but the target of a transfer campaigns in the next term, and a term has only one leader.
fn transferring_leader(candidate: &Vote, own_vote: Vote) -> Option<Vote> {
    (candidate.leader_id.term.checked_sub(1) == Some(own_vote.leader_id.term)).then_some(own_vote)
}

fn invalid_snapshot(reason: &str) -> Status {
    Status::invalid_argument(format!("invalid snapshot: {reason}"))
}

fn shutting_down<E>(_: E) -> Status {
    Status::unavailable("this node is shutting down")
}

/// Returns the error for a full disk. The leader backs off before retrying.
fn disk_full() -> Status {
    Status::resource_exhausted("no space left on this node's disk")
}

/// Verifies that `vote` names the sender as the candidate or leader, and that the vote's term is within the term limit.
fn check_vote(from: NodeId, vote: &Vote) -> Result<(), Status> {
    term_limit::check(vote)?;
    if vote.leader_id.voted_for == from.0 {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "invalid sender: node {from} sent a message on behalf of node {}",
        vote.leader_id.voted_for
    )))
}

impl SharedState {
    /// Waits until the other voters have been asked about this node's log. Fails if the node takes no part in Raft.
    async fn wait_until_active(&self) -> Result<(), Status> {
        let checked = self.stopping.run_until_cancelled(self.standing.checked.cancelled());
        checked.await.ok_or_else(|| self.stopped_status())
    }

    fn stopped_status(&self) -> Status {
        match self.standing.cause() {
            Some(cause) => Status::failed_precondition(format!("this node is quarantined: it {cause}")),
            None => shutting_down(()),
        }
    }

    /// Checks that openraft may see a message from `leader`, which names the log entries `ids`.
    async fn admit_leader(&self, leader: &Vote, ids: impl IntoIterator<Item = LogId>) -> Result<(), Status> {
        self.wait_until_active().await?;
        let term = leader.leader_id.term;
        // If this node is in a later term, openraft's rejection makes the leader step down.
        let is_in_later_term = || self.log.latest_vote().is_some_and(|own| own.leader_id.term > term);
        if !self.standing.may_follow(term) && !is_in_later_term() {
            return Err(Status::failed_precondition("a later leader has committed entries"));
        }
        match self.check_leader(leader, ids).await {
            true => Ok(()),
            false if self.stopping.is_cancelled() => Err(self.stopped_status()),
            false => Err(Status::failed_precondition(
                "this node cannot verify the leader's election",
            )),
        }
    }

    async fn reject_vote(&self) -> Result<VoteResponse<TypeConfig>, Status> {
        let response =
            self.core_state(|state| VoteResponse::new(state.vote_ref(), state.log_ids.last().copied(), false));
        response.await.ok_or_else(|| self.stopped_status())
    }

    async fn handle_pre_vote(
        &self,
        from: NodeId,
        request: VoteRequest<TypeConfig>,
    ) -> Result<VoteResponse<TypeConfig>, Status> {
        let (term, elections) = (request.vote.leader_id.term, &self.log.elections);
        let mut response = self.core.pre_vote(request).await.map_err(shutting_down)?;
        response.vote_granted &= !elections.is_paused(self.options.timings.heartbeat)
            && elections
                .preferred_candidate()
                .is_none_or(|preferred| from <= preferred);
        if response.vote_granted {
            elections.record_granted_pre_vote(term, from);
            if from < self.node_id {
                elections.yield_once(term);
            }
        }
        Ok(response)
    }

    /// Receives a snapshot, verifies it and installs it. A rejected snapshot leaves the node's state unchanged.
    async fn handle_snapshot(
        &self,
        from: NodeId,
        mut chunks: MessageStream<SnapshotChunk>,
    ) -> Result<SnapshotResponse, Status> {
        let Ok(_permit) = self.snapshot_semaphore.try_acquire() else {
            return Err(Status::unavailable("another snapshot is being received"));
        };
        let Some(Chunk::Head(head)) = next_chunk(&mut chunks).await?.and_then(|first| first.chunk) else {
            return Err(invalid_snapshot("the first chunk must be the header"));
        };
        let (vote, meta) = self.validate_header(from, &head).await?;
        let store = self.snapshots.clone();
        let index = meta.last_log_id.map_or(0, |last| last.index());
        let create_task = blocking::run(move || create_file(&store, index, head.size_bytes));
        let transfer = async {
            let file = receive(create_task.await.map_err(shutting_down)??, &mut chunks).await?;
            let fatal = self.options.fatal.clone();
            let verify_task = blocking::run(move || verify(file, &meta, &fatal));
            verify_task.await.map_err(shutting_down)?
        };
        let snapshot = transfer.await.inspect_err(|status| {
            if status.code() == disk_full().code() {
                // Record the snapshot's size so that this node reports its disk as full. The leader then no longer
                // counts this node among the voters with free space.
                self.progress.set_rejected_snapshot_bytes(head.size_bytes);
            }
        })?;
        let response = self.core.install_full_snapshot(vote, snapshot).await;
        let vote = Some(codec::vote_to_proto(&response.map_err(shutting_down)?.vote));
        Ok(SnapshotResponse { vote })
    }

    /// Rejects snapshot headers that would make openraft panic. The term of the snapshot's last entry must not exceed
    /// the leader's term, and that entry must not conflict with this node's committed log.
    async fn validate_header(&self, from: NodeId, head: &SnapshotHead) -> Result<(Vote, SnapshotMeta), Status> {
        let vote = codec::vote_from_proto(head.vote.as_ref())?;
        check_vote(from, &vote)?;
        let meta = head.meta.clone().ok_or_else(|| invalid_snapshot("missing metadata"))?;
        let meta = codec::meta_from_proto(meta)?;
        let Some(last) = meta.last_log_id.filter(|_| vote.committed) else {
            return Err(invalid_snapshot(if vote.committed {
                "missing last log id"
            } else {
                "the sender is not a leader"
            }));
        };
        let is_from_later_term = last.committed_leader_id().term > vote.leader_id.term;
        if !is_from_later_term {
            self.admit_leader(&vote, [last]).await?;
        }
        let committed = self.metrics(|metrics| metrics.local_committed);
        let has_conflict = committed.is_some_and(|committed| last > committed && last.index() <= committed.index());
        if is_from_later_term || has_conflict {
            return Err(invalid_snapshot(&format!(
                "last log id {last} has a higher term than the leader, or conflicts with a committed entry"
            )));
        }
        if head.size_bytes > SNAPSHOT_MAX_BYTES {
            return Err(Status::resource_exhausted("snapshot exceeds the size limit"));
        }
        Ok((vote, meta))
    }
}

/// Creates the file for an incoming snapshot. Fails if the disk lacks space for the whole snapshot. Performs blocking
/// I/O.
fn create_file(store: &SnapshotStore, index: u64, size_bytes: u64) -> Result<IncomingSnapshot, Status> {
    let needed = size_bytes.saturating_add(SNAPSHOT_HEADROOM_BYTES);
    if store.ensure_space(needed).is_err() {
        return Err(disk_full());
    }
    store.receive(index, size_bytes).map_err(|error| match error {
        error if error.is_disk_full() => disk_full(),
        error => Status::invalid_argument(error.to_string()),
    })
}

/// Writes the chunks to the file as they arrive.
async fn receive(
    mut file: IncomingSnapshot,
    chunks: &mut MessageStream<SnapshotChunk>,
) -> Result<IncomingSnapshot, Status> {
    while let Some(chunk) = next_chunk(chunks).await? {
        let Some(Chunk::Data(data)) = chunk.chunk else {
            return Err(invalid_snapshot("expected a data chunk after the header"));
        };
        let task = blocking::run(move || file.write_all(&data).map(|()| file));
        let result = task.await.map_err(shutting_down)?;
        file = result.map_err(|error| match error {
            error if is_disk_full(&error) => disk_full(),
            error => Status::data_loss(format!("cannot write snapshot: {error}")),
        })?;
    }
    Ok(file)
}

async fn next_chunk(chunks: &mut MessageStream<SnapshotChunk>) -> Result<Option<SnapshotChunk>, Status> {
    match tokio::time::timeout(CHUNK_TIMEOUT, chunks.next()).await {
        Ok(chunk) => chunk.transpose(),
        Err(_elapsed) => Err(Status::deadline_exceeded("timed out waiting for a snapshot chunk")),
    }
}

/// Validates a received snapshot before installation by loading it exactly as a restart would.
fn verify(mut file: IncomingSnapshot, expected: &SnapshotMeta, fatal: &FatalErrorSlot) -> Result<Snapshot, Status> {
    let damaged = |reason: String| Status::data_loss(format!("damaged snapshot: {reason}"));
    let verified_file = file.verify_and_sync().map_err(|error| match error {
        error if error.is_disk_full() => disk_full(),
        error => damaged(error.to_string()),
    })?;
    let (meta, state) = snapshot::read(&verified_file, fatal).map_err(|error| damaged(error.to_string()))?;
    if meta != *expected {
        return Err(damaged("metadata doesn't match the header".to_owned()));
    }
    let snapshot = SnapshotData::Received(Box::new(file), Box::new(state));
    Ok(Snapshot { meta, snapshot })
}

/// An incoming stream of appends. A broken stream suggests that the leader has died, so it triggers a
/// [`failover`](super::failover).
struct IncomingAppends {
    raft: Arc<SharedState>,
    from: NodeId,
    requests: MessageStream<AppendRequest>,
    window: Arc<Semaphore>,
    close_status: Arc<Mutex<Option<Status>>>,
    /// A token that is cancelled when the disk is full, to close the response stream immediately.
    disk_is_full: CancellationToken,
    /// The sender of the latest append. Cleared on a clean close, so that `Drop` doesn't report a lost connection.
    leader: Option<Leader>,
    /// Delays shutdown until openraft has dropped the stream.
    _task_token: TaskTrackerToken,
}

impl IncomingAppends {
    async fn next(&mut self) -> Option<AppendEntriesRequest<TypeConfig>> {
        // The permit is returned when the response to this append is sent.
        let next = async {
            self.window.acquire().await.ok()?.forget();
            Some(self.requests.next().await)
        };
        let next = tokio::select! {
            biased;
            () = self.raft.stopping.cancelled() => return self.close_with(self.raft.stopped_status()),
            next = next => next,
            // Always read the first request, because even a node with a full disk must know who the leader is.
            () = self.raft.disks.wait_until_exhausted(), if self.leader.is_some() => return self.close_with_disk_full(),
        };
        let Some(request) = next? else {
            self.leader = None;
            return None;
        };
        // On a transport error, `Drop` reports the lost connection.
        match self.decode_request(request.ok()?) {
            Ok(request) => self.admit(request).await,
            Err(status) => {
                tracing::error!(
                    target: "roster::raft::serve",
                    node = self.from.0,
                    error = status.message(),
                    "rejected invalid append"
                );
                self.close_with(status)
            }
        }
    }

    /// Returns the request if openraft may see it, and otherwise closes the stream.
    async fn admit(&mut self, request: AppendEntriesRequest<TypeConfig>) -> Option<AppendEntriesRequest<TypeConfig>> {
        let entries = request.entries.iter().map(|entry| entry.log_id);
        let ids: Vec<LogId> = entries
            .chain(request.prev_log_id)
            .chain(request.leader_commit)
            .collect();
        if let Err(status) = self.raft.admit_leader(&request.vote, ids).await {
            return self.close_with(status);
        }
        let leader = Leader {
            term: request.vote.leader_id.term,
            node_id: self.from.0,
        };
        self.raft.leader_contact.record_append(leader);
        self.leader = Some(leader);
        if self.raft.disks.local() == DiskSpace::Exhausted {
            return self.close_with_disk_full();
        }
        Some(request)
    }

    /// Closes the stream with a status that tells the leader why.
    fn close_with<T>(&mut self, status: Status) -> Option<T> {
        *self.close_status.lock() = Some(status);
        self.leader = None;
        None
    }

    /// Closes the stream without waiting for in-flight appends, which are blocked on disk space. Failing fast matters
    /// because the leader can't purge entries while they are in flight.
    fn close_with_disk_full<T>(&mut self) -> Option<T> {
        let result = self.close_with(disk_full());
        self.disk_is_full.cancel();
        result
    }

    fn decode_request(&self, request: AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        let vote = request.vote;
        let request =
            codec::append_request_from_proto(request).map_err(|error| self.report_if_leader_is_newer(vote, error))?;
        check_vote(self.from, &request.vote)?;
        Ok(request)
    }

    /// Stops the node if it can't decode the leader's entries because the leader runs a newer version. If the sender is
    /// a deposed leader, returns the error without stopping the node.
    fn report_if_leader_is_newer(&self, vote: Option<internal::Vote>, error: CodecError) -> CodecError {
        let vote = codec::vote_from_proto(vote.as_ref()).ok();
        let is_leader =
            vote.is_some_and(|vote| check_vote(self.from, &vote).is_ok()) && vote >= self.raft.log.latest_vote();
        if is_leader {
            self.raft.log.fatal.report_if_newer_version(error)
        } else {
            error
        }
    }
}

impl Drop for IncomingAppends {
    fn drop(&mut self) {
        if let Some(leader) = self.leader {
            self.raft.leader_contact.connection_closed(leader);
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn transfer_overrides_only_the_previous_leaders_lease() {
        let leader = Vote::new_committed(4, 1);
        assert_eq!(transferring_leader(&Vote::new(5, 2), leader), Some(leader));
        for term in [0, 4, 6] {
            assert_eq!(transferring_leader(&Vote::new(term, 2), leader), None);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_snapshot_transfer_times_out() {
        let head = SnapshotChunk {
            chunk: Some(Chunk::Head(SnapshotHead::default())),
        };
        let mut chunks = stream::iter([Ok(head)]).chain(stream::pending()).boxed();
        assert!(next_chunk(&mut chunks).await.unwrap().is_some());
        assert_eq!(
            next_chunk(&mut chunks).await.unwrap_err().code(),
            Code::DeadlineExceeded
        );
        let mut empty: MessageStream<SnapshotChunk> = stream::empty().boxed();
        assert!(next_chunk(&mut empty).await.unwrap().is_none());
    }
}
