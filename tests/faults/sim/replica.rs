//! The data that a simulated node has stored under one id. It is kept for the invariant checks even after the machine
//! has been wiped.

use roster_raft::storage::{DataDir, SnapshotStore};

use super::disk::{Disk, DurableRecord};

/// A data directory with its log.
#[derive(Clone)]
pub(super) struct Replica {
    /// The node's id, or `None` until it has joined.
    pub(super) id: Option<u64>,
    /// True for a copy of another data directory, whose id it shares.
    pub(super) is_image: bool,
    pub(super) disk: Disk,
    pub(super) dir: DataDir,
    /// The snapshot store, or `None` until a node has opened it.
    pub(super) snapshots: Option<SnapshotStore>,
}

impl Replica {
    /// Returns true if a snapshot covers `index`, or if the durable log entry at `index` satisfies `matches` or has
    /// been purged.
    pub(super) fn has_synced(&self, index: u64, matches: impl Fn(&[u8]) -> bool) -> bool {
        let is_in_log = match self.disk.durable_record(index) {
            DurableRecord::Record(bytes) => matches(&bytes),
            DurableRecord::Purged => true,
            DurableRecord::Missing => false,
        };
        let snapshot = || self.snapshots.as_ref()?.latest();
        is_in_log || snapshot().is_some_and(|snapshot| snapshot.index >= index)
    }
}
