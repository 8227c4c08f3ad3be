//! The limits of the hub.

use crate::model::limits::{HISTORY_MAX_BYTES, HISTORY_MAX_CHANGES, WATCH_QUEUE_MAX_BYTES, WATCHES_PER_NODE_MAX};

/// The maximum number of pending changes per watcher, about 4 MiB of small records. It also bounds the number of
/// removals, which add little to the byte limit.
pub const QUEUE_MAX_CHANGES: usize = 16_384;

/// The limits on a node's history and watches. Sizes are those of the encoded records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HubLimits {
    /// The maximum number of changes in the history.
    pub history_changes: usize,
    /// The maximum size of the history in bytes, including the previous version of each changed record.
    pub history_bytes: usize,
    /// The maximum number of changes that wait for one watcher.
    pub queue_changes: usize,
    /// The maximum size of the changes that wait for one watcher, in bytes.
    pub queue_bytes: usize,
    /// The maximum number of open watches.
    pub watches: usize,
}

impl Default for HubLimits {
    fn default() -> Self {
        Self {
            history_changes: HISTORY_MAX_CHANGES,
            history_bytes: HISTORY_MAX_BYTES,
            queue_changes: QUEUE_MAX_CHANGES,
            queue_bytes: WATCH_QUEUE_MAX_BYTES,
            watches: WATCHES_PER_NODE_MAX,
        }
    }
}
