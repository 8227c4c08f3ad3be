//! Configurable Raft settings and their defaults.

use std::time::Duration;

/// The default number of log entries to retain before the snapshot index.
pub const LOG_KEPT_ENTRIES: u64 = 100_000;
/// The default log growth, in bytes, that triggers a snapshot.
pub const SNAPSHOT_AFTER_BYTES: u64 = 8 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timings {
    pub heartbeat: Duration,
    /// The minimum election timeout. The election timer only starts when the leader lease expires. While the leader
    /// lease is valid, voters reject all candidates.
    pub election_min: Duration,
    /// The maximum election timeout. It is also the duration of the leader lease.
    pub election_max: Duration,
}

impl Timings {
    /// Returns the timeout before an unresponsive node is presumed dead.
    pub(super) fn liveness_timeout(&self) -> Duration {
        self.election_max * 2
    }
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(450),
        }
    }
}
