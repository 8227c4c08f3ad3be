//! The thread that writes the log. The thread combines the queued writes into one batch, writes the batch with a single
//! sync, and then runs the write callbacks in order. A failed write stops the thread, unless the failure was caused by
//! a full disk.

use std::{
    collections::VecDeque,
    ops::Range,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::{
    LogStats,
    database::{self, Database},
    encoding::{Marker, RawEntry},
    error::StorageError,
    full_disk::DatabaseConfig,
    log_state::LogState,
    recent_syncs::RecentSyncs,
};
use crate::metrics::Histogram;

// Callers block while the queue is at its maximum length or size.
const QUEUE_MAX_WRITES: usize = 65_536;
const QUEUE_MAX_BYTES: usize = 64 << 20;
const BATCH_MAX_WRITES: usize = 4_096;
/// The maximum size of a batch. A larger write gets a batch of its own.
const BATCH_MAX_BYTES: usize = 8 << 20;
/// The estimated overhead per write and per entry, counted toward the queue and batch limits.
const OVERHEAD_BYTES: usize = 64;
/// The queue length at which a batch is written even if no write needs a sync.
const DEFERRED_MAX_WRITES: usize = 64;
/// The maximum delay for writes that don't need a sync. After a `kill -9`, the stored commit index should be at most
/// 50 ms out of date. This delay leaves 10 ms for the write itself.
const DEFERRED_MAX_DELAY: Duration = Duration::from_millis(40);
// Each range tombstone slows down reads, so purged entries are deleted in batches. A deletion is issued after
// `DELETE_AFTER_ENTRIES` entries have been purged or `DELETE_AFTER_BYTES` have been written.
const DELETE_AFTER_ENTRIES: u64 = 8_192;
const DELETE_AFTER_BYTES: usize = 16 << 20;

/// A callback that receives the result of a write after the sync. It runs on the writer thread, so it must be fast and
/// must not write to the log.
pub type WriteCallback = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// A change to the database. `new_start` is the first index of the log after the change.
pub(super) enum Operation {
    Append {
        entries: Vec<RawEntry>,
        new_start: Option<u64>,
    },
    Truncate(Range<u64>),
    Purge {
        new_start: u64,
        marker: Bytes,
        delete_range: Range<u64>,
    },
    SetMarker(Marker, Bytes),
}

struct QueuedWrite {
    operation: Operation,
    done: Option<WriteCallback>,
    sequence: u64,
    bytes: usize,
    queued_at: Instant,
}

impl QueuedWrite {
    /// Returns true if the write must be synced now, because it has a completion callback or is a purge. A purge has no
    /// callback, but must be durable before files are deleted.
    fn needs_sync(&self) -> bool {
        self.done.is_some() || matches!(self.operation, Operation::Purge { .. })
    }

    /// If this write sets Raft metadata and doesn't need a sync, returns the key that it sets.
    fn deferred_marker(&self) -> Option<Marker> {
        match self.operation {
            Operation::SetMarker(marker, _) if self.done.is_none() => Some(marker),
            _ => None,
        }
    }
}

/// The log in memory and the queue of writes, which share one lock.
#[derive(Default)]
pub(super) struct State {
    pub(super) log: LogState,
    pub(super) markers: [Option<Bytes>; Marker::ALL.len()],
    /// The database, or `None` if it is closed or is being reopened after a disk-full error.
    pub(super) database: Option<Arc<Database>>,
    /// Purged entries before this index have been deleted from disk, or their deletion is in the queue.
    pub(super) deleted_before: u64,
    bytes_since_deletion: usize,
    pub(super) failure: Option<StorageError>,
    pub(super) is_closing: bool,
    pub(super) is_disk_full: bool,
    /// The last time writing resumed after a full disk.
    pub(super) resumed_at: Option<Instant>,
    pub(super) next_sequence: u64,
    queue: VecDeque<QueuedWrite>,
    queued_bytes: usize,
    /// The time the in-flight batch was queued, used for `oldest_write_age`.
    batch_queued_at: Option<Instant>,
    /// True while the writer thread is waiting without a timeout. Every new write must then wake it, even one that
    /// doesn't need a sync.
    is_writer_idle: bool,
    syncs: u64,
    pub(super) recent_syncs: RecentSyncs,
}

impl State {
    /// Reads the Raft metadata and the whole log, and checks the index and the checksum of every entry.
    pub(super) fn load(database: Database, tail_max_bytes: usize) -> Result<Self, StorageError> {
        let mut state = Self::default();
        for marker in Marker::ALL {
            state.markers[marker as usize] = database.marker(marker.key())?;
        }
        let start = database.start_index()?;
        state.log = LogState::new(start, state.markers[Marker::Purged as usize].is_some(), tail_max_bytes);
        let mut reader = database.entries(start..u64::MAX);
        while let Some(entry) = reader.next()? {
            state.log.load(entry);
        }
        drop(reader);
        state.deleted_before = database.first_index_on_disk()?.unwrap_or(start).min(start);
        if !state.log.range().is_empty() {
            // An existing log may contain purged entries that are still on disk, so let the next purge delete them.
            state.bytes_since_deletion = DELETE_AFTER_BYTES;
        }
        state.database = Some(Arc::new(database));
        Ok(state)
    }

    pub(super) fn check_running(&self) -> Result<(), StorageError> {
        match &self.failure {
            Some(failure) => Err(StorageError::Stopped(Arc::new(failure.clone()))),
            None if self.is_closing => Err(StorageError::Closed),
            None => Ok(()),
        }
    }

    pub(super) fn stats(&self) -> LogStats {
        let oldest_write_age = match self.batch_queued_at.or_else(|| self.sync_requested_at()) {
            Some(queued_at) if !self.is_disk_full => queued_at.max(self.resumed_at.unwrap_or(queued_at)).elapsed(),
            _ => Duration::ZERO,
        };
        LogStats {
            queued_writes: self.queue.len(),
            oldest_write_age,
            is_disk_full: self.is_disk_full,
            syncs: self.syncs,
            durable_index: (self.log.range().start..self.log.durable_end()).max(),
        }
    }

    /// Returns the index range of the purged entries that should now be deleted from disk. The range is empty until
    /// enough purged entries have accumulated.
    pub(super) fn take_delete_range(&mut self) -> Range<u64> {
        let start = self.log.range().start;
        let entries = start.saturating_sub(self.deleted_before);
        if entries < DELETE_AFTER_ENTRIES && self.bytes_since_deletion < DELETE_AFTER_BYTES {
            return 0..0;
        }
        self.bytes_since_deletion = 0;
        std::mem::replace(&mut self.deleted_before, start)..start
    }

    fn enqueue(&mut self, operation: Operation, done: Option<WriteCallback>) {
        let bytes = match &operation {
            Operation::Append { entries, .. } => entries.iter().map(|entry| entry.bytes.len() + OVERHEAD_BYTES).sum(),
            Operation::SetMarker(_, bytes) | Operation::Purge { marker: bytes, .. } => bytes.len(),
            Operation::Truncate(_) => 0,
        };
        let mut write = QueuedWrite {
            operation,
            done,
            sequence: self.next_sequence,
            bytes: bytes + OVERHEAD_BYTES,
            queued_at: Instant::now(),
        };
        // Coalesce consecutive unsynced writes of the same metadata value, such as the commit index.
        if let Some(marker) = write.deferred_marker()
            && let Some(previous) = self.queue.pop_back_if(|last| last.deferred_marker() == Some(marker))
        {
            self.queued_bytes -= previous.bytes;
            write.queued_at = previous.queued_at;
        }
        self.next_sequence += 1;
        self.bytes_since_deletion = self.bytes_since_deletion.saturating_add(write.bytes);
        self.queued_bytes += write.bytes;
        self.queue.push_back(write);
    }

    /// Returns the submission time of the oldest queued write that needs a sync.
    fn sync_requested_at(&self) -> Option<Instant> {
        Some(self.queue.iter().find(|write| write.needs_sync())?.queued_at)
    }

    fn is_batch_due(&self) -> bool {
        self.is_closing || self.queue.len() >= DEFERRED_MAX_WRITES || self.sync_requested_at().is_some()
    }

    /// Moves the writes of the next batch from the queue to `batch`, which must be empty.
    fn take_batch(&mut self, batch: &mut Vec<QueuedWrite>) {
        self.batch_queued_at = Some(self.sync_requested_at().unwrap_or_else(Instant::now));
        let mut bytes = 0;
        while let Some(write) = self.queue.front()
            && batch.len() < BATCH_MAX_WRITES
            && (batch.is_empty() || bytes + write.bytes <= BATCH_MAX_BYTES)
        {
            bytes += write.bytes;
            batch.extend(self.queue.pop_front());
        }
        self.queued_bytes -= bytes;
    }
}

/// The write path of the log. Each `LogStore` handle calls `submit`, and the writer thread runs `run_writer`.
pub(super) struct LogWriter {
    pub(super) state: Mutex<State>,
    /// Signals that there may be something to write.
    pub(super) wake_writer: Condvar,
    /// Signals that there may be space in the queue, or that the database is open again.
    pub(super) wake_callers: Condvar,
    /// The settings for reopening the database. The `DataDir` inside also keeps the data directory locked.
    pub(super) config: DatabaseConfig,
    /// The durations of the writes that were synced.
    pub(super) sync_durations: Histogram,
    /// A callback that is invoked with the store's first fatal error.
    on_fatal: Box<dyn Fn(StorageError) + Send + Sync>,
}

impl LogWriter {
    pub(super) fn new(state: State, config: DatabaseConfig, on_fatal: Box<dyn Fn(StorageError) + Send + Sync>) -> Self {
        Self {
            state: Mutex::new(state),
            wake_writer: Condvar::new(),
            wake_callers: Condvar::new(),
            config,
            sync_durations: Histogram::default(),
            on_fatal,
        }
    }

    /// Waits for space in the queue, applies `update` to the in-memory log, and queues the operation that `update`
    /// returns. On failure, passes the error to `done` and also returns it.
    pub(super) fn submit(
        &self,
        done: Option<WriteCallback>,
        update: impl FnOnce(&mut State) -> Result<Option<Operation>, StorageError>,
    ) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        while (state.queue.len() >= QUEUE_MAX_WRITES || state.queued_bytes >= QUEUE_MAX_BYTES) && !state.is_closing {
            self.wake_callers.wait(&mut state);
        }
        match state.check_running().and_then(|()| update(&mut state)) {
            Ok(Some(operation)) => state.enqueue(operation, done),
            Ok(None) => return Ok(()),
            Err(error) => {
                drop(state);
                if let Some(done) = done {
                    done(Err(error.clone()));
                }
                return Err(error);
            }
        }
        if state.is_writer_idle || state.is_batch_due() {
            drop(state);
            self.wake_writer.notify_one();
        }
        Ok(())
    }

    /// Rejects new writes. The writer thread exits when it has drained the queue.
    pub(super) fn close(&self) {
        self.state.lock().is_closing = true;
        self.wake_writer.notify_all();
        self.wake_callers.notify_all();
    }

    /// Stops the store permanently. Reports the first failure, and fails all queued writes.
    pub(super) fn fail(&self, error: &StorageError) {
        let mut state = self.state.lock();
        if state.failure.is_some() {
            return;
        }
        state.failure = Some(error.clone());
        state.queued_bytes = 0;
        let writes = std::mem::take(&mut state.queue);
        drop(state);
        self.close();
        (self.on_fatal)(error.clone());
        run_callbacks(writes, &Err(StorageError::Stopped(Arc::new(error.clone()))));
    }

    /// Runs the writer thread until the store is closed and everything is written, or until the first failure.
    pub(super) fn run_writer(&self) {
        database::disable_perf_counters();
        let mut batch = Vec::new();
        while let Some(mut state) = self.wait_for_batch() {
            state.take_batch(&mut batch);
            let sync = state.is_closing || batch.iter().any(QueuedWrite::needs_sync);
            drop(state);
            self.wake_callers.notify_all();

            let result = self.write_with_retry(&batch, sync);
            let mut state = self.state.lock();
            state.batch_queued_at = None;
            if let Some(last) = batch.last().filter(|_| sync && result.is_ok()) {
                state.log.mark_durable(last.sequence);
            }
            drop(state);
            if let Err(error) = &result {
                self.fail(error);
            }
            run_callbacks(batch.drain(..), &result);
        }
        let database = self.state.lock().database.take();
        if let Some(database) = database {
            database.stop_background_work();
        }
    }

    /// Waits until a batch is ready. Returns `None` if the store is closing and the queue is empty.
    fn wait_for_batch(&self) -> Option<MutexGuard<'_, State>> {
        let mut state = self.state.lock();
        // An append is usually followed by a write of the commit index, which needs no sync. Wait with a timeout before
        // going idle, so that the writer thread picks up the commit index write without an explicit wakeup.
        if state.queue.is_empty() && !state.is_closing {
            self.wake_writer.wait_for(&mut state, DEFERRED_MAX_DELAY);
        }
        while !state.is_batch_due() {
            let deadline = state.queue.front().map(|write| write.queued_at + DEFERRED_MAX_DELAY);
            state.is_writer_idle = deadline.is_none();
            match deadline {
                Some(deadline) if self.wake_writer.wait_until(&mut state, deadline).timed_out() => break,
                Some(_) => {}
                None => self.wake_writer.wait(&mut state),
            }
        }
        state.is_writer_idle = false;
        (!state.queue.is_empty()).then_some(state)
    }

    /// Writes a batch. If the disk is full, waits for space and retries.
    fn write_with_retry(&self, batch: &[QueuedWrite], sync: bool) -> Result<(), StorageError> {
        let mut result = self.write(batch, sync);
        let mut is_retry = false;
        while let Some(error) = result.as_ref().err().filter(|error| error.is_disk_full()) {
            self.recover_from_full_disk(error, is_retry)?;
            is_retry = true;
            result = self.write(batch, sync);
        }
        if is_retry {
            self.finish_recovery();
        }
        result
    }

    fn write(&self, writes: &[QueuedWrite], sync: bool) -> Result<(), StorageError> {
        let database = self.state.lock().database.clone().ok_or(StorageError::Closed)?;
        let mut batch = database.batch(writes.iter().map(|write| write.bytes).sum());
        let mut delete_before = None;
        for write in writes {
            match &write.operation {
                Operation::Append { entries, new_start } => {
                    if let Some(start) = new_start {
                        batch.put_start_index(*start);
                    }
                    entries.iter().for_each(|entry| batch.put(entry));
                }
                Operation::Truncate(range) => batch.delete(range),
                Operation::Purge {
                    new_start,
                    marker,
                    delete_range,
                } => {
                    batch.put_start_index(*new_start);
                    batch.put_marker(Marker::Purged.key(), marker);
                    if !delete_range.is_empty() {
                        batch.delete(delete_range);
                        delete_before = Some(delete_range.end);
                    }
                }
                Operation::SetMarker(marker, bytes) => batch.put_marker(marker.key(), bytes),
            }
        }
        let started_at = Instant::now();
        database.write(batch, sync)?;
        if sync {
            let duration = started_at.elapsed();
            self.sync_durations.observe(duration);
            let mut state = self.state.lock();
            state.syncs += 1;
            state.recent_syncs.record(started_at, duration);
        }
        delete_before.map_or(Ok(()), |end| database.delete_files_before(end))
    }
}

fn run_callbacks(writes: impl IntoIterator<Item = QueuedWrite>, result: &Result<(), StorageError>) {
    for done in writes.into_iter().filter_map(|write| write.done) {
        done(result.clone());
    }
}
