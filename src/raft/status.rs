//! A node's view of its Raft state.

use std::collections::BTreeMap;

use openraft::ServerState;

use super::{Metrics, types::LogId};
use crate::model::{LogIndex, NodeId, Term};

/// The role of a node in its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The leader of the term.
    Leader,
    /// A voter that follows a leader or waits for one.
    Follower,
    /// A voter that requests votes.
    Candidate,
    /// A node that receives the log but can't vote.
    Learner,
    /// A node on which Raft has stopped.
    Stopped,
}

impl Role {
    /// Returns the role's name in the API and on the command line.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Follower => "follower",
            Self::Candidate => "candidate",
            Self::Learner => "learner",
            Self::Stopped => "stopped",
        }
    }
}

/// A node's view of its Raft state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    /// The node's role.
    pub role: Role,
    /// The node's term.
    pub term: Term,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The last index of the log, or 0 if the log is empty.
    pub last_log_index: LogIndex,
    /// The last index that the node knows to be committed.
    pub committed_index: LogIndex,
    /// The last index that the node has applied.
    pub applied_index: LogIndex,
    /// The last index that the latest snapshot covers.
    pub snapshot_index: Option<LogIndex>,
    /// The last index that was purged from the log.
    pub purged_index: Option<LogIndex>,
    /// The last index that each follower has acknowledged. Empty unless this node is the leader.
    pub matched_indexes: BTreeMap<NodeId, LogIndex>,
}

fn role_of(metrics: &Metrics) -> Role {
    match metrics.state {
        ServerState::Leader => Role::Leader,
        ServerState::Follower => Role::Follower,
        ServerState::Candidate => Role::Candidate,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    }
}

pub(super) fn status_of(metrics: &Metrics) -> RaftStatus {
    let index = |id: Option<LogId>| id.map(|id| LogIndex(id.index()));
    let followers = metrics
        .replication
        .iter()
        .flatten()
        .filter(|(id, _)| **id != metrics.id);
    RaftStatus {
        role: role_of(metrics),
        term: Term(metrics.current_term),
        leader: metrics.current_leader.map(NodeId),
        last_log_index: LogIndex(metrics.last_log_index.unwrap_or(0)),
        committed_index: index(metrics.local_committed).unwrap_or_default(),
        applied_index: index(metrics.last_applied).unwrap_or_default(),
        snapshot_index: index(metrics.snapshot),
        purged_index: index(metrics.purged),
        matched_indexes: followers
            .filter_map(|(id, matched)| Some((NodeId(*id), index(*matched)?)))
            .collect(),
    }
}
