//! Recovery of the log from a full disk.
//!
//! After a write has failed for lack of space, RocksDB rejects all writes until the database is reopened. No write in
//! the failed batch was acknowledged. The writer waits for space, reopens the database as it would after a crash, and
//! retries the batch.

use std::{
    path::PathBuf,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::MutexGuard;

use super::{
    DataDir,
    database::Database,
    error::{OpenError, StorageError},
    log_writer::{LogWriter, State},
};

/// The free space that RocksDB needs to reopen the database and resume writing.
const MIN_FREE_BYTES: u64 = 16 << 20;
const SPACE_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The poll interval while draining in-flight reads from the old database.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(1);

pub(super) struct DatabaseConfig {
    pub(super) data_dir: DataDir,
    pub(super) path: PathBuf,
    pub(super) write_buffer_bytes: usize,
}

impl DatabaseConfig {
    /// Opens the database. Deletes the reserve file first if there is too little space.
    pub(super) fn open(&self, must_exist: bool) -> Result<Database, OpenError> {
        if !self.has_space() {
            self.data_dir.release_reserve();
        }
        Database::open(&self.path, self.write_buffer_bytes, must_exist)
    }

    /// Returns false if the file system reports too little space. Doesn't detect an exceeded quota or a lack of free
    /// inodes.
    fn has_space(&self) -> bool {
        self.data_dir.free_bytes().map_or(true, |free| free >= MIN_FREE_BYTES)
    }
}

impl LogWriter {
    /// Waits until the disk has space, and reopens the database. `is_retry` is true if the same batch failed again
    /// after an earlier recovery.
    ///
    /// # Errors
    /// Returns `cause` if the store is closed while waiting, or another error if the database can't be reopened.
    pub(super) fn recover_from_full_disk(&self, cause: &StorageError, mut is_retry: bool) -> Result<(), StorageError> {
        let config = &self.config;
        if !is_retry {
            let (path, free_bytes) = (config.path.display(), config.data_dir.free_bytes().ok());
            tracing::error!(
                target: "roster::storage::full_disk",
                %path,
                free_bytes,
                error = %cause,
                "disk full: log writes are paused"
            );
        }
        self.state.lock().is_disk_full = true;
        let result = loop {
            config.data_dir.release_reserve();
            if !self.wait_for_space(is_retry) {
                break Err(cause.clone());
            }
            match self.reopen_database() {
                Err(OpenError::DiskFull(..)) => is_retry = true,
                result => break result.map_err(|error| StorageError::failed("reopen the log in", &config.path, error)),
            }
        };
        let mut state = self.state.lock();
        // If an earlier recovery attempt failed, the free space that the file system reports is unreliable. In that
        // case, keep `is_disk_full` set until a write succeeds.
        state.is_disk_full = is_retry && result.is_ok();
        state.resumed_at = Some(Instant::now());
        drop(state);
        // Wake readers blocked in `lock_for_read`.
        self.wake_callers.notify_all();
        result
    }

    /// Ends the recovery from a full disk. Call this once the batch has been written, or has failed for a reason other
    /// than lack of space.
    pub(super) fn finish_recovery(&self) {
        let mut state = self.state.lock();
        state.is_disk_full = false;
        state.resumed_at = Some(Instant::now());
        drop(state);
        tracing::info!(target: "roster::storage::full_disk", "log writes resumed");
    }

    /// Waits until the file system reports enough free space. If `is_retry` is set, sleeps at least once, because the
    /// last attempt failed despite the reported space. Returns false if the store is closed in the meantime.
    fn wait_for_space(&self, mut is_retry: bool) -> bool {
        while std::mem::take(&mut is_retry) || !self.config.has_space() {
            let mut state = self.state.lock();
            if state.is_closing {
                return false;
            }
            self.wake_writer.wait_for(&mut state, SPACE_POLL_INTERVAL);
        }
        true
    }

    fn reopen_database(&self) -> Result<(), OpenError> {
        let database = self.state.lock().database.take();
        if let Some(database) = database {
            // The database can't be reopened until in-flight reads have released it.
            while Arc::strong_count(&database) > 1 {
                thread::sleep(READER_POLL_INTERVAL);
            }
            database.stop_background_work();
        }
        let database = self.config.open(true)?;
        self.state.lock().database = Some(Arc::new(database));
        Ok(())
    }

    /// Locks the store for a read from the disk. Waits while the database is being reopened.
    pub(super) fn lock_for_read(&self) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        while state.database.is_none() && state.is_disk_full {
            self.wake_callers.wait(&mut state);
        }
        state
    }
}
