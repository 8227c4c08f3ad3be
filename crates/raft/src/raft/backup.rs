//! Backups. A backup is a snapshot file that also identifies its source cluster, and can be used to bootstrap a new
//! cluster (docs/design/storage.md).

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Write},
    path::Path,
    time::UNIX_EPOCH,
};

use openraft::{EntryPayload, LogIdOptionExt as _};

use super::{
    Raft,
    codec::{self, CodecError},
    snapshot,
    types::{LogEntry, LogId, Membership, SnapshotMeta, StoredMembership, log_id},
};
use crate::{
    model::{ClusterId, LogIndex, Member, Term},
    registry::{Registry, State},
    storage::{LogStorage as _, OpenError, SnapshotEncoder, SnapshotFile, SnapshotStore, StoppedNode},
    wire::{FORMAT, internal, snapshot::write_item},
};

/// The number of bytes of log entries to read at a time.
const READ_BATCH_BYTES: usize = 2 << 20;
/// The limit on the random number of lease ids that a restored cluster skips, so that two restores of one backup assign
/// different ids. The skips of successive restores add up, and 15 of them stay below 2^53.
const SKIPPED_LEASE_IDS_MAX: u64 = 1 << 48;

/// A copy of a cluster's registry as of one log index.
pub struct Backup {
    pub cluster_id: ClusterId,
    /// The Roster version that created the backup.
    pub version: String,
    pub state: State,
    meta: SnapshotMeta,
}

#[derive(Debug, thiserror::Error)]
pub enum BackupError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("{0}")]
    Invalid(String),
}

fn invalid(path: &Path, reason: impl std::fmt::Display) -> BackupError {
    BackupError::Invalid(format!("cannot read {}: {reason}", path.display()))
}

impl Raft {
    /// Returns a backup of this node's applied state.
    pub async fn backup(&self) -> Backup {
        let (index, state) = {
            let view = self.shared.hub.view();
            (view.applied.0, view.state.clone())
        };
        let logged_id = self.shared.log.id_at(index).await.ok().flatten();
        let (applied, membership) = self
            .shared
            .metrics(|metrics| (metrics.last_applied, metrics.membership_config.membership().clone()));
        // The term is only informational. If the entry has been purged, use the term of the last applied entry.
        let term = logged_id.or(applied).map_or(0, |id| id.committed_leader_id().term);
        let meta = SnapshotMeta {
            last_log_id: Some(log_id(term, index)),
            last_membership: StoredMembership::new(None, membership),
        };
        Backup::new(self.shared.options.identity.cluster_id, state, meta)
    }
}

// All of these methods block on I/O.
impl Backup {
    fn new(cluster_id: ClusterId, state: State, meta: SnapshotMeta) -> Self {
        Self {
            cluster_id,
            version: env!("CARGO_PKG_VERSION").into(),
            state,
            meta,
        }
    }

    /// Reads and verifies a backup file. Also returns its checksum.
    pub fn read(path: &Path) -> Result<(Self, u32), BackupError> {
        let file = SnapshotFile::open_backup(path).map_err(|error| invalid(path, error))?;
        let read = || -> Result<Self, CodecError> {
            let message = snapshot::read_meta_message(&mut file.body_reader())?;
            let not_backup = "it is a node's snapshot, not a backup; use `roster snapshot save --data-dir`";
            let cluster_id = ClusterId::parse(&message.cluster_id).ok_or(CodecError::Invalid(not_backup.into()))?;
            let (meta, state) = snapshot::read_body(&file)?;
            check_format(&state)?;
            Ok(Self {
                version: message.version,
                ..Self::new(cluster_id, state, meta)
            })
        };
        Ok((read().map_err(|error| invalid(path, error))?, file.checksum()))
    }

    /// Reads the cluster id from a backup file's metadata, without reading or verifying the rest of the file.
    pub fn read_cluster_id(path: &Path) -> Option<ClusterId> {
        ClusterId::parse(
            &snapshot::read_meta_message(&mut File::open(path).ok()?)
                .ok()?
                .cluster_id,
        )
    }

    /// Builds a backup from the data directory of a stopped node, without changing the directory.
    ///
    /// Applies the whole log, including entries beyond the node's last known commit index. Such an entry may have
    /// reached a quorum when this node stored it, so the leader may already have acknowledged the write to the client.
    pub fn from_data_dir(path: &Path) -> Result<Self, BackupError> {
        let node = StoppedNode::open(path)?;
        let (meta, state) = replay(&node).map_err(|error| invalid(path, error))?;
        Ok(Self::new(node.identity.cluster_id, state, meta))
    }

    /// Returns the term and the index of the last entry in the backup.
    pub fn last_entry(&self) -> (Term, LogIndex) {
        let last = self.meta.last_log_id.unwrap_or(log_id(0, 0));
        (Term(last.committed_leader_id().term), LogIndex(last.index()))
    }

    pub fn members(&self) -> Vec<Member> {
        codec::members_of(self.meta.last_membership.membership())
    }

    /// Writes the backup file. `out` should be buffered.
    pub fn write(&self, out: impl Write) -> io::Result<()> {
        let meta = internal::SnapshotMeta {
            cluster_id: self.cluster_id.to_string(),
            version: self.version.clone(),
            ..codec::meta_to_proto(&self.meta)
        };
        let mut file = SnapshotEncoder::new(out);
        snapshot::write_meta(&mut file, &meta)?;
        let mut bytes = Vec::new();
        for item in self.state.items() {
            bytes.clear();
            write_item(&mut bytes, &item);
            file.write_all(&bytes)?;
        }
        file.finish()
    }

    /// Returns the state with which a cluster starts when it is restored from this backup.
    pub fn into_initial_state(self) -> io::Result<State> {
        let wall_us = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        let state = self.state.for_new_cluster(wall_us.try_into().unwrap_or_default());
        let skipped = rand::random_range(0..SKIPPED_LEASE_IDS_MAX);
        Ok(state.map_err(io::Error::other)?.skip_lease_ids(skipped))
    }
}

/// Stores `state` as the initial snapshot of a new cluster that consists of `members`. The snapshot is used instead of
/// the first log entry, which [`Raft::initialize`] would otherwise write. Raft sends the snapshot to the other members.
/// Blocks on I/O.
pub fn store_initial_state(state: &State, members: &[Member], store: &SnapshotStore) -> io::Result<()> {
    let node = |member: &Member| (member.node_id.0, codec::address_of(member));
    let nodes: BTreeMap<_, _> = members.iter().map(node).collect();
    let membership = Membership::new(vec![nodes.keys().copied().collect()], nodes).map_err(io::Error::other)?;
    let first = Some(log_id(0, 0));
    let meta = SnapshotMeta {
        last_log_id: first,
        last_membership: StoredMembership::new(first, membership),
    };
    snapshot::write(store, &meta, state).map(drop)
}

fn check_format(state: &State) -> Result<(), CodecError> {
    if state.format().number > FORMAT {
        return Err(CodecError::NewerVersion(Some(state.format().clone())));
    }
    Ok(())
}

/// Loads a node's latest snapshot, and applies all subsequent log entries to it.
fn replay(node: &StoppedNode) -> Result<(SnapshotMeta, State), CodecError> {
    let (mut meta, state) = match node.snapshots.latest() {
        Some(file) => snapshot::read_body(&file)?,
        None => Default::default(),
    };
    check_format(&state)?;
    let mut registry = Registry::from_state(state);
    let end = node.log.bounds().1.map_or(0, |last| last + 1);
    while meta.last_log_id.next_index() < end {
        let entries = node.log.read(meta.last_log_id.next_index()..end, READ_BATCH_BYTES);
        let entries = entries.map_err(|error| CodecError::Invalid(error.to_string()))?;
        let entries = codec::entries_from_bytes(entries.into_iter().map(|entry| entry.bytes))?;
        if entries.is_empty() {
            return Err(gap_error(meta.last_log_id));
        }
        for entry in entries {
            apply(entry, &mut meta, &mut registry)?;
        }
    }
    if meta.last_log_id.is_none() {
        return Err(CodecError::Invalid("the node has never received any data".into()));
    }
    Ok((meta, registry.state().clone()))
}

fn apply(entry: LogEntry, meta: &mut SnapshotMeta, registry: &mut Registry) -> Result<(), CodecError> {
    let id = Some(entry.log_id);
    if entry.log_id.index() != meta.last_log_id.next_index() || id <= meta.last_log_id {
        return Err(gap_error(meta.last_log_id));
    }
    match entry.payload {
        EntryPayload::Blank => {}
        EntryPayload::Normal(entry) => drop(registry.apply(entry.entry())),
        EntryPayload::Membership(membership) => {
            let [before, after] = [meta.last_membership.membership(), &membership].map(codec::members_of);
            registry.record_members(&before, &after);
            meta.last_membership = StoredMembership::new(id, membership);
        }
    }
    meta.last_log_id = id;
    check_format(registry.state())
}

fn gap_error(last: Option<LogId>) -> CodecError {
    CodecError::Invalid(format!("the log has a gap at index {}", last.next_index()))
}
