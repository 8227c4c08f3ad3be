//! Reads the data directory of a stopped node without modifying the directory.
//!
//! RocksDB rewrites files when it opens a database. Opening the log in place would therefore alter files needed for a
//! post-mortem, fail on a read-only mount, and leave behind files owned by the wrong user. This module opens a
//! temporary copy of the log instead.

use std::{
    fs::{self, File, Permissions},
    io,
    os::unix::fs::{PermissionsExt as _, symlink},
    path::Path,
};

use tempfile::TempDir;

use super::{
    DataDir, Identity, LogStore, OpenError, SnapshotStore,
    data_dir::{IDENTITY_FILE, LOCK_FILE, LOG_DIR, LOG_FORMAT_FILE, SNAPSHOT_DIR, try_lock},
    error::Context as _,
    migration::{Staging, migrate},
    verify_no_gap,
};

/// The data of a stopped node. The node can't start while this value exists.
pub struct StoppedNode {
    pub identity: Identity,
    pub log: LogStore,
    pub snapshots: SnapshotStore,
    _copy: TempDir,
    _lock: Option<File>,
}

impl StoppedNode {
    /// Opens the directory at `path`. Fails with [`OpenError::InUse`] if the node is running. Blocks on disk I/O.
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        let path = &std::path::absolute(path).context("resolve", path)?;
        if !path.join(IDENTITY_FILE).try_exists().context("read", path)? {
            return Err(OpenError::NoIdentity(path.clone()));
        }
        let lock = match File::open(path.join(LOCK_FILE)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            result => Some(result.context("read", path)?),
        };
        lock.as_ref().map(|lock| try_lock(lock, path)).transpose()?;

        let to_error = |error| OpenError::TempCopyFailed(path.clone(), Box::new(error));
        Self::open_copy(path, lock).map_err(to_error)
    }

    fn open_copy(path: &Path, lock: Option<File>) -> Result<Self, OpenError> {
        let no_identity = || OpenError::NoIdentity(path.to_owned());
        let copy = tempfile::Builder::new()
            .prefix("roster-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir();
        let copy = copy.context("create a directory in", &std::env::temp_dir())?;
        for name in [IDENTITY_FILE, LOG_FORMAT_FILE] {
            fs::copy(path.join(name), copy.path().join(name)).context("copy", &path.join(name))?;
        }
        let staging = Staging::new(path);
        let log_parent = staging.parent_of(LOG_DIR)?;
        let snapshot_parent = staging.parent_of(SNAPSHOT_DIR)?;
        mirror(log_parent, copy.path(), LOG_DIR, |from, to| {
            fs::copy(from, to).map(drop)
        })?;
        mirror(snapshot_parent, copy.path(), SNAPSHOT_DIR, |from, to| symlink(from, to))?;

        let data_dir = DataDir::open(copy.path())?;
        migrate(&data_dir)?;
        // Nothing is written, so the log can't fail in the background.
        let (log, snapshots) = (LogStore::open(&data_dir, drop)?, SnapshotStore::open(&data_dir)?);
        verify_no_gap(&log, &snapshots)?;
        Ok(Self {
            identity: data_dir.identity().cloned().ok_or_else(no_identity)?,
            log,
            snapshots,
            _copy: copy,
            _lock: lock,
        })
    }
}

/// Creates `target/name`, and calls `add` with the source and target path of each file in `source/name`.
fn mirror(source: &Path, target: &Path, name: &str, add: fn(&Path, &Path) -> io::Result<()>) -> Result<(), OpenError> {
    let (source, target) = (source.join(name), target.join(name));
    fs::create_dir(&target).context("create", &target)?;
    for entry in fs::read_dir(&source).context("list", &source)? {
        let entry = entry.context("list", &source)?;
        add(&entry.path(), &target.join(entry.file_name())).context("write to", &target)?;
    }
    Ok(())
}
