//! Handles Raft messages from other nodes.

use std::{io::Write as _, sync::Arc, time::Duration};

use futures_util::{FutureExt as _, Stream, StreamExt as _, future::BoxFuture, stream};
use openraft::{
    async_runtime::watch::WatchReceiver as _,
    raft::{AppendEntriesRequest, VoteRequest},
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio_util::{sync::CancellationToken, task::task_tracker::TaskTrackerToken};
use tonic::Status;

use super::{
    DiskSpace, Raft,
    codec::{self, CodecError},
    disk_space::Disks,
    failover::{Leader, LeaderContact},
    fatal::Fatal,
    log::Log,
    snapshot::{self, SNAPSHOT_HEADROOM_BYTES, SnapshotData, VerifiedSnapshot},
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

/// The maximum number of unacknowledged appends per stream.
const APPENDS_IN_FLIGHT_MAX: usize = 16;
/// The maximum time between two chunks of a snapshot. After that, the snapshot is abandoned, so that another one can be
/// received. Even a very slow connection can transfer a chunk of 1 MiB in this time.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(60);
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
        Box::pin(async move {
            // A shutdown aborts the transfer, because openraft logs an error if a snapshot reaches its stopped core.
            let result = raft
                .0
                .stopping
                .run_until_cancelled(raft.serve_snapshot(from, chunks))
                .await;
            result.unwrap_or_else(|| Err(shutting_down(())))
        })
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

fn shutting_down<E>(_: E) -> Status {
    Status::unavailable("this node is shutting down")
}

/// Returns the error for a full disk. The leader waits before it tries again.
fn disk_full() -> Status {
    Status::resource_exhausted("no space left on this node's disk")
}

/// Verifies that the sender is the node in the message's vote.
fn check_sender(from: NodeId, vote: &Vote) -> Result<(), Status> {
    if vote.leader_id.voted_for == from.0 {
        return Ok(());
    }
    Err(Status::permission_denied(format!(
        "invalid sender: node {from} sent a message on behalf of node {}",
        vote.leader_id.voted_for
    )))
}

impl Raft {
    fn check_running(&self) -> Result<(), Status> {
        if self.0.stopping.is_cancelled() {
            return Err(shutting_down(()));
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
        let last_log_id = codec::optional_log_id_from_proto(request.last_log_id.as_ref())?;
        let vote_request = VoteRequest {
            vote,
            last_log_id,
            leadership_transfer: request.leader_transfer,
        };
        let response = if request.pre_vote {
            self.0.core.pre_vote(vote_request).await.map_err(shutting_down)?
        } else {
            self.0.core.vote(vote_request).await.map_err(shutting_down)?
        };
        Ok(internal::VoteResponse {
            vote: Some(codec::vote_to_proto(&response.vote)),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.as_ref().map(codec::log_id_to_proto),
        })
    }

    /// Appends the leader's entries. Responds to each append when it is durable, in the order of the requests. The
    /// stream closes after the first append that is rejected.
    fn serve_append(&self, from: NodeId, requests: MessageStream<AppendRequest>) -> MessageStream<AppendResponse> {
        let window = Arc::new(Semaphore::new(APPENDS_IN_FLIGHT_MAX));
        let close_status = Arc::new(Mutex::new(None));
        let disk_is_full = CancellationToken::new();
        let incoming = IncomingAppends {
            from,
            requests,
            window: Arc::clone(&window),
            close_status: Arc::clone(&close_status),
            disk_is_full: disk_is_full.clone(),
            leader_contact: Arc::clone(&self.0.leader_contact),
            disks: Arc::clone(&self.0.disks),
            leader: None,
            closed_cleanly: false,
            log: self.0.log.clone(),
            stopping: self.0.stopping.clone(),
            _task_token: self.0.core_tasks.token(),
        };
        // openraft spawns a task for each stream, which must run on Raft's runtime.
        let _guard = self.0.runtime.enter();
        let window_guard = WindowGuard {
            window,
            _task_token: self.0.core_tasks.token(),
        };
        let disks = Arc::clone(&self.0.disks);
        let responses = self
            .0
            .core
            .stream_append(incoming.into_requests())
            .map(move |response| {
                window_guard.window.add_permits(1);
                response
                    .map(|result| disks.add_local_status(codec::append_response_to_proto(&result)))
                    .map_err(shutting_down)
            });
        let take_error = move || async move {
            let status = close_status.lock().take();
            status.map(Err)
        };
        responses
            .take_until(disk_is_full.cancelled_owned())
            .chain(stream::once(async move { take_error().await }).filter_map(|error| async { error }))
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
        let Ok(_permit) = self.0.snapshot_semaphore.try_acquire() else {
            return Err(Status::unavailable("another snapshot is being received"));
        };
        let Some(Chunk::Head(head)) = next_chunk(&mut chunks).await?.and_then(|first| first.chunk) else {
            return Err(Status::invalid_argument(
                "invalid snapshot: the first chunk must be the header",
            ));
        };
        let (vote, meta) = self.validate_header(from, &head)?;
        let store = self.0.snapshots.clone();
        let index = meta.last_log_id.map_or(0, |last| last.index());
        let create_task = blocking::run(move || create_file(&store, from, index, head.size_bytes));
        let file = receive(create_task.await.map_err(shutting_down)??, &mut chunks).await?;
        let expected = meta.clone();
        let fatal = self.0.log.fatal.clone();
        let verify_task = blocking::run(move || verify(file, &expected, &fatal));
        let received = verify_task.await.map_err(shutting_down)??;
        let snapshot = Snapshot {
            meta,
            snapshot: SnapshotData::Received(Box::new(received)),
        };
        let response = self
            .0
            .core
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(shutting_down)?;
        Ok(SnapshotResponse {
            vote: Some(codec::vote_to_proto(&response.vote)),
        })
    }

    /// Rejects headers that would make openraft panic: the snapshot's last entry must not have a later term than
    /// the leader, or conflict with this node's committed log.
    fn validate_header(&self, from: NodeId, head: &SnapshotHead) -> Result<(Vote, SnapshotMeta), Status> {
        let vote = codec::vote_from_proto(head.vote.as_ref())?;
        check_sender(from, &vote)?;
        let meta = head
            .meta
            .clone()
            .ok_or_else(|| Status::invalid_argument("invalid snapshot: missing metadata"))?;
        let meta = codec::meta_from_proto(meta)?;
        let Some(last) = meta.last_log_id.filter(|_| vote.committed) else {
            return Err(Status::invalid_argument(
                "invalid snapshot: missing last log id, or the sender is not a leader",
            ));
        };
        let committed = self.0.core.metrics().borrow_watched().local_committed;
        let has_conflict = committed.is_some_and(|committed| last > committed && last.index() <= committed.index());
        if last.committed_leader_id().term > vote.leader_id.term || has_conflict {
            return Err(Status::invalid_argument(format!(
                "invalid snapshot: last log id {last} conflicts with the leader's term or the committed log"
            )));
        }
        if head.size_bytes > SNAPSHOT_MAX_BYTES {
            return Err(Status::resource_exhausted("snapshot exceeds the size limit"));
        }
        Ok((vote, meta))
    }

    /// Handles `Hello` from a member that has started. If this node is the leader, it sends the log to the member
    /// immediately instead of waiting for the delay after a failed attempt. If there is no leader, an election may
    /// succeed now.
    async fn serve_greeting(&self, from: NodeId) {
        if self.check_running().is_err() || self.members().iter().all(|member| member.node_id != from) {
            return;
        }
        let leader = self.leadership().borrow().leader;
        if leader == Some(self.0.node_id) {
            let trigger = self.0.core.trigger();
            // An up-to-date member receives no entries, so it needs a heartbeat to learn who the leader is.
            if trigger.reset_backoff([from.0]).await.is_ok() {
                // If Raft has stopped, no heartbeat is necessary.
                let _ = trigger.heartbeat().await;
            }
        } else {
            self.elect_if_no_leader();
        }
    }

    /// Requests elections early while there is no leader. Call this after a member has started.
    pub fn elect_if_no_leader(&self) {
        self.0.member_started.notify_one();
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
        let response = self
            .0
            .core
            .handle_transfer_leader(request)
            .await
            .map_err(shutting_down)?;
        Ok(TransferLeaderResponse {
            accepted: response.is_ok(),
        })
    }
}

/// Creates the file for another node's snapshot if the disk has space for all of it. Performs blocking I/O.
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
            return Err(Status::invalid_argument(
                "invalid snapshot: expected a data chunk after the header",
            ));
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

/// Returns the next chunk, or `None` after the last one.
async fn next_chunk(chunks: &mut MessageStream<SnapshotChunk>) -> Result<Option<SnapshotChunk>, Status> {
    match tokio::time::timeout(CHUNK_TIMEOUT, chunks.next()).await {
        Ok(chunk) => chunk.transpose(),
        Err(_elapsed) => Err(Status::deadline_exceeded("timed out waiting for a snapshot chunk")),
    }
}

/// Reads a received snapshot in the same way as a restart would, before it is installed.
fn verify(mut file: ReceivedSnapshot, expected: &SnapshotMeta, fatal: &Fatal) -> Result<VerifiedSnapshot, Status> {
    let damaged = |reason: String| Status::data_loss(format!("damaged snapshot: {reason}"));
    let verified_file = file.verify_and_sync().map_err(|error: StorageError| match error {
        error if error.is_disk_full() => disk_full(),
        error => damaged(error.to_string()),
    })?;
    let (meta, state) = snapshot::read(&verified_file, fatal).map_err(|error| damaged(error.to_string()))?;
    if meta != *expected {
        return Err(damaged("metadata doesn't match the header".to_owned()));
    }
    Ok(VerifiedSnapshot { file, state })
}

/// Closes the semaphore that limits in-flight appends when the response stream is dropped, to stop reading requests.
struct WindowGuard {
    window: Arc<Semaphore>,
    /// Marks the stream as open until the last response has been sent.
    _task_token: TaskTrackerToken,
}

impl Drop for WindowGuard {
    fn drop(&mut self) {
        self.window.close();
    }
}

/// An incoming stream of appends. Notifies [`LeaderContact`] if the stream breaks, because the leader may be dead.
struct IncomingAppends {
    from: NodeId,
    requests: MessageStream<AppendRequest>,
    window: Arc<Semaphore>,
    close_status: Arc<Mutex<Option<Status>>>,
    /// Cancelled when the disk is full, to close the response stream immediately.
    disk_is_full: CancellationToken,
    leader_contact: Arc<LeaderContact>,
    disks: Arc<Disks>,
    leader: Option<Leader>,
    closed_cleanly: bool,
    log: Log,
    stopping: CancellationToken,
    /// Marks the stream as open until openraft drops it.
    _task_token: TaskTrackerToken,
}

impl IncomingAppends {
    fn into_requests(self) -> impl Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + 'static {
        stream::unfold(self, |mut incoming| async move {
            let request = incoming.next().await?;
            Some((request, incoming))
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
            () = self.stopping.cancelled() => return self.close_with(shutting_down(())),
            next = next => next,
            // Always read the first request: it identifies the leader, which the node must know even if its disk is
            // full.
            () = self.disks.wait_until_exhausted(), if self.leader.is_some() => return self.close_with_disk_full(),
        };
        let Some(request) = next? else {
            self.closed_cleanly = true;
            return None;
        };
        // On a transport error, `Drop` reports the lost connection.
        match self.decode_request(request.ok()?) {
            Ok(_) if self.disks.local() == DiskSpace::Exhausted => self.close_with_disk_full(),
            Ok(request) => Some(request),
            Err(status) => {
                tracing::error!(node = self.from.0, error = status.message(), "rejected invalid append");
                self.close_with(status)
            }
        }
    }

    /// Closes the stream with a status that tells the leader why.
    fn close_with<T>(&mut self, status: Status) -> Option<T> {
        *self.close_status.lock() = Some(status);
        self.closed_cleanly = true;
        None
    }

    /// Closes the stream without waiting for the responses to earlier appends, which need disk space. Until the leader
    /// receives a response or an error, it can't purge the entries that it may have to send again.
    fn close_with_disk_full<T>(&mut self) -> Option<T> {
        let result = self.close_with(disk_full());
        self.disk_is_full.cancel();
        result
    }

    fn decode_request(&mut self, request: AppendRequest) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        let vote = request.vote;
        let request = codec::append_request_from_proto(request).map_err(|error| self.check_version(vote, error))?;
        check_sender(self.from, &request.vote)?;
        let leader = Leader {
            term: request.vote.leader_id.term,
            node_id: self.from.0,
        };
        self.leader_contact.record_append(leader);
        self.leader = Some(leader);
        Ok(request)
    }

    /// Stops the node if the leader runs a newer version whose entries this node can't decode. A former leader's
    /// version doesn't matter.
    fn check_version(&self, vote: Option<internal::Vote>, error: CodecError) -> CodecError {
        let vote = codec::vote_from_proto(vote.as_ref()).ok();
        let is_leader =
            vote.is_some_and(|vote| check_sender(self.from, &vote).is_ok()) && vote >= self.log.latest_vote();
        if is_leader {
            self.log.fatal.report_if_newer_version(error)
        } else {
            error
        }
    }
}

impl Drop for IncomingAppends {
    fn drop(&mut self) {
        if let Some(leader) = self.leader.filter(|_| !self.closed_cleanly) {
            self.leader_contact.connection_closed(leader);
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
        let mut empty: MessageStream<SnapshotChunk> = stream::empty().boxed();
        assert!(next_chunk(&mut empty).await.unwrap().is_none());
    }
}
