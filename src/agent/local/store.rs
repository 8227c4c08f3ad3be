//! The file in which the agent's registrations survive a restart.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use serde::de::DeserializeOwned;

pub(super) const FILE: &str = "services.json";
const NEW_FILE: &str = "services.json.new";

pub(super) struct Store {
    path: PathBuf,
    /// The open directory, which is locked against other agents.
    directory: File,
}

impl Store {
    /// Locks the directory, and returns the saved value, if there is one.
    pub(super) fn open<T: DeserializeOwned + Default>(path: &Path) -> io::Result<(Self, T)> {
        fs::create_dir_all(path)?;
        let directory = File::open(path)?;
        directory.try_lock().map_err(|error| match error {
            fs::TryLockError::WouldBlock => io::Error::other("another agent uses this directory"),
            fs::TryLockError::Error(error) => error,
        })?;
        let damaged = |error| {
            io::Error::other(format!(
                "cannot read {FILE}: {error}; remove it to start without services"
            ))
        };
        let value = match fs::read(path.join(FILE)) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(damaged)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => T::default(),
            Err(error) => return Err(error),
        };
        let path = path.to_owned();
        Ok((Self { path, directory }, value))
    }

    /// Replaces the file atomically and durably. Blocks on disk I/O.
    pub(super) fn save(&self, json: &[u8]) -> io::Result<()> {
        let mut file = File::create(self.path.join(NEW_FILE))?;
        file.write_all(json)?;
        file.sync_all()?;
        fs::rename(self.path.join(NEW_FILE), self.path.join(FILE))?;
        self.directory.sync_all()
    }
}
