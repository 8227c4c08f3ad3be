//! The interface of the log. `LogStore` implements it on disk, and tests implement it with a simulated disk.

use std::{fmt::Debug, ops::Range};

use bytes::Bytes;

use super::{
    encoding::{Marker, RawEntry},
    error::StorageError,
    log_writer::Done,
};

/// A log of opaque entries, with markers. Writes are readable immediately, and reach the disk in submission order.
/// `done` is called once a write has been synced. After a failed write, no later write succeeds. A write blocks only
/// while the queue of pending writes is full.
pub trait LogStorage: Debug + Send + Sync + 'static {
    /// Appends entries. If `entries` is empty, `done` is called once all earlier writes are on disk.
    ///
    /// If the entries would leave a gap or overlap, none is appended, and `done` receives [`StorageError::Order`]. An
    /// empty log that has never been purged may start at any index.
    fn append(&self, entries: Vec<RawEntry>, done: Done);

    /// Writes a marker. Without `done`, the marker becomes durable only with the next synced write.
    /// [`Marker::Purged`] is rejected.
    fn set_marker(&self, marker: Marker, bytes: Bytes, done: Option<Done>);

    /// Returns the latest value of a marker, whether it is on disk or not.
    fn marker(&self, marker: Marker) -> Option<Bytes>;

    /// Removes entries at and after `index`. The truncation is durable before any later append completes.
    ///
    /// # Errors
    /// The store is stopped or closed.
    fn truncate_from(&self, index: u64) -> Result<(), StorageError>;

    /// Removes all entries through `index`, and sets [`Marker::Purged`] in the same write. `index` may be beyond the
    /// last entry. The snapshot that covers the entries must already be durable.
    ///
    /// # Errors
    /// The store is stopped or closed.
    fn purge_through(&self, index: u64, purged_marker: Bytes) -> Result<(), StorageError>;

    /// Returns the entries of a range, up to `max_bytes`, but at least one if there is any. May block on disk I/O.
    ///
    /// # Errors
    /// The store is stopped or closed, or an entry is damaged.
    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<RawEntry>, StorageError>;

    /// Like [`LogStorage::read`], but never blocks. Returns `None` if the entries aren't in memory.
    ///
    /// # Errors
    /// The store is stopped or closed.
    fn read_recent(&self, range: Range<u64>, max_bytes: usize) -> Result<Option<Vec<RawEntry>>, StorageError>;

    /// Returns the indexes of the first and the last entry, whether they are on disk or not.
    fn bounds(&self) -> (Option<u64>, Option<u64>);
}
