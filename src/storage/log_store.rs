//! The log with its markers. Any thread can use a handle to it, while a single thread writes to the database.
//!
//! Writes are put into memory and into a bounded queue. They are readable immediately, and reach the disk in the same
//! order. One sync covers many of them. [`super`] lists the guarantees.

use std::{
    fs, io,
    ops::Range,
    path::Path,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread::{self, JoinHandle, ThreadId},
    time::Duration,
};

use bytes::Bytes;

use super::{
    data_dir::DataDir,
    database::{Database, Records},
    durable,
    error::{Corruption, OpenError, StorageError},
    full_disk::DatabaseLocation,
    log_state::{LocatedRecords, LogState},
    log_writer::{DELETE_EVERY_BYTES, Done, Inner, Operation, Shared},
    record::{Marker, Record},
    wal,
};

const DIRECTORY: &str = "log";
/// The file that records that a log was created, so that a lost log isn't silently recreated.
///
/// ```text
/// roster log 1
/// crc32c 89abcdef                 of all lines above
/// ```
const FORMAT_FILE: &str = "log-format";
const FORMAT_TITLE: &str = "roster log ";
const FORMAT: u32 = 1;

/// The maximum number of operations that wait to be written. Further writes block until the disk has caught up.
const QUEUE_MAX_OPERATIONS: usize = 65_536;
/// The maximum size of the operations that wait to be written, in bytes.
const QUEUE_MAX_BYTES: usize = 64 << 20;

/// The number of purged records after which they are deleted from disk, unless [`DELETE_EVERY_BYTES`] is reached first.
/// They are deleted together because each deleted range slows down reads a little.
const DELETE_EVERY_RECORDS: u64 = 8_192;

/// The memory limits of a log.
#[derive(Clone, Copy, Debug)]
pub struct LogLimits {
    /// The maximum size of the newest records that are kept in memory. Records that wait for the disk can exceed it.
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

/// The backlog of pending writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pressure {
    /// The number of operations that wait to be written.
    pub operations: usize,
    /// The size of these operations in bytes.
    pub bytes: usize,
    /// The time for which the oldest write has been waiting or in progress, without the time that the disk was full.
    pub oldest: Duration,
    /// True while the disk is full. Nothing is written until there is space.
    pub waits_for_space: bool,
}

/// A handle to the log and its markers. Clones share the same store, which closes when the last one is dropped.
#[derive(Clone)]
pub struct LogStore {
    owner: Arc<Owner>,
}

/// Stops the writer thread when the last handle is dropped.
struct Owner {
    shared: Arc<Shared>,
    writer: Mutex<Option<JoinHandle<()>>>,
    writer_id: ThreadId,
    /// Keeps the directory locked.
    _data_dir: DataDir,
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
    /// `on_fatal` is called once, at the first failed write or sync or the first damaged record. After that, every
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

    /// Like [`LogStore::open`], with other limits.
    ///
    /// # Errors
    /// See [`LogStore::open`].
    pub fn open_with(
        data_dir: &DataDir,
        limits: LogLimits,
        on_fatal: impl Fn(StorageError) + Send + Sync + 'static,
    ) -> Result<Self, OpenError> {
        let path = data_dir.path().join(DIRECTORY);
        // The identity is stored only after the log was created. A node that has lost its log may have lost a vote with
        // it.
        let must_exist = check_format(&data_dir.path().join(FORMAT_FILE))? || data_dir.identity().is_some();
        let torn = inspect(&path, must_exist)?;
        let location = DatabaseLocation {
            data_dir: data_dir.clone(),
            path: path.clone(),
            write_buffer_bytes: limits.write_buffer_bytes,
        };
        let database = Arc::new(location.open(must_exist, torn.as_deref())?);
        let inner = load(&database, limits)?;
        if !must_exist {
            let text = durable::with_checksum(format!("{FORMAT_TITLE}{FORMAT}\n"));
            durable::write_atomically(data_dir.path(), FORMAT_FILE, text.as_bytes())
                .map_err(|error| OpenError::io(&data_dir.path().join(FORMAT_FILE), "write", error))?;
        }

        let shared = Arc::new(Shared::new(inner, Box::new(on_fatal)));
        let writer = thread::Builder::new().name("log-writer".to_owned()).spawn({
            let shared = Arc::clone(&shared);
            move || shared.run_writer(&location)
        });
        let writer = writer.map_err(|error| OpenError::io(&path, "start the writer of", error))?;
        Ok(Self {
            owner: Arc::new(Owner {
                shared,
                writer_id: writer.thread().id(),
                writer: Mutex::new(Some(writer)),
                _data_dir: data_dir.clone(),
            }),
        })
    }

    /// Appends records. They are readable when this returns. `done` is called after the sync, in the order of the
    /// calls. This doesn't wait for the disk unless 65,536 operations or 64 MiB are waiting to be written.
    ///
    /// If the records don't follow the last one or each other, nothing is appended, and `done` receives
    /// [`StorageError::Order`]. An empty log from which nothing was purged may start at any index. Without records,
    /// `done` is called once all earlier writes are on disk.
    pub fn append(&self, records: Vec<Record>, done: Done) {
        let mut inner = self.lock_with_queue_space();
        let appended = match inner.stop_reason() {
            Some(error) => Err(error),
            None => {
                let sequence = inner.next_sequence();
                inner.log.append(&records, sequence)
            }
        };
        match appended {
            Ok(moves_start) => {
                inner.deleted_before = inner.deleted_before.min(inner.log.range().start);
                let operation = Operation::Append {
                    records,
                    moves_start,
                    done,
                };
                self.owner.shared.enqueue(inner, operation);
            }
            Err(error) => {
                drop(inner);
                done(Err(error));
            }
        }
    }

    /// Writes a marker, in order with all other writes. With `done`, the marker is written and synced immediately, and
    /// `done` is called after that. Otherwise, the marker waits for the next synced write, so a crash may
    /// lose it. [`Marker::Purged`] is rejected, because only [`LogStore::purge_through`] may write it.
    pub fn set_marker(&self, marker: Marker, bytes: Bytes, done: Option<Done>) {
        let mut inner = self.lock_with_queue_space();
        let error = match marker {
            Marker::Purged => Some(StorageError::Misused("only a purge may write the purged marker")),
            Marker::Vote | Marker::Committed | Marker::Acknowledged => inner.stop_reason(),
        };
        match (error, done) {
            (None, done) => {
                inner.markers[marker.position()] = Some(bytes.clone());
                self.owner
                    .shared
                    .enqueue(inner, Operation::Mark { marker, bytes, done });
            }
            (Some(error), Some(done)) => {
                drop(inner);
                done(Err(error));
            }
            // Without a callback, no caller needs the error. The next write that has one reports it.
            (Some(_), None) => {}
        }
    }

    /// Returns the latest value of a marker, whether it is on disk or not.
    #[must_use]
    pub fn marker(&self, marker: Marker) -> Option<Bytes> {
        self.owner.shared.lock().markers[marker.position()].clone()
    }

    /// Removes all records from `index` on. They are no longer readable when this returns. The removal reaches the disk
    /// before any later append is confirmed. This doesn't wait for the disk unless the queue is full.
    ///
    /// # Errors
    /// The store is stopped or closed.
    pub fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        let mut inner = self.lock_with_queue_space();
        if let Some(error) = inner.stop_reason() {
            return Err(error);
        }
        let gone = inner.log.truncate_from(index);
        if !gone.is_empty() {
            self.owner.shared.enqueue(inner, Operation::Truncate(gone));
        }
        Ok(())
    }

    /// Removes all records through `index`. This may be beyond the last record, and the next one must then follow
    /// `index`. The same write sets [`Marker::Purged`] to `purged_marker`. The snapshot that covers the records must
    /// already be durable.
    ///
    /// The records are no longer readable when this returns, but reads that have started still finish. This doesn't
    /// wait for the disk unless the queue is full. Purging the same records again does nothing.
    ///
    /// # Errors
    /// The store is stopped or closed.
    pub fn purge_through(&self, index: u64, purged_marker: Bytes) -> Result<(), StorageError> {
        if index >= u64::MAX - 1 {
            return Err(StorageError::Misused("can't purge through the largest index"));
        }
        let mut inner = self.lock_with_queue_space();
        if let Some(error) = inner.stop_reason() {
            return Err(error);
        }
        if inner.log.is_purged() && index < inner.log.range().start {
            return Ok(());
        }
        inner.log.purge_through(index);
        inner.markers[Marker::Purged.position()] = Some(purged_marker.clone());
        let range = inner.log.range();
        let due = range.start.saturating_sub(inner.deleted_before) >= DELETE_EVERY_RECORDS
            || inner.written_since_deletion >= DELETE_EVERY_BYTES;
        let delete = if due {
            inner.written_since_deletion = 0;
            std::mem::replace(&mut inner.deleted_before, range.start)..range.start
        } else {
            0..0
        };
        let purge = Operation::Purge {
            start: range.start,
            marker: purged_marker,
            delete,
        };
        self.owner.shared.enqueue(inner, purge);
        Ok(())
    }

    /// Returns the records of a range in order, starting with the first one that exists. Returns as many as fit into
    /// `max_bytes`, but at least one if there is any. Blocks on disk I/O if the records aren't all in memory.
    /// Asynchronous callers should first try [`LogStore::read_recent`], and call this on a thread for blocking work.
    ///
    /// # Errors
    /// The store is stopped or closed. [`StorageError::Corrupt`] for a damaged record, which stops the store.
    pub fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<Record>, StorageError> {
        let shared = &self.owner.shared;
        let database;
        let (mut rows, found) = {
            let inner = shared.lock_for_read();
            if let Some(error) = inner.stop_reason() {
                return Err(error);
            }
            let found = inner.log.find(&range, max_bytes);
            if found.disk.is_empty() {
                return Ok(found.tail);
            }
            database = inner.database.clone().ok_or(StorageError::Closed)?;
            // The view must match the records found in memory, so it is created under the same lock.
            (database.records(found.disk.clone()), found)
        };
        collect(&mut rows, found, max_bytes).inspect_err(|error| shared.fail(error))
    }

    /// Like [`LogStore::read`], but never reads from disk. Returns `None` if it would have to.
    ///
    /// # Errors
    /// The store is stopped or closed.
    pub fn read_recent(&self, range: Range<u64>, max_bytes: usize) -> Result<Option<Vec<Record>>, StorageError> {
        let inner = self.owner.shared.lock();
        if let Some(error) = inner.stop_reason() {
            return Err(error);
        }
        let found = inner.log.find(&range, max_bytes);
        Ok(found.disk.is_empty().then_some(found.tail))
    }

    /// Returns the indexes of the first and the last record, whether they are on disk or not.
    #[must_use]
    pub fn bounds(&self) -> (Option<u64>, Option<u64>) {
        let range = self.owner.shared.lock().log.range();
        if range.is_empty() {
            (None, None)
        } else {
            (Some(range.start), Some(range.end - 1))
        }
    }

    /// Returns the last index that was purged.
    #[must_use]
    pub fn purged_through(&self) -> Option<u64> {
        let inner = self.owner.shared.lock();
        if inner.log.is_purged() {
            inner.log.range().start.checked_sub(1)
        } else {
            None
        }
    }

    /// Returns the index of the last record that would survive a power loss, or `None` if there is none.
    #[must_use]
    pub fn durable_last_index(&self) -> Option<u64> {
        let inner = self.owner.shared.lock();
        let durable = inner.log.durable();
        (durable > inner.log.range().start).then(|| durable - 1)
    }

    /// Returns how often RocksDB has synced the write-ahead log since the log was opened.
    #[must_use]
    pub fn sync_count(&self) -> u64 {
        let inner = self.owner.shared.lock();
        let open = inner.database.as_ref();
        inner.syncs_before + open.map_or(0, |database| database.sync_count())
    }

    /// Returns the backlog of pending writes, which shows whether the disk is slow or stalled.
    #[must_use]
    pub fn pressure(&self) -> Pressure {
        let inner = self.owner.shared.lock();
        let (operations, bytes) = inner.queued();
        Pressure {
            operations,
            bytes,
            oldest: inner.oldest().map_or(Duration::ZERO, |since| since.elapsed()),
            waits_for_space: inner.waits_for_space,
        }
    }

    /// Writes and syncs all waiting operations, and closes the database. Blocks. After this, other handles return
    /// [`StorageError::Closed`], and the log can be opened again unless another thread is still reading from it.
    ///
    /// # Errors
    /// The failure that stopped the store, now or earlier.
    pub fn flush_and_close(&self) -> Result<(), StorageError> {
        self.owner.end();
        self.owner.shared.lock().failed.clone().map_or(Ok(()), Err)
    }

    fn lock_with_queue_space(&self) -> MutexGuard<'_, Inner> {
        let shared = &self.owner.shared;
        let mut inner = shared.lock();
        let on_writer = thread::current().id() == self.owner.writer_id;
        let is_full = |inner: &Inner| {
            let (operations, bytes) = inner.queued();
            operations >= QUEUE_MAX_OPERATIONS || bytes >= QUEUE_MAX_BYTES
        };
        // The writer thread would wait for itself, so it may exceed the limits.
        while !on_writer && is_full(&inner) && inner.stop_reason().is_none() {
            inner.queue_space_waiters += 1;
            inner = shared.queue_space.wait(inner).unwrap_or_else(PoisonError::into_inner);
            inner.queue_space_waiters -= 1;
        }
        inner
    }
}

impl Owner {
    fn end(&self) {
        self.shared.close();
        // If a callback drops the last handle, the writer thread can't join itself. It exits after the callback.
        if thread::current().id() == self.writer_id {
            return;
        }
        let mut writer = self.writer.lock().unwrap_or_else(PoisonError::into_inner);
        // Panics of `done` are caught and stop the store. Only `on_fatal` can panic here, and it should have exited
        // the process.
        if writer.take().is_some_and(|writer| writer.join().is_err()) {
            tracing::error!("log writer panicked while reporting a failure");
        }
    }
}

impl Drop for Owner {
    fn drop(&mut self) {
        self.end();
    }
}

fn collect(rows: &mut Records<'_>, found: LocatedRecords, max_bytes: usize) -> Result<Vec<Record>, StorageError> {
    let mut records = Vec::new();
    let mut bytes = 0_usize;
    let mut fits = |record: &Record, first: bool| {
        bytes = bytes.saturating_add(record.bytes.len());
        first || bytes <= max_bytes
    };
    for _ in found.disk {
        let record = rows.next()?.ok_or_else(|| rows.missing())?;
        if !fits(&record, records.is_empty()) {
            return Ok(records);
        }
        records.push(record);
    }
    for record in found.tail {
        if !fits(&record, records.is_empty()) {
            break;
        }
        records.push(record);
    }
    Ok(records)
}

/// Returns whether a log must exist.
fn check_format(path: &Path) -> Result<bool, OpenError> {
    let corrupt = |problem| OpenError::Corrupt(Corruption::new(path.display().to_string(), problem));
    let text = match fs::read(path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        Err(error) => return Err(OpenError::io(path, "read", error)),
    };
    let body = durable::without_checksum(&text).ok_or_else(|| corrupt("checksum mismatch"))?;
    let format = body.lines().next().and_then(|line| line.strip_prefix(FORMAT_TITLE));
    match format.and_then(|format| format.parse().ok()) {
        Some(FORMAT) => Ok(true),
        Some(found) if found > FORMAT => Err(OpenError::Newer {
            path: path.to_owned(),
            found,
            known: FORMAT,
        }),
        _ => Err(corrupt("the first line is invalid")),
    }
}

/// Checks the write-ahead logs. Returns the location of the newest log's torn tail, if any.
fn inspect(path: &Path, must_exist: bool) -> Result<Option<String>, OpenError> {
    let exists = path
        .try_exists()
        .map_err(|error| OpenError::io(path, "access", error))?;
    if must_exist && !(exists && path.join("CURRENT").exists()) {
        let problem = "the log is missing, although this node had one";
        return Err(OpenError::Corrupt(Corruption::new(path.display().to_string(), problem)));
    }
    if !exists {
        return Ok(None);
    }
    // RocksDB creates the next file before it removes the last one, so there is always at least one.
    if must_exist && wal::files(path)?.is_empty() {
        let problem = "the write-ahead log is missing: there is no *.log file";
        return Err(OpenError::Corrupt(Corruption::new(path.display().to_string(), problem)));
    }
    wal::inspect(path)
}

/// Reads the markers and the whole log. This checks the index and the checksum of every record.
fn load(database: &Arc<Database>, limits: LogLimits) -> Result<Inner, StorageError> {
    let markers = database.markers()?;
    let purged = markers.values[Marker::Purged.position()].is_some();
    let mut log = LogState::new(markers.start, purged, limits.tail_max_bytes);
    let mut rows = database.records(markers.start..u64::MAX);
    while let Some(record) = rows.next()? {
        log.load(record);
    }
    drop(rows);
    let deleted_before = database.first_on_disk()?.unwrap_or(markers.start).min(markers.start);
    Ok(Inner::new(log, markers.values, deleted_before, Arc::clone(database)))
}
