//! Implements openraft's log storage on top of [`LogStorage`], which stores log entries and the vote as bytes.

use std::{
    fmt::Debug,
    future, io,
    ops::{Bound, RangeBounds},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use openraft::{
    LogIdOptionExt as _, OptionalSend, RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use tokio::{sync::oneshot, time::Instant};

use super::{
    codec::{self, CodecError},
    election_pacer::ElectionPacer,
    entry_cache::EntryCache,
    fatal::FatalErrorSlot,
    types::{LogEntry, LogId, TypeConfig, Vote},
};
use crate::{
    blocking,
    lease_clock::CommitTimes,
    model::LogIndex,
    storage::{self, LogStorage, Marker, StorageError, WriteCallback},
    wire::internal,
};

/// The maximum encoded size of the entries returned by one read. A single entry may exceed it. This also limits the
/// size of an append to a follower.
const READ_MAX_BYTES: usize = 2 << 20;
/// The size of each chunk of entries that is prefetched during apply. It is small, because applying can't start until
/// the first chunk has been read.
const READ_AHEAD_BYTES: usize = 128 << 10;

/// A handle to the Raft log and the stored vote; cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Log {
    pub(super) store: Arc<dyn LogStorage>,
    entry_cache: Arc<Mutex<EntryCache>>,
    latest_vote: Arc<Mutex<Option<Vote>>>,
    commit_times: Arc<Mutex<CommitTimes>>,
    /// The epoch of the times in `commit_times`.
    opened_at: Instant,
    pub(super) elections: Arc<ElectionPacer>,
    /// The slot for reporting a fatal error if the log was written by a newer version of Roster.
    pub(super) fatal: FatalErrorSlot,
}

impl Log {
    pub(super) fn new(store: Arc<dyn LogStorage>, fatal: FatalErrorSlot) -> Self {
        Self {
            store,
            entry_cache: Arc::default(),
            latest_vote: Arc::default(),
            commit_times: Arc::default(),
            opened_at: Instant::now(),
            elections: Arc::default(),
            fatal,
        }
    }

    /// Returns this node's latest vote. A vote is visible here before it is sent to any other node.
    pub(super) fn latest_vote(&self) -> Option<Vote> {
        *self.latest_vote.lock()
    }

    /// Returns the last log index. If a snapshot has replaced the whole log, returns the last purged index.
    pub(super) fn last_index(&self) -> LogIndex {
        let purged = || self.stored_log_id(Marker::Purged).ok()??.index().into();
        LogIndex(self.store.bounds().1.or_else(purged).unwrap_or_default())
    }

    /// See [`CommitTimes::allowance`].
    pub(super) fn commit_allowance(&self) -> Duration {
        self.commit_times.lock().allowance(self.opened_at.elapsed())
    }

    /// See [`CommitTimes::steady_latency`].
    pub(super) fn steady_commit_latency(&self) -> Duration {
        self.commit_times.lock().steady_latency(self.opened_at.elapsed())
    }

    /// See [`CommitTimes::overdue`].
    pub(super) fn commit_overdue(&self) -> Duration {
        self.commit_times.lock().overdue(self.opened_at.elapsed())
    }

    async fn sync_vote(&self, bytes: Bytes) -> io::Result<()> {
        let started_at = Instant::now();
        write_durably(|done| self.store.set_marker(Marker::Vote, bytes, Some(done))).await?;
        self.elections.record_synced_vote(started_at.elapsed());
        Ok(())
    }

    /// Waits until all earlier writes are durable.
    pub(super) async fn sync(&self) -> io::Result<()> {
        write_durably(|done| self.store.append(Vec::new(), done)).await
    }

    /// Returns a piece of Raft metadata, such as the vote. An empty value is treated as unset.
    pub(super) fn marker(&self, marker: Marker) -> Option<Bytes> {
        self.store.marker(marker).filter(|bytes| !bytes.is_empty())
    }

    fn stored_log_id(&self, marker: Marker) -> io::Result<Option<LogId>> {
        let Some(bytes) = self.marker(marker) else {
            return Ok(None);
        };
        let id = internal::PeerLog::decode(bytes).map_err(CodecError::from)?;
        Ok(codec::optional_log_id_from_proto(id.log_id.as_ref())?)
    }

    /// Reads the entries in `start..end`, up to a size limit: `READ_MAX_BYTES` from the entry cache, or `max_bytes`
    /// from the store.
    async fn read(&self, start: u64, end: u64, max_bytes: usize) -> io::Result<Vec<LogEntry>> {
        match self.read_from_memory(start, end, max_bytes)? {
            Some(entries) => Ok(entries),
            None => self.read_in_background(start, end, max_bytes).await,
        }
    }

    /// Like [`read`](Self::read), but starts at once instead of when the future is polled.
    fn prefetch(&self, start: u64, end: u64, max_bytes: usize) -> BoxFuture<'static, io::Result<Vec<LogEntry>>> {
        // Try the in-memory caches first: while the disk is full, reads from the database can block indefinitely.
        match self.read_from_memory(start, end, max_bytes).transpose() {
            Some(result) => Box::pin(future::ready(result)),
            None => self.read_in_background(start, end, max_bytes),
        }
    }

    fn read_from_memory(&self, start: u64, end: u64, max_bytes: usize) -> io::Result<Option<Vec<LogEntry>>> {
        if let Some(entries) = self.entry_cache().read(start, end, READ_MAX_BYTES) {
            return Ok(Some(entries));
        }
        let stored = self.store.read_cached(start..end, max_bytes)?;
        stored.map(|entries| self.decode(start, entries)).transpose()
    }

    /// Immediately starts to read and decode entries on a blocking thread. This keeps both disk I/O and decoding off
    /// the async workers. Decoding an entry costs about as much as applying it.
    fn read_in_background(
        &self,
        start: u64,
        end: u64,
        max_bytes: usize,
    ) -> BoxFuture<'static, io::Result<Vec<LogEntry>>> {
        let log = self.clone();
        let task = blocking::run(move || log.decode(start, log.store.read(start..end, max_bytes)?));
        Box::pin(async move { task.await? })
    }

    /// Decodes stored entries. They must be consecutive and begin at `start`.
    fn decode(&self, start: u64, stored: Vec<storage::RawEntry>) -> io::Result<Vec<LogEntry>> {
        let stored_indexes: Vec<u64> = stored.iter().map(|entry| entry.index).collect();
        let entries = codec::entries_from_bytes(stored.into_iter().map(|entry| entry.bytes));
        let entries = entries.map_err(|error| self.fatal.report_if_newer_version(error))?;
        for ((index, stored_index), entry) in (start..).zip(stored_indexes).zip(&entries) {
            let id = entry.log_id;
            if stored_index != index || id.index() != index {
                let message = format!("corrupt log: found entry {id} at index {stored_index}, expected {index}");
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(entries)
    }

    /// Returns the id of the entry at `index`. The payload isn't validated, because a newer version may have written
    /// it.
    pub(super) async fn id_at(&self, index: u64) -> io::Result<Option<LogId>> {
        let store = self.store.clone();
        let entries = blocking::run(move || store.read(index..index + 1, READ_MAX_BYTES)).await??;
        let id = entries.first().map(|entry| codec::entry_id(&entry.bytes));
        Ok(id.transpose()?)
    }

    /// Clamps a range to the log's bounds and returns it as a half-open `(start, end)`.
    fn clamp(&self, range: &impl RangeBounds<u64>) -> (u64, u64) {
        let (Some(first), Some(last)) = self.store.bounds() else {
            return (0, 0);
        };
        let start = match range.start_bound() {
            Bound::Included(&start) => start,
            Bound::Excluded(&before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let end = match range.end_bound() {
            Bound::Included(&last) => last.saturating_add(1),
            Bound::Excluded(&end) => end,
            Bound::Unbounded => u64::MAX,
        };
        (start.max(first), end.min(last.saturating_add(1)))
    }

    pub(super) fn entry_cache(&self) -> MutexGuard<'_, EntryCache> {
        self.entry_cache.lock()
    }
}

/// Encodes a log id to be stored as Raft metadata alongside the log. `None` becomes an empty value. The id is wrapped
/// in another message, because term 0, index 0 would otherwise encode to zero bytes and read back as `None`.
fn encode_marker(id: Option<&LogId>) -> Bytes {
    let Some(id) = id else { return Bytes::new() };
    let message = internal::PeerLog {
        node_id: 0,
        log_id: Some(codec::log_id_to_proto(id)),
    };
    message.encode_to_vec().into()
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<LogEntry>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (mut start, end) = self.clamp(&range);
        let mut entries = Vec::new();
        while start < end {
            let chunk = self.read(start, end, READ_MAX_BYTES).await?;
            if chunk.is_empty() {
                // The log was truncated after the range was determined.
                break;
            }
            start += chunk.len() as u64;
            entries.extend(chunk);
        }
        Ok(entries)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<LogEntry>> {
        let (start, end) = self.clamp(&(start..end));
        if start < end {
            self.read(start, end, READ_MAX_BYTES).await
        } else {
            Ok(Vec::new())
        }
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<LogEntry>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // The state machine reads all committed entries, which may be the whole log. Read them in chunks, prefetching
        // the next chunk while the current one is applied.
        let (start, end) = self.clamp(&range);
        let log = &*self;
        let chunks = stream::try_unfold((start, None), move |(start, prefetch)| async move {
            let chunk = match prefetch {
                Some(prefetch) => prefetch.await?,
                None if start < end => log.read(start, end, READ_AHEAD_BYTES).await?,
                None => Vec::new(),
            };
            if chunk.is_empty() {
                return io::Result::Ok(None);
            }
            let next = start + chunk.len() as u64;
            let prefetch = (next < end).then(|| log.prefetch(next, end, READ_AHEAD_BYTES));
            Ok(Some((stream::iter(chunk).map(Ok), (next, prefetch))))
        });
        chunks.try_flatten()
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let Some(bytes) = self.marker(Marker::Vote) else {
            return Ok(None);
        };
        let message = internal::Vote::decode(bytes).map_err(CodecError::from)?;
        let vote = codec::vote_from_proto(Some(&message))?;
        let mut latest_vote = self.latest_vote.lock();
        if latest_vote.is_some() {
            return Ok(Some(vote));
        }
        *latest_vote = Some(vote);
        // The node is starting. It keeps its vote, but forgets that the candidate has won. Otherwise, a former leader
        // would campaign without a pre-vote, and a follower would refuse to vote for a whole leader lease
        // (docs/design/consensus.md).
        Ok(Some(Vote {
            committed: false,
            ..vote
        }))
    }
}

/// Submits a write to the store and waits until it is durable.
async fn write_durably(submit: impl FnOnce(WriteCallback)) -> io::Result<()> {
    let (sender, receiver) = oneshot::channel();
    submit(Box::new(move |result| drop(sender.send(result))));
    match receiver.await {
        Ok(result) => result.map_err(io::Error::other),
        Err(_) => Err(io::Error::other("the log writer has stopped")),
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.stored_log_id(Marker::Purged)?;
        let last_log_id = match self.store.bounds().1 {
            Some(last) => self.id_at(last).await?,
            None => None,
        };
        Ok(LogState {
            last_purged_log_id,
            last_log_id: last_log_id.or(last_purged_log_id),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let previous = self.latest_vote.lock().replace(*vote);
        self.commit_times.lock().forget_pending();
        let bytes: Bytes = codec::vote_to_proto(vote).encode_to_vec().into();
        if previous.is_some_and(|previous| previous.leader_id == vote.leader_id && !previous.committed) {
            // The vote is already durable. That its candidate has won needs no sync, because `read_vote` ignores it.
            self.store.set_marker(Marker::Vote, bytes, None);
        } else {
            self.sync_vote(bytes).await?;
        }
        if vote.committed {
            self.elections.record_leader();
        }
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // openraft calls this before each apply, so it must not wait for a sync. Writes become durable in submission
        // order, so the commit index can't become durable before the entries that it covers.
        self.store
            .set_marker(Marker::Committed, encode_marker(committed.as_ref()), None);
        if let Some(committed) = committed {
            self.commit_times
                .lock()
                .record_commit(committed.index(), self.opened_at.elapsed());
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.stored_log_id(Marker::Committed)
    }

    /// Queues entries for the [log writer](crate::storage::LogStore), which calls `callback` once they are durable.
    ///
    /// An entry is committed once it is durable on a majority. Followers learn the new commit index from the leader's
    /// next append. openraft then reads the entry back with [`Log::entries_stream`](Log#method.entries_stream), and
    /// passes it to [`StateMachine::apply`](super::state_machine::StateMachine#method.apply).
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (mut encoded, mut decoded) = (Vec::new(), Vec::new());
        for entry in entries {
            let bytes = codec::entry_to_bytes(&entry);
            decoded.push((entry.clone(), bytes.len()));
            let index = entry.log_id.index();
            encoded.push(storage::RawEntry { index, bytes });
        }
        if let Some(last) = encoded.last() {
            self.commit_times
                .lock()
                .record_append(last.index, self.opened_at.elapsed());
        }
        let done = move |result: Result<(), StorageError>| callback.io_completed(result.map_err(io::Error::other));
        self.store.append(encoded, Box::new(done));
        let mut entry_cache = self.entry_cache();
        for (entry, bytes) in decoded {
            entry_cache.push(entry, bytes);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.next_index();
        self.store.truncate_from(from)?;
        self.entry_cache().truncate_from(from);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.store.purge_through(log_id.index(), encode_marker(Some(&log_id)))?;
        self.entry_cache().purge_through(log_id.index());
        Ok(())
    }
}
