//! Opens a node's data directory when the node starts.

use std::{sync::Arc, time::Duration};

use super::{ServerError, bootstrap_service::StoreIdentity};
use crate::{
    config::Config,
    model::NodeName,
    node::bootstrap::ClusterIdentity,
    raft::Fatal,
    storage::{DataDir, Identity, LogStore, OpenError, SnapshotStore, verify_no_gap},
};

const RETRY_FULL_DISK_EVERY: Duration = Duration::from_secs(1);

/// An open data directory whose contents have been checked.
pub(super) struct NodeStorage {
    pub(super) data: DataDir,
    pub(super) log: LogStore,
    pub(super) snapshots: SnapshotStore,
    pub(super) identity: Option<Identity>,
    pub(super) fatal: Fatal,
    /// Whether the log is initialized. If not, the node is new, even if it already has an identity.
    pub(super) has_log: bool,
}

impl NodeStorage {
    /// Opens the data directory. If the disk is full, waits for space, as a running node does.
    ///
    /// # Errors
    /// The data directory is damaged, belongs to another node or can't be used.
    pub(super) async fn open(config: &Config) -> Result<Self, ServerError> {
        let mut is_retry = false;
        loop {
            match Self::open_now(config) {
                Err(ServerError::Data(full @ OpenError::DiskFull { .. })) => {
                    if !std::mem::replace(&mut is_retry, true) {
                        tracing::error!(error = %full, "disk full: waiting for space before starting");
                    }
                    tokio::time::sleep(RETRY_FULL_DISK_EVERY).await;
                }
                opened => return opened,
            }
        }
    }

    fn open_now(config: &Config) -> Result<Self, ServerError> {
        let data = DataDir::open(&config.data_dir)?;
        let fatal = Fatal::default();
        let log = {
            let fatal = fatal.clone();
            LogStore::open(&data, move |error| fatal.end(error.to_string()))
        };
        if let Err(OpenError::DiskFull { .. }) = log {
            // This deletes half-written snapshots, which may be what fills the disk. The log is opened first, because
            // data written by a newer release must not be changed.
            SnapshotStore::open(&data)?;
        }
        let log = log?;
        let snapshots = SnapshotStore::open(&data)?;
        verify_no_gap(&log, &snapshots)?;
        let identity = own_identity(&data, config)?;
        let began = log.bounds().1.is_some() || snapshots.latest().is_some();
        Ok(Self {
            data,
            log,
            snapshots,
            identity,
            fatal,
            has_log: began,
        })
    }

    /// Returns a function that stores the node's identity durably.
    pub(super) fn identity_writer(&self, name: &NodeName) -> Arc<StoreIdentity> {
        let (data, name) = (self.data.clone(), name.clone());
        Arc::new(move |cluster: &ClusterIdentity| {
            let identity = Identity {
                cluster_id: cluster.cluster_id,
                node_id: cluster.node_id,
                name: name.clone(),
            };
            data.save_identity(&identity).map_err(|error| error.to_string())
        })
    }
}

/// Returns the stored identity, or `None` if there is none. Returns an error if it is another node's.
fn own_identity(data: &DataDir, config: &Config) -> Result<Option<Identity>, ServerError> {
    let Some(identity) = data.identity() else {
        return Ok(None);
    };
    if identity.name == config.name {
        return Ok(Some(identity.clone()));
    }
    Err(ServerError::Identity(format!(
        "--data-dir {}: the directory belongs to node {} of cluster {}, not to {}: start {} with it, \
         or use another directory for {}",
        config.data_dir.display(),
        identity.name,
        identity.cluster_id,
        config.name,
        identity.name,
        config.name
    )))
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
        let opened = NodeStorage::open_now(&settings.check().unwrap()).map(drop);
        assert!(
            matches!(opened, Err(ServerError::Data(OpenError::DiskFull { .. }))),
            "{opened:?}"
        );
        assert!(!partial.exists());
    }
}
