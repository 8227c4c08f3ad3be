//! A wrapper around the Raft log store that simulates a full disk. As with the real log, writes stall until space is
//! freed.

use std::{
    fmt,
    ops::Range,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use roster_raft::storage::{LogStorage, LogStore, Marker, RawEntry, StorageError, WriteCallback};

type Completion = Box<dyn FnOnce() + Send>;

/// A simulated disk that holds back write completions while it is full.
#[derive(Clone, Default)]
pub(crate) struct SimulatedDisk {
    /// Completion callbacks deferred until space is freed, or `None` if the disk isn't full.
    deferred: Arc<Mutex<Option<Vec<Completion>>>>,
}

impl SimulatedDisk {
    pub(super) fn fill(&self) {
        self.deferred.lock().unwrap().get_or_insert_default();
    }

    pub(super) fn free(&self) {
        // Hold the lock so that new writes can't complete ahead of the deferred ones.
        let mut deferred = self.deferred.lock().unwrap();
        for complete in deferred.take().into_iter().flatten() {
            complete();
        }
    }

    fn defer_while_full(&self, done: WriteCallback) -> WriteCallback {
        let disk = self.clone();
        Box::new(move |outcome| match &mut *disk.deferred.lock().unwrap() {
            Some(deferred) => deferred.push(Box::new(move || done(outcome))),
            None => done(outcome),
        })
    }
}

impl fmt::Debug for SimulatedDisk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SimulatedDisk").finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(super) struct FullDiskLog {
    pub(super) store: LogStore,
    pub(super) disk: SimulatedDisk,
}

impl LogStorage for FullDiskLog {
    fn append(&self, entries: Vec<RawEntry>, done: WriteCallback) {
        self.store.append(entries, self.disk.defer_while_full(done));
    }

    fn set_marker(&self, marker: Marker, bytes: Bytes, done: Option<WriteCallback>) {
        let done = done.map(|done| self.disk.defer_while_full(done));
        self.store.set_marker(marker, bytes, done);
    }

    fn marker(&self, marker: Marker) -> Option<Bytes> {
        self.store.marker(marker)
    }

    fn truncate_from(&self, index: u64) -> Result<(), StorageError> {
        self.store.truncate_from(index)
    }

    fn purge_through(&self, index: u64, purged_marker: Bytes) -> Result<(), StorageError> {
        self.store.purge_through(index, purged_marker)
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<RawEntry>, StorageError> {
        self.store.read(range, max_bytes)
    }

    fn read_cached(&self, range: Range<u64>, max_bytes: usize) -> Result<Option<Vec<RawEntry>>, StorageError> {
        self.store.read_cached(range, max_bytes)
    }

    fn bounds(&self) -> (Option<u64>, Option<u64>) {
        self.store.bounds()
    }
}
