//! Replicates the registry's log through Raft. This is the only module that uses openraft. Other modules use [`Raft`].
//!
//! ```text
//!   propose ──► openraft core ──► log ──► storage::LogStore
//!                  │    ▲  │
//!         network ─┘    │  └────► state_machine ──► registry.apply ──► hub.publish ──► response
//!   (other nodes)     serve                            │
//!                 (other nodes)                     snapshot ──► storage::SnapshotStore
//! ```
//!
//! To follow a write, read these in order:
//!
//! 1. [`Raft::propose`] hands the entry to openraft.
//! 2. [`network`] sends it to the followers, where [`serve`] receives it.
//! 3. [`log`] appends it on every node.
//! 4. [`state_machine`] applies it once it is committed, and responds to the proposer.
//!
//! Callers can rely on the following:
//!
//! - [`Raft::propose`] returns a result after the entry has been committed, applied and published on this node.
//! - `NotLeader`, `NoQuorum` and `ShuttingDown` mean that the entry was not appended and never will be.
//! - An entry that is proposed for a term is appended in that term or not at all.
//! - All tasks run on the runtime in [`RaftOptions`].
//! - A disk failure stops openraft, and [`Raft::fatal`] reports it.
//!
//! The module also contains safeguards that openraft leaves to its users. A restarted leader doesn't resume its term
//! without a vote. A node that has lost acknowledged entries is quarantined, and its vote doesn't count.
//!
//! The module doesn't manage TTLs, assign lease time to entries or retry proposals.

mod apply_progress;
mod codec;
mod commit_notice;
mod disk_space;
mod entry_cache;
mod error;
mod failover;
mod fatal;
mod handle;
mod leadership;
mod log;
mod network;
mod options;
mod quarantine;
mod read_index;
mod serve;
mod snapshot;
mod state_machine;
mod status;
mod timings;
mod types;

pub use disk_space::DiskSpace;
pub use error::{ProposeError, ReadIndexError, StartError};
pub use fatal::Fatal;
pub use handle::{Committed, Raft};
pub use leadership::{Lead, Leadership};
pub use options::RaftOptions;
pub use status::{RaftStatus, Role};
pub use timings::{KEPT_BEHIND_SNAPSHOT, SNAPSHOT_AFTER_BYTES, Timings};

type Core = openraft::Raft<types::TypeConfig, state_machine::StateMachine>;
type Metrics = openraft::RaftMetrics<types::TypeConfig>;

#[cfg(test)]
mod golden;
#[cfg(test)]
mod storage_suite;
