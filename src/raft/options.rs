//! The Raft options of a node, and the openraft configuration derived from them.

use std::{sync::Arc, time::Duration};

use openraft::{Config, SnapshotPolicy};
use tokio::runtime::Handle;

use super::{FatalErrorSlot, LOG_KEPT_ENTRIES, SNAPSHOT_AFTER_BYTES, StartError, Timings};
use crate::{storage::Identity, wire::FORMAT};

/// The minimum number of entries per purge. Each purge is a range deletion, which is too expensive to run often.
const PURGE_BATCH_ENTRIES: u64 = 5_000;
/// The maximum number of entries in one append to a follower. `log.rs` also limits their total size.
const APPEND_MAX_ENTRIES: u64 = 1_024;
/// The maximum number of proposals, appends and votes queued for openraft's core.
const CORE_QUEUE_CAPACITY: u64 = 4_096;
/// A leader without a quorum alternates between suppressing and sending heartbeats, so that its followers can elect
/// another leader. This is the minimum duration of each phase.
const QUORUM_PROBE_INTERVAL_MIN: Duration = Duration::from_millis(2_000);
/// The longest time that a follower waits before it starts an election, in multiples of `election_max`. The follower
/// waits `election_max` for the leader lease to expire, a further `2 * election_max` if it has seen a longer log than
/// its own, and up to `election_max` for its election timeout. The quorum probe interval must cover this wait plus
/// [`ELECTION_DURATION`].
const ELECTION_DELAY_FACTOR: u32 = 4;
/// The time allowed for an election once it has started.
const ELECTION_DURATION: Duration = Duration::from_millis(200);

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
        // A leader that can send but not receive must stop sending heartbeats. Otherwise its followers could never
        // replace it.
        quorum_loss_probe_interval: Some(millis(
            QUORUM_PROBE_INTERVAL_MIN.max(ELECTION_DELAY_FACTOR * election_max + ELECTION_DURATION),
        )),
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{ClusterId, NodeId, NodeName};

    /// The worst-case delay before a follower starts an election, in multiples of `election_max`: one for the leader
    /// lease, two more if the follower has seen a longer log than its own, and one for its election timeout.
    const TIMEOUTS_BEFORE_CAMPAIGN: u32 = 1 + 2 + 1;

    #[test]
    fn quorum_probe_interval_allows_an_election() {
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        for election_max in [450, 800, 3_000].map(Duration::from_millis) {
            let identity = Identity {
                cluster_id: ClusterId::new(1).unwrap(),
                node_id: NodeId(1),
                name: NodeName::parse("n1").unwrap(),
            };
            let options = RaftOptions {
                timings: Timings {
                    election_min: election_max * 2 / 3,
                    election_max,
                    ..Timings::default()
                },
                ..RaftOptions::new(identity, runtime.handle().clone())
            };
            let interval_ms = config(&options).unwrap().quorum_loss_probe_interval.unwrap();
            let required = TIMEOUTS_BEFORE_CAMPAIGN * election_max;
            assert!(
                u128::from(interval_ms) > required.as_millis(),
                "probe interval of {interval_ms} ms is too short for election timeout {election_max:?}"
            );
        }
    }
}
