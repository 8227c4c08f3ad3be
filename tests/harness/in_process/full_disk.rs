//! A log whose disk can be full. Like the real log, it then confirms no write until there is space again.

use std::{
    fmt,
    ops::Range,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use roster::storage::{Done, LogStorage, LogStore, Marker, RawEntry, StorageError};

type Confirmation = Box<dyn FnOnce() + Send>;

/// A disk that can be full. It confirms writes only while it has space.
#[derive(Clone, Default)]
pub(crate) struct Disk {
    /// The confirmations that wait for space. `None` = the disk has space.
    waiting: Arc<Mutex<Option<Vec<Confirmation>>>>,
}

impl Disk {
    pub(super) fn fill(&self) {
        self.waiting.lock().unwrap().get_or_insert_default();
    }

    pub(super) fn free(&self) {
        // Hold the lock, so that later writes aren't confirmed before these.
        let mut waiting = self.waiting.lock().unwrap();
        for confirm in waiting.take().into_iter().flatten() {
            confirm();
        }
    }

    fn confirming(&self, done: Done) -> Done {
        let disk = self.clone();
        Box::new(move |outcome| match &mut *disk.waiting.lock().unwrap() {
            Some(waiting) => waiting.push(Box::new(move || done(outcome))),
            None => done(outcome),
        })
    }
}

impl fmt::Debug for Disk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Disk").finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(super) struct Log {
    pub(super) store: LogStore,
    pub(super) disk: Disk,
}

impl LogStorage for Log {
    fn append(&self, records: Vec<RawEntry>, done: Done) {
        self.store.append(records, self.disk.confirming(done));
    }

    fn set_marker(&self, marker: Marker, bytes: Bytes, done: Option<Done>) {
        let done = done.map(|done| self.disk.confirming(done));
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

    fn read_recent(&self, range: Range<u64>, max_bytes: usize) -> Result<Option<Vec<RawEntry>>, StorageError> {
        self.store.read_recent(range, max_bytes)
    }

    fn bounds(&self) -> (Option<u64>, Option<u64>) {
        self.store.bounds()
    }
}
