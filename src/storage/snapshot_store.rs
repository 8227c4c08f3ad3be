//! The snapshots of a node. Only the one with the greatest log index is used. Older ones are deleted once it is
//! durable.
//!
//! ```text
//! snapshots/00000000000000004711-ID.snapshot      complete; gets this name after its sync
//! snapshots/00000000000000004711-ID.3.partial     incomplete; deleted at startup if a crash left it behind
//! ```

use std::{
    fs::{self, DirBuilder, File},
    io::{self, BufWriter, Write},
    os::unix::fs::{DirBuilderExt, FileExt},
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    thread,
    time::Duration,
};

use super::{
    data_dir::DataDir,
    durable::{self, PARTIAL},
    error::{Corruption, OpenError, StorageError},
    snapshot_file::{FOOTER_BYTES, Footer, SnapshotFile},
};

const DIRECTORY: &str = "snapshots";
const COMPLETE: &str = "snapshot";
/// The number of decimal digits of the log index in a file name. It is padded with zeros, so that names sort by index.
const INDEX_DIGITS: usize = 20;
const ID_MAX_BYTES: usize = 100;
/// The size of the write buffer.
const WRITE_BYTES: usize = 256 << 10;
/// The number of bytes of a deleted file that are freed at once. [`FREE_STEP_PAUSE`] is the pause after that.
const FREE_STEP_BYTES: u64 = 4 << 20;
const FREE_STEP_PAUSE: Duration = Duration::from_millis(5);

/// The snapshots in a data directory. Clones are handles to the same store. All methods block on disk I/O.
#[derive(Clone, Debug)]
pub struct SnapshotStore {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    directory: PathBuf,
    latest: Mutex<Option<SnapshotFile>>,
    /// The number of the next partial file. It distinguishes files with the same id.
    partials: AtomicU64,
    /// Keeps the directory locked, and knows its free space.
    data_dir: DataDir,
}

impl SnapshotStore {
    /// Opens the snapshot directory, or creates an empty one. Deletes partial files and, if the latest snapshot has a
    /// valid footer, older snapshots.
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] if the latest snapshot has no footer that matches its length. The checksum is
    /// verified when the snapshot is read.
    pub fn open(data_dir: &DataDir) -> Result<Self, OpenError> {
        let directory = data_dir.path().join(DIRECTORY);
        if !directory
            .try_exists()
            .map_err(|error| OpenError::io(&directory, "access", error))?
        {
            let made = DirBuilder::new().mode(0o700).create(&directory);
            made.map_err(|error| OpenError::io(&directory, "create", error))?;
            durable::sync_directory(data_dir.path()).map_err(|error| OpenError::io(data_dir.path(), "sync", error))?;
        }
        let mut complete = Vec::new();
        for entry in fs::read_dir(&directory).map_err(|error| OpenError::io(&directory, "list", error))? {
            let path = entry.map_err(|error| OpenError::io(&directory, "list", error))?.path();
            if path.extension().is_some_and(|extension| extension == PARTIAL) {
                durable::remove_if_exists(&path).map_err(|error| OpenError::io(&path, "remove", error))?;
            } else if let Some((index, id)) = parse_name(&path) {
                complete.push((index, id, path));
            }
        }
        complete.sort();
        let latest = complete
            .pop()
            .map(|(index, id, path)| open_file(index, id, path))
            .transpose()?;
        for (_, _, path) in complete {
            durable::remove_if_exists(&path).map_err(|error| OpenError::io(&path, "remove", error))?;
        }
        Ok(Self {
            inner: Arc::new(Inner {
                directory,
                latest: Mutex::new(latest),
                partials: AtomicU64::new(0),
                data_dir: data_dir.clone(),
            }),
        })
    }

    /// Returns the directory that contains the files.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.inner.directory
    }

    /// Returns the free space on the disk in bytes, without the reserve.
    ///
    /// # Errors
    /// The file system can't report its free space.
    pub fn free_bytes(&self) -> io::Result<u64> {
        self.inner.data_dir.free_bytes()
    }

    /// Returns the free space if it is too small for a snapshot of `needed` bytes. If the snapshot fits only without
    /// the reserve, deletes the reserve. This is worth it, because the log is purged after a new snapshot, which frees
    /// more space.
    #[must_use]
    pub fn shortage(&self, needed: u64) -> Option<u64> {
        let data_dir = &self.inner.data_dir;
        // If the free space is unknown, try to take the snapshot.
        let free = data_dir.free_bytes().ok()?;
        let with_reserve = free + data_dir.reserve_bytes();
        if with_reserve < needed {
            return Some(with_reserve);
        }
        if free < needed {
            data_dir.release_reserve();
        }
        None
    }

    /// Returns the complete snapshot with the greatest log index.
    #[must_use]
    pub fn latest(&self) -> Option<SnapshotFile> {
        self.inner.latest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Starts a snapshot of the state at log index `index`. Its id must be unique. It consists of 1 to 100 letters,
    /// digits, `-`, `_` and `.`, and doesn't start with a dot.
    ///
    /// # Errors
    /// [`StorageError::Misused`] for an invalid id; [`StorageError::Failed`] if the file can't be created.
    pub fn create(&self, id: &str, index: u64) -> Result<SnapshotWriter, StorageError> {
        Ok(SnapshotWriter {
            partial: self.partial(id, index)?,
            body_bytes: 0,
            checksum: 0,
        })
    }

    /// Starts to receive the snapshot file of another node. `size_bytes` includes the footer.
    ///
    /// # Errors
    /// See [`SnapshotStore::create`]. [`StorageError::DamagedSnapshot`] if the file is too short for a snapshot.
    pub fn receive(&self, id: &str, index: u64, size_bytes: u64) -> Result<ReceivedSnapshot, StorageError> {
        let Some(body_bytes) = size_bytes.checked_sub(FOOTER_BYTES as u64) else {
            return Err(damaged(id, "shorter than a footer".to_owned()));
        };
        Ok(ReceivedSnapshot {
            partial: self.partial(id, index)?,
            body_bytes,
            received: 0,
            checksum: 0,
            footer: Vec::with_capacity(FOOTER_BYTES),
        })
    }

    fn partial(&self, id: &str, index: u64) -> Result<Partial, StorageError> {
        let allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.');
        if id.is_empty() || id.len() > ID_MAX_BYTES || id.starts_with('.') || !id.bytes().all(allowed) {
            return Err(StorageError::Misused("invalid snapshot id"));
        }
        let number = self.inner.partials.fetch_add(1, Ordering::Relaxed);
        let path = self
            .inner
            .directory
            .join(format!("{index:0INDEX_DIGITS$}-{id}.{number}.{PARTIAL}"));
        let file = durable::create_private(&path).map_err(|error| StorageError::io(&path, "create", error))?;
        Ok(Partial {
            store: self.clone(),
            id: id.to_owned(),
            index,
            path,
            file: Some(BufWriter::with_capacity(WRITE_BYTES, file)),
        })
    }
}

/// A snapshot file under its temporary name. It is deleted unless it is committed.
#[derive(Debug)]
struct Partial {
    store: SnapshotStore,
    id: String,
    index: u64,
    path: PathBuf,
    /// The open file. `commit` takes it.
    file: Option<BufWriter<File>>,
}

impl Partial {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.as_mut().map_or(Ok(0), |file| file.write(bytes))
    }

    /// Syncs the file, renames it, syncs the directory, and only then deletes the older snapshot. If there is a newer
    /// snapshot by now, that one stays the latest, and this one can only be read through the returned handle.
    fn commit(mut self, footer: Footer) -> Result<SnapshotFile, StorageError> {
        let failed = |action, path: &Path, error| StorageError::io(path, action, error);
        let writer = self
            .file
            .take()
            .ok_or(StorageError::Misused("a snapshot was committed twice"))?;
        let written = writer.into_inner().map_err(io::IntoInnerError::into_error);
        let synced = written.and_then(|file| file.sync_all().map(|()| file));
        let file = match synced {
            Ok(file) => file,
            Err(error) => {
                self.discard();
                return Err(failed("write", &self.path, error));
            }
        };
        let directory = self.store.directory();
        let snapshot = SnapshotFile {
            id: self.id.clone(),
            index: self.index,
            path: directory.join(format!("{:0INDEX_DIGITS$}-{}.{COMPLETE}", self.index, self.id)),
            size_bytes: footer.body_bytes + FOOTER_BYTES as u64,
            footer,
            file: Arc::new(file),
        };

        let mut latest = self.store.inner.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if latest.as_ref().is_some_and(|latest| latest.index > snapshot.index) {
            drop(latest);
            self.discard();
            return Ok(snapshot);
        }
        if let Err(error) = fs::rename(&self.path, &snapshot.path) {
            self.discard();
            return Err(failed("rename", &self.path, error));
        }
        durable::sync_directory(directory).map_err(|error| failed("sync", directory, error))?;
        let older = latest
            .replace(snapshot.clone())
            .filter(|older| older.path != snapshot.path);
        drop(latest);
        if let Some(older) = older {
            let to_shorten = File::options().write(true).open(&older.path);
            durable::remove_if_exists(&older.path).map_err(|error| failed("remove", &older.path, error))?;
            // If the file can't be opened, its space is freed all at once.
            if let Ok(to_shorten) = to_shorten {
                free_in_steps(older, to_shorten);
            }
        }
        Ok(snapshot)
    }

    /// Deletes the file. If that fails, the next startup deletes it.
    fn discard(&self) {
        if let Err(error) = durable::remove_if_exists(&self.path) {
            tracing::warn!(path = %self.path.display(), %error, "could not delete partial snapshot");
        }
    }
}

/// Frees the space of a deleted file incrementally. While a file system frees a hundred megabytes at once, the syncs
/// of the log take 20 ms or more. A file that is still being read is left alone, and is freed when its last reader
/// closes it.
fn free_in_steps(removed: SnapshotFile, to_shorten: File) {
    let SnapshotFile { file, size_bytes, .. } = removed;
    let shortening = move || {
        if Arc::into_inner(file).is_none() {
            return;
        }
        let mut left = size_bytes;
        while left > 0 {
            left = left.saturating_sub(FREE_STEP_BYTES);
            if let Err(error) = to_shorten.set_len(left) {
                tracing::debug!(%error, "could not free the space of a deleted snapshot in steps");
                return;
            }
            thread::sleep(FREE_STEP_PAUSE);
        }
    };
    // The thread is detached. If it can't be spawned, both files are closed here and the space is freed all at once.
    if let Err(error) = thread::Builder::new().name("snapshot-end".into()).spawn(shortening) {
        tracing::debug!(%error, "could not free the space of a deleted snapshot in steps");
    }
}

impl Drop for Partial {
    fn drop(&mut self) {
        if self.file.is_some() {
            self.discard();
        }
    }
}

/// Writes the body of a snapshot. The file is deleted if this is dropped without [`SnapshotWriter::commit`].
#[derive(Debug)]
pub struct SnapshotWriter {
    partial: Partial,
    body_bytes: u64,
    checksum: u32,
}

impl SnapshotWriter {
    /// Syncs everything that has been written so far. Many small syncs delay the log less than a large one at the end.
    ///
    /// # Errors
    /// The file can't be written or synced. Its contents are then unknown, so the snapshot must be abandoned.
    pub fn sync_so_far(&mut self) -> io::Result<()> {
        let Some(file) = self.partial.file.as_mut() else {
            return Ok(());
        };
        file.flush()?;
        file.get_ref().sync_data()
    }

    /// Makes the snapshot durable. It becomes the latest one, and the older one is deleted, unless there is a newer one
    /// by now.
    ///
    /// # Errors
    /// [`StorageError::Failed`] if it can't be written. The previous snapshot still exists then. If the sync of the
    /// directory has failed, it is unknown which of the two a restart finds.
    pub fn commit(mut self) -> Result<SnapshotFile, StorageError> {
        let footer = Footer::new(self.body_bytes, self.checksum);
        let mut bytes = &footer.to_bytes()[..];
        while !bytes.is_empty() {
            match self.partial.write(bytes) {
                Ok(written) => bytes = &bytes[written..],
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(StorageError::io(&self.partial.path, "write", error)),
            }
        }
        self.partial.commit(footer)
    }
}

impl Write for SnapshotWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.partial.write(bytes)?;
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes[..written]);
        self.body_bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.partial.file.as_mut().map_or(Ok(()), Write::flush)
    }
}

/// Writes the snapshot file of another node as it arrives. The file is deleted if this is dropped without
/// [`ReceivedSnapshot::commit`].
#[derive(Debug)]
pub struct ReceivedSnapshot {
    partial: Partial,
    body_bytes: u64,
    received: u64,
    checksum: u32,
    footer: Vec<u8>,
}

impl ReceivedSnapshot {
    /// Verifies that the snapshot is complete and undamaged, and returns it, so that it can be read before it is
    /// committed. It isn't the latest snapshot yet.
    ///
    /// # Errors
    /// [`StorageError::DamagedSnapshot`] if the snapshot is incomplete or damaged; [`StorageError::Failed`]
    /// if the file can't be written.
    pub fn verified(&mut self) -> Result<SnapshotFile, StorageError> {
        let footer = self.whole_footer()?;
        let partial = &mut self.partial;
        let writer = partial
            .file
            .as_mut()
            .ok_or(StorageError::Misused("a snapshot was committed twice"))?;
        // A full disk must be noticed now, before the snapshot replaces the state.
        let synced = writer.flush().and_then(|()| writer.get_ref().sync_data());
        let flushed = synced.and_then(|()| writer.get_ref().try_clone());
        let file = flushed.map_err(|error| StorageError::io(&partial.path, "write", error))?;
        Ok(SnapshotFile {
            id: partial.id.clone(),
            index: partial.index,
            path: partial.path.clone(),
            size_bytes: footer.body_bytes + FOOTER_BYTES as u64,
            footer,
            file: Arc::new(file),
        })
    }

    /// Returns the footer if it is complete and matches the body.
    fn whole_footer(&self) -> Result<Footer, StorageError> {
        let expected = self.body_bytes + FOOTER_BYTES as u64;
        let id = &self.partial.id;
        let Ok(footer) = <[u8; FOOTER_BYTES]>::try_from(&self.footer[..]) else {
            return Err(damaged(id, format!("received {} of {expected} bytes", self.received)));
        };
        let footer = Footer::from_bytes(&footer, expected).map_err(|problem| damaged(id, problem))?;
        if footer.fits(self.checksum) {
            Ok(footer)
        } else {
            Err(damaged(id, "checksum mismatch".to_owned()))
        }
    }

    /// Verifies the length, the footer and the checksum, and then does the same as [`SnapshotWriter::commit`].
    ///
    /// # Errors
    /// [`StorageError::DamagedSnapshot`] if the snapshot is incomplete or damaged. It is then discarded, and can be
    /// requested again. Otherwise, see [`SnapshotWriter::commit`].
    pub fn commit(self) -> Result<SnapshotFile, StorageError> {
        let footer = self.whole_footer()?;
        self.partial.commit(footer)
    }
}

impl Write for ReceivedSnapshot {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let left = self.body_bytes + FOOTER_BYTES as u64 - self.received;
        if bytes.len() as u64 > left {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "received more bytes than the announced size of the snapshot",
            ));
        }
        let written = self.partial.write(bytes)?;
        let of_body = self.body_bytes.saturating_sub(self.received);
        let of_body = usize::try_from(of_body).map_or(written, |of_body| of_body.min(written));
        self.checksum = crc32c::crc32c_append(self.checksum, &bytes[..of_body]);
        self.footer.extend_from_slice(&bytes[of_body..written]);
        self.received += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.partial.file.as_mut().map_or(Ok(()), Write::flush)
    }
}

fn damaged(id: &str, problem: String) -> StorageError {
    StorageError::DamagedSnapshot {
        id: id.to_owned(),
        problem,
    }
}

/// Parses the log index and the id in the file name of a complete snapshot.
fn parse_name(path: &Path) -> Option<(u64, String)> {
    let name = path.file_name()?.to_str()?.strip_suffix(COMPLETE)?.strip_suffix('.')?;
    let (index, id) = name.split_at_checked(INDEX_DIGITS)?;
    Some((index.parse().ok()?, id.strip_prefix('-')?.to_owned()))
}

fn open_file(index: u64, id: String, path: PathBuf) -> Result<SnapshotFile, OpenError> {
    let read = File::open(&path).and_then(|file| {
        let size_bytes = file.metadata()?.len();
        let mut footer = [0; FOOTER_BYTES];
        match size_bytes.checked_sub(FOOTER_BYTES as u64) {
            Some(position) => file.read_exact_at(&mut footer, position)?,
            None => footer.fill(0),
        }
        Ok((file, size_bytes, footer))
    });
    let (file, size_bytes, footer) = read.map_err(|error| OpenError::io(&path, "read", error))?;
    let corrupt = |problem| OpenError::Corrupt(Corruption::new(path.display().to_string(), problem));
    let footer = Footer::from_bytes(&footer, size_bytes).map_err(corrupt)?;
    Ok(SnapshotFile {
        id,
        index,
        path,
        size_bytes,
        footer,
        file: Arc::new(file),
    })
}
