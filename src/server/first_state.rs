//! The state with which a new cluster starts: an empty one, or that of a backup (docs/design/storage.md).
//!
//! All functions block on disk I/O.

use std::{
    fs::{self, File},
    io,
    path::Path,
};

use roster_api::{input::text_file, is_same_lineage};
use sha2::{Digest as _, Sha256};

use super::{error::ServerError, node_storage::NodeStorage};
use crate::{
    config::{Config, ConfigError},
    files,
    model::{ClusterId, Grant, Member, SecretHash, Token},
    node::{Clock as _, SystemClock},
    raft::{Backup, store_initial_state},
    registry::{Format, State},
    storage::Identity,
};

/// The file in the `--tls` directory with the hash of the first admin token's secret. `roster init` writes it.
pub(crate) const ADMIN_HASH_FILE: &str = "admin.sha256";
pub(crate) const ADMIN_NAME: &str = "admin";

#[derive(Default)]
pub(super) struct FirstState {
    /// The backup, and the hash of its file.
    backup: Option<(Backup, String)>,
    admin_hash: Option<SecretHash>,
}

impl FirstState {
    /// Checks the settings that only matter for a node without data, and reads their files. An invalid one is thus
    /// detected before any other node is contacted.
    pub(super) fn read(config: &Config, storage: &NodeStorage) -> Result<Self, ServerError> {
        if storage.data_dir.identity().is_none() {
            config.check_initial_cluster()?;
        }
        let backup = match &config.restore {
            Some(path) if storage.has_log => return check_restored(path, config, storage).map(|()| Self::default()),
            None if storage.has_log => return Ok(Self::default()),
            Some(path) if config.backup_to_load().is_some() => Some((Backup::read(path)?.0, hash_of(path)?)),
            Some(_) => {
                tracing::info!("waiting for the first node of the initial cluster to restore its backup");
                None
            }
            None => None,
        };
        let admin_hash = config.tls.as_ref().map(|tls| read_admin_hash(&tls.directory));
        let admin_hash = admin_hash.transpose()?.flatten();
        Ok(Self { backup, admin_hash })
    }

    /// Returns the cluster that the backup was taken from.
    pub(super) fn ancestor(&self) -> Option<ClusterId> {
        self.backup.as_ref().map(|(backup, _)| backup.cluster_id)
    }

    /// Stores the first snapshot of a new cluster. An empty one starts in `format`.
    pub(super) fn store(
        self,
        identity: &Identity,
        config: &Config,
        format: u32,
        members: &[Member],
        storage: &NodeStorage,
    ) -> Result<(), ServerError> {
        let store = |state| store_initial_state(&secure(state, config, self.admin_hash), members, &storage.snapshots);
        let Some((backup, hash)) = self.backup else {
            let state = State::default().founding(identity.cluster_id, Format::of_this_version(format));
            return store(state).map_err(ServerError::system("cannot store the initial state"));
        };
        let (from_cluster, revision) = (backup.cluster_id, backup.state.revision());
        let (instances, keys) = (backup.state.instance_count(), backup.state.keys().count());
        let path = storage.data_dir.restored_path();
        files::write_atomically(&path, &files::unique_extension(), hash.as_bytes(), files::PRIVATE_MODE)
            .map_err(ServerError::system("cannot record the restored backup"))?;
        let result = backup.into_initial_state().and_then(store);
        result.map_err(ServerError::system("cannot store the restored state"))?;
        tracing::info!(%from_cluster, %revision, instances, keys, "backup restored");
        Ok(())
    }
}

/// Makes a cluster with TLS require tokens from its first snapshot on, unless an operator has decided otherwise.
fn secure(mut state: State, config: &Config, admin_hash: Option<SecretHash>) -> State {
    if let Some(secret_hash) = admin_hash {
        state = state.with_first_token(Token {
            name: ADMIN_NAME.parse().expect("the name is valid"),
            secret_hash,
            grants: vec![Grant::Admin],
            created_at_ms: SystemClock.wall_ms(),
            valid_for_ms: None,
        });
    }
    if config.tls.as_ref().is_some_and(|tls| !tls.is_optional) {
        state = state.with_tokens_required();
        if state.access().anonymous().is_none() && state.access().tokens().next().is_none() {
            tracing::info!(
                "this cluster requires tokens: create the first with \
                 `roster auth token create NAME --admin --data-dir DIR`"
            );
        }
    }
    state
}

fn read_admin_hash(directory: &Path) -> Result<Option<SecretHash>, ConfigError> {
    let path = directory.join(ADMIN_HASH_FILE);
    let invalid =
        |reason: &dyn ToString| ConfigError::new("tls", format!("{}: {}", path.display(), reason.to_string()));
    let text = match text_file::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result.map_err(|error| invalid(&error))?,
    };
    let mut hash = [0; 32];
    hex::decode_to_slice(text.trim(), &mut hash).map_err(|_| invalid(&"expected the 64 hex digits of a SHA-256"))?;
    Ok(Some(SecretHash(hash)))
}

/// Fails if a node that has data is told to restore another backup than the one that its data stems from. The file may
/// be gone by the time of a restart.
fn check_restored(path: &Path, config: &Config, storage: &NodeStorage) -> Result<(), ServerError> {
    let own = storage.data_dir.identity().map(|identity| identity.cluster_id);
    let is_other = match fs::read_to_string(storage.data_dir.restored_path()) {
        Ok(restored) => path.exists() && restored != hash_of(path)?,
        Err(_) if config.backup_to_load().is_some() => true,
        // Only the first node needs the file.
        Err(_) => own
            .zip(Backup::read_cluster_id(path))
            .is_some_and(|(own, backup)| own == backup || !is_same_lineage(&own.to_string(), &backup.to_string())),
    };
    if is_other {
        let reason = "the backup was not restored, because this node has other data: to restore it, stop all nodes and \
                      move their data directories aside; to keep the data, remove --restore";
        return Err(ConfigError::new("restore", reason).into());
    }
    tracing::info!("ignoring --restore: this node already has data");
    Ok(())
}

fn hash_of(path: &Path) -> Result<String, ServerError> {
    let mut hasher = Sha256::new();
    let result = File::open(path).and_then(|mut file| io::copy(&mut file, &mut hasher));
    result.map_err(ServerError::system("cannot read the backup"))?;
    Ok(hex::encode(hasher.finalize()))
}
