//! Statistics on lease expiry and snapshots, which are exported as metrics.

use std::time::Duration;

use parking_lot::Mutex;

use crate::{
    metrics::Histogram,
    model::LeaseTime,
    registry::{Change, RemoveReason},
    watch::Hub,
};

#[derive(Debug, Default)]
pub struct RaftStats {
    /// The delay from each expired instance's lease deadline to its removal, measured on the lease clock. Only the
    /// leader records these delays, because a follower that is catching up would report old expiries as a burst.
    pub expiry_delays: Histogram,
    /// The time that it took to write the last snapshot.
    pub snapshot_duration: Mutex<Duration>,
}

impl RaftStats {
    /// Records the expiry delay of each expired instance in `changes`. The changes must come from an entry that was
    /// applied at `now` and hasn't been published yet.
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
