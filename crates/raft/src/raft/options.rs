//! The Raft options of a node, and the openraft configuration derived from them.

use std::{sync::Arc, time::Duration};

use openraft::{Config, SnapshotPolicy};
use tokio::runtime::Handle;

use super::{FatalErrorSlot, LOG_KEPT_ENTRIES, SNAPSHOT_AFTER_BYTES, Timings};
use crate::{storage::Identity, wire::FORMAT};

/// The minimum number of entries per purge. Each purge is a range deletion, which is too expensive to run often.
const PURGE_BATCH_ENTRIES: u64 = 5_000;
/// The maximum number of entries in one append to a follower. `log.rs` also limits their total size.
const APPEND_MAX_ENTRIES: u64 = 1_024;
/// The maximum number of proposals, appends and votes queued for openraft's core.
const CORE_QUEUE_CAPACITY: u64 = 4_096;

#[derive(Clone, Debug)]
pub struct RaftOptions {
    pub identity: Identity,
    pub timings: Timings,
    /// The number of log entries to retain before the snapshot index. They let a follower catch up from a short outage
    /// without a snapshot.
    pub log_kept_entries: u64,
    /// The number of bytes by which the log must grow to trigger a snapshot. The effective threshold is this value or
    /// the size of the last snapshot, whichever is greater.
    pub snapshot_after_bytes: u64,
    /// The newest data format version that this node supports.
    pub format: u32,
    /// The runtime for all of Raft's tasks. It has its own threads, so that client load can't delay heartbeats.
    pub runtime: Handle,
    /// Receives the error if Raft fails, after which the process must exit.
    pub fatal: FatalErrorSlot,
}

impl RaftOptions {
    pub fn new(identity: Identity, runtime: Handle) -> Self {
        Self {
            identity,
            timings: Timings::default(),
            log_kept_entries: LOG_KEPT_ENTRIES,
            snapshot_after_bytes: SNAPSHOT_AFTER_BYTES,
            format: FORMAT,
            runtime,
            fatal: FatalErrorSlot::default(),
        }
    }
}

pub(super) fn config(options: &RaftOptions) -> Result<Arc<Config>, StartError> {
    let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    let Timings {
        heartbeat,
        election_min,
        election_max,
    } = options.timings;
    let config = Config {
        cluster_name: options.identity.cluster_id.to_string(),
        heartbeat_interval: millis(heartbeat),
        election_timeout_min: millis(election_min),
        election_timeout_max: millis(election_max),
        // A node that can't win an election must not depose a working leader.
        enable_pre_vote: Some(true),
        // `quiet_periods.rs` silences a leader without a quorum.
        quorum_loss_probe_interval: None,
        // Disable openraft's snapshot policies, because they don't account for the log's size in bytes or for renewals.
        // `take_snapshots` triggers snapshots instead.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: options.log_kept_entries,
        purge_batch_size: PURGE_BATCH_ENTRIES.min(options.log_kept_entries / 2 + 1),
        max_payload_entries: APPEND_MAX_ENTRIES,
        api_channel_size: Some(CORE_QUEUE_CAPACITY),
        // A node that lost part of its log must be quarantined (see `quarantine.rs`), not accepted silently.
        allow_log_reversion: Some(false),
        ..Config::default()
    };
    config
        .validate()
        .map(Arc::new)
        .map_err(|error| StartError::Timings(error.to_string()))
}

#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("invalid Raft timings: {0}")]
    Timings(String),
    #[error("cannot restore the log and the latest snapshot: {0}")]
    Restore(String),
    /// The process must exit, because the disk failed or because the log or the latest snapshot was written by a newer
    /// version of Roster.
    #[error("{0}")]
    Fatal(String),
    /// The list of members is empty, or this node isn't in it.
    #[error("invalid initial configuration: {0}")]
    Members(String),
    /// The node is shutting down, or has failed.
    #[error("the node is shutting down")]
    ShuttingDown,
}
