//! A node's view of its Raft state.

use std::collections::BTreeMap;

use openraft::ServerState;

use super::{
    Raft,
    types::{LogId, Metrics},
};
use crate::model::{LogIndex, NodeId, Term};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    Leader,
    Follower,
    Candidate,
    Learner,
    Stopped,
}

impl Role {
    /// Returns the role's name in the API and on the command line.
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

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RaftStatus {
    pub role: Role,
    pub term: Term,
    pub leader: Option<NodeId>,
    /// The last index of the log, or 0 if the log is empty.
    pub last_log_index: LogIndex,
    /// The last index that the node knows to be committed.
    pub committed_index: LogIndex,
    pub applied_index: LogIndex,
    pub snapshot_index: Option<LogIndex>,
    pub purged_index: Option<LogIndex>,
    /// The last index that each follower has acknowledged. Empty unless this node is the leader.
    pub matched_indexes: BTreeMap<NodeId, LogIndex>,
}

impl Raft {
    /// Returns this node's view of its Raft state. Doesn't require a quorum.
    pub fn status(&self) -> RaftStatus {
        let mut status = self.shared.metrics(status_from_metrics);
        let leadership = self.shared.leadership.borrow();
        // The metrics may still report the former leader: see `leadership::current_leadership`.
        if leadership.term > status.term {
            (status.term, status.leader) = (leadership.term, leadership.leader);
            if status.role == Role::Leader {
                status.role = Role::Follower;
            }
        }
        status
    }
}

fn status_from_metrics(metrics: &Metrics) -> RaftStatus {
    let index = |id: Option<LogId>| id.map(|id| LogIndex(id.index()));
    let followers = metrics
        .replication
        .iter()
        .flatten()
        .filter(|(id, _)| **id != metrics.id);
    RaftStatus {
        role: match metrics.state {
            ServerState::Leader => Role::Leader,
            ServerState::Follower => Role::Follower,
            ServerState::Candidate => Role::Candidate,
            ServerState::Learner => Role::Learner,
            ServerState::Shutdown => Role::Stopped,
        },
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
