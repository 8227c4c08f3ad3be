//! The on-disk log and its Raft metadata, such as the vote. Handles can be used from any thread; a single writer thread
//! updates the database.
//!
//! Writes are applied in memory, where they are readable immediately, and then flushed in order through a bounded
//! queue. Many writes share one fsync (group commit). [`super`] lists the guarantees.

use std::{
    fmt::{self, Debug},
    ops::Range,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    data_dir::{self, DataDir, LOG_FORMAT_FILE},
    database::EntryReader,
    durable,
    encoding::{Marker, RawEntry},
    error::{Context as _, OpenError, StorageError},
    full_disk::DatabaseConfig,
    log_state::EntryLocations,
    log_writer::{LogWriter, Operation, State, WriteCallback},
};
use crate::metrics::HistogramSample;

/// The prefix of the `log-format` file's first line. [`FORMAT`] follows it.
const FORMAT_HEADER_PREFIX: &str = "roster log ";
const FORMAT: u32 = 1;

/// Stores opaque log entries and Raft metadata, such as the vote (see [`Marker`]). Writes are readable immediately, and
/// reach the disk in submission order. `done` is called once a write has been synced. After a failed write, no later
/// write succeeds. A write blocks only while the queue of pending writes is full.
///
/// [`LogStore`] implements it on disk, and tests implement it with a simulated disk.
pub trait LogStorage: Debug + Send + Sync + 'static {
    /// Appends entries. If `entries` is empty, `done` is called once all earlier writes are on disk.
    ///
    /// If the entries would leave a gap or overlap, none is appended, and `done` receives [`StorageError::OutOfOrder`].
    /// An empty log that has never been purged may start at any index.
    fn append(&self, entries: Vec<RawEntry>, done: WriteCallback);

    /// Writes a Raft metadata value, such as the vote. If `done` is `None`, the value becomes durable only with the
    /// next synced write. [`Marker::Purged`] is rejected.
    fn set_marker(&self, marker: Marker, bytes: Bytes, done: Option<WriteCallback>);

    /// Returns the latest value of a piece of Raft metadata, such as the vote, even if it isn't on disk yet.
    fn marker(&self, marker: Marker) -> Option<Bytes>;

    /// Removes entries at and after `index`. The truncation is durable before any later append completes.
    fn truncate_from(&self, index: u64) -> Result<(), StorageError>;

    /// Removes all entries through `index`, and sets [`Marker::Purged`] in the same write. `index` may be beyond the
    /// last entry. The snapshot that covers the entries must already be durable.
    fn purge_through(&self, index: u64, purged_marker: Bytes) -> Result<(), StorageError>;

    /// Returns the entries in `range`, up to a total of `max_bytes`. The first entry, if any, is returned even if it
    /// exceeds the limit. May block on disk I/O.
    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<RawEntry>, StorageError>;

    /// Like [`LogStorage::read`], but never blocks. Returns `None` if the entries aren't in memory.
    fn read_cached(&self, range: Range<u64>, max_bytes: usize) -> Result<Option<Vec<RawEntry>>, StorageError>;

    /// Returns the indexes of the first and the last entry, whether they are on disk or not.
    fn bounds(&self) -> (Option<u64>, Option<u64>);
}

#[derive(Clone, Copy, Debug)]
pub struct LogLimits {
    /// The size limit of the in-memory tail. Entries that aren't durable yet stay in memory even if the tail exceeds
    /// this limit.
    pub tail_max_bytes: usize,
    /// The size of each RocksDB write buffer (memtable). RocksDB keeps at most three.
    pub write_buffer_bytes: usize,
}

impl Default for LogLimits {
    fn default() -> Self {
        Self {
            tail_max_bytes: 2 << 20,
            write_buffer_bytes: 2 << 20,
        }
    }
}

/// Statistics of the log, for the metrics and the disk monitor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogStats {
    pub queued_writes: usize,
    /// The age of the oldest unfinished write, excluding the time during which the disk was full.
    pub oldest_write_age: Duration,
    /// True while writes are paused because the disk is full.
    pub is_disk_full: bool,
    pub syncs: u64,
    /// The index of the last entry that would survive a power loss, if there is one.
    pub durable_index: Option<u64>,
}

/// A handle to the log and to the small metadata values stored with it, such as the vote (see [`Marker`]). Clones share
/// the same store, which closes when the last clone is dropped.
#[derive(Clone)]
pub struct LogStore(Arc<Inner>);

struct Inner {
    writer: Arc<LogWriter>,
    thread: Mutex<Option<JoinHandle<()>>>,
}

impl Debug for LogStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LogStore")
            .field("bounds", &self.bounds())
            .finish_non_exhaustive()
    }
}

impl LogStore {
    /// Opens the log in a data directory with the default limits, or creates an empty one. Reads the whole log once,
    /// which takes about a second per GB.
    ///
    /// `on_fatal` is called once, at the first failed write or sync or the first damaged entry. After that, every
    /// operation returns [`StorageError::Stopped`], and the process must exit. A full disk isn't a failure: writes wait
    /// for space.
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] if any data is damaged, other than by a torn write at the end of the write-ahead log. The
    /// error includes the location of the damage.
    pub fn open(
        data_dir: &DataDir,
        on_fatal: impl Fn(StorageError) + Send + Sync + 'static,
    ) -> Result<Self, OpenError> {
        Self::open_with(data_dir, LogLimits::default(), on_fatal)
    }

    /// Like [`LogStore::open`], with custom limits.
    pub fn open_with(
        data_dir: &DataDir,
        limits: LogLimits,
        on_fatal: impl Fn(StorageError) + Send + Sync + 'static,
    ) -> Result<Self, OpenError> {
        let format_path = data_dir.path().join(LOG_FORMAT_FILE);
        let has_format_file = check_format(data_dir)?;
        // The format file and the identity file are written after the log is created, so if either exists, the log must
        // exist too. Never recreate a lost log: it may have contained a vote, and the node could then vote twice in one
        // term.
        let must_exist = has_format_file || data_dir.identity().is_some();
        let config = DatabaseConfig {
            data_dir: data_dir.clone(),
            path: data_dir.path().join(data_dir::LOG_DIR),
            write_buffer_bytes: limits.write_buffer_bytes,
        };
        let state = State::load(config.open(must_exist)?, limits.tail_max_bytes)?;
        // RocksDB lets everybody read its files.
        data_dir::make_private(&config.path)?;
        if !must_exist {
            let text = durable::with_checksum(format!("{FORMAT_HEADER_PREFIX}{FORMAT}\n"));
            durable::write_atomically(data_dir.path(), LOG_FORMAT_FILE, text.as_bytes())
                .context("write", &format_path)?;
        }

        let writer = Arc::new(LogWriter::new(state, config, Box::new(on_fatal)));
        let handle = thread::Builder::new().name("log-writer".to_owned()).spawn({
            let writer = Arc::clone(&writer);
            move || writer.run_writer()
        });
        let thread = Mutex::new(Some(handle.context("start the log writer for", data_dir.path())?));
        Ok(Self(Arc::new(Inner { writer, thread })))
    }

    pub fn purged_through(&self) -> Option<u64> {
        let log = &self.0.writer.state.lock().log;
        log.range().start.checked_sub(1).filter(|_| log.is_purged())
    }

    pub fn stats(&self) -> LogStats {
        self.0.writer.state.lock().stats()
    }

    /// Returns the latency histogram for synced writes.
    pub fn sync_durations(&self) -> HistogramSample {
        self.0.writer.sync_durations.sample()
    }

    /// Returns the median duration of the last few syncs.
    pub fn typical_sync(&self) -> Duration {
        self.0.writer.state.lock().recent_syncs.median()
    }

    /// Syncs all queued writes and closes the database. Blocks until done. Afterwards, all handles return
    /// [`StorageError::Closed`]. The log can be reopened once no other thread is reading from it.
    ///
    /// # Errors
    /// Returns the failure that stopped the store, even if it occurred before this call.
    pub fn flush_and_close(&self) -> Result<(), StorageError> {
        self.0.close();
        self.0.writer.state.lock().failure.clone().map_or(Ok(()), Err)
    }
}

impl LogStorage for LogStore {
    fn append(&self, entries: Vec<RawEntry>, done: WriteCallback) {
        // The result can be ignored: errors are also reported to the `done` callback.
        let _ = self.0.writer.submit(Some(done), |state| {
            let moves_start = state.log.append(&entries, state.next_sequence)?;
            let new_start = moves_start.then_some(state.log.range().start);
            state.deleted_before = state.deleted_before.min(state.log.range().start);
            Ok(Some(Operation::Append { entries, new_start }))
        });
    }

    fn set_marker(&self, marker: Marker, bytes: Bytes, done: Option<WriteCallback>) {
        // Errors are passed to `done`. Without a callback, the caller learns that the store has stopped when its next
        // write fails.
        let _ = self.0.writer.submit(done, |state| {
            if marker == Marker::Purged {
                return Err(StorageError::InvalidOperation(
                    "cannot set the Purged marker directly: call purge_through instead",
                ));
            }
            state.markers[marker as usize] = Some(bytes.clone());
            Ok(Some(Operation::SetMarker(marker, bytes)))
        });
    }

    fn marker(&self, marker: Marker) -> Option<Bytes> {
        self.0.writer.state.lock().markers[marker as usize].clone()
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        self.0.writer.submit(None, |state| {
            let range = state.log.truncate_from(index);
            Ok((!range.is_empty()).then_some(Operation::Truncate(range)))
        })
    }

    fn purge_through(&self, index: u64, marker: Bytes) -> Result<(), StorageError> {
        if index >= u64::MAX - 1 {
            return Err(StorageError::InvalidOperation("purge index is out of range"));
        }
        self.0.writer.submit(None, |state| {
            if state.log.is_purged() && index < state.log.range().start {
                return Ok(None);
            }
            state.markers[Marker::Purged as usize] = Some(marker.clone());
            Ok(Some(Operation::Purge {
                new_start: state.log.purge_through(index).end,
                marker,
                delete_range: state.take_delete_range(),
            }))
        })
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<RawEntry>, StorageError> {
        let state = self.0.writer.lock_for_read();
        state.check_running()?;
        let locations = state.log.locate(&range, max_bytes);
        if locations.disk.is_empty() {
            return Ok(locations.tail);
        }
        let database = state.database.clone().ok_or(StorageError::Closed)?;
        // Create the iterator while holding the lock, so that its view of the database is consistent with the entries
        // in memory.
        let reader = database.entries(locations.disk.clone());
        drop(state);
        read_entries(reader, locations, max_bytes).inspect_err(|error| self.0.writer.fail(error))
    }

    fn read_cached(&self, range: Range<u64>, max_bytes: usize) -> Result<Option<Vec<RawEntry>>, StorageError> {
        let state = self.0.writer.state.lock();
        state.check_running()?;
        let locations = state.log.locate(&range, max_bytes);
        Ok(locations.disk.is_empty().then_some(locations.tail))
    }

    fn bounds(&self) -> (Option<u64>, Option<u64>) {
        let range = self.0.writer.state.lock().log.range();
        (range.clone().min(), range.max())
    }
}

impl Inner {
    fn close(&self) {
        self.writer.close();
        // If a callback drops the last handle, the writer thread can't join itself. It exits after the callback.
        if let Some(handle) = self.thread.lock().take()
            && handle.thread().id() != thread::current().id()
            && handle.join().is_err()
        {
            tracing::error!(target: "roster::storage::log_store", "log writer panicked");
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
}

/// Checks that this release supports the format of the log. Returns false if there is no format file.
pub(super) fn check_format(data_dir: &DataDir) -> Result<bool, OpenError> {
    let path = data_dir.path().join(LOG_FORMAT_FILE);
    let Some(text) = durable::read_if_exists(&path)? else {
        return Ok(false);
    };
    durable::parse(&path, &text, FORMAT_HEADER_PREFIX, FORMAT).map(|_| true)
}

fn read_entries(
    mut reader: EntryReader<'_>,
    locations: EntryLocations,
    max_bytes: usize,
) -> Result<Vec<RawEntry>, StorageError> {
    let read_next = |_| reader.next()?.ok_or_else(|| reader.corrupt("entry is missing"));
    let (mut entries, mut bytes) = (Vec::new(), 0);
    for entry in locations.disk.map(read_next).chain(locations.tail.into_iter().map(Ok)) {
        let entry = entry?;
        bytes += entry.bytes.len();
        if bytes > max_bytes && !entries.is_empty() {
            break;
        }
        entries.push(entry);
    }
    Ok(entries)
}
