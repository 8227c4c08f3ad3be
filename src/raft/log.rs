//! Implements openraft's log storage on top of [`LogStorage`], which stores log entries and the vote as bytes.

use std::{
    fmt::Debug,
    io,
    ops::{Bound, RangeBounds},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::{Stream, future::BoxFuture};
use openraft::{
    OptionalSend, RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use parking_lot::{Mutex, MutexGuard};
use prost::Message as _;
use tokio::sync::oneshot;

use super::{
    codec::{self, CodecError},
    entry_cache::EntryCache,
    fatal::Fatal,
    types::{LogId, Record, TypeConfig, Vote},
};
use crate::{
    blocking,
    model::LogIndex,
    storage::{self, Done, LogStorage, Marker, StorageError},
    wire::internal,
};

/// The maximum encoded size of the entries that one read returns. A single entry may exceed it. This also limits
/// the size of an append to a follower.
const READ_MAX_BYTES: usize = 2 << 20;

/// A handle to the Raft log and the stored vote; cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Log {
    pub(super) store: Arc<dyn LogStorage>,
    entry_cache: Arc<Mutex<EntryCache>>,
    /// The latest vote of this node. It is set before the vote is stored, and so before any other node can learn of it.
    latest_vote: Arc<Mutex<Option<Vote>>>,
    /// Receives an error if a newer version wrote the log.
    pub(super) fatal: Fatal,
}

impl Log {
    pub(super) fn new(store: Arc<dyn LogStorage>, fatal: Fatal) -> Self {
        Self {
            store,
            entry_cache: Arc::default(),
            latest_vote: Arc::default(),
            fatal,
        }
    }

    /// Returns this node's latest vote. A vote is visible here before it is sent to any other node.
    pub(super) fn latest_vote(&self) -> Option<Vote> {
        *self.latest_vote.lock()
    }

    /// Returns the last index, even if a snapshot has replaced the whole log.
    pub(super) fn last_index(&self) -> LogIndex {
        let purged = || self.marker_log_id(Marker::Purged).ok()??.index().into();
        LogIndex(self.store.bounds().1.or_else(purged).unwrap_or_default())
    }

    pub(super) fn stored_acknowledgements(&self) -> Option<Bytes> {
        self.marker(Marker::Acknowledged)
    }

    /// Stores the peers' acknowledgements with the next write that is synced.
    pub(super) fn store_acknowledgements(&self, bytes: Bytes) {
        self.store.set_marker(Marker::Acknowledged, bytes, None);
    }

    /// Waits until all earlier writes are durable.
    pub(super) async fn sync(&self) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.store.append(Vec::new(), send_result(sender));
        wait_until_written(receiver).await
    }

    async fn set_marker_durably(&self, marker: Marker, bytes: Bytes) -> io::Result<()> {
        let (sender, receiver) = oneshot::channel();
        self.store.set_marker(marker, bytes, Some(send_result(sender)));
        wait_until_written(receiver).await
    }

    /// Returns a marker's value. An empty value means that the marker is unset.
    fn marker(&self, marker: Marker) -> Option<Bytes> {
        self.store.marker(marker).filter(|bytes| !bytes.is_empty())
    }

    fn marker_log_id(&self, marker: Marker) -> io::Result<Option<LogId>> {
        let Some(bytes) = self.marker(marker) else {
            return Ok(None);
        };
        let id = internal::PeerLog::decode(bytes).map_err(CodecError::from)?;
        Ok(codec::optional_log_id_from_proto(id.log_id.as_ref())?)
    }

    fn vote(&self) -> io::Result<Option<Vote>> {
        let Some(bytes) = self.marker(Marker::Vote) else {
            return Ok(None);
        };
        let vote = internal::Vote::decode(bytes).map_err(CodecError::from)?;
        Ok(Some(codec::vote_from_proto(Some(&vote))?))
    }

    /// Reads entries from `start` up to, but not including, `end`. Returns as many as [`READ_MAX_BYTES`] allows.
    async fn read(&self, start: u64, end: u64) -> io::Result<Vec<Record>> {
        if let Some(records) = self.entry_cache().read(start, end, READ_MAX_BYTES) {
            return Ok(records);
        }
        match self
            .store
            .read_recent(start..end, READ_MAX_BYTES)
            .map_err(io::Error::other)?
        {
            Some(records) => self.decode(start, records),
            None => self.read_in_background(start, end).await,
        }
    }

    /// Starts [`Log::read`] on a blocking thread immediately. The read blocks on the disk, and decoding is about as
    /// expensive as applying.
    fn read_in_background(&self, start: u64, end: u64) -> BoxFuture<'static, io::Result<Vec<Record>>> {
        let log = self.clone();
        let task = blocking::spawn(move || {
            let records = log.store.read(start..end, READ_MAX_BYTES).map_err(io::Error::other)?;
            log.decode(start, records)
        });
        Box::pin(async move { task.await.map_err(io::Error::other)? })
    }

    /// Decodes stored entries. They must be consecutive and begin at `start`.
    fn decode(&self, start: u64, stored: Vec<storage::Record>) -> io::Result<Vec<Record>> {
        let stored_indexes: Vec<u64> = stored.iter().map(|record| record.index).collect();
        let records = codec::records_from_bytes(stored.into_iter().map(|record| record.bytes));
        let records = records.map_err(|error| self.fatal.report_if_newer_version(error))?;
        for ((index, stored_index), record) in (start..).zip(stored_indexes).zip(&records) {
            if stored_index != index || record.log_id.index() != index {
                let message = format!(
                    "found entry {} at index {stored_index}, expected {index}",
                    record.log_id
                );
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(records)
    }

    /// Returns the id of an entry, even if a newer version wrote the entry.
    async fn id_at(&self, index: u64) -> io::Result<Option<LogId>> {
        let store = self.store.clone();
        let task = blocking::run(move || store.read(index..index + 1, READ_MAX_BYTES));
        let records = task.await.map_err(io::Error::other)?.map_err(io::Error::other)?;
        let id = records.first().map(|record| codec::record_id(&record.bytes));
        Ok(id.transpose()?)
    }

    /// Limits a range to the indexes that the log may contain. Returns the first index and the one after the last.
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

/// Encodes a log id for a marker. `None` becomes an empty value. The id is wrapped in a message, because the encoding
/// of the very first id is empty, too.
fn encode_marker(id: Option<&LogId>) -> Bytes {
    let Some(id) = id else { return Bytes::new() };
    let message = internal::PeerLog {
        node_id: 0,
        log_id: Some(codec::log_id_to_proto(id)),
    };
    message.encode_to_vec().into()
}

impl RaftLogReader<TypeConfig> for Log {
    async fn try_get_log_entries<RB>(&mut self, range: RB) -> io::Result<Vec<Record>>
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        let (mut start, end) = self.clamp(&range);
        let mut records = Vec::new();
        while start < end {
            let chunk = self.read(start, end).await?;
            if chunk.is_empty() {
                // The log was truncated after the range was determined.
                break;
            }
            start += chunk.len() as u64;
            records.extend(chunk);
        }
        Ok(records)
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Record>> {
        let (start, end) = self.clamp(&(start..end));
        if start < end {
            self.read(start, end).await
        } else {
            Ok(Vec::new())
        }
    }

    async fn entries_stream<RB>(&mut self, range: RB) -> impl Stream<Item = io::Result<Record>> + OptionalSend
    where
        RB: RangeBounds<u64> + Clone + Debug + OptionalSend,
    {
        // The state machine reads all committed entries, which may be the whole log. Read them in chunks, each while
        // the previous one is being applied.
        let (start, end) = self.clamp(&range);
        let reader = ReadAhead {
            log: self.clone(),
            buffer: Vec::new().into_iter(),
            next_chunk: None,
            next: start,
            end,
        };
        futures_util::stream::try_unfold(reader, |mut reader| async move {
            if reader.buffer.len() == 0 && reader.next < reader.end {
                reader.buffer = reader.read_chunk().await?.into_iter();
            }
            Ok(reader.buffer.next().map(|record| (record, reader)))
        })
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        let stored = self.vote()?;
        let mut latest_vote = self.latest_vote.lock();
        *latest_vote = latest_vote.or(stored);
        Ok(stored)
    }
}

/// Reads a range in chunks, one chunk ahead of the consumer.
struct ReadAhead {
    log: Log,
    buffer: std::vec::IntoIter<Record>,
    /// The chunk that begins at `next`, while it is being read and decoded.
    next_chunk: Option<BoxFuture<'static, io::Result<Vec<Record>>>>,
    next: u64,
    end: u64,
}

impl ReadAhead {
    /// Returns the next chunk, and starts to read the one after it.
    async fn read_chunk(&mut self) -> io::Result<Vec<Record>> {
        let chunk = match self.next_chunk.take() {
            Some(prefetch) => prefetch.await?,
            None => self.log.read(self.next, self.end).await?,
        };
        self.next += chunk.len() as u64;
        if chunk.is_empty() {
            self.end = self.next;
        } else if self.next < self.end {
            self.next_chunk = Some(self.log.read_in_background(self.next, self.end));
        }
        Ok(chunk)
    }
}

/// Returns a callback that sends the result of a write. The receiver is dropped only if the whole node stops.
fn send_result(sender: oneshot::Sender<Result<(), StorageError>>) -> Done {
    Box::new(move |result| {
        let _ = sender.send(result);
    })
}

async fn wait_until_written(receiver: oneshot::Receiver<Result<(), StorageError>>) -> io::Result<()> {
    match receiver.await {
        Ok(result) => result.map_err(io::Error::other),
        Err(_) => Err(io::Error::other("the log writer has stopped")),
    }
}

impl RaftLogStorage<TypeConfig> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let last_purged_log_id = self.marker_log_id(Marker::Purged)?;
        let last_log_id = match self.store.bounds().1 {
            // A newer version may have written the last entry, so decode only its id.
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
        *self.latest_vote.lock() = Some(*vote);
        let bytes: Bytes = codec::vote_to_proto(vote).encode_to_vec().into();
        self.set_marker_durably(Marker::Vote, bytes).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        // openraft calls this before each apply, so it must not wait for a sync. Writes become durable in the order of
        // the calls, so the marker can't become durable before the entries that it covers.
        self.store
            .set_marker(Marker::Committed, encode_marker(committed.as_ref()), None);
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        self.marker_log_id(Marker::Committed)
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Record> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let (mut records, mut decoded) = (Vec::new(), Vec::new());
        for entry in entries {
            let bytes = codec::record_to_bytes(&entry);
            decoded.push((entry.clone(), bytes.len()));
            let index = entry.log_id.index();
            records.push(storage::Record { index, bytes });
        }
        let done = move |result: Result<(), StorageError>| callback.io_completed(result.map_err(io::Error::other));
        self.store.append(records, Box::new(done));
        let mut entry_cache = self.entry_cache();
        for (record, bytes) in decoded {
            entry_cache.push(record, bytes);
        }
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> io::Result<()> {
        let from = last_log_id.map_or(0, |last| last.index() + 1);
        self.store.truncate_from(from).map_err(io::Error::other)?;
        self.entry_cache().truncate_from(from);
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        self.store
            .purge_through(log_id.index(), encode_marker(Some(&log_id)))
            .map_err(io::Error::other)?;
        self.entry_cache().purge_through(log_id.index());
        Ok(())
    }
}
