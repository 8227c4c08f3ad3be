//! Opens a node's data directory when the node starts.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;

use super::{disk::DiskStatus, error::ServerError};
use crate::{
    config::Config,
    raft::FatalErrorSlot,
    storage::{DataDir, LogStorage as _, LogStore, OpenError, SnapshotStore, migrate, verify_no_gap},
};

const DISK_FULL_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// An open data directory whose contents have been checked. Clones share their state.
#[derive(Clone)]
pub(super) struct NodeStorage {
    pub(super) data_dir: DataDir,
    pub(super) log: LogStore,
    pub(super) snapshots: SnapshotStore,
    pub(super) fatal: FatalErrorSlot,
    /// True if the node has Raft log entries or a snapshot. If false, the node hasn't finished bootstrapping, although
    /// it may already have an identity.
    pub(super) has_log: bool,
    pub(super) disk: Arc<Mutex<DiskStatus>>,
}

impl NodeStorage {
    /// Opens the data directory. If the disk is full, retries until space is available instead of failing.
    pub(super) async fn open(config: &Config) -> Result<Self, ServerError> {
        let mut is_retry = false;
        loop {
            match Self::try_open(config) {
                Err(ServerError::Data(error @ OpenError::DiskFull(..))) => {
                    if !std::mem::replace(&mut is_retry, true) {
                        tracing::error!(%error, "disk full: waiting for space before starting");
                    }
                    tokio::time::sleep(DISK_FULL_RETRY_INTERVAL).await;
                }
                result => return result,
            }
        }
    }

    /// Makes one attempt to open the data directory. This deliberately blocks the main thread, so that a signal can't
    /// make the process exit midway: RocksDB can abort if the process exits while another thread is using the database.
    fn try_open(config: &Config) -> Result<Self, ServerError> {
        let data_dir = DataDir::open(&config.data_dir)?;
        if let Some(owner) = data_dir.identity().filter(|identity| identity.name != config.name) {
            return Err(ServerError::WrongDataDir {
                path: config.data_dir.clone(),
                owner: owner.clone(),
            });
        }
        migrate(&data_dir)?;
        let fatal = FatalErrorSlot::default();
        let log = {
            let fatal = fatal.clone();
            LogStore::open(&data_dir, move |error| fatal.report(error.to_string()))
        };
        if let Err(OpenError::DiskFull(..)) = log {
            // Partial snapshots may have filled the disk, so open the snapshot store, which deletes them. Do this only
            // after trying to open the log: the log's format check prevents changes to data written by a newer release.
            SnapshotStore::open(&data_dir)?;
        }
        let log = log?;
        let snapshots = SnapshotStore::open(&data_dir)?;
        verify_no_gap(&log, &snapshots)?;
        let has_log = log.bounds().1.is_some() || snapshots.latest().is_some();
        Ok(Self {
            data_dir,
            log,
            snapshots,
            fatal,
            has_log,
            disk: Arc::default(),
        })
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;
    use crate::config::Settings;

    #[test]
    fn full_disk_at_start_deletes_half_written_snapshots() {
        let directory = tempfile::tempdir().unwrap();
        let (log, snapshots) = (directory.path().join("log"), directory.path().join("snapshots"));
        fs::create_dir(&log).unwrap();
        fs::create_dir(&snapshots).unwrap();
        // RocksDB writes to this file when it creates a database.
        symlink("/dev/full", log.join("000001.dbtmp")).unwrap();
        let partial = snapshots.join("00000000000000000005-term-1.0.partial");
        fs::write(&partial, "a part").unwrap();
        let settings = Settings {
            name: Some("n1".into()),
            data_dir: Some(directory.path().to_owned()),
            ..Settings::default()
        };
        let result = NodeStorage::try_open(&settings.validate().unwrap()).map(drop);
        assert!(
            matches!(result, Err(ServerError::Data(OpenError::DiskFull(..)))),
            "{result:?}"
        );
        assert!(!partial.exists());
    }
}
