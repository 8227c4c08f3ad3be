//! The errors of [`Raft`](super::Raft).

/// An error that prevents Raft from starting.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The heartbeat interval or the election timeouts are invalid.
    #[error("invalid Raft timings: {0}")]
    Timings(String),
    /// The log or the latest snapshot can't be read, or they are inconsistent.
    #[error("cannot restore the log and the latest snapshot: {0}")]
    Restore(String),
    /// The process must exit: the disk failed, or a newer version wrote the log or the latest snapshot.
    #[error("{0}")]
    Fatal(String),
    /// The list of members is empty, or this node isn't in it.
    #[error("invalid initial configuration: {0}")]
    Members(String),
    /// The node is shutting down, or has failed.
    #[error("the node is shutting down")]
    ShuttingDown,
}

/// The reason why a proposal failed, or why its outcome is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// Not appended: this node is not the leader for the proposal's term.
    #[error("this node is not the leader for the proposal's term")]
    NotLeader,
    /// Not appended: the leader hasn't heard from a quorum within its lease, or openraft's core can't keep up.
    #[error("no recent contact with a quorum")]
    NoQuorum,
    /// Possibly appended. The entry may have been applied, may be applied later, or may be lost.
    #[error("the outcome is unknown")]
    Unknown,
    /// Not appended: the node is shutting down, or has failed.
    #[error("the node is shutting down")]
    ShuttingDown,
}

/// The reason why a read index request failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ReadIndexError {
    /// This node isn't the leader.
    #[error("this node isn't the leader")]
    NotLeader,
    /// No quorum confirmed that this node is still the leader.
    #[error("leadership was not confirmed by a quorum")]
    NoQuorum,
    /// The node is shutting down, or has failed.
    #[error("the node is shutting down")]
    ShuttingDown,
}
