//! Statistics about expiries and snapshots, for the metrics.

use std::time::Duration;

use parking_lot::Mutex;

use super::Raft;
use crate::{
    metrics::Histogram,
    model::LeaseTime,
    registry::{Change, RemoveReason},
    watch::Hub,
};

#[derive(Debug, Default)]
pub struct RaftStats {
    /// For each instance that expired while this node was the leader, the lease time from its deadline to its removal.
    /// Followers don't count expiries, because one that catches up would report old expiries as a sudden burst.
    pub expiry_delays: Histogram,
    /// The time that it took to write the last snapshot.
    pub snapshot_duration: Mutex<Duration>,
}

impl RaftStats {
    /// Records the expiries among the changes of an entry that was applied at `now`, but hasn't been published yet.
    pub(super) fn record_expiries(&self, changes: &[Change], now: LeaseTime, hub: &Hub) {
        let mut published = None;
        for change in changes {
            if change.reason == Some(RemoveReason::Expired)
                && let Some((lease_id, _)) = change.before.as_ref().and_then(|instance| instance.lease)
            {
                let deadline = published
                    .get_or_insert_with(|| hub.view())
                    .state
                    .lease_deadline(lease_id);
                self.expiry_delays.observe(now.since(deadline.unwrap_or(now)));
            }
        }
    }
}

impl Raft {
    pub fn stats(&self) -> &RaftStats {
        &self.shared.progress.stats
    }
}
