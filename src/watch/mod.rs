//! Publishes new states of the registry to readers and watches.
//!
//! The hub holds the state that this node's readers see, the history of the latest changes, and all open watches with
//! their pending changes. A watcher receives changes in *steps*: the changes of one or more whole revisions, which it
//! applies together.
//!
//! Guarantees:
//! * Publishing makes a state readable and queues its changes for the watches in one critical section. A client that
//!   reads a revision from [`Hub::view`] and starts a watch after it misses no change and receives none twice.
//! * A watch delivers the effect of every change that its selector matches, in revision order, and all changes of one
//!   revision together. After each [`Delivery`], the watcher's view is the selected part of the registry at
//!   [`Watch::position`].
//! * Publishing never waits for a watcher. Each watcher's queue is limited. If it overflows, the watcher is *lagged*:
//!   its queue is dropped, and it catches up in one coalesced step from the history. If the history no longer reaches
//!   back far enough, the watcher is reset with a new snapshot.
//! * Resets don't loop. If the history is lost again while a watcher receives a snapshot, the watcher gets the
//!   difference between the snapshot and the current state instead of another snapshot.
//! * Opening, closing or catching up a watch delays apply only for a few lookups, because the history is scanned
//!   outside of the critical section.
//!
//! This module has no tasks and no timers, and knows neither gRPC nor Raft. It doesn't encode anything: the size of a
//! record is that of its encoded form if `wire` has encoded it already, and an estimate otherwise.
//!
//! The path of a change: [`Hub::publish`] passes the change to the `index`, which finds the watcher groups whose
//! selector may match. The `filter` of each group decides whether the change matters, and the group queues it
//! (`group`). [`Watch::next`] delivers it; watchers at the same position in the queue share the same [`Changes`]. The
//! `history` keeps it for watches that resume or catch up.

mod backlog;
mod counters;
mod delivery;
mod filter;
mod group;
mod history;
mod hub;
mod index;
mod limits;
mod record;
#[cfg(test)]
mod sample;
mod watcher;

pub use counters::HubStats;
pub use delivery::{ChangeKind, Changes, Delivery, GoneReason, ResetReason, Start, WatchChange, WatchError};
pub use hub::{Hub, View};
pub use limits::{HubLimits, QUEUE_MAX_CHANGES};
pub use watcher::Watch;
