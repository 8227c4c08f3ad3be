//! The on-disk log and its markers. Handles can be used from any thread; a single writer thread updates the database.
//!
//! Writes are applied in memory, where they are readable immediately, and then flushed in order through a bounded
//! queue. Many writes share one fsync (group commit). [`super`] lists the guarantees.

use std::{
    ops::Range,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;

use super::{
    data_dir::{self, DataDir, LOG_FORMAT},
    database::EntryReader,
    durable,
    encoding::{Marker, RawEntry},
    error::{Context as _, OpenError, StorageError},
    full_disk::DatabaseConfig,
    log_state::EntryLocations,
    log_storage::LogStorage,
    log_writer::{Done, Operation, Shared, State},
};

/// The prefix of the `log-format` file's first line. [`FORMAT`] follows it.
const FORMAT_TITLE: &str = "roster log ";
const FORMAT: u32 = 1;

/// The memory limits of a log.
#[derive(Clone, Copy, Debug)]
pub struct LogLimits {
    /// The size limit of the in-memory tail. Entries that aren't durable yet are kept even if they exceed it.
    pub tail_max_bytes: usize,
    /// The size of RocksDB's write buffer. There are at most three of them.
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
    /// The number of writes in the queue.
    pub queued_writes: usize,
    /// The age of the oldest unfinished write, excluding the time during which the disk was full.
    pub oldest_write_age: Duration,
    /// True while writes are paused because the disk is full.
    pub is_disk_full: bool,
    /// The number of syncs since the log was opened.
    pub syncs: u64,
    /// The index of the last entry that would survive a power loss, if there is one.
    pub durable_index: Option<u64>,
}

/// A handle to the log and its markers. Clones share the same store, which closes when the last one is dropped.
#[derive(Clone)]
pub struct LogStore(Arc<Inner>);

struct Inner {
    shared: Arc<Shared>,
    writer: Mutex<Option<JoinHandle<()>>>,
}

impl std::fmt::Debug for LogStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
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
    /// [`OpenError::Corrupt`] with the location, if anything but the write-ahead log's torn tail is damaged.
    pub fn open(
        data_dir: &DataDir,
        on_fatal: impl Fn(StorageError) + Send + Sync + 'static,
    ) -> Result<Self, OpenError> {
        Self::open_with(data_dir, LogLimits::default(), on_fatal)
    }

    /// Like [`LogStore::open`], with custom limits.
    ///
    /// # Errors
    /// See [`LogStore::open`].
    pub fn open_with(
        data_dir: &DataDir,
        limits: LogLimits,
        on_fatal: impl Fn(StorageError) + Send + Sync + 'static,
    ) -> Result<Self, OpenError> {
        let format_path = data_dir.path().join(LOG_FORMAT);
        let format = durable::read_if_exists(&format_path)?;
        if let Some(text) = &format {
            durable::parse(&format_path, text, FORMAT_TITLE, FORMAT).map(drop)?;
        }
        // The format file and the identity are written after the log is created, so either one implies that a log
        // existed. A lost log must not be recreated, because it may have contained a vote.
        let must_exist = format.is_some() || data_dir.identity().is_some();
        let config = DatabaseConfig {
            data_dir: data_dir.clone(),
            path: data_dir.path().join(data_dir::LOG),
            write_buffer_bytes: limits.write_buffer_bytes,
        };
        let state = State::load(config.open(must_exist)?, limits.tail_max_bytes)?;
        if !must_exist {
            let text = durable::with_checksum(format!("{FORMAT_TITLE}{FORMAT}\n"));
            durable::write_atomically(data_dir.path(), LOG_FORMAT, text.as_bytes()).context("write", &format_path)?;
        }

        let shared = Arc::new(Shared::new(state, config, Box::new(on_fatal)));
        let writer = thread::Builder::new().name("log-writer".to_owned()).spawn({
            let shared = Arc::clone(&shared);
            move || shared.run_writer()
        });
        let writer = Mutex::new(Some(writer.context("start the log writer for", data_dir.path())?));
        Ok(Self(Arc::new(Inner { shared, writer })))
    }

    /// Returns the last index that was purged.
    #[must_use]
    pub fn purged_through(&self) -> Option<u64> {
        let log = &self.0.shared.state.lock().log;
        log.range().start.checked_sub(1).filter(|_| log.is_purged())
    }

    /// Returns the current statistics.
    #[must_use]
    pub fn stats(&self) -> LogStats {
        self.0.shared.state.lock().stats()
    }

    /// Writes and syncs all queued writes, and closes the database. Blocks. Afterwards, all handles return
    /// [`StorageError::Closed`], and the log can be opened again unless another thread is still reading from it.
    ///
    /// # Errors
    /// The failure that stopped the store, now or earlier.
    pub fn flush_and_close(&self) -> Result<(), StorageError> {
        self.0.close();
        self.0.shared.state.lock().failure.clone().map_or(Ok(()), Err)
    }
}

impl LogStorage for LogStore {
    fn append(&self, entries: Vec<RawEntry>, done: Done) {
        // The result can be ignored: errors are also reported to the `done` callback.
        let _ = self.0.shared.submit(Some(done), |state| {
            let moves_start = state.log.append(&entries, state.next_sequence)?;
            let new_start = moves_start.then_some(state.log.range().start);
            state.deleted_before = state.deleted_before.min(state.log.range().start);
            Ok(Some(Operation::Append { entries, new_start }))
        });
    }

    fn set_marker(&self, marker: Marker, bytes: Bytes, done: Option<Done>) {
        // Errors go to `done`. If there is no callback, a stopped store is still reported by the next write.
        let _ = self.0.shared.submit(done, |state| {
            if marker == Marker::Purged {
                return Err(StorageError::InvalidOperation(
                    "only a purge may write the purged marker",
                ));
            }
            state.markers[marker as usize] = Some(bytes.clone());
            Ok(Some(Operation::SetMarker(marker, bytes)))
        });
    }

    fn marker(&self, marker: Marker) -> Option<Bytes> {
        self.0.shared.state.lock().markers[marker as usize].clone()
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        self.0.shared.submit(None, |state| {
            let range = state.log.truncate_from(index);
            Ok((!range.is_empty()).then_some(Operation::Truncate(range)))
        })
    }

    fn purge_through(&self, index: u64, marker: Bytes) -> Result<(), StorageError> {
        if index >= u64::MAX - 1 {
            return Err(StorageError::InvalidOperation("purge index is out of range"));
        }
        self.0.shared.submit(None, |state| {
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
        let state = self.0.shared.lock_for_read();
        state.check_running()?;
        let locations = state.log.find(&range, max_bytes);
        if locations.disk.is_empty() {
            return Ok(locations.tail);
        }
        let database = state.database.clone().ok_or(StorageError::Closed)?;
        // The view of the database must match the entries in memory, so it is created under the same lock.
        let reader = database.entries(locations.disk.clone());
        drop(state);
        read_entries(reader, locations, max_bytes).inspect_err(|error| self.0.shared.fail(error))
    }

    fn read_recent(&self, range: Range<u64>, max_bytes: usize) -> Result<Option<Vec<RawEntry>>, StorageError> {
        let state = self.0.shared.state.lock();
        state.check_running()?;
        let locations = state.log.find(&range, max_bytes);
        Ok(locations.disk.is_empty().then_some(locations.tail))
    }

    fn bounds(&self) -> (Option<u64>, Option<u64>) {
        let range = self.0.shared.state.lock().log.range();
        (range.clone().min(), range.max())
    }
}

impl Inner {
    fn close(&self) {
        self.shared.close();
        // If a callback drops the last handle, the writer thread can't join itself. It exits after the callback.
        if let Some(writer) = self.writer.lock().take()
            && writer.thread().id() != thread::current().id()
            && writer.join().is_err()
        {
            tracing::error!("log writer panicked");
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.close();
    }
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
