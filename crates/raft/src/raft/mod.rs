//! Replicates the registry's log with Raft. This module wraps openraft, so that all other modules only depend on
//! [`Raft`].
//!
//! ```text
//!   propose ──► openraft core ──► log ──► storage::LogStore
//!                  │    ▲  │
//!         network ─┘    │  └────► state_machine ──► registry.apply ──► hub.publish ──► response
//!   (other nodes)     serve                            │
//!                 (other nodes)                     snapshot ──► storage::SnapshotStore
//! ```
//!
//! A write passes through these functions. The documentation of each links to the next.
//!
//! 1. [`Raft::propose`] hands the entry to openraft on the leader.
//! 2. [`RaftConnection::stream_append`](network::RaftConnection#method.stream_append) sends it to each follower.
//! 3. [`Raft::append`](Raft#method.append), in [`serve`], hands it to openraft on the follower.
//! 4. [`Log::append`](log::Log#method.append) stores it on every node.
//! 5. [`StateMachine::apply`](state_machine::StateMachine#method.apply) applies it once it is committed.
//!
//! Callers can rely on the following:
//!
//! - [`Raft::propose`] returns a result after the entry has been committed, applied and published on this node.
//! - `NotLeader`, `NoQuorum` and `ShuttingDown` mean that the entry was not appended and never will be.
//! - An entry that is proposed for a term is appended in that term or not at all.
//! - All tasks run on the runtime in [`RaftOptions`].
//! - A disk failure stops openraft, and [`Raft::fatal`] reports it.
//!
//! The module also contains safeguards that openraft leaves to its users. A restarted leader doesn't resume leadership
//! without winning a new election. A node that has lost acknowledged entries, or whose committed entries the leader
//! lacks, is quarantined: see [`standing`].
//!
//! The module doesn't manage TTLs, assign lease time to entries or retry proposals.

mod apply_progress;
mod backlog;
mod backup;
mod codec;
mod commit_notice;
mod configuration;
mod disk_space;
mod divergence;
mod election_pacer;
mod entry_cache;
mod failover;
mod fatal;
mod handle;
mod heartbeats;
mod leader_contact;
mod leadership;
mod log;
mod log_reports;
mod log_retention;
mod membership;
mod network;
mod options;
mod peer_errors;
mod presence;
mod quarantine;
mod quiet_periods;
mod read_index;
mod replaced_voters;
mod serve;
mod shared;
mod snapshot;
mod standing;
mod start;
mod state_machine;
mod stats;
mod status;
mod tasks;
mod term_limit;
mod timings;
mod types;
mod withdrawal;

pub use backup::{Backup, BackupError, store_initial_state};
pub use configuration::{Configuration, MemberProgress};
pub use disk_space::DiskSpace;
pub use fatal::FatalErrorSlot;
pub use handle::{CommittedEntry, ProposeError, Raft};
pub use membership::{MembershipChange, MembershipError};
pub use options::{RaftOptions, StartError};
pub use shared::ReadIndexError;
pub use stats::RaftStats;
pub use status::{RaftStatus, Role};
pub use timings::{LOG_KEPT_ENTRIES, SNAPSHOT_AFTER_BYTES, Timings};
pub use types::{Leadership, TermStart};

pub use crate::storage::QuarantineCause;

#[cfg(test)]
mod golden;
#[cfg(test)]
mod storage_suite;
