//! The errors that [`Node`](super::Node) returns.

use std::time::Duration;

use crate::{
    model::{NodeName, Revision},
    raft::QuarantineCause,
    registry::Rejection,
};

/// The reason why one attempt to call the leader failed. After `Unknown` or `Unspecified`, the call may still be
/// applied. All other variants guarantee that it won't be.
pub(super) use crate::wire::internal::forward_failure::Kind as Failure;

/// An error from a call to a node. Each variant maps to one documented API error, and determines whether a write may
/// have taken effect.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum NodeError {
    /// The state machine rejected the command. Nothing changed.
    #[error("{rejection}")]
    Rejected {
        rejection: Rejection,
        /// The registry's revision at the time of the rejection.
        revision: Revision,
    },
    /// No leader is known. Nothing was proposed.
    #[error("no leader is known; an election may be in progress")]
    NoLeader,
    /// The leader is unreachable or has lost its quorum. Nothing was proposed.
    #[error("cannot reach a quorum")]
    NoQuorum {
        /// The current leader, as far as this node knows.
        leader: Option<NodeName>,
    },
    /// There is a quorum, but this node hasn't applied the entries that the read must reflect.
    #[error("this node is still catching up; try another node")]
    Behind,
    /// The leader changed, or the connection to it broke, after the write had been sent. The write may still take
    /// effect.
    #[error("the leader changed during the write, which may have been applied")]
    LeaderChanged,
    /// The deadline passed after the write was proposed and before it was applied. The write may still take effect.
    #[error("the deadline passed during the write, which may still be applied")]
    OutcomeUnknown,
    #[error("an earlier attempt of this write was applied, but its response is no longer available")]
    OutcomeEvicted,
    /// The quorum was lost after the write had been proposed, and wasn't restored before the deadline. The write may
    /// still take effect.
    #[error("the quorum was lost during the write, which may still be applied")]
    QuorumLost,
    /// The node's local state is older than the caller accepts, and the node couldn't update it in time.
    #[error("this node's data is {}, but the requested maximum age is {max_age:?}", describe_age(*age))]
    TooStale {
        /// An upper bound on the state's age. `None` if the node hasn't heard from a quorum since it started.
        age: Option<Duration>,
        max_age: Duration,
    },
    /// The node is shutting down. Nothing was proposed.
    #[error("this node is shutting down")]
    ShuttingDown,
    /// A queue is full. Nothing was proposed.
    #[error("this node has too many pending {call_kind}")]
    Overloaded {
        /// The type of call whose queue is full, such as "writes".
        call_kind: &'static str,
    },
    #[error("revision {requested} is in the future: the registry is at revision {current}")]
    RevisionInFuture { requested: Revision, current: Revision },
    /// The state that a page token refers to is no longer pinned.
    #[error("the page token has expired; list again from the first page")]
    PageExpired,
    #[error("this node has reached its limit of {limit} watches")]
    TooManyWatches { limit: usize },
    /// Too few voters have free disk space to form a quorum. Nothing was proposed.
    #[error("too few nodes have enough free disk space to form a quorum")]
    DiskFull,
    /// The node's log has been proven wrong. Nothing was proposed.
    #[error("this node is quarantined, because it {0}; try another node")]
    Quarantined(QuarantineCause),
}

fn describe_age(age: Option<Duration>) -> String {
    age.map_or_else(|| "of unknown age".to_owned(), |age| format!("up to {age:?} old"))
}

impl NodeError {
    /// Converts the failure to a client error. `call_kind` appears in the message, for example "writes".
    pub(super) fn from_failure(failure: Failure, call_kind: &'static str, leader: Option<NodeName>) -> Self {
        match failure {
            Failure::NotLeader if leader.is_none() => Self::NoLeader,
            Failure::NotLeader | Failure::NoQuorum => Self::NoQuorum { leader },
            Failure::Overloaded => Self::Overloaded { call_kind },
            Failure::ShuttingDown => Self::ShuttingDown,
            Failure::DiskFull => Self::DiskFull,
            Failure::Unknown | Failure::Unspecified => Self::LeaderChanged,
        }
    }
}
