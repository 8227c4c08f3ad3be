//! Recovery of the log from a full disk.
//!
//! After a write has failed for lack of space, RocksDB rejects all writes until the database is reopened. No write in
//! the failed batch was acknowledged. The writer waits for space, reopens the database as after a crash, and writes the
//! same batch once more.

use std::{
    path::PathBuf,
    sync::{Arc, MutexGuard, PoisonError},
    thread,
    time::{Duration, Instant},
};

use super::{
    DataDir,
    database::Database,
    error::{OpenError, StorageError},
    log_writer::{Inner, Shared},
    wal,
};

/// The free space that RocksDB needs to open the database and to continue.
const NEEDED_BYTES: u64 = 16 << 20;
/// The interval at which the writer checks for space.
const SPACE_CHECK_EVERY: Duration = Duration::from_millis(250);
/// The interval at which the writer checks whether all reads that use the old database have completed.
const READS_CHECK_EVERY: Duration = Duration::from_millis(1);

/// The location and settings of the log's database.
pub(super) struct DatabaseLocation {
    pub(super) data_dir: DataDir,
    pub(super) path: PathBuf,
    pub(super) write_buffer_bytes: usize,
}

impl DatabaseLocation {
    /// Opens the database. Deletes the reserve first if there is too little space.
    pub(super) fn open(&self, must_exist: bool, torn: Option<&str>) -> Result<Database, OpenError> {
        if !self.has_space() {
            self.data_dir.release_reserve();
        }
        Database::open(&self.path, self.write_buffer_bytes, must_exist, torn)
    }

    /// Returns false if the file system reports too little space. Exhausted quotas and inodes aren't detected.
    fn has_space(&self) -> bool {
        self.data_dir.free_bytes().map_or(true, |free| free >= NEEDED_BYTES)
    }
}

impl Shared {
    /// Waits until the disk has space, and reopens the database. `is_retry` means that writing the same batch has
    /// already failed after such a wait.
    ///
    /// # Errors
    /// `full` if the store is closed meanwhile; otherwise, the reason why the database can't be opened.
    pub(super) fn recover_from_full_disk(
        &self,
        location: &DatabaseLocation,
        full: &StorageError,
        mut is_retry: bool,
    ) -> Result<(), StorageError> {
        if !is_retry {
            let (path, free_bytes) = (location.path.display(), location.data_dir.free_bytes().ok());
            tracing::error!(%path, free_bytes, error = %full, "disk full: log writes are paused");
        }
        self.lock().waits_for_space = true;
        let recovered = loop {
            location.data_dir.release_reserve();
            if !self.wait_for_space(location, is_retry) {
                break Err(full.clone());
            }
            match self.reopen_database(location) {
                Err(OpenError::DiskFull { .. }) => is_retry = true,
                reopened => {
                    break reopened.map_err(|error| StorageError::Failed {
                        path: location.path.clone(),
                        action: "reopen the log in",
                        source: Arc::new(error),
                    });
                }
            }
        };
        let mut inner = self.lock();
        // After a failed retry, only a successful write shows that there is space.
        inner.waits_for_space = is_retry && recovered.is_ok();
        inner.had_space_at = Some(Instant::now());
        drop(inner);
        // Wake the reads that wait for the database.
        self.queue_space.notify_all();
        recovered
    }

    /// Completes the recovery once the batch is written, or has failed for another reason.
    pub(super) fn end_recovery(&self) {
        let mut inner = self.lock();
        inner.waits_for_space = false;
        inner.had_space_at = Some(Instant::now());
        drop(inner);
        tracing::info!("log writes continue");
    }

    /// Waits until the file system reports space. A retry waits in any case, because the last report was wrong. Returns
    /// false if the store is closed first.
    fn wait_for_space(&self, location: &DatabaseLocation, mut is_retry: bool) -> bool {
        while std::mem::take(&mut is_retry) || !location.has_space() {
            let inner = self.lock();
            if inner.closing {
                return false;
            }
            let waited = self.work.wait_timeout(inner, SPACE_CHECK_EVERY);
            drop(waited.unwrap_or_else(PoisonError::into_inner));
        }
        true
    }

    fn reopen_database(&self, location: &DatabaseLocation) -> Result<(), OpenError> {
        self.close_database();
        let torn = wal::inspect(&location.path)?;
        let database = location.open(true, torn.as_deref())?;
        self.lock().database = Some(Arc::new(database));
        Ok(())
    }

    /// Closes the database once no read uses it, because it can't be opened again before that.
    fn close_database(&self) {
        let Some(database) = self.lock().take_database() else {
            return;
        };
        while Arc::strong_count(&database) > 1 {
            thread::sleep(READS_CHECK_EVERY);
        }
        database.stop();
    }

    /// Locks the store for a read from the disk. Waits while the database is being opened again.
    pub(super) fn lock_for_read(&self) -> MutexGuard<'_, Inner> {
        let mut inner = self.lock();
        while inner.database.is_none() && inner.waits_for_space {
            inner = self.queue_space.wait(inner).unwrap_or_else(PoisonError::into_inner);
        }
        inner
    }
}
