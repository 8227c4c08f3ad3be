//! The thread that writes the log. It combines the waiting operations into one batch, which it writes and syncs once.
//! Then it runs the operations' callbacks in order. It stops after a failed write, unless the disk is full.

use std::{
    collections::VecDeque,
    ops::Range,
    panic::{self, AssertUnwindSafe},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use bytes::Bytes;

use super::{
    database::{Batch, Database},
    error::StorageError,
    full_disk::DatabaseLocation,
    log_state::LogState,
    record::{Marker, Record},
};

/// The maximum number of operations in a batch.
const BATCH_MAX_OPERATIONS: usize = 4_096;
/// The maximum size of a batch, in bytes. A larger operation is written alone.
const BATCH_MAX_BYTES: usize = 8 << 20;
/// The number of waiting operations at which they are written even if none of them needs a sync.
const DEFERRED_MAX_OPERATIONS: usize = 64;
/// The maximum delay of operations that need no sync. After a `kill -9`, a node must know what was committed 50 ms
/// before.
const DEFERRED_MAX_WAIT: Duration = Duration::from_millis(40);
/// The number of written bytes after which purged records are deleted.
pub(super) const DELETE_EVERY_BYTES: usize = 16 << 20;
/// The overhead that is added to each operation's size for the queue and batch limits.
const OPERATION_OVERHEAD_BYTES: usize = 64;

/// A callback that receives the outcome of a write after the sync. It runs on the writer thread, and later writes wait
/// for it, so it must be fast. It must not wait for another write of the same store.
pub type Done = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

/// A callback that receives the first failure.
pub(super) type OnFatal = Box<dyn FnOnce(StorageError) + Send>;

/// An operation that waits to be written.
pub(super) enum Operation {
    Append {
        records: Vec<Record>,
        /// The log was empty, and its start moves to the first of these records.
        moves_start: bool,
        done: Done,
    },
    Truncate(Range<u64>),
    Purge {
        start: u64,
        marker: Bytes,
        delete: Range<u64>,
    },
    Mark {
        marker: Marker,
        bytes: Bytes,
        done: Option<Done>,
    },
}

impl Operation {
    fn bytes(&self) -> usize {
        OPERATION_OVERHEAD_BYTES
            + match self {
                Self::Append { records, .. } => records
                    .iter()
                    .map(|record| record.bytes.len() + OPERATION_OVERHEAD_BYTES)
                    .sum(),
                Self::Mark { bytes, .. } | Self::Purge { marker: bytes, .. } => bytes.len(),
                Self::Truncate(_) => 0,
            }
    }

    /// Returns whether the operation must be synced soon. A truncation needn't be, because no caller waits for it, and
    /// the next append makes it durable. A purge must be, because files are deleted after it, and a power loss must not
    /// undo it then.
    fn needs_sync(&self) -> bool {
        match self {
            Self::Append { .. } | Self::Purge { .. } => true,
            Self::Truncate(_) => false,
            Self::Mark { done, .. } => done.is_some(),
        }
    }

    fn write_to(&self, batch: &mut Batch<'_>) {
        match self {
            Self::Append {
                records, moves_start, ..
            } => {
                if let (true, Some(first)) = (moves_start, records.first()) {
                    batch.mark_start(first.index);
                }
                records.iter().for_each(|record| batch.put(record));
            }
            Self::Truncate(gone) => batch.delete(gone),
            Self::Purge { start, marker, delete } => {
                batch.mark_start(*start);
                batch.mark(Marker::Purged, marker);
                batch.delete(delete);
            }
            Self::Mark { marker, bytes, .. } => batch.mark(*marker, bytes),
        }
    }

    fn into_done(self) -> Option<Done> {
        match self {
            Self::Append { done, .. } => Some(done),
            Self::Mark { done, .. } => done,
            Self::Truncate(_) | Self::Purge { .. } => None,
        }
    }
}

struct QueuedOperation {
    sequence: u64,
    bytes: usize,
    since: Instant,
    operation: Operation,
}

fn oldest_needing_sync<'a>(mut waiting: impl Iterator<Item = &'a QueuedOperation>) -> Option<Instant> {
    waiting
        .find(|waiting| waiting.operation.needs_sync())
        .map(|waiting| waiting.since)
}

/// The state that is shared under one lock: the log and the operations that wait to be written.
pub(super) struct Inner {
    pub(super) log: LogState,
    pub(super) markers: [Option<Bytes>; 4],
    /// Purged records before this index have been deleted from disk, or their deletion is in the queue.
    pub(super) deleted_before: u64,
    /// The number of bytes written since purged records were last deleted.
    pub(super) written_since_deletion: usize,
    pub(super) failed: Option<StorageError>,
    /// True once the store is closing. Waiting operations are still written, but new ones are rejected.
    pub(super) closing: bool,
    /// The database. Absent once the store is closed, and while it is being reopened after a full disk.
    pub(super) database: Option<Arc<Database>>,
    /// The number of syncs of databases that have been closed.
    pub(super) syncs_before: u64,
    /// True while the disk is full and the writer waits for space.
    pub(super) waits_for_space: bool,
    /// The last time at which the writer stopped waiting for space.
    pub(super) had_space_at: Option<Instant>,
    queue: VecDeque<QueuedOperation>,
    queued_bytes: usize,
    needing_sync: usize,
    sequence: u64,
    writing_since: Option<Instant>,
    writer: WriterState,
    /// The number of callers that wait for space in the queue.
    pub(super) queue_space_waiters: usize,
}

/// The state of the writer thread. It tells [`Shared::enqueue`] whether to wake the thread, which takes a system call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriterState {
    /// The thread is running or was woken.
    Running,
    /// The thread wakes up in time for operations that need no sync. It must be woken for others.
    TimedWait,
    /// The thread waits without a timeout, and must be woken for every operation.
    Waiting,
}

impl Inner {
    pub(super) fn new(
        log: LogState,
        markers: [Option<Bytes>; 4],
        deleted_before: u64,
        database: Arc<Database>,
    ) -> Self {
        // An existing log may contain purged records that haven't been deleted.
        let written_since_deletion = if log.range().is_empty() { 0 } else { DELETE_EVERY_BYTES };
        Self {
            log,
            markers,
            deleted_before,
            written_since_deletion,
            failed: None,
            closing: false,
            database: Some(database),
            syncs_before: 0,
            waits_for_space: false,
            had_space_at: None,
            queue: VecDeque::new(),
            queued_bytes: 0,
            needing_sync: 0,
            sequence: 0,
            writing_since: None,
            writer: WriterState::Running,
            queue_space_waiters: 0,
        }
    }

    /// Returns the error for new operations if the store has failed or is closing.
    pub(super) fn stop_reason(&self) -> Option<StorageError> {
        match &self.failed {
            Some(failed) => Some(StorageError::Stopped(Arc::new(failed.clone()))),
            None if self.closing => Some(StorageError::Closed),
            None => None,
        }
    }

    pub(super) fn next_sequence(&self) -> u64 {
        self.sequence + 1
    }

    pub(super) fn queued(&self) -> (usize, usize) {
        (self.queue.len(), self.queued_bytes)
    }

    /// Returns the start time of the oldest pending write that needs a sync. Time spent waiting for disk space
    /// doesn't count.
    pub(super) fn oldest(&self) -> Option<Instant> {
        if self.waits_for_space {
            return None;
        }
        let since = self.writing_since.or_else(|| oldest_needing_sync(self.queue.iter()));
        since.map(|since| self.had_space_at.map_or(since, |at| at.max(since)))
    }

    /// Removes the database, so that no new reads can start.
    pub(super) fn take_database(&mut self) -> Option<Arc<Database>> {
        let database = self.database.take()?;
        self.syncs_before += database.sync_count();
        Some(database)
    }

    fn enqueue(&mut self, operation: Operation) {
        let deferred_marker = |operation: &Operation| match operation {
            Operation::Mark { marker, done: None, .. } => Some(*marker),
            _ => None,
        };
        self.sequence += 1;
        let bytes = operation.bytes();
        self.written_since_deletion = self.written_since_deletion.saturating_add(bytes);
        // If the queue ends with another value for the same marker, only the new one matters.
        if let (Some(marker), Some(last)) = (deferred_marker(&operation), self.queue.back_mut())
            && deferred_marker(&last.operation) == Some(marker)
        {
            self.queued_bytes = self.queued_bytes - last.bytes + bytes;
            last.sequence = self.sequence;
            last.bytes = bytes;
            last.operation = operation;
            return;
        }
        self.needing_sync += usize::from(operation.needs_sync());
        self.queued_bytes += bytes;
        self.queue.push_back(QueuedOperation {
            sequence: self.sequence,
            bytes,
            since: Instant::now(),
            operation,
        });
    }

    fn is_due(&self) -> bool {
        self.needing_sync > 0 || self.queue.len() >= DEFERRED_MAX_OPERATIONS || self.closing
    }

    /// Returns how much longer the operations that need no sync may wait, or `None` if there are none.
    fn deferred_wait(&self) -> Option<Duration> {
        let waited = self.queue.front()?.since.elapsed();
        Some(DEFERRED_MAX_WAIT.saturating_sub(waited))
    }

    /// Removes the operations of the next batch from the queue.
    fn take_batch(&mut self) -> Vec<QueuedOperation> {
        let mut taken = Vec::new();
        let mut bytes = 0;
        while let Some(first) = self.queue.front() {
            if taken.len() == BATCH_MAX_OPERATIONS || (!taken.is_empty() && bytes + first.bytes > BATCH_MAX_BYTES) {
                break;
            }
            bytes += first.bytes;
            self.queued_bytes -= first.bytes;
            self.needing_sync -= usize::from(first.operation.needs_sync());
            taken.extend(self.queue.pop_front());
        }
        taken
    }
}

/// The state that the handles share with the writer thread.
pub(super) struct Shared {
    inner: Mutex<Inner>,
    /// Signals that there may be something to write.
    pub(super) work: Condvar,
    /// Signals that there may be space in the queue, or that the database is open again.
    pub(super) queue_space: Condvar,
    on_fatal: Mutex<Option<OnFatal>>,
}

impl Shared {
    pub(super) fn new(inner: Inner, on_fatal: OnFatal) -> Self {
        Self {
            inner: Mutex::new(inner),
            work: Condvar::new(),
            queue_space: Condvar::new(),
            on_fatal: Mutex::new(Some(on_fatal)),
        }
    }

    /// Locks the state. It is consistent even if a thread panicked while it held the lock, because each change is
    /// complete before anything that can panic.
    pub(super) fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn enqueue(&self, mut inner: MutexGuard<'_, Inner>, operation: Operation) {
        inner.enqueue(operation);
        let wake = match inner.writer {
            WriterState::Running => false,
            WriterState::TimedWait => inner.is_due(),
            WriterState::Waiting => true,
        };
        if wake {
            inner.writer = WriterState::Running;
        }
        // The writer would otherwise wake up only to wait for the lock.
        drop(inner);
        if wake {
            self.work.notify_one();
        }
    }

    /// Rejects new operations. Those that are waiting are still written.
    pub(super) fn close(&self) {
        self.lock().closing = true;
        self.work.notify_all();
        self.queue_space.notify_all();
    }

    /// Stops the store permanently. Reports the first failure, and fails all waiting operations.
    pub(super) fn fail(&self, error: &StorageError) {
        let waiting = {
            let mut inner = self.lock();
            if inner.failed.is_some() {
                return;
            }
            inner.failed = Some(error.clone());
            inner.needing_sync = 0;
            inner.queued_bytes = 0;
            std::mem::take(&mut inner.queue)
        };
        self.queue_space.notify_all();
        self.work.notify_all();
        let on_fatal = self.on_fatal.lock().unwrap_or_else(PoisonError::into_inner).take();
        if let Some(on_fatal) = on_fatal {
            on_fatal(error.clone());
        }
        let stopped = StorageError::Stopped(Arc::new(error.clone()));
        confirm(waiting, &Err(stopped));
    }

    /// Runs the writer thread until the store is closed and everything is written, or until the first failure.
    pub(super) fn run_writer(&self, location: &DatabaseLocation) {
        let outcome = panic::catch_unwind(AssertUnwindSafe(|| while self.write_next(location) {}));
        if outcome.is_err() {
            self.fail(&StorageError::Misused("a callback panicked on the log writer thread"));
        }
        let database = self.lock().database.clone();
        if let Some(database) = database {
            database.stop();
        }
        let mut inner = self.lock();
        inner.closing = true;
        let database = inner.take_database();
        drop(inner);
        drop(database);
    }

    /// Waits until a batch is due, or the store has failed.
    fn wait_until_due(&self) -> MutexGuard<'_, Inner> {
        let mut inner = self.lock();
        // The commit marker usually follows the records soon. With a timed wait, the writer needn't be woken for it.
        let mut marker_may_follow = true;
        while !inner.is_due() && inner.failed.is_none() {
            let wait = match inner.deferred_wait() {
                None if marker_may_follow => Some(DEFERRED_MAX_WAIT),
                wait => wait,
            };
            inner = match wait {
                Some(Duration::ZERO) => break,
                Some(wait) => {
                    inner.writer = WriterState::TimedWait;
                    let waited = self.work.wait_timeout(inner, wait);
                    waited.unwrap_or_else(PoisonError::into_inner).0
                }
                None => {
                    inner.writer = WriterState::Waiting;
                    self.work.wait(inner).unwrap_or_else(PoisonError::into_inner)
                }
            };
            marker_may_follow = false;
        }
        inner.writer = WriterState::Running;
        inner
    }

    /// Writes one batch. Returns false if the writer thread must exit.
    fn write_next(&self, location: &DatabaseLocation) -> bool {
        let (batch, last, wanted) = {
            let mut inner = self.wait_until_due();
            if inner.failed.is_some() {
                return false;
            }
            let batch = inner.take_batch();
            inner.writing_since = Some(oldest_needing_sync(batch.iter()).unwrap_or_else(Instant::now));
            (
                batch,
                inner.closing && inner.queue.is_empty(),
                inner.queue_space_waiters > 0,
            )
        };
        if wanted {
            self.queue_space.notify_all();
        }
        let Some(newest) = batch.last().map(|waiting| waiting.sequence) else {
            self.lock().writing_since = None;
            return !last;
        };

        let sync = last || batch.iter().any(|waiting| waiting.operation.needs_sync());
        let written = self.write(location, &batch, sync);
        {
            let mut inner = self.lock();
            inner.writing_since = None;
            if sync && written.is_ok() {
                inner.log.synced(newest);
            }
        }
        if let Err(error) = &written {
            self.fail(error);
        }
        confirm(batch, &written);
        written.is_ok() && !last
    }

    /// Writes a batch. If the disk is full, waits for space and writes it again.
    fn write(&self, location: &DatabaseLocation, batch: &[QueuedOperation], sync: bool) -> Result<(), StorageError> {
        let mut is_retry = false;
        loop {
            let database = self.lock().database.clone().ok_or(StorageError::Closed)?;
            let written = write(&database, batch, sync);
            drop(database);
            match written {
                Err(error) if error.is_disk_full() => {
                    self.recover_from_full_disk(location, &error, is_retry)?;
                    is_retry = true;
                }
                written => {
                    if is_retry {
                        self.end_recovery();
                    }
                    return written;
                }
            }
        }
    }
}

fn write(database: &Database, waiting: &[QueuedOperation], sync: bool) -> Result<(), StorageError> {
    let mut batch = database.batch(waiting.iter().map(|waiting| waiting.bytes).sum());
    for waiting in waiting {
        waiting.operation.write_to(&mut batch);
    }
    database.write(batch, sync)?;
    let purged = waiting.iter().filter_map(|waiting| match &waiting.operation {
        Operation::Purge { delete, .. } if !delete.is_empty() => Some(delete.end),
        _ => None,
    });
    purged.max().map_or(Ok(()), |end| database.delete_files_before(end))
}

fn confirm(waiting: impl IntoIterator<Item = QueuedOperation>, outcome: &Result<(), StorageError>) {
    for waiting in waiting {
        if let Some(done) = waiting.operation.into_done() {
            done(outcome.clone());
        }
    }
}
