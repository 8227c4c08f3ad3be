//! The reserve: a file that keeps some disk space for the log.
//!
//! Other programs may fill the disk at any time. The node then deletes the reserve, so that it can still write votes,
//! renewals and removals. It allocates the file again once there is plenty of space.

use std::{fs, io, os::unix::fs::MetadataExt, path::PathBuf};

use rustix::fs::{FallocateFlags, fallocate};

use super::{DataDir, durable};

/// The file's name in the data directory.
pub(super) const RESERVE: &str = "reserve";
/// The size of the reserve. It is enough for hours of renewals.
const RESERVE_BYTES: u64 = 32 << 20;
/// The space that must stay free beside the reserve. Otherwise, the reserve alone could fill a small disk.
const MIN_FREE_BYTES: u64 = 128 << 20;

impl DataDir {
    /// Returns the size of the reserve in bytes, or 0 if there is no reserve.
    #[must_use]
    pub fn reserve_bytes(&self) -> u64 {
        fs::metadata(self.reserve()).map_or(0, |found| found.blocks() * 512)
    }

    /// Allocates the reserve if it doesn't exist and the disk has plenty of space. Blocks on disk I/O.
    ///
    /// # Errors
    /// The file system can't allocate the file. Some don't support this at all.
    pub fn allocate_reserve(&self) -> io::Result<()> {
        if self.reserve_bytes() >= RESERVE_BYTES || self.free_bytes()? < RESERVE_BYTES + MIN_FREE_BYTES {
            return Ok(());
        }
        let path = self.reserve();
        durable::remove_if_exists(&path)?;
        let file = durable::create_private(&path)?;
        let allocated = fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES);
        allocated.or_else(|error| durable::remove_if_exists(&path).and(Err(error.into())))
    }

    pub(super) fn release_reserve(&self) {
        match durable::remove_if_exists(&self.reserve()) {
            Ok(()) => {}
            Err(error) => tracing::warn!(%error, "could not delete the reserve"),
        }
    }

    fn reserve(&self) -> PathBuf {
        self.path().join(RESERVE)
    }
}
