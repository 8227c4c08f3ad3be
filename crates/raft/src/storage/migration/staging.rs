//! Replaces the log and the snapshots with their copies, so that a crash at any point leaves one complete set.
//!
//! ```text
//! 1. write log-migration/log and log-migration/snapshots
//! 2. log                      -> log-migration/old-log          the commit point
//! 3. snapshots                -> log-migration/old-snapshots
//! 4. log-migration/snapshots  -> snapshots
//! 5. log-migration/log        -> log
//! 6. delete log-migration
//! ```
//!
//! The directory has no log from step 2 to step 5. An earlier release therefore can't start with a mix of old and new
//! files, or accept writes that the copy lacks.

use std::{
    fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use super::Cause;
use crate::{
    files::sync_directory,
    storage::{
        DataDir, OpenError,
        data_dir::{LOG_DIR, SNAPSHOT_DIR, STAGING_DIR},
        database::Database,
        error::Context as _,
    },
};

const OLD_LOG_DIR: &str = "old-log";
const OLD_SNAPSHOT_DIR: &str = "old-snapshots";

/// The staging directory of a data directory. It only exists during a migration.
pub(in crate::storage) struct Staging<'a> {
    data_dir: &'a Path,
    path: PathBuf,
}

impl<'a> Staging<'a> {
    pub(in crate::storage) fn new(data_dir: &'a Path) -> Self {
        let path = data_dir.join(STAGING_DIR);
        Self { data_dir, path }
    }

    /// Returns the directory that contains the valid version of `name`, which is the log or the snapshot directory.
    pub(in crate::storage) fn parent_of(&self, name: &str) -> Result<&Path, OpenError> {
        let is_staged = self.is_swapping()? && exists(&self.path.join(name))?;
        Ok(if is_staged { &self.path } else { self.data_dir })
    }

    /// Creates the directory for the copies.
    pub(super) fn create(&self) -> Result<DataDir, Cause> {
        let device = fs::metadata(self.data_dir).context("access", self.data_dir)?.dev();
        for name in [LOG_DIR, SNAPSHOT_DIR] {
            let path = self.data_dir.join(name);
            let metadata = fs::symlink_metadata(&path).context("access", &path)?;
            if metadata.is_symlink() || metadata.dev() != device {
                let remedy = "replace it with a plain directory for the first start";
                return Err(format!("{} is a symbolic link or a mount point: {remedy}", path.display()).into());
            }
        }
        Ok(DataDir::open(&self.path)?)
    }

    /// Makes the copies the valid version. Their contents must be durable.
    pub(super) fn commit(&self) -> Result<(), OpenError> {
        sync(&self.path)?;
        self.rename(&self.data_dir.join(LOG_DIR), &self.path.join(OLD_LOG_DIR))
    }

    /// Moves the copies into place if they were committed, and deletes the staging directory.
    pub(super) fn finish(&self) -> Result<(), OpenError> {
        if self.is_swapping()? {
            let snapshots = self.data_dir.join(SNAPSHOT_DIR);
            if !exists(&self.path.join(OLD_SNAPSHOT_DIR))? {
                self.rename(&snapshots, &self.path.join(OLD_SNAPSHOT_DIR))?;
            }
            if exists(&self.path.join(SNAPSHOT_DIR))? {
                self.rename(&self.path.join(SNAPSHOT_DIR), &snapshots)?;
            }
            // A failed start of an earlier release can leave a directory without a database.
            self.remove(LOG_DIR)?;
            self.rename(&self.path.join(LOG_DIR), &self.data_dir.join(LOG_DIR))?;
        }
        self.remove(STAGING_DIR)
    }

    /// Returns true between steps 2 and 5.
    fn is_swapping(&self) -> Result<bool, OpenError> {
        Ok(exists(&self.path.join(OLD_LOG_DIR))? && !Database::exists(&self.data_dir.join(LOG_DIR))?)
    }

    fn rename(&self, from: &Path, to: &Path) -> Result<(), OpenError> {
        fs::rename(from, to).context("move", from)?;
        sync(&self.path)?;
        sync(self.data_dir)
    }

    fn remove(&self, name: &str) -> Result<(), OpenError> {
        let path = self.data_dir.join(name);
        if exists(&path)? {
            // A killed process may not have synced its last rename.
            sync(self.data_dir)?;
            fs::remove_dir_all(&path).context("remove", &path)?;
        }
        Ok(())
    }
}

fn exists(path: &Path) -> Result<bool, OpenError> {
    path.try_exists().context("access", path)
}

fn sync(directory: &Path) -> Result<(), OpenError> {
    sync_directory(directory).context("sync", directory)
}
