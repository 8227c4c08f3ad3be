//! Publishes each new version of the registry's state to readers and watches (docs/design/watches.md).
//!
//! [`Hub::publish`] appends the changes to one in-memory log, the *history*. Each watch is a *cursor* into the history.
//! Watches with the same selector form a *group*, which indexes the offsets of its unread changes, so a watch never
//! wakes up for unrelated writes or scans past them. [`Watch::next`] returns a *step*: the changes of one or more whole
//! revisions.
//!
//! Guarantees:
//! * A state and its changes are published atomically. A client that reads a revision from [`Hub::view`] and starts a
//!   watch after that revision misses no change and receives none twice.
//! * After each [`Delivery`], the watcher's view equals the selected part of the registry at [`Watch::position`].
//! * Publishing never waits for a slow watcher. A watcher with too many unread changes is *lagged*: it loses its
//!   cursor, and later catches up in one coalesced step. If the history has been compacted by then, the watcher is
//!   reset with a new snapshot.
//! * Publishing takes bounded time. If matching the changes would cost too much, the watchers are marked as lagged.
//! * Resets don't loop. If the history is compacted again while a snapshot is being sent, the watcher receives a diff
//!   between the snapshot and the current state.
//!
//! Changes to stored keys are recorded in a separate [`KeyHistory`]. A key watcher tracks its position in that
//! history, and a [`KeySignal`] tells it which revisions to read. When either history compacts a revision, it notes the
//! etcd keys that were deleted in [`Deletions`].
//!
//! This module has no tasks and no timers, and depends on neither gRPC nor Raft.

mod deletions;
mod delivery;
mod filter;
#[cfg(any(test, feature = "test-support"))]
#[allow(clippy::unwrap_used, reason = "tests may panic")]
pub mod fixture;
mod group;
mod history;
mod hub;
mod index;
mod key_history;
mod key_waiters;
mod limits;
mod mount_deletions;
mod saved_deletions;
mod stats;

pub use deletions::Deletions;
pub use delivery::{ChangeKind, Changes, Delivery, RemovalReason, ResetReason, Start, View, WatchChange, WatchError};
pub use hub::{ChangedSpan, IdleCheck, KeySignal};
pub use hub::{Hub, InstanceHistory, Watch};
pub use key_history::{KeyCursor, KeyHistory};
pub use limits::{HubLimits, QUEUE_MAX_CHANGES};
pub use mount_deletions::MountDeletions;
pub use saved_deletions::DeletionCheckpoint;
pub use stats::{HubStats, ResetCounts, WatchOwner, WatcherCount};
