//! The limits on the memory and CPU time that watches may use.

use crate::model::limits;

/// The default of [`HubLimits::queue_changes`].
pub const QUEUE_MAX_CHANGES: usize = 16_384;

/// The limits on a node's history and watches. Sizes refer to encoded records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HubLimits {
    pub history_changes: usize,
    /// The maximum size of the history. The size of a change includes both the old and the new record.
    pub history_bytes: usize,
    /// The maximum number of unread changes per watcher.
    pub queue_changes: usize,
    /// The maximum size of the unread changes per watcher.
    pub queue_bytes: usize,
    /// The limit on the total number of unread changes across all watcher groups.
    pub total_queue_changes: usize,
    /// The maximum size of the compacted changes that stay in memory because watchers haven't read them.
    pub retained_bytes: usize,
    /// The maximum number of changes per delivery. This is a soft limit, because a revision is never split.
    pub step_changes: usize,
    pub watches: usize,
    /// The maximum [cost](crate::model::Selector::cost) of matching changes against selectors in one call to `publish`,
    /// which blocks Raft while it runs. Once this limit is exceeded, the remaining watchers are marked as lagged if the
    /// changes might affect them.
    pub publish_cost: usize,
    /// The maximum cost of matching one watcher's missed changes against its selector. If the cost exceeds this limit,
    /// the watcher is reset with a snapshot.
    pub catch_up_cost: usize,
}

impl Default for HubLimits {
    fn default() -> Self {
        Self {
            history_changes: limits::HISTORY_MAX_CHANGES,
            history_bytes: limits::HISTORY_MAX_BYTES,
            queue_changes: QUEUE_MAX_CHANGES,
            queue_bytes: limits::WATCH_QUEUE_MAX_BYTES,
            total_queue_changes: 2_000_000,
            retained_bytes: 64 << 20,
            step_changes: 1_000,
            watches: limits::WATCHES_PER_NODE_MAX,
            publish_cost: 500_000,
            catch_up_cost: 200_000,
        }
    }
}
