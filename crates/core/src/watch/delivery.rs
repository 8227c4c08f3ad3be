//! The public types of the `watch` module: start options, deliveries and errors.

use std::{
    ops::Deref,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

use crate::{
    model::{Instance, InstanceKey, LogIndex, Revision},
    registry::{RemoveReason, State},
};

/// The starting point of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    Snapshot,
    /// Start with the first change after a revision. If that revision has been compacted, the watch starts
    /// with a snapshot and [`ResetReason::Compacted`]. A revision that this node hasn't reached is an error.
    After(Revision),
    /// Start with the next change.
    Now,
    /// Start with a snapshot and [`ResetReason::OtherCluster`], because the client tried to resume a watch from a
    /// different cluster.
    OtherCluster,
}

/// A snapshot or a set of changes for a watcher. The watcher's view is consistent after each delivery.
#[derive(Clone, Debug)]
pub enum Delivery {
    /// A snapshot. The matching instances in `state` replace the watcher's view.
    Snapshot {
        /// The state to send. The watch continues after this state's revision. The caller must send all matching
        /// instances before calling [`Watch::next`](super::Watch::next) again. The state is boxed, so that `Changes`
        /// deliveries are cheap to move.
        state: Box<State>,
        /// The reason for resetting the watcher's view, or `None` for the initial snapshot.
        reset: Option<ResetReason>,
    },
    /// A non-empty batch of changes from one or more whole revisions. If the watcher had fallen behind, the batch
    /// contains only the latest change to each instance.
    Changes {
        /// The changes in revision order, then by key. No key occurs twice.
        changes: Changes,
        /// The revision that the watcher has reached after applying these changes.
        revision: Revision,
    },
}

/// A batch of changes that is shared by all watchers that receive it.
#[derive(Clone, Debug)]
pub struct Changes(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    list: Vec<WatchChange>,
    record_bytes: usize,
    encoded: OnceLock<Bytes>,
}

impl Changes {
    /// Creates a batch. `record_bytes` is the encoded size of the records that the batch references. The batch keeps
    /// these records in memory even after they are compacted from the history.
    pub(super) fn new(list: Vec<WatchChange>, record_bytes: usize) -> Self {
        let encoded = OnceLock::new();
        Self(Arc::new(Inner {
            list,
            record_bytes,
            encoded,
        }))
    }

    /// Returns true if other watchers may also receive these changes.
    pub fn is_shared(&self) -> bool {
        Arc::strong_count(&self.0) > 1
    }

    /// Returns the cache for the encoded form of these changes. It is empty until they are first encoded.
    pub fn encoded(&self) -> &OnceLock<Bytes> {
        &self.0.encoded
    }

    /// Returns one owner's share of the memory. The records only count once the history no longer has them.
    pub(super) fn share_of_bytes(&self, is_compacted: bool) -> usize {
        let record_bytes = if is_compacted { self.0.record_bytes } else { 0 };
        let own_bytes = size_of_val(self.0.list.as_slice()) + self.encoded().get().map_or(0, Bytes::len);
        (own_bytes + record_bytes) / Arc::strong_count(&self.0)
    }
}

impl From<Vec<WatchChange>> for Changes {
    /// Creates a batch whose memory estimate excludes the instance records, because the watch's pinned state also holds
    /// those records.
    fn from(list: Vec<WatchChange>) -> Self {
        Self::new(list, 0)
    }
}

impl Deref for Changes {
    type Target = [WatchChange];

    fn deref(&self) -> &[WatchChange] {
        &self.0.list
    }
}

/// A change to one instance, as it is reported to a watcher.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchChange {
    /// The revision of the change. If the change came from an installed snapshot, this is the snapshot's revision.
    pub revision: Revision,
    pub kind: ChangeKind,
}

/// The effect of a change on the watcher's view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The instance was added to the watcher's view, or was modified.
    Put(Arc<Instance>),
    /// The instance was removed from the watcher's view. The reason is `None` if several changes were coalesced, or if
    /// the change came from an installed snapshot.
    Remove(InstanceKey, Option<RemovalReason>),
}

/// The reason why an instance was removed from a watcher's view.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RemovalReason {
    Deregistered,
    Expired,
    Revoked,
    /// The instance still exists, but the selector no longer matches it.
    LeftSelector,
}

impl From<RemoveReason> for RemovalReason {
    fn from(reason: RemoveReason) -> Self {
        match reason {
            RemoveReason::Deregistered => Self::Deregistered,
            RemoveReason::Expired => Self::Expired,
            RemoveReason::Revoked => Self::Revoked,
        }
    }
}

/// The reason why a watcher gets a new snapshot instead of the changes that it requested.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResetReason {
    /// The start revision of the watch has been compacted.
    Compacted,
    /// The watcher fell behind and couldn't catch up with coalesced changes, for example because its unread changes
    /// have been compacted.
    Lagged,
    OtherCluster,
}

/// The reason why a watch couldn't be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchError {
    #[error("this node has reached its limit of {limit} watches")]
    TooManyWatches { limit: usize },
    #[error("revision {requested} is in the future: this node is at revision {current}")]
    RevisionInFuture { requested: Revision, current: Revision },
}

/// The registry's state as published to readers, with the log index that it reflects.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub state: State,
    /// The index of the last log entry that was applied to the state.
    pub applied: LogIndex,
}
