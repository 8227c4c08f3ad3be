//! The data directory of a node: its lock, permissions and identity.

use std::{
    fs::{self, DirBuilder, File, OpenOptions, Permissions},
    io::{self, Read, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::{Arc, OnceLock},
};

use rustix::fs::{Access, FlockOperation};

use super::{
    durable,
    error::{Corruption, OpenError, StorageError},
    identity::{self, Identity, Unreadable},
    reserve::RESERVE,
};

const LOCK: &str = "lock";
const IDENTITY: &str = "identity";
/// The maximum length of the process id that is read from the lock file, in bytes.
const HOLDER_MAX_BYTES: u64 = 20;

/// A locked data directory. The lock is held until this value, its clones and all stores opened in it are dropped.
#[derive(Clone, Debug)]
pub struct DataDir {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    identity: OnceLock<Identity>,
    /// The lock file. Dropping it releases the lock.
    _lock: File,
}

impl DataDir {
    /// Opens and locks the directory, and reads its identity. Creates the directory with mode 0700 if it doesn't exist.
    ///
    /// # Errors
    /// The directory can't be used, another process uses it, or its identity is damaged. The message names the path and
    /// a remedy.
    pub fn open(path: &Path) -> Result<Self, OpenError> {
        let path = std::path::absolute(path).map_err(|error| OpenError::io(path, "resolve", error))?;
        create(&path)?;
        let lock = lock(&path)?;
        let writable = rustix::fs::access(&path, Access::WRITE_OK | Access::EXEC_OK | Access::READ_OK);
        writable.map_err(|error| OpenError::io(&path, "write to", error.into()))?;
        let partial = path.join(format!("{IDENTITY}.{}", durable::PARTIAL));
        durable::remove_if_exists(&partial).map_err(|error| OpenError::io(&partial, "remove", error))?;
        restrict_permissions(&path)?;

        let identity = OnceLock::new();
        if let Some(found) = read_identity(&path.join(IDENTITY))? {
            identity.set(found).expect("the cell is still empty");
        }
        Ok(Self {
            inner: Arc::new(Inner {
                path,
                identity,
                _lock: lock,
            }),
        })
    }

    /// Returns the absolute path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Returns the node and cluster that the directory belongs to, or `None` before [`DataDir::save_identity`].
    #[must_use]
    pub fn identity(&self) -> Option<&Identity> {
        self.inner.identity.get()
    }

    /// Stores the identity durably. It can't be changed later, and saving the same identity again does nothing. Blocks
    /// for a few syncs.
    ///
    /// # Errors
    /// [`StorageError::Misused`] if the directory has another identity; [`StorageError::Failed`] if it can't be
    /// written.
    pub fn save_identity(&self, identity: &Identity) -> Result<(), StorageError> {
        match self.identity() {
            Some(present) if present == identity => return Ok(()),
            Some(_) => return Err(StorageError::Misused("the data directory already has another identity")),
            None => {}
        }
        durable::write_atomically(&self.inner.path, IDENTITY, identity.to_text().as_bytes())
            .map_err(|error| StorageError::io(&self.inner.path.join(IDENTITY), "write", error))?;
        if self.inner.identity.get_or_init(|| identity.clone()) == identity {
            Ok(())
        } else {
            Err(StorageError::Misused("two identities were saved at the same time"))
        }
    }

    /// Returns the free space that this process can use, in bytes, without the reserve.
    ///
    /// # Errors
    /// The file system can't report its free space.
    pub fn free_bytes(&self) -> io::Result<u64> {
        let stat = rustix::fs::statvfs(&self.inner.path)?;
        Ok(stat.f_bavail.saturating_mul(stat.f_frsize))
    }
}

fn create(path: &Path) -> Result<(), OpenError> {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() => return Ok(()),
        Ok(_) => return Err(OpenError::NotADirectory { path: path.to_owned() }),
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(OpenError::io(path, "access", error)),
    }
    let created = DirBuilder::new().recursive(true).mode(0o700).create(path);
    created.map_err(|error| OpenError::io(path, "create", error))?;
    // The new directory is durable only after its parent has been synced.
    match path.parent() {
        Some(parent) => durable::sync_directory(parent).map_err(|error| OpenError::io(parent, "sync", error)),
        None => Ok(()),
    }
}

fn lock(path: &Path) -> Result<File, OpenError> {
    let file = path.join(LOCK);
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    let mut lock = options
        .open(&file)
        .map_err(|error| OpenError::io(&file, "write to", error))?;
    match rustix::fs::flock(&lock, FlockOperation::NonBlockingLockExclusive) {
        Ok(()) => {}
        Err(rustix::io::Errno::WOULDBLOCK) => {
            return Err(OpenError::InUse {
                path: path.to_owned(),
                holder: holder(&lock),
            });
        }
        Err(error) => return Err(OpenError::io(&file, "lock", error.into())),
    }
    match lock.set_len(0).and_then(|()| write!(lock, "{}", std::process::id())) {
        // The process id is only informative. The log frees space for itself by deleting the reserve.
        Err(error) if error.kind() == io::ErrorKind::StorageFull => Ok(lock),
        named => named
            .map(|()| lock)
            .map_err(|error| OpenError::io(&file, "write to", error)),
    }
}

/// Returns the process id in the lock file. It is used for an error message only.
fn holder(lock: &File) -> Option<u32> {
    let mut text = String::new();
    lock.take(HOLDER_MAX_BYTES).read_to_string(&mut text).ok()?;
    text.parse().ok()
}

/// Revokes the permissions of other users. A directory with unknown files is left as it is, because it may be a home
/// directory, for example.
fn restrict_permissions(path: &Path) -> Result<(), OpenError> {
    let mode = fs::metadata(path)
        .map_err(|error| OpenError::io(path, "access", error))?
        .permissions()
        .mode();
    if mode & 0o077 == 0 {
        return Ok(());
    }
    for entry in fs::read_dir(path).map_err(|error| OpenError::io(path, "list", error))? {
        let name = entry.map_err(|error| OpenError::io(path, "list", error))?.file_name();
        let ours = [LOCK, IDENTITY, "log-format", "log", "snapshots", RESERVE];
        if !ours.iter().any(|known| name == *known) {
            tracing::warn!(path = %path.display(), "other users can access the data directory: its mode was not changed because it contains unknown files");
            return Ok(());
        }
    }
    match fs::set_permissions(path, Permissions::from_mode(0o700)) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            tracing::warn!(path = %path.display(), "other users can access the data directory: its mode can't be changed because another user owns it");
            Ok(())
        }
        result => result.map_err(|error| OpenError::io(path, "change the mode of", error)),
    }
}

fn read_identity(path: &Path) -> Result<Option<Identity>, OpenError> {
    let text = match fs::read(path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(OpenError::io(path, "read", error)),
    };
    match Identity::from_text(&text) {
        Ok(identity) => Ok(Some(identity)),
        Err(Unreadable::Newer(found)) => Err(OpenError::Newer {
            path: path.to_owned(),
            found,
            known: identity::FORMAT,
        }),
        Err(Unreadable::Damaged(problem)) => {
            Err(OpenError::Corrupt(Corruption::new(path.display().to_string(), problem)))
        }
    }
}
