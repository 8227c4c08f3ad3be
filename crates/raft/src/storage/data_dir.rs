//! The data directory of a node: its lock, permissions, identity and reserved disk space.
//!
//! The *reserve* is a preallocated file. If other programs fill the disk, the node deletes this file, so
//! that it can still write votes, renewals and removals.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io::{self, Read, Write},
    ops::Range,
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use parking_lot::Mutex;
use rustix::fs::{Access, FallocateFlags, FlockOperation};

use super::{
    durable,
    error::{Context as _, OpenError, StorageError},
    identity::Identity,
    set_aside::{self, OLD_DATA_DIR},
};
use crate::{files::sync_directory, model::ADMIN_SOCKET_FILE};

const REMOVED_FILE: &str = "removed";
pub(super) const LOCK_FILE: &str = "lock";
pub(super) const IDENTITY_FILE: &str = "identity";
pub(super) const DELETIONS_FILE: &str = "deletions";
pub(super) const QUARANTINE_FILE: &str = "quarantine";
const RESTORED_FILE: &str = "restored";
const RESERVE_FILE: &str = "reserve";
const LAST_BACKUP_FILE: &str = "last-backup";
pub(super) const LOG_DIR: &str = "log";
pub(super) const LOG_FORMAT_FILE: &str = "log-format";
pub(super) const SNAPSHOT_DIR: &str = "snapshots";
pub(super) const STAGING_DIR: &str = "log-migration";
/// The files that hold the data of one member.
const MEMBER_FILE_NAMES: [&str; 9] = [
    DELETIONS_FILE,
    RESTORED_FILE,
    REMOVED_FILE,
    QUARANTINE_FILE,
    IDENTITY_FILE,
    LOG_DIR,
    LOG_FORMAT_FILE,
    SNAPSHOT_DIR,
    STAGING_DIR,
];
const OTHER_FILE_NAMES: [&str; 4] = [ADMIN_SOCKET_FILE, LAST_BACKUP_FILE, LOCK_FILE, RESERVE_FILE];

const PID_MAX_BYTES: u64 = 20;
/// The size of the reserve file. Deleting the file frees enough disk space to log hours of lease renewals.
const RESERVE_BYTES: u64 = 32 << 20;
/// The reserve file is only allocated while the free space, in bytes, is in this range. Below the range, the file
/// itself could fill the disk. Above the range, the file isn't needed yet, because ordinary writes can't fill the disk
/// before the free space is checked again. If another program fills it at once, the log pauses until space is freed.
const FREE_SPACE_RANGE_FOR_RESERVE: Range<u64> = (160 << 20)..(8 << 30);

/// A locked data directory. The lock is held until this value, its clones and all stores opened in it are dropped.
#[derive(Clone, Debug)]
pub struct DataDir(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    identity: OnceLock<Identity>,
    /// Serializes calls to `save_identity`.
    identity_lock: Mutex<()>,
    lock: File,
}

impl Drop for Inner {
    fn drop(&mut self) {
        // Unlock explicitly. Closing the file isn't enough, because a forked child process shares the lock until it
        // calls `exec`.
        let _ = rustix::fs::flock(&self.lock, FlockOperation::Unlock);
    }
}

impl DataDir {
    /// Opens and locks the directory, and reads its identity. Creates the directory with mode 0700 if it doesn't exist.
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        let path = std::path::absolute(path).context("resolve", path)?;
        create_directory(&path)?;
        let lock = lock(&path)?;
        rustix::fs::access(&path, Access::WRITE_OK | Access::EXEC_OK | Access::READ_OK).context("write to", &path)?;
        for name in [IDENTITY_FILE, LOG_FORMAT_FILE, DELETIONS_FILE, QUARANTINE_FILE] {
            let partial = path.join(name).with_extension(durable::PARTIAL_EXTENSION);
            durable::remove_if_exists(&partial).context("remove", &partial)?;
        }
        restrict_permissions(&path)?;
        set_aside::complete(&path, &MEMBER_FILE_NAMES)?;
        let identity_path = path.join(IDENTITY_FILE);
        let identity = match durable::read_if_exists(&identity_path)? {
            Some(text) => Identity::from_text(&identity_path, &text)?.into(),
            None => OnceLock::new(),
        };
        Ok(Self(Arc::new(Inner {
            path,
            identity,
            identity_lock: Mutex::new(()),
            lock,
        })))
    }

    /// Returns true if the directory at `path` has an identity file, without opening or locking the directory.
    pub fn has_identity(path: &Path) -> bool {
        path.join(IDENTITY_FILE).exists()
    }

    /// Returns the absolute path.
    pub fn path(&self) -> &Path {
        &self.0.path
    }

    /// Returns the node's identity, or `None` if [`DataDir::save_identity`] hasn't stored it yet.
    pub fn identity(&self) -> Option<&Identity> {
        self.0.identity.get()
    }

    /// Stores the identity durably. Saving the same identity again is a no-op, and saving a different one fails with
    /// [`StorageError::InvalidOperation`]. Blocks on disk I/O.
    pub fn save_identity(&self, identity: &Identity) -> Result<(), StorageError> {
        let _guard = self.0.identity_lock.lock();
        match self.identity() {
            Some(current) if current == identity => return Ok(()),
            Some(_) => {
                return Err(StorageError::InvalidOperation(
                    "the data directory belongs to a different node or cluster",
                ));
            }
            None => {}
        }
        durable::write_atomically(&self.0.path, IDENTITY_FILE, identity.to_text().as_bytes())
            .map_err(|error| StorageError::failed("write", &self.0.path.join(IDENTITY_FILE), error))?;
        self.0.identity.get_or_init(|| identity.clone());
        Ok(())
    }

    /// Returns true if the node in the directory at `path` has been removed from its cluster.
    pub fn is_removed(path: &Path) -> bool {
        path.join(REMOVED_FILE).exists()
    }

    /// Records that the node has been removed from its cluster. Blocks on disk I/O.
    pub fn mark_removed(&self) -> io::Result<()> {
        let text =
            "This node was removed from its cluster. To add it again, start it with --join and an empty directory.\n";
        durable::write_atomically(self.path(), REMOVED_FILE, text.as_bytes())
    }

    /// Makes the next [`DataDir::open`] move all data into a subdirectory, and return an empty directory. Blocks on disk
    /// I/O.
    pub fn set_aside_at_next_open(&self) -> Result<(), OpenError> {
        create_directory(&self.path().join(OLD_DATA_DIR))
    }

    /// Returns the file for the time of the last backup.
    pub fn last_backup_path(&self) -> PathBuf {
        self.path().join(LAST_BACKUP_FILE)
    }

    /// Returns the path of the file with the hash of the backup that this node has restored.
    pub fn restored_path(&self) -> PathBuf {
        self.path().join(RESTORED_FILE)
    }

    /// Returns the free space that this process can use, in bytes, excluding reserved space.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(&self.0.path)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }

    /// Returns the reserved space in bytes, or 0 if none is allocated.
    pub fn reserved_bytes(&self) -> u64 {
        fs::metadata(self.path().join(RESERVE_FILE)).map_or(0, |metadata| metadata.blocks() * 512)
    }

    /// Preallocates the reserve file if it isn't fully allocated yet and the disk could fill up soon. Blocks on disk
    /// I/O. Fails if the file system doesn't support `fallocate`.
    pub fn allocate_reserve(&self) -> io::Result<()> {
        if self.reserved_bytes() >= RESERVE_BYTES || !FREE_SPACE_RANGE_FOR_RESERVE.contains(&self.free_bytes()?) {
            return Ok(());
        }
        let path = self.path().join(RESERVE_FILE);
        durable::remove_if_exists(&path)?;
        let file = durable::create_private(&path)?;
        rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, RESERVE_BYTES)
            .or_else(|error| durable::remove_if_exists(&path).and(Err(error.into())))
    }

    pub(super) fn release_reserve(&self) {
        if let Err(error) = durable::remove_if_exists(&self.path().join(RESERVE_FILE)) {
            tracing::warn!(target: "roster::storage::data_dir", %error, "cannot release reserved disk space");
        }
    }
}

/// Creates a directory with mode 0700 if it doesn't exist, and syncs its parent.
pub(super) fn create_directory(path: &Path) -> Result<(), OpenError> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => return Ok(()),
        Ok(_) => return Err(OpenError::NotADirectory(path.to_owned())),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(error).context("access", path),
    }
    let result = DirBuilder::new().recursive(true).mode(0o700).create(path);
    result.context("create", path)?;
    let parent = path.parent().unwrap_or(path);
    sync_directory(parent).context("sync", parent)
}

fn lock(directory: &Path) -> Result<File, OpenError> {
    let path = directory.join(LOCK_FILE);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let mut file = options.open(&path).context("write to", &path)?;
    try_lock(&file, directory)?;
    match file.set_len(0).and_then(|()| write!(file, "{}", std::process::id())) {
        // The pid is only used in error messages, so start without it if the disk is full.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(file),
        result => result.map(|()| file).context("write to", &path),
    }
}

/// Locks the lock file of `directory`. Fails without waiting if the lock is already held.
pub(super) fn try_lock(file: &File, directory: &Path) -> Result<(), OpenError> {
    let result = rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive);
    if result == Err(rustix::io::Errno::WOULDBLOCK) {
        let pid = io::read_to_string(file.take(PID_MAX_BYTES)).unwrap_or_default();
        return Err(OpenError::InUse {
            path: directory.to_owned(),
            pid: pid.parse().ok(),
        });
    }
    result.context("lock", &directory.join(LOCK_FILE))
}

/// Makes the data directory private, unless it has unknown files, and so may have other uses, for example as a home
/// directory. All that a node stores in it is private anyway.
fn restrict_permissions(path: &Path) -> Result<(), OpenError> {
    for entry in fs::read_dir(path).context("list", path)? {
        let name = entry.context("list", path)?.file_name();
        let mut known_names = MEMBER_FILE_NAMES.iter().chain(&OTHER_FILE_NAMES);
        if !known_names.any(|file_name| name == *file_name) && !name.to_string_lossy().starts_with(OLD_DATA_DIR) {
            return Ok(());
        }
    }
    make_private(path)
}

/// Removes group and world permissions from a directory, unless another user owns it.
pub(super) fn make_private(path: &Path) -> Result<(), OpenError> {
    if fs::metadata(path).context("access", path)?.permissions().mode() & 0o077 == 0 {
        return Ok(());
    }
    match fs::set_permissions(path, Permissions::from_mode(0o700)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        result => result.context("change the permissions of", path),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inherited_descriptor_does_not_keep_the_lock() {
        let directory = tempfile::tempdir().unwrap();
        let data_dir = DataDir::open(directory.path()).unwrap();
        let _inherited = data_dir.0.lock.try_clone().unwrap();
        drop(data_dir);
        DataDir::open(directory.path()).unwrap();
    }
}
