//! Persists the agent's registrations in a file, so that they survive a restart.

use std::{
    fs::{self, File},
    io,
    path::{self, Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use rustix::fs::Access;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;

use crate::{blocking, files};

pub(in crate::agent) const FILE: &str = "services.json";
const TEMP_EXTENSION: &str = "new";

pub(super) struct Store {
    /// The number of saves that have been requested.
    requested: AtomicU64,
    writer: Arc<Mutex<Writer>>,
}

struct Writer {
    /// The sequence number of the latest save request whose state has been written to the file.
    saved: u64,
    path: PathBuf,
    /// The open directory handle. It holds the lock that prevents other agents from using the directory.
    _directory: File,
}

impl Store {
    /// Locks the directory, and returns the saved value, or the default if nothing has been saved.
    pub(super) fn open<T: DeserializeOwned + Default>(path: &Path) -> io::Result<(Self, T)> {
        fs::create_dir_all(path)?;
        let directory = File::open(path)?;
        directory.try_lock().map_err(|error| match error {
            fs::TryLockError::WouldBlock => {
                io::Error::other("the directory is in use by another agent: stop it, or pass another --data-dir")
            }
            fs::TryLockError::Error(error) => error,
        })?;
        let value = read(path)?;
        // Remove any temporary file left by a crash, so that the next save doesn't inherit that file's permissions.
        let _ = fs::remove_file(path.join(FILE).with_added_extension(TEMP_EXTENSION));
        let path = path.to_owned();
        let writer = Arc::new(Mutex::new(Writer {
            saved: 0,
            path,
            _directory: directory,
        }));
        let requested = AtomicU64::new(0);
        Ok((Self { requested, writer }, value))
    }

    /// Returns the saved value, and fails if the directory can't be written or created. It only warns of a lock,
    /// whose holder may be about to be replaced.
    pub(super) fn inspect<T: DeserializeOwned + Default>(path: &Path) -> io::Result<T> {
        let path = path::absolute(path)?;
        let value = read(&path)?;
        if File::open(&path).is_ok_and(|it| matches!(it.try_lock_shared(), Err(fs::TryLockError::WouldBlock))) {
            tracing::warn!(target: "roster::agent", ?path, "another agent is using --data-dir, and must stop first");
        }
        let existing = path.ancestors().find(|it| it.exists()).unwrap_or(&path);
        let result = rustix::fs::access(existing, Access::WRITE_OK | Access::EXEC_OK);
        result.map_err(|error| io::Error::other(format!("cannot write to {}: {error}", existing.display())))?;
        Ok(value)
    }

    /// Saves the current state, as serialized by `encode`. Calls that are waiting at the same time are coalesced into
    /// one write.
    pub(super) async fn save(&self, encode: impl FnOnce() -> serde_json::Result<Vec<u8>>) -> io::Result<()> {
        let number = self.requested.fetch_add(1, Ordering::SeqCst) + 1;
        let mut writer = Arc::clone(&self.writer).lock_owned().await;
        if writer.saved >= number {
            return Ok(());
        }
        let covered = self.requested.load(Ordering::SeqCst);
        // Encode while holding the lock, so that an older state can't overwrite a newer one.
        let json = encode()?;
        blocking::run(move || writer.write(&json).map(|()| writer.saved = covered)).await?
    }
}

pub(super) fn read<T: DeserializeOwned + Default>(directory: &Path) -> io::Result<T> {
    let damaged = |error| {
        io::Error::other(format!(
            "cannot read {FILE}: {error}; remove it to start without services"
        ))
    };
    match fs::read(directory.join(FILE)) {
        Ok(bytes) => serde_json::from_slice(&bytes).map_err(damaged),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(T::default()),
        Err(error) => Err(error),
    }
}

impl Writer {
    /// Replaces the file atomically and durably. Blocks on disk I/O.
    fn write(&self, json: &[u8]) -> io::Result<()> {
        // Make the file accessible only to its owner, because health check URLs and commands may contain secrets.
        files::write_atomically(&self.path.join(FILE), TEMP_EXTENSION, json, files::PRIVATE_MODE)
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, os::unix::fs::MetadataExt as _};

    use futures_util::future::{join, try_join_all};

    use super::*;

    #[tokio::test]
    async fn only_the_owner_can_read_the_file() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("services.json.new"), "left by a crash").unwrap();
        let (store, ()) = Store::open(directory.path()).unwrap();
        store.save(|| Ok(Vec::new())).await.unwrap();
        assert_eq!(directory.path().join(FILE).metadata().unwrap().mode() & 0o777, 0o600);
    }

    #[tokio::test]
    async fn waiting_saves_share_one_write() {
        let (directory, writes) = (tempfile::tempdir().unwrap(), Cell::new(0));
        let (store, ()) = Store::open(directory.path()).unwrap();
        let save = || store.save(|| serde_json::to_vec(&writes.replace(writes.get() + 1)));
        let busy = store.writer.lock().await;
        let (result, ()) = join(try_join_all((0..20).map(|_| save())), async { drop(busy) }).await;
        result.unwrap();
        assert_eq!(writes.get(), 1);
        save().await.unwrap();
        assert_eq!(writes.get(), 2);
    }
}
