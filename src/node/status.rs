//! The status of a node, and the hash of its state.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{Node, NodeError};
use crate::{
    blocking,
    model::{LogIndex, Member},
    raft::Role,
    wire::snapshot,
};

/// A node's status from its own point of view. It is available without a quorum.
#[derive(Clone, Debug)]
pub struct NodeStatus {
    /// The node's role in the current term.
    pub role: Role,
    /// The current leader, if this node knows it.
    pub leader: Option<Arc<Member>>,
    /// The index of the last entry in the node's log.
    pub log_index: LogIndex,
    /// The index of the last entry that the state machine has applied.
    pub applied_index: LogIndex,
    /// The time since the node last heard from a quorum. `None` if it hasn't since it started.
    pub since_quorum: Option<Duration>,
    /// Whether lease time advances, as far as the node can tell.
    pub lease_clock_running: bool,
    /// The time since the node started.
    pub uptime: Duration,
}

/// The hash of a state machine's content at one log index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateHash {
    /// The log index at which the hash was taken.
    pub applied_index: LogIndex,
    /// The SHA-256 hash of the canonical snapshot items.
    pub hash: Vec<u8>,
}

/// A follower reports the lease clock as running if its state is at most this old.
const RUNNING_CLOCK_MAX_AGE: Duration = Duration::from_secs(2);

impl Node {
    /// Returns the node's status.
    #[must_use]
    pub fn status(&self) -> NodeStatus {
        let raft = self.0.raft.status();
        let age = self.age();
        let is_leader = raft.role == Role::Leader;
        let since_quorum = if is_leader {
            self.0.raft.last_quorum_ack().map(|ack: Instant| ack.elapsed())
        } else {
            age
        };
        NodeStatus {
            role: raft.role,
            leader: self.leader(),
            log_index: raft.last_log_index,
            applied_index: self.0.hub.view().applied,
            since_quorum,
            lease_clock_running: if is_leader {
                self.0.proposer.clock_running()
            } else {
                age.is_some_and(|age| age <= RUNNING_CLOCK_MAX_AGE)
            },
            uptime: self.uptime(),
        }
    }

    /// Returns the hash of the state at exactly `index`, or of the current state if `index` is 0. Waits until the
    /// node has applied that index.
    ///
    /// # Errors
    /// The inner error is the applied index if the node has already passed `index`. The outer error is `NoQuorum` if
    /// the node doesn't reach `index` before the deadline, or `ShuttingDown`.
    pub async fn state_hash(
        &self,
        index: LogIndex,
        deadline: Instant,
    ) -> Result<Result<StateHash, LogIndex>, NodeError> {
        let (applied_index, state) = if index == LogIndex(0) {
            let view = self.0.hub.view();
            (view.applied, view.state.clone())
        } else {
            match tokio::time::timeout_at(deadline, self.0.raft.state_at(index)).await {
                Ok(Some(state)) => (index, state),
                Ok(None) => return Ok(Err(self.0.hub.view().applied)),
                Err(_elapsed) => return Err(self.0.forwarder.to_node_error(super::error::Failure::NoQuorum)),
            }
        };
        let hash = blocking::run(move || snapshot::state_hash(&state).to_vec())
            .await
            .map_err(|_| NodeError::ShuttingDown)?;
        Ok(Ok(StateHash { applied_index, hash }))
    }
}
