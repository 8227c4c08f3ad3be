//! Errors from opening and using the storage.

use std::{error::Error, fmt, io, path::Path, path::PathBuf, sync::Arc};

/// Stored data that differs from what was written.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Corruption {
    /// The file and, if known, the byte offset or log index.
    pub place: String,
    /// A description of the damage.
    pub problem: String,
}

impl Corruption {
    pub(super) fn new(place: impl Into<String>, problem: impl Into<String>) -> Self {
        Self {
            place: place.into(),
            problem: problem.into(),
        }
    }
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} is corrupt: {}. Nothing was changed. To replace this node, remove the member from the cluster, keep \
             its data directory for analysis, and add a new member with an empty one",
            self.place, self.problem
        )
    }
}

impl Error for Corruption {}

/// An error from opening a data directory, log or snapshot directory. The message names the path and, where possible,
/// a remedy.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The operating system denied access.
    #[error("no permission to {action} {}: grant it to the user that runs this node, or choose another data directory", path.display())]
    Permission {
        /// The path that can't be accessed.
        path: PathBuf,
        /// The attempted action, such as "create" or "write to".
        action: &'static str,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// The path exists, but isn't a directory.
    #[error("{} is not a directory: choose a directory, or a path that doesn't exist yet", path.display())]
    NotADirectory {
        /// The path that should be a directory.
        path: PathBuf,
    },
    /// The file system is read-only.
    #[error("{} is on a read-only file system: remount it for writing, or choose another data directory", path.display())]
    ReadOnly {
        /// The path that can't be written.
        path: PathBuf,
        /// The error from the operating system.
        #[source]
        source: io::Error,
    },
    /// The file system is full.
    #[error("no space left on the disk for {}", path.display())]
    DiskFull {
        /// The path that can't be written.
        path: PathBuf,
        /// The error from the file system or the database.
        #[source]
        source: Arc<dyn Error + Send + Sync>,
    },
    /// Another process uses the directory.
    #[error("{} is in use by {}: stop that process, or choose another data directory",
        path.display(), holder.map_or_else(|| "another process".to_owned(), |id| format!("process {id}")))]
    InUse {
        /// The directory.
        path: PathBuf,
        /// The process that uses it, if known.
        holder: Option<u32>,
    },
    /// A newer release wrote the data.
    #[error("{} has format {found}, but this release supports formats up to {known}: use the release that wrote it, or a newer one", path.display())]
    Newer {
        /// The file with the newer format.
        path: PathBuf,
        /// The format of the file.
        found: u32,
        /// The newest format that this release supports.
        known: u32,
    },
    /// Stored data is damaged.
    #[error("{0}")]
    Corrupt(Corruption),
    /// The file system or the database returned another error.
    #[error("can't {action} {}: {source}", path.display())]
    Failed {
        /// The affected path.
        path: PathBuf,
        /// The attempted action.
        action: &'static str,
        /// The underlying error.
        #[source]
        source: Arc<dyn Error + Send + Sync>,
    },
}

impl OpenError {
    /// Classifies an error of the file system.
    pub(super) fn io(path: &Path, action: &'static str, source: io::Error) -> Self {
        let path = path.to_owned();
        match source.kind() {
            io::ErrorKind::PermissionDenied => Self::Permission { path, action, source },
            io::ErrorKind::NotADirectory => Self::NotADirectory { path },
            io::ErrorKind::ReadOnlyFilesystem => Self::ReadOnly { path, source },
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => Self::DiskFull {
                path,
                source: Arc::new(source),
            },
            _ => Self::Failed {
                path,
                action,
                source: Arc::new(source),
            },
        }
    }
}

impl From<StorageError> for OpenError {
    fn from(error: StorageError) -> Self {
        match error {
            StorageError::Corrupt(corruption) => Self::Corrupt(corruption),
            StorageError::Failed { path, action, source } => Self::Failed { path, action, source },
            other => Self::Failed {
                path: PathBuf::new(),
                action: "open",
                source: Arc::new(other),
            },
        }
    }
}

/// An error from an open store. The node must stop afterwards, because in-flight writes may or may not be on
/// disk. The exceptions are [`StorageError::Order`], [`StorageError::Misused`] and [`StorageError::DamagedSnapshot`].
#[derive(Clone, Debug, thiserror::Error)]
pub enum StorageError {
    /// The file system or the database failed.
    #[error("can't {action} {}: {source}", path.display())]
    Failed {
        /// The affected path.
        path: PathBuf,
        /// The attempted action.
        action: &'static str,
        /// The underlying error.
        #[source]
        source: Arc<dyn Error + Send + Sync>,
    },
    /// Stored data is damaged.
    #[error("{0}")]
    Corrupt(Corruption),
    /// An earlier failure stopped the store. This operation had no effect.
    #[error("storage stopped after an earlier failure: {0}")]
    Stopped(#[source] Arc<StorageError>),
    /// The store is closed. This operation had no effect.
    #[error("storage is closed")]
    Closed,
    /// The log records aren't consecutive. None of them was appended.
    #[error("log record {found} is out of order: expected {expected}")]
    Order {
        /// The index that should come next.
        expected: u64,
        /// The index of the record.
        found: u64,
    },
    /// The caller violated the contract of the store. This operation had no effect.
    #[error("invalid use of storage: {0}")]
    Misused(&'static str),
    /// A snapshot from another node is incomplete or damaged. It was deleted and can be requested again.
    #[error("received snapshot {id} is damaged: {problem}")]
    DamagedSnapshot {
        /// The snapshot's id.
        id: String,
        /// A description of the damage.
        problem: String,
    },
}

impl StorageError {
    pub(super) fn io(path: &Path, action: &'static str, source: io::Error) -> Self {
        Self::Failed {
            path: path.to_owned(),
            action,
            source: Arc::new(source),
        }
    }

    /// Returns whether the operation failed because the disk was full.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Failed { source, .. } => {
                source.downcast_ref::<io::Error>().is_some_and(is_disk_full) || says_disk_full(&source.to_string())
            }
            Self::Stopped(earlier) => earlier.is_disk_full(),
            Self::Corrupt(_) | Self::Closed | Self::Order { .. } | Self::Misused(_) | Self::DamagedSnapshot { .. } => {
                false
            }
        }
    }
}

/// Returns whether an operation failed because the disk was full.
#[must_use]
pub fn is_disk_full(error: &io::Error) -> bool {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<StorageError>());
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
        || inner.is_some_and(StorageError::is_disk_full)
}

/// Returns whether a message of RocksDB reports a full disk. RocksDB doesn't provide the system's error code.
pub(super) fn says_disk_full(message: &str) -> bool {
    message.contains("No space left on device") || message.contains("Disk quota exceeded")
}
