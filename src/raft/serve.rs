//! Handles Raft messages from other nodes.

use std::{
    io::Write as _,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use futures_util::{FutureExt as _, Stream, StreamExt as _, future::BoxFuture, stream};
use openraft::{
    async_runtime::watch::WatchReceiver as _,
    raft::{AppendEntriesRequest, VoteRequest},
};
use tokio::sync::Semaphore;
use tokio_util::{sync::CancellationToken, task::task_tracker::TaskTrackerToken};
use tonic::Status;

use super::{
    DiskSpace, Raft,
    codec::{self, Malformed},
    disk_space::Disks,
    failover::{self, Leader, LeaderContact},
    fatal::Fatal,
    log::Log,
    snapshot::{self, Received, SNAPSHOT_HEADROOM_BYTES, SnapshotData},
    types::{Snapshot, SnapshotMeta, TypeConfig, Vote},
};
use crate::{
    blocking,
    model::NodeId,
    peer::{Consensus, MessageStream},
    storage::{ReceivedSnapshot, SnapshotStore, StorageError, is_disk_full},
    wire::internal::{
        self, AppendRequest, AppendResponse, SnapshotChunk, SnapshotHead, SnapshotResponse, TransferLeaderResponse,
        snapshot_chunk::Chunk,
    },
};

/// The maximum number of appends in a stream that have been received but not answered.
const APPENDS_IN_FLIGHT_MAX: usize = 16;
/// The maximum time between two chunks of a snapshot. After that, the snapshot is abandoned, so that another one can be
/// received. Even a very slow connection can transfer a chunk of 1 MiB in this time.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum size of a snapshot.
const SNAPSHOT_MAX_BYTES: u64 = 256 << 30;

impl Consensus for Raft {
    fn vote(
        &self,
        from: NodeId,
        request: internal::VoteRequest,
    ) -> BoxFuture<'static, Result<internal::VoteResponse, Status>> {
        let raft = self.clone();
        async move { raft.serve_vote(from, request).await }.boxed()
    }

    fn append(&self, from: NodeId, requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse> {
        self.serve_append(from, requests)
    }

    fn install_snapshot(
        &self,
        from: NodeId,
        chunks: MessageStream<SnapshotChunk>,
    ) -> BoxFuture<'static, Result<SnapshotResponse, Status>> {
        let raft = self.clone();
        async move { raft.serve_snapshot(from, chunks).await }.boxed()
    }

    fn greeted(&self, from: NodeId) -> BoxFuture<'static, ()> {
        let raft = self.clone();
        async move { raft.serve_greeting(from).await }.boxed()
    }

    fn transfer_leader(
        &self,
        from: NodeId,
        request: internal::TransferLeaderRequest,
    ) -> BoxFuture<'static, Result<TransferLeaderResponse, Status>> {
        let raft = self.clone();
        async move { raft.serve_transfer(from, &request).await }.boxed()
    }
}

fn stopped<E>(_core_gone: E) -> Status {
    Status::unavailable("this node is shutting down")
}

/// Returns the error for a full disk. The leader waits before it tries again.
fn disk_full() -> Status {
    Status::resource_exhausted("no space left on this node's disk")
}

/// Checks that a message was sent by the node that its vote names.
fn check_sender(from: NodeId, vote: &Vote) -> Result<(), Status> {
    if vote.leader_id.voted_for == from.0 {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "invalid sender: node {from} sent a message from node {}",
        vote.leader_id.voted_for
    )))
}

impl Raft {
    fn check_running(&self) -> Result<(), Status> {
        if self.0.stopping.is_cancelled() {
            return Err(stopped(()));
        }
        Ok(())
    }

    /// Handles a vote or a pre-vote request.
    ///
    /// # Errors
    /// The request is malformed, or the node is shutting down.
    async fn serve_vote(&self, from: NodeId, request: internal::VoteRequest) -> Result<internal::VoteResponse, Status> {
        self.check_running()?;
        let vote = codec::vote_from_proto(request.vote.as_ref())?;
        check_sender(from, &vote)?;
        let last_log_id = codec::some_log_id(request.last_log_id.as_ref())?;
        let asked = VoteRequest {
            vote,
            last_log_id,
            leadership_transfer: request.leader_transfer,
        };
        let answer = if request.pre_vote {
            self.0.core.pre_vote(asked).await.map_err(stopped)?
        } else {
            self.0.core.vote(asked).await.map_err(stopped)?
        };
        Ok(internal::VoteResponse {
            vote: Some(codec::vote_to_proto(&answer.vote)),
            granted: answer.vote_granted,
            last_log_id: answer.last_log_id.as_ref().map(codec::log_id_to_proto),
        })
    }

    /// Appends the leader's records. Responds to each append when it is durable, in the order of the requests. The
    /// stream closes after the first append that is rejected.
    fn serve_append(&self, from: NodeId, requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse> {
        let window = Arc::new(Semaphore::new(APPENDS_IN_FLIGHT_MAX));
        let problem = Arc::new(Mutex::new(None));
        let disk_is_full = CancellationToken::new();
        let line = IncomingAppends {
            from,
            requests,
            window: Arc::clone(&window),
            problem: Arc::clone(&problem),
            disk_is_full: disk_is_full.clone(),
            heard: Arc::clone(&self.0.heard),
            disks: Arc::clone(&self.0.disks),
            leader: None,
            ended: false,
            log: self.0.log.clone(),
            stopping: self.0.stopping.clone(),
            _open: self.0.append_streams.token(),
        };
        // openraft spawns a task for each stream, which must run on Raft's runtime.
        let _runs_there = self.0.runtime.enter();
        let open = ResponseWindow {
            window,
            _open: self.0.append_streams.token(),
        };
        let disks = Arc::clone(&self.0.disks);
        let answers = self.0.core.stream_append(line.into_requests()).map(move |answer| {
            open.window.add_permits(1);
            answer
                .map(|appended| disks.add_own_status(codec::append_response_to_proto(&appended)))
                .map_err(stopped)
        });
        let problem = move || async move {
            let problem = problem.lock().unwrap_or_else(PoisonError::into_inner).take();
            problem.map(Err)
        };
        answers
            .take_until(disk_is_full.cancelled_owned())
            .chain(stream::once(async move { problem().await }).filter_map(|problem| async { problem }))
            .boxed()
    }

    /// Receives a snapshot, verifies it and installs it.
    ///
    /// # Errors
    /// The snapshot is damaged or doesn't fit on the disk, another one is being received, or the node is shutting down.
    /// The node's state is unchanged in these cases.
    async fn serve_snapshot(
        &self,
        from: NodeId,
        mut chunks: MessageStream<SnapshotChunk>,
    ) -> Result<SnapshotResponse, Status> {
        let Ok(_only_one) = self.0.receiving.try_acquire() else {
            return Err(Status::unavailable("another snapshot is being received"));
        };
        let Some(Chunk::Head(head)) = next_chunk(&mut chunks).await?.and_then(|first| first.chunk) else {
            return Err(Status::invalid_argument("a snapshot must begin with its head"));
        };
        let (vote, meta) = self.check_head(from, &head)?;
        let store = self.0.snapshots.clone();
        let index = meta.last_log_id.map_or(0, |last| last.index());
        let creating = blocking::run(move || create_file(&store, from, index, head.size_bytes));
        let file = receive(creating.await.map_err(stopped)??, &mut chunks).await?;
        let expected = meta.clone();
        let fatal = self.0.log.fatal.clone();
        let verifying = blocking::run(move || verify(file, &expected, &fatal));
        let received = verifying.await.map_err(stopped)??;
        let snapshot = Snapshot {
            meta,
            snapshot: SnapshotData::Received(Box::new(received)),
        };
        let answer = self
            .0
            .core
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(stopped)?;
        Ok(SnapshotResponse {
            vote: Some(codec::vote_to_proto(&answer.vote)),
        })
    }

    /// Checks what openraft would only assert: that the snapshot's last record doesn't have a later term than the
    /// leader, and that it doesn't contradict what is committed on this node.
    fn check_head(&self, from: NodeId, head: &SnapshotHead) -> Result<(Vote, SnapshotMeta), Status> {
        let vote = codec::vote_from_proto(head.vote.as_ref())?;
        check_sender(from, &vote)?;
        let meta = head
            .meta
            .clone()
            .ok_or_else(|| Status::invalid_argument("invalid snapshot: missing metadata"))?;
        let meta = codec::meta_from_proto(meta)?;
        let Some(last) = meta.last_log_id.filter(|_| vote.committed) else {
            return Err(Status::invalid_argument(
                "invalid snapshot: it must come from a leader and contain a record",
            ));
        };
        let committed = self.0.core.metrics().borrow_watched().local_committed;
        let contradicts = committed.is_some_and(|committed| last > committed && last.index() <= committed.index());
        if last.committed_leader_id().term > vote.leader_id.term || contradicts {
            return Err(Status::invalid_argument(format!(
                "invalid snapshot: impossible last record {last}"
            )));
        }
        if head.size_bytes > SNAPSHOT_MAX_BYTES {
            return Err(Status::resource_exhausted("snapshot exceeds the size limit"));
        }
        Ok((vote, meta))
    }

    /// Handles `Hello` from a member that has started. If this node leads, it sends the log to the member
    /// immediately instead of waiting for the delay after a failed attempt. If there is no leader, an election may
    /// succeed now.
    async fn serve_greeting(&self, from: NodeId) {
        if self.check_running().is_err() || self.member(from).is_none() {
            return;
        }
        let leader = self.leadership().borrow().leader;
        if leader == Some(self.0.node_id) {
            let trigger = self.0.core.trigger();
            // A member whose log is complete receives only the heartbeat, from which it learns who leads.
            if trigger.reset_backoff([from.0]).await.is_ok() {
                // If Raft has stopped, no heartbeat is necessary.
                let _stopped = trigger.heartbeat().await;
            }
        } else {
            self.elect_if_no_leader().await;
        }
    }

    /// Requests an election if there is no leader and this node knows of no election. Returns immediately if another
    /// call is doing the same.
    pub async fn elect_if_no_leader(&self) {
        let leadership = self.leadership();
        let Ok(_alone) = self.0.electing.try_acquire() else {
            return;
        };
        if leadership.borrow().leader.is_none() {
            let election = failover::elect_in_turn(&self.0.core, &leadership);
            self.0.stopping.run_until_cancelled(election).await;
        }
    }

    /// Handles a leadership transfer.
    ///
    /// # Errors
    /// The request is malformed, or the node is shutting down.
    async fn serve_transfer(
        &self,
        from: NodeId,
        request: &internal::TransferLeaderRequest,
    ) -> Result<TransferLeaderResponse, Status> {
        self.check_running()?;
        let request = codec::transfer_from_proto(request)?;
        check_sender(from, request.from_leader())?;
        let answer = self.0.core.handle_transfer_leader(request).await.map_err(stopped)?;
        Ok(TransferLeaderResponse {
            accepted: answer.is_ok(),
        })
    }
}

/// Creates the file for another node's snapshot if the disk has space for all of it. Blocks.
fn create_file(store: &SnapshotStore, from: NodeId, index: u64, size_bytes: u64) -> Result<ReceivedSnapshot, Status> {
    let needed = size_bytes.saturating_add(SNAPSHOT_HEADROOM_BYTES);
    if store.shortage(needed).is_some() {
        return Err(disk_full());
    }
    let file = store.receive(&format!("from-{from}"), index, size_bytes);
    file.map_err(|error| match error {
        error if error.is_disk_full() => disk_full(),
        error => Status::invalid_argument(error.to_string()),
    })
}

/// Writes the chunks to the file as they arrive.
async fn receive(
    mut file: ReceivedSnapshot,
    chunks: &mut MessageStream<SnapshotChunk>,
) -> Result<ReceivedSnapshot, Status> {
    while let Some(chunk) = next_chunk(chunks).await? {
        let Some(Chunk::Data(data)) = chunk.chunk else {
            return Err(Status::invalid_argument("only the first chunk may be a head"));
        };
        let writing = blocking::run(move || file.write_all(&data).map(|()| file));
        let written = writing.await.map_err(stopped)?;
        file = written.map_err(|error| match error {
            error if is_disk_full(&error) => disk_full(),
            error => Status::data_loss(format!("cannot write snapshot: {error}")),
        })?;
    }
    Ok(file)
}

/// Returns the next chunk, or `None` after the last one.
async fn next_chunk(chunks: &mut MessageStream<SnapshotChunk>) -> Result<Option<SnapshotChunk>, Status> {
    match tokio::time::timeout(CHUNK_TIMEOUT, chunks.next()).await {
        Ok(piece) => piece.transpose(),
        Err(_elapsed) => Err(Status::deadline_exceeded("timed out waiting for a snapshot chunk")),
    }
}

/// Reads a received snapshot in the same way as a restart would, before it is installed.
fn verify(mut file: ReceivedSnapshot, expected: &SnapshotMeta, fatal: &Fatal) -> Result<Received, Status> {
    let damaged = |problem: String| Status::data_loss(format!("damaged snapshot: {problem}"));
    let readable = file.verified().map_err(|error: StorageError| match error {
        error if error.is_disk_full() => disk_full(),
        error => damaged(error.to_string()),
    })?;
    let (meta, state) = snapshot::read(&readable, fatal).map_err(|error| damaged(error.to_string()))?;
    if meta != *expected {
        return Err(damaged("its metadata differs from the head".to_owned()));
    }
    Ok(Received { file, state })
}

/// The flow-control window, as owned by the response stream. Dropping it stops the intake of requests.
struct ResponseWindow {
    window: Arc<Semaphore>,
    /// Marks the stream as open until the last response has been sent.
    _open: TaskTrackerToken,
}

impl Drop for ResponseWindow {
    fn drop(&mut self) {
        self.window.close();
    }
}

/// An incoming stream of appends. Notifies [`LeaderContact`] if the stream breaks, because the leader may be dead.
struct IncomingAppends {
    from: NodeId,
    requests: MessageStream<AppendRequest>,
    window: Arc<Semaphore>,
    problem: Arc<Mutex<Option<Status>>>,
    /// Cancelled when the disk is full, to close the response stream immediately.
    disk_is_full: CancellationToken,
    heard: Arc<LeaderContact>,
    disks: Arc<Disks>,
    leader: Option<Leader>,
    ended: bool,
    log: Log,
    stopping: CancellationToken,
    /// Marks the stream as open until openraft drops it.
    _open: TaskTrackerToken,
}

impl IncomingAppends {
    fn into_requests(self) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
        stream::unfold(self, |mut line| async move {
            let request = line.next().await?;
            Some((request, line))
        })
    }

    async fn next(&mut self) -> Option<AppendEntriesRequest<TypeConfig>> {
        let window = Arc::clone(&self.window);
        // The response releases the permit.
        let next = async {
            window.acquire().await.ok()?.forget();
            Some(self.requests.next().await)
        };
        let next = tokio::select! {
            biased;
            () = self.stopping.cancelled() => return self.end_with(stopped(())),
            next = next => next,
            // Always read the first request: it names the leader, which the node must know even if its disk is full.
            () = self.disks.exhausted(), if self.leader.is_some() => return self.end_with_full_disk(),
        };
        let Some(request) = next? else {
            self.ended = true;
            return None;
        };
        // If the stream broke, `drop` reports that.
        match self.take(request.ok()?) {
            Ok(_) if self.disks.own() == DiskSpace::Exhausted => self.end_with_full_disk(),
            Ok(request) => Some(request),
            Err(status) => {
                tracing::error!(node = self.from.0, error = status.message(), "rejected invalid append");
                self.end_with(status)
            }
        }
    }

    /// Closes the stream with a status that tells the leader why.
    fn end_with<T>(&mut self, why: Status) -> Option<T> {
        *self.problem.lock().unwrap_or_else(PoisonError::into_inner) = Some(why);
        self.ended = true;
        None
    }

    /// Closes the stream without waiting for the responses to earlier appends, which need disk space. Until the leader
    /// receives a response or an error, it can't purge the entries that it may have to send again.
    fn end_with_full_disk<T>(&mut self) -> Option<T> {
        let ended = self.end_with(disk_full());
        self.disk_is_full.cancel();
        ended
    }

    fn take(&mut self, request: AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        let vote = request.vote;
        let request = codec::append_request_from_proto(request).map_err(|error| self.check_version(vote, error))?;
        check_sender(self.from, &request.vote)?;
        let leader = Leader {
            term: request.vote.leader_id.term,
            node_id: self.from.0,
        };
        self.heard.heard(leader);
        self.leader = Some(leader);
        Ok(request)
    }

    /// Stops the node if the leader runs a newer version whose records this node can't read. A former leader's version
    /// doesn't matter.
    fn check_version(&self, vote: Option<internal::Vote>, error: Malformed) -> Malformed {
        let vote = codec::vote_from_proto(vote.as_ref()).ok();
        let leads = vote.is_some_and(|vote| check_sender(self.from, &vote).is_ok()) && vote >= self.log.latest_vote();
        if leads { self.log.fatal.check(error) } else { error }
    }
}

impl Drop for IncomingAppends {
    fn drop(&mut self) {
        if let Some(leader) = self.leader.filter(|_| !self.ended) {
            self.heard.connection_closed(leader);
        }
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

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
        let mut ended: MessageStream<SnapshotChunk> = stream::empty().boxed();
        assert!(next_chunk(&mut ended).await.unwrap().is_none());
    }
}
