//! Durable storage of one node: its data directory, identity, log and snapshots.
//!
//! ```text
//! DIR/                 mode 0700, used by one process at a time
//!   admin.sock         a Unix socket that serves the API without TLS, while the node runs
//!   deletions          a summary of deleted keys; optional, and ignored if it is damaged (deletions_file.rs)
//!   lock               locked with flock while a process uses the directory; contains its process id
//!   identity           the node and cluster that the directory belongs to (identity.rs)
//!   log-format         the format of the log; exists once the log has been created (log_store.rs)
//!   log/               RocksDB database with the log entries and Raft metadata (database.rs, encoding.rs)
//!   log-migration/     exists while data of release 9021821 is being migrated (migration/)
//!   old-data-N/        the data of a quarantined member that this node has replaced (set_aside.rs)
//!   quarantine         exists once the log has been proven wrong (quarantine_file.rs)
//!   removed            exists once the node has been removed from its cluster
//!   reserve            space that is released for the log when the disk is full (data_dir.rs)
//!   snapshots/         one file per snapshot (snapshot_file.rs)
//! ```
//!
//! Writes take effect in the order in which they are submitted. A write is acknowledged after it has been synced, and
//! then survives `kill -9` and power loss.
//!
//! Every entry, metadata value and file has a checksum. Corruption is reported as an error with its location; nothing
//! is repaired or dropped. The only exception is the torn tail of the write-ahead log, which contains no acknowledged
//! writes. There is deliberately no way to salvage a corrupt log: a salvaged log could lack entries that the node has
//! acknowledged, and the node would still vote in elections.
//!
//! After a failed write or sync, all further writes are rejected. A full disk is the exception: the log waits for
//! space, reopens its database and retries the unacknowledged writes.
//!
//! Only `migration` interprets the stored bytes. No other module uses RocksDB.

mod data_dir;
mod database;
mod deletions_file;
mod durable;
mod encoding;
mod error;
mod full_disk;
mod identity;
mod log_state;
mod log_store;
mod log_writer;
mod migration;
mod quarantine_file;
mod recent_syncs;
mod set_aside;
mod snapshot_file;
mod snapshot_store;
mod stopped_node;
mod wal;

pub use data_dir::DataDir;
pub use encoding::{Marker, RawEntry};
pub use error::{Corruption, OpenError, StorageError, is_disk_full};
pub use identity::Identity;
pub use log_store::{LogLimits, LogStats, LogStorage, LogStore};
pub use log_writer::WriteCallback;
pub use migration::migrate;
pub(crate) use quarantine_file::Quarantine;
pub use quarantine_file::QuarantineCause;
pub use snapshot_file::{SnapshotEncoder, SnapshotFile};
pub use snapshot_store::{IncomingSnapshot, InsufficientSpace, SnapshotStore, SnapshotWriter};
pub use stopped_node::StoppedNode;

/// Checks that the latest snapshot covers all purged log entries, so that no part of the history is missing. Must be
/// called once at startup, before the log or the snapshots are used.
pub fn verify_no_gap(log: &LogStore, snapshots: &SnapshotStore) -> Result<(), OpenError> {
    let Some(last_purged) = log.purged_through() else {
        return Ok(());
    };
    let reason = match snapshots.latest() {
        Some(latest) if latest.index >= last_purged => return Ok(()),
        Some(latest) => format!(
            "the log was purged through index {last_purged}, but the latest snapshot ends at index {}",
            latest.index
        ),
        None => format!("the log was purged through index {last_purged}, but there is no snapshot"),
    };
    Err(OpenError::corrupt(snapshots.directory().display(), reason))
}
