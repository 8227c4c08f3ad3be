//! The hub's counters, which are used for metrics and to track the progress of drains.

use crate::model::{Revision, Text, TokenName};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HubStats {
    pub watches: usize,
    /// The number of times that a watcher was marked as lagged because a limit was exceeded, whether on unread changes,
    /// on the cost of matching selectors, or on the states retained for diffs.
    pub overflows: u64,
    pub resets: ResetCounts,
    /// The number of changes that were delivered, counted once per watcher.
    pub delivered_changes: u64,
    /// The encoded size of the unread changes, counted once per watcher group.
    pub queued_bytes: u64,
    pub history_changes: usize,
    /// The encoded size of the history.
    pub history_bytes: usize,
    /// The compaction revision. A watch can only resume from this revision or a later one.
    pub compacted_revision: Revision,
}

/// The result of [`Hub::count_watchers`](super::Hub::count_watchers).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatcherCount {
    pub watchers: u32,
    /// The number of watchers that have been sent all matching changes up to the requested revision.
    pub seen: u32,
}

/// The number of times that a watcher was reset with a snapshot, for each [reason](super::ResetReason).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResetCounts {
    pub compacted: u64,
    pub lagged: u64,
    pub other_cluster: u64,
}

/// The caller that has opened a watch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WatchOwner {
    pub token: Option<TokenName>,
    pub address: Text,
}
