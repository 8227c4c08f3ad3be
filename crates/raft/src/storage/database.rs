//! The RocksDB database that stores the Raft log. This is the only file that uses RocksDB.
//!
//! Log entries are stored in a separate column family, whose SST files therefore contain only consecutive entries. This
//! lets RocksDB move the files to the lowest level without rewriting them, and delete whole files after a purge.

use std::{
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use rocksdb::{
    BlockBasedOptions, Cache, ColumnFamily, ColumnFamilyDescriptor, DB, DBCompressionType, DBRawIterator,
    DBRecoveryMode, ErrorKind, Options, ReadOptions, WriteBatch, WriteOptions,
};

use super::{
    encoding::{self, RawEntry, START_INDEX_KEY},
    error::{Context as _, Corruption, OpenError, StorageError, is_disk_full_message},
    wal,
};

const LOG_COLUMN_FAMILY: &str = "log";
const MARKER_COLUMN_FAMILY: &str = rocksdb::DEFAULT_COLUMN_FAMILY_NAME;
/// The size of the block cache. It is small because blocks are usually read once, in sequence.
const BLOCK_CACHE_BYTES: usize = 4 << 20;
/// The size of the write buffer for Raft metadata, such as the vote and the commit index. These values are tiny and
/// frequently overwritten, so a larger buffer would only waste memory.
const MARKER_WRITE_BUFFER_BYTES: usize = 1 << 20;
/// The maximum total size of the write-ahead logs, as a multiple of the write buffer size. It bounds the replay time at
/// startup.
const WAL_SIZE_FACTOR: u64 = 3;
/// The nominal write buffer size of a read-only database, which keeps all of its write-ahead logs in memory.
const READ_ONLY_WRITE_BUFFER_BYTES: usize = 2 << 20;
const READ_AHEAD_BYTES: usize = 1 << 20;
const INFO_LOG_MAX_BYTES: usize = 4 << 20;
const INFO_LOGS_MAX: usize = 4;
const MANIFEST_MAX_BYTES: usize = 4 << 20;
/// Table files are synced in increments of this many bytes. One large sync at the end would stall log fsyncs.
const TABLE_BYTES_PER_SYNC: u64 = 1 << 20;
/// The number of level-0 files at which RocksDB stalls writes. It is high enough to effectively disable write stalls.
const LEVEL_ZERO_FILES_MAX: i32 = 1 << 20;

pub(super) struct Database {
    db: DB,
    path: PathBuf,
}

/// A set of writes that take effect atomically.
pub(super) struct Batch<'a> {
    batch: WriteBatch,
    log: &'a ColumnFamily,
    buffer: Vec<u8>,
}

fn database_options(write_buffer_bytes: usize) -> Options {
    let mut options = Options::default();
    options.create_missing_column_families(true);

    // The default recovery mode treats any corrupt record as the end of the write-ahead log, and silently drops
    // everything after it. The mode set here reports the corruption, but still accepts a torn tail.
    options.set_wal_recovery_mode(DBRecoveryMode::TolerateCorruptedTailRecords);
    // Detect whether a closed write-ahead log is missing or truncated.
    options.set_track_and_verify_wals_in_manifest(true);
    options.set_paranoid_checks(true);

    // There is only one writer thread, so writer coordination is pure overhead.
    options.set_allow_concurrent_memtable_write(false);
    options.set_enable_write_thread_adaptive_yield(false);
    options.set_max_background_jobs(2);

    // The column family for Raft metadata rarely fills its write buffer, so it is rarely flushed, and its unflushed
    // data keeps old write-ahead logs from being deleted. When their total size exceeds this limit, RocksDB forces a
    // flush.
    options.set_max_total_wal_size(write_buffer_bytes as u64 * WAL_SIZE_FACTOR);
    options.set_bytes_per_sync(TABLE_BYTES_PER_SYNC);
    options.set_max_manifest_file_size(MANIFEST_MAX_BYTES);

    options.set_max_log_file_size(INFO_LOG_MAX_BYTES);
    options.set_keep_log_file_num(INFO_LOGS_MAX);
    options.set_stats_dump_period_sec(0);
    options.set_stats_persist_period_sec(0);
    options
}

fn column_family(name: &str, write_buffer_bytes: usize) -> ColumnFamilyDescriptor {
    let mut options = Options::default();
    let mut table = BlockBasedOptions::default();
    table.set_block_cache(&Cache::new_lru_cache(BLOCK_CACHE_BYTES));
    table.set_block_size(32 << 10);
    options.set_block_based_table_factory(&table);
    // Compression doesn't slow down appends: it runs in the background, and the write-ahead log is uncompressed.
    options.set_compression_type(DBCompressionType::Lz4);
    options.set_write_buffer_size(write_buffer_bytes);
    options.set_max_write_buffer_number(3);
    // Make each flush produce one table file, which a purge can later delete whole.
    options.set_target_file_size_base(write_buffer_bytes as u64);
    // Disable write stalls. On a nearly full disk, compactions keep failing, and the node would mistake a stalled write
    // for a hung disk.
    options.set_level_zero_slowdown_writes_trigger(LEVEL_ZERO_FILES_MAX);
    options.set_level_zero_stop_writes_trigger(LEVEL_ZERO_FILES_MAX);
    options.set_soft_pending_compaction_bytes_limit(0);
    options.set_hard_pending_compaction_bytes_limit(0);
    ColumnFamilyDescriptor::new(name, options)
}

/// Turns off the performance counters that RocksDB updates for each key comparison on the calling thread.
pub(super) fn disable_perf_counters() {
    rocksdb::perf::set_perf_stats(rocksdb::PerfStatsLevel::Disable);
}

impl Database {
    /// Checks the write-ahead logs and opens the database. Creates a missing database unless `must_exist` is set.
    pub(super) fn open(path: &Path, write_buffer_bytes: usize, must_exist: bool) -> Result<Self, OpenError> {
        Self::open_with(path, write_buffer_bytes, must_exist, |options, families| {
            DB::open_cf_descriptors(options, path, families)
        })
    }

    /// Opens an existing database without changing any of its files.
    pub(super) fn open_read_only(path: &Path) -> Result<Self, OpenError> {
        Self::open_with(path, READ_ONLY_WRITE_BUFFER_BYTES, true, |options, families| {
            DB::open_cf_descriptors_read_only(options, path, families, false)
        })
    }

    pub(super) fn exists(path: &Path) -> Result<bool, OpenError> {
        path.join("CURRENT").try_exists().context("access", path)
    }

    fn open_with(
        path: &Path,
        write_buffer_bytes: usize,
        must_exist: bool,
        open: impl FnOnce(&Options, [ColumnFamilyDescriptor; 2]) -> Result<DB, rocksdb::Error>,
    ) -> Result<Self, OpenError> {
        if must_exist && !Self::exists(path)? {
            return Err(OpenError::corrupt(
                path.display(),
                "the log is missing, but the data directory is already initialized",
            ));
        }
        let torn_tail = wal::verify(path, must_exist)?;
        let mut options = database_options(write_buffer_bytes);
        options.create_if_missing(!must_exist);
        let families = [
            column_family(MARKER_COLUMN_FAMILY, MARKER_WRITE_BUFFER_BYTES),
            column_family(LOG_COLUMN_FAMILY, write_buffer_bytes),
        ];
        let path = path.to_owned();
        match open(&options, families) {
            Ok(db) => Ok(Self { db, path }),
            Err(error) => Err(open_error(path, error, torn_tail)),
        }
    }

    pub(super) fn start_index(&self) -> Result<u64, StorageError> {
        let Some(value) = self.marker(START_INDEX_KEY)? else {
            return Ok(0);
        };
        encoding::log_index(&value).ok_or_else(|| self.corrupt_marker_error(START_INDEX_KEY, "invalid log index"))
    }

    pub(super) fn marker(&self, key: [u8; 1]) -> Result<Option<Bytes>, StorageError> {
        let Some(value) = self.db.get(key).map_err(|error| self.error("read from", error))? else {
            return Ok(None);
        };
        let bytes = encoding::decode(&key, &value).map_err(|reason| self.corrupt_marker_error(key, reason))?;
        Ok(Some(Bytes::copy_from_slice(bytes)))
    }

    fn corrupt_marker_error(&self, key: [u8; 1], reason: &'static str) -> StorageError {
        let location = format!("{}, marker '{}'", self.path.display(), key.escape_ascii());
        StorageError::Corrupt(Corruption::new(location, reason))
    }

    /// Returns a reader for a point-in-time view of the entries in `range`.
    pub(super) fn entries(&self, range: Range<u64>) -> EntryReader<'_> {
        let mut options = ReadOptions::default();
        // Without a lower bound, the iterator would have to skip deleted entries.
        options.set_iterate_lower_bound(encoding::log_key(range.start));
        options.set_iterate_upper_bound(encoding::log_key(range.end));
        options.set_readahead_size(READ_AHEAD_BYTES);
        options.fill_cache(false);
        EntryReader {
            iterator: self.db.raw_iterator_cf_opt(self.log(), options),
            database: self,
            next_index: range.start,
            is_positioned: false,
        }
    }

    /// Returns the index of the first entry on disk, whether it was purged or not.
    pub(super) fn first_index_on_disk(&self) -> Result<Option<u64>, StorageError> {
        let mut iterator = self.db.raw_iterator_cf(self.log());
        iterator.seek_to_first();
        iterator.status().map_err(|error| self.error("read from", error))?;
        Ok(iterator.key().and_then(encoding::log_index))
    }

    pub(super) fn batch(&self, capacity_bytes: usize) -> Batch<'_> {
        Batch {
            batch: WriteBatch::with_capacity_bytes(capacity_bytes),
            log: self.log(),
            buffer: Vec::new(),
        }
    }

    /// Writes a batch. With `sync`, this batch and all earlier ones survive a power loss once this returns.
    pub(super) fn write(&self, batch: Batch<'_>, sync: bool) -> Result<(), StorageError> {
        let mut options = WriteOptions::default();
        options.set_sync(sync);
        let result = self.db.write_opt(batch.batch, &options);
        result.map_err(|error| self.error("write to", error))
    }

    /// Deletes the table files that contain only entries before `end`. The purge of those entries must already be
    /// durable.
    pub(super) fn delete_files_before(&self, end: u64) -> Result<(), StorageError> {
        let Some(last) = end.checked_sub(1) else { return Ok(()) };
        // Unlike other ranges in RocksDB, this one includes its end.
        let (first, last) = (encoding::log_key(0), encoding::log_key(last));
        let result = self.db.delete_file_in_range_cf(self.log(), first, last);
        result.map_err(|error| self.error("delete obsolete log files from", error))
    }

    /// Cancels flushes and compactions, and waits until they have stopped.
    pub(super) fn stop_background_work(&self) {
        self.db.cancel_all_background_work(true);
    }

    fn log(&self) -> &ColumnFamily {
        self.db
            .cf_handle(LOG_COLUMN_FAMILY)
            .expect("`open` creates the column family")
    }

    fn error(&self, action: &'static str, error: rocksdb::Error) -> StorageError {
        match error.kind() {
            ErrorKind::Corruption => StorageError::Corrupt(Corruption::new(self.path.display(), error)),
            _ => StorageError::failed(action, &self.path, error),
        }
    }
}

/// Classifies an error from opening the database. RocksDB doesn't report where a write-ahead log is corrupt, so the
/// error names the location of the torn tail, if there is one.
fn open_error(path: PathBuf, error: rocksdb::Error, torn_tail: Option<String>) -> OpenError {
    let message = error.to_string();
    let corrupt = OpenError::corrupt(torn_tail.unwrap_or_else(|| path.display().to_string()), &message);
    match error.kind() {
        // `InvalidArgument` and `NotFound` mean that the database or one of its files is missing.
        ErrorKind::Corruption | ErrorKind::InvalidArgument | ErrorKind::NotFound => corrupt,
        ErrorKind::IOError if is_disk_full_message(&message) => OpenError::DiskFull(path, error.into()),
        ErrorKind::IOError if message.contains("No such file or directory") => corrupt,
        ErrorKind::IOError if message.contains("lock") && message.contains("LOCK") => OpenError::InUse {
            path,
            pid: message.contains("current process").then(std::process::id),
        },
        _ => StorageError::failed("open the log in", &path, error).into(),
    }
}

/// Reads consecutive entries. It must not be used after an error.
pub(super) struct EntryReader<'a> {
    iterator: DBRawIterator<'a>,
    database: &'a Database,
    next_index: u64,
    is_positioned: bool,
}

impl EntryReader<'_> {
    /// Returns the next entry, or `None` after the last one. A gap in the indexes is reported as corruption.
    pub(super) fn next(&mut self) -> Result<Option<RawEntry>, StorageError> {
        if self.is_positioned {
            self.iterator.next();
        } else {
            self.iterator.seek_to_first();
            self.is_positioned = true;
        }
        let Some((key, value)) = self.iterator.item() else {
            return match self.iterator.status() {
                Ok(()) => Ok(None),
                Err(error) if error.kind() == ErrorKind::Corruption => Err(self.corrupt(error.as_ref())),
                Err(error) => Err(self.database.error("read from", error)),
            };
        };
        let index = self.next_index;
        match encoding::log_index(key) {
            Some(found) if found == index => {}
            Some(found) => return Err(self.corrupt(&format!("entry is missing; the next one is {found}"))),
            None => return Err(self.corrupt("found a key that isn't a log index")),
        }
        let bytes = Bytes::copy_from_slice(encoding::decode(key, value).map_err(|reason| self.corrupt(reason))?);
        self.next_index += 1;
        Ok(Some(RawEntry { index, bytes }))
    }

    /// Returns a corruption error for the next entry.
    pub(super) fn corrupt(&self, reason: &str) -> StorageError {
        let location = format!("{}, log index {}", self.database.path.display(), self.next_index);
        StorageError::Corrupt(Corruption::new(location, reason))
    }
}

impl Batch<'_> {
    pub(super) fn put(&mut self, entry: &RawEntry) {
        let key = encoding::log_key(entry.index);
        encoding::encode(&mut self.buffer, &key, &entry.bytes);
        self.batch.put_cf(self.log, key, &self.buffer);
    }

    pub(super) fn delete(&mut self, range: &Range<u64>) {
        let (start, end) = (encoding::log_key(range.start), encoding::log_key(range.end));
        self.batch.delete_range_cf(self.log, start, end);
    }

    pub(super) fn put_start_index(&mut self, start: u64) {
        self.put_marker(START_INDEX_KEY, &encoding::log_key(start));
    }

    pub(super) fn put_marker(&mut self, key: [u8; 1], bytes: &[u8]) {
        encoding::encode(&mut self.buffer, &key, bytes);
        self.batch.put(key, &self.buffer);
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread, time::Duration};

    use rocksdb::Env;

    use super::*;

    #[test]
    fn writes_continue_while_compactions_cannot_run() {
        let directory = tempfile::tempdir().unwrap();
        let database = Database::open(directory.path(), 64 << 10, false).unwrap();
        let mut env = Env::new().unwrap();
        env.set_low_priority_background_threads(0);
        let (done, is_done) = mpsc::channel();
        let writer = thread::spawn(move || {
            // By default, RocksDB stops writes at 36 files.
            for index in 0..50 {
                let (mut batch, bytes) = (database.batch(0), Bytes::from_static(b"entry"));
                batch.put(&RawEntry { index, bytes });
                database.write(batch, false).unwrap();
                database.db.flush_cf(database.log()).unwrap();
            }
            done.send(()).unwrap();
        });
        let result = is_done.recv_timeout(Duration::from_secs(30));
        env.set_low_priority_background_threads(1);
        writer.join().unwrap();
        result.expect("writes don't wait for compactions");
    }
}
