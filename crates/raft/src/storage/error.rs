//! Errors from opening and using the storage.

use std::{error::Error, fmt, io, path::Path, path::PathBuf, sync::Arc};

/// An error that describes corrupt data on disk.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{location} is corrupt: {reason}. No files were modified. Keep this node's data directory for analysis, and \
     replace the node: remove it from the cluster, and let it join with an empty directory"
)]
pub struct Corruption {
    /// The file and, if known, the byte offset or log index.
    location: String,
    reason: String,
}

impl Corruption {
    pub(super) fn new(location: impl fmt::Display, reason: impl fmt::Display) -> Self {
        Self {
            location: location.to_string(),
            reason: reason.to_string(),
        }
    }
}

/// An error from opening a data directory, log or snapshot directory. The message names the path and, where possible,
/// a remedy.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Permission was denied, or the file system is read-only.
    #[error("{0}, or choose another data directory")]
    AccessDenied(String, #[source] io::Error),
    #[error("{} is not a directory: choose a directory, or a path that doesn't exist yet", .0.display())]
    NotADirectory(PathBuf),
    #[error("{} is not the data directory of a node that has joined a cluster", .0.display())]
    NoIdentity(PathBuf),
    #[error("cannot read {} through a temporary copy in TMPDIR: {}", .0.display(), .1)]
    TempCopyFailed(PathBuf, #[source] Box<OpenError>),
    #[error("no space left on the disk for {}", .0.display())]
    DiskFull(PathBuf, #[source] Box<dyn Error + Send + Sync>),
    #[error("{} is in use by {}: stop that process, or choose another data directory",
        path.display(), pid.map_or_else(|| "another process".to_owned(), |id| format!("process {id}")))]
    InUse { path: PathBuf, pid: Option<u32> },
    #[error("cannot read {}: it uses storage format {found}, but this release only supports formats up to \
        {supported}; run the Roster release that wrote it, or a newer one", path.display())]
    NewerFormat { path: PathBuf, found: u32, supported: u32 },
    #[error("{0}")]
    Corrupt(Corruption),
    #[error(transparent)]
    Other(StorageError),
}

impl OpenError {
    pub(super) fn corrupt(location: impl fmt::Display, reason: impl fmt::Display) -> Self {
        Self::Corrupt(Corruption::new(location, reason))
    }
}

impl From<StorageError> for OpenError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Corrupt(corruption) => Self::Corrupt(corruption),
            other => Self::Other(other),
        }
    }
}

pub(super) trait Context<T> {
    /// Adds the attempted action, such as "create", and the path to an error.
    fn context(self, action: &'static str, path: &Path) -> Result<T, OpenError>;
}

impl<T, E: Into<io::Error>> Context<T> for Result<T, E> {
    fn context(self, action: &'static str, path: &Path) -> Result<T, OpenError> {
        self.map_err(|error| {
            let (name, source): (_, io::Error) = (path.display(), error.into());
            let reason = match source.kind() {
                io::ErrorKind::PermissionDenied => {
                    format!("cannot {action} {name}: permission denied; grant access to the user that runs this node")
                }
                io::ErrorKind::ReadOnlyFilesystem => {
                    format!("{name} is on a read-only file system: remount it read-write")
                }
                io::ErrorKind::NotADirectory => return OpenError::NotADirectory(path.to_owned()),
                _ if is_disk_full(&source) => return OpenError::DiskFull(path.to_owned(), source.into()),
                _ => return StorageError::failed(action, path, source).into(),
            };
            OpenError::AccessDenied(reason, source)
        })
    }
}

/// An error from an operation on an open store. The node must then stop, because in-flight writes may or may not be on
/// disk. Only [`StorageError::OutOfOrder`], [`StorageError::InvalidOperation`] and [`StorageError::DamagedSnapshot`]
/// are recoverable.
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    /// The file system or the database failed.
    #[error("cannot {action} {}: {source}", path.display())]
    Failed {
        path: PathBuf,
        action: &'static str,
        source: Arc<dyn Error + Send + Sync>,
    },
    #[error("{0}")]
    Corrupt(Corruption),
    /// An earlier failure stopped the store. This operation had no effect.
    #[error("storage stopped after an earlier failure: {0}")]
    Stopped(#[source] Arc<StorageError>),
    /// The store is closed. This operation had no effect.
    #[error("storage is closed")]
    Closed,
    /// The log entries aren't consecutive. None of them was appended.
    #[error("log entry {found} is out of order: expected {expected}")]
    OutOfOrder { expected: u64, found: u64 },
    /// The caller violated the contract of the store. This operation had no effect.
    #[error("internal storage error (this is a bug): {0}")]
    InvalidOperation(&'static str),
    /// A snapshot from another node is incomplete or damaged. It was deleted and can be requested again.
    #[error("received snapshot is damaged: {0}")]
    DamagedSnapshot(String),
}

impl From<StorageError> for io::Error {
    fn from(error: StorageError) -> Self {
        Self::other(error)
    }
}

impl StorageError {
    pub(super) fn failed(action: &'static str, path: &Path, source: impl Error + Send + Sync + 'static) -> Self {
        Self::Failed {
            path: path.to_owned(),
            action,
            source: Arc::new(source),
        }
    }

    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Failed { source, .. } => {
                source.downcast_ref::<io::Error>().is_some_and(is_disk_full)
                    || is_disk_full_message(&source.to_string())
            }
            Self::Stopped(cause) => cause.is_disk_full(),
            _ => false,
        }
    }
}

pub fn is_disk_full(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<StorageError>());
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || inner.is_some_and(StorageError::is_disk_full)
}

/// Returns true if a RocksDB error message reports a full disk. RocksDB doesn't provide the system's error code.
pub(super) fn is_disk_full_message(message: &str) -> bool {
    message.contains("No space left on device") || message.contains("Disk quota exceeded")
}
