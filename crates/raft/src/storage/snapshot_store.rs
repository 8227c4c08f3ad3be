//! Stores a node's snapshots. Only the latest snapshot, the one with the highest log index, is used. Older snapshots
//! are deleted once the latest is durable.
//!
//! ```text
//! snapshots/00000000000000004711-state.snapshot   complete; renamed to this after its fsync
//! snapshots/00000000000000004711-3.partial        incomplete; deleted at startup if a crash left it behind
//! ```

use std::{
    fs::{self, File},
    io::{self, BufWriter, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use parking_lot::Mutex;

use super::{
    data_dir::{self, DataDir},
    durable::{self, PARTIAL_EXTENSION},
    error::{Context as _, OpenError, StorageError},
    snapshot_file::{FOOTER_BYTES, Footer, SnapshotFile},
};
use crate::files::sync_directory;

const SNAPSHOT_EXTENSION: &str = "snapshot";
/// The number of decimal digits of the log index in a file name. The index is zero-padded, so that names sort by index.
const INDEX_DIGITS: usize = 20;
const WRITE_BUFFER_BYTES: usize = 256 << 10;
/// A deleted file is truncated in increments of this many bytes.
const TRUNCATE_STEP_BYTES: u64 = 4 << 20;
const TRUNCATE_STEP_PAUSE: Duration = Duration::from_millis(5);
const RENAME_RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The error returned when a snapshot doesn't fit on the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("not enough disk space for the snapshot: only {available_bytes} bytes are available")]
pub struct InsufficientSpace {
    /// The free space plus the size of the reserve file.
    pub available_bytes: u64,
}

/// The snapshots in a data directory. Clones are handles to the same store. All methods block on disk I/O.
#[derive(Clone, Debug)]
pub struct SnapshotStore(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    directory: PathBuf,
    latest: Mutex<Option<SnapshotFile>>,
    /// Serializes commits, so that `latest` need not be locked during disk I/O.
    commit_lock: Mutex<()>,
    /// The number of the next partial file. It distinguishes files with the same index.
    next_file_number: AtomicU64,
    data_dir: DataDir,
}

impl SnapshotStore {
    /// Opens or creates the snapshot directory, and deletes partial files. Also deletes older snapshots if the latest
    /// one has a valid footer.
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] if the latest snapshot's footer is missing or doesn't match the file size. The checksum
    /// is verified when the snapshot is read.
    pub fn open(data_dir: &DataDir) -> Result<Self, OpenError> {
        let directory = data_dir.path().join(data_dir::SNAPSHOT_DIR);
        data_dir::create_directory(&directory)?;
        let mut snapshots = Vec::new();
        for entry in fs::read_dir(&directory).context("list", &directory)? {
            let path = entry.context("list", &directory)?.path();
            if path.extension().is_some_and(|extension| extension == PARTIAL_EXTENSION) {
                durable::remove_if_exists(&path).context("remove", &path)?;
            } else if let Some(index) = parse_index(&path) {
                snapshots.push((index, path));
            }
        }
        snapshots.sort();
        let latest = snapshots
            .pop()
            .map(|(index, path)| open_file(index, &path))
            .transpose()?;
        for (_, path) in snapshots {
            durable::remove_if_exists(&path).context("remove", &path)?;
        }
        Ok(Self(Arc::new(Inner {
            directory,
            latest: Mutex::new(latest),
            commit_lock: Mutex::new(()),
            next_file_number: AtomicU64::new(0),
            data_dir: data_dir.clone(),
        })))
    }

    pub(crate) fn data_dir(&self) -> &DataDir {
        &self.0.data_dir
    }

    pub fn directory(&self) -> &Path {
        &self.0.directory
    }

    /// Returns the free space on the disk in bytes, excluding reserved space.
    pub fn free_bytes(&self) -> io::Result<u64> {
        self.0.data_dir.free_bytes()
    }

    /// Ensures that there is space for a snapshot of `size_bytes`, deleting the reserve file if necessary. Purging the
    /// log after the snapshot frees up space again.
    ///
    /// # Errors
    /// [`InsufficientSpace`] if the snapshot wouldn't fit even without the reserve file. In that case, the reserve file
    /// isn't deleted.
    pub fn ensure_space(&self, size_bytes: u64) -> Result<(), InsufficientSpace> {
        let data_dir = &self.0.data_dir;
        // If the free space is unknown, assume that the snapshot fits.
        let Ok(free_bytes) = data_dir.free_bytes() else {
            return Ok(());
        };
        let available_bytes = free_bytes + data_dir.reserved_bytes();
        if available_bytes < size_bytes {
            return Err(InsufficientSpace { available_bytes });
        }
        if free_bytes < size_bytes {
            data_dir.release_reserve();
        }
        Ok(())
    }

    /// Returns the complete snapshot with the greatest log index.
    pub fn latest(&self) -> Option<SnapshotFile> {
        self.0.latest.lock().clone()
    }

    /// Starts a snapshot of the state at log index `index`.
    pub fn create(&self, index: u64) -> Result<SnapshotWriter, StorageError> {
        let number = self.0.next_file_number.fetch_add(1, Ordering::Relaxed);
        let name = format!("{index:0INDEX_DIGITS$}-{number}.{PARTIAL_EXTENSION}");
        let path = self.directory().join(name);
        let file = durable::create_private(&path).map_err(|error| StorageError::failed("create", &path, error))?;
        Ok(SnapshotWriter {
            store: self.clone(),
            index,
            path,
            file: BufWriter::with_capacity(WRITE_BUFFER_BYTES, Arc::new(file)),
            body_bytes: 0,
            checksum: 0,
        })
    }

    /// Starts receiving a snapshot file from another node. `size_bytes` includes the footer.
    pub fn receive(&self, index: u64, size_bytes: u64) -> Result<IncomingSnapshot, StorageError> {
        let Some(body_bytes) = size_bytes.checked_sub(FOOTER_BYTES as u64) else {
            return Err(damaged_snapshot_error(
                "file is too short to contain a footer".to_owned(),
            ));
        };
        Ok(IncomingSnapshot {
            writer: self.create(index)?,
            body_bytes,
            footer: Vec::with_capacity(FOOTER_BYTES),
            file: None,
        })
    }

    /// Makes a synced partial file the latest snapshot: renames it, syncs the directory, and finally deletes the
    /// previous snapshot. Does nothing if the store already has a newer snapshot.
    fn commit(&self, partial: &SnapshotFile) -> Result<SnapshotFile, StorageError> {
        let directory = self.directory();
        let snapshot = SnapshotFile {
            path: directory.join(format!("{:0INDEX_DIGITS$}-state.{SNAPSHOT_EXTENSION}", partial.index)),
            ..partial.clone()
        };
        let _guard = self.0.commit_lock.lock();
        if self.latest().is_some_and(|latest| latest.index > snapshot.index) {
            return Ok(snapshot);
        }
        fs::rename(&partial.path, &snapshot.path)
            .map_err(|error| StorageError::failed("rename", &partial.path, error))?;
        sync_directory(directory).map_err(|error| StorageError::failed("sync", directory, error))?;
        let previous = self.0.latest.lock().replace(snapshot.clone());
        if let Some(previous) = previous.filter(|previous| previous.path != snapshot.path) {
            delete(previous)?;
        }
        Ok(snapshot)
    }
}

/// Deletes a snapshot, and frees its space incrementally in the background. Freeing 100 MB at once stalls the
/// log's fsyncs for 20 ms or more.
fn delete(snapshot: SnapshotFile) -> Result<(), StorageError> {
    let path = snapshot.path;
    let file = File::options().write(true).open(&path);
    durable::remove_if_exists(&path).map_err(|error| StorageError::failed("remove", &path, error))?;
    let truncate = move || -> io::Result<()> {
        let file = file?;
        // A snapshot that still has readers must stay intact.
        if Arc::into_inner(snapshot.file).is_some() {
            for step in (0..snapshot.size_bytes.div_ceil(TRUNCATE_STEP_BYTES)).rev() {
                file.set_len(step * TRUNCATE_STEP_BYTES)?;
                thread::sleep(TRUNCATE_STEP_PAUSE);
            }
        }
        Ok(())
    };
    // Errors are harmless, because closing the deleted file frees all of its remaining space.
    let _ = thread::Builder::new().name("snapshot-delete".into()).spawn(truncate);
    Ok(())
}

/// Writes the body of a snapshot to a partial file. Dropping the writer without a commit deletes the file.
#[derive(Debug)]
pub struct SnapshotWriter {
    store: SnapshotStore,
    index: u64,
    path: PathBuf,
    file: BufWriter<Arc<File>>,
    body_bytes: u64,
    checksum: u32,
}

impl SnapshotWriter {
    /// Syncs the data written so far. Frequent small syncs delay the log's fsyncs less than one large sync at the end.
    ///
    /// # Errors
    /// Fails if the file can't be written or synced. Its contents are then unknown, so the snapshot must be abandoned.
    pub fn sync_data(&mut self) -> io::Result<()> {
        self.file.flush()?;
        self.file.get_ref().sync_data()
    }

    /// Makes the snapshot durable and deletes the previous one. If the store already has a newer snapshot, this one is
    /// discarded, but remains readable through the returned handle.
    ///
    /// # Errors
    /// [`StorageError::Failed`] if the snapshot can't be written. The previous snapshot is left intact. After a failed
    /// sync of the directory, a restart may find either snapshot.
    pub fn commit(mut self) -> Result<SnapshotFile, StorageError> {
        let partial = self.finish()?;
        self.store.commit(&partial)
    }

    /// Writes the footer and syncs the file.
    fn finish(&mut self) -> Result<SnapshotFile, StorageError> {
        let to_error = |error| StorageError::failed("write", &self.path, error);
        let footer = Footer::new(self.body_bytes, self.checksum);
        self.file.flush().map_err(to_error)?;
        let file = Arc::clone(self.file.get_ref());
        file.write_all_at(&footer.to_bytes(), self.body_bytes)
            .map_err(to_error)?;
        file.sync_all().map_err(to_error)?;
        Ok(SnapshotFile {
            index: self.index,
            path: self.path.clone(),
            size_bytes: self.body_bytes + FOOTER_BYTES as u64,
            footer,
            file,
        })
    }
}

impl Write for SnapshotWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let length = self.file.write(bytes)?;
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes[..length]);
        self.body_bytes += length as u64;
        Ok(length)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

impl Drop for SnapshotWriter {
    fn drop(&mut self) {
        // This is a no-op if a commit has already renamed the file.
        if let Err(error) = durable::remove_if_exists(&self.path) {
            tracing::warn!(
                target: "roster::storage::snapshot_store",
                path = %self.path.display(),
                %error,
                "cannot delete partial snapshot"
            );
        }
    }
}

/// Writes a snapshot to a file as it arrives from another node. The file is deleted if this value is dropped before the
/// snapshot is committed.
#[derive(Debug)]
pub struct IncomingSnapshot {
    writer: SnapshotWriter,
    /// The expected size of the body, as announced by the sender.
    body_bytes: u64,
    footer: Vec<u8>,
    /// The received file under its temporary name. Set once the file has been verified and synced.
    file: Option<SnapshotFile>,
}

impl IncomingSnapshot {
    /// Verifies and syncs the snapshot. The returned file can be read before the snapshot is committed.
    pub fn verify_and_sync(&mut self) -> Result<SnapshotFile, StorageError> {
        if let Some(file) = &self.file {
            return Ok(file.clone());
        }
        let size_bytes = self.body_bytes + FOOTER_BYTES as u64;
        let Ok(footer) = self.footer.as_slice().try_into() else {
            let received_bytes = self.writer.body_bytes + self.footer.len() as u64;
            return Err(damaged_snapshot_error(format!(
                "received {received_bytes} of {size_bytes} bytes"
            )));
        };
        let footer = Footer::from_bytes(footer, size_bytes).map_err(damaged_snapshot_error)?;
        if !footer.matches(self.writer.checksum) {
            return Err(damaged_snapshot_error("checksum mismatch".to_owned()));
        }
        Ok(self.file.insert(self.writer.finish()?).clone())
    }

    /// Verifies the snapshot and commits it like [`SnapshotWriter::commit`]. If the disk is too full to rename the
    /// file, waits for space, because Raft can't undo the installation of a snapshot.
    pub fn commit(mut self) -> Result<SnapshotFile, StorageError> {
        let partial = self.verify_and_sync()?;
        let mut is_retry = false;
        loop {
            match self.writer.store.commit(&partial) {
                Err(error @ StorageError::Failed { action: "rename", .. }) if error.is_disk_full() => {
                    if !std::mem::replace(&mut is_retry, true) {
                        tracing::error!(
                            target: "roster::storage::snapshot_store",
                            %error,
                            "disk full: waiting for space to install a snapshot"
                        );
                    }
                    self.writer.store.0.data_dir.release_reserve();
                    thread::sleep(RENAME_RETRY_INTERVAL);
                }
                result => return result,
            }
        }
    }
}

impl Write for IncomingSnapshot {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let remaining = usize::try_from(self.body_bytes - self.writer.body_bytes).unwrap_or(usize::MAX);
        if remaining > 0 {
            return self.writer.write(&bytes[..remaining.min(bytes.len())]);
        }
        if self.footer.len() + bytes.len() > FOOTER_BYTES {
            let reason = "received more bytes than the announced size of the snapshot";
            return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
        }
        self.footer.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

fn damaged_snapshot_error(reason: String) -> StorageError {
    StorageError::DamagedSnapshot(reason)
}

/// Parses the log index in the file name of a complete snapshot. The label after the index is ignored.
fn parse_index(path: &Path) -> Option<u64> {
    let name = path
        .file_name()?
        .to_str()?
        .strip_suffix(SNAPSHOT_EXTENSION)?
        .strip_suffix('.')?;
    let (index, _label) = name.split_once('-').filter(|(index, _)| index.len() == INDEX_DIGITS)?;
    index.parse().ok()
}

fn open_file(index: u64, path: &Path) -> Result<SnapshotFile, OpenError> {
    let file = SnapshotFile::open(index, path).context("read", path)?;
    file.map_err(|reason| OpenError::corrupt(path.display(), reason))
}
