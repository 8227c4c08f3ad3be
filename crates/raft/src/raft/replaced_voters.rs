//! Keeps a history that former voters have continued apart from the cluster's own (docs/design/members.md).
//!
//! Nodes whose disks are from before a membership change can be a quorum of the former voters, and elect a leader
//! without any intact node. Their terms and commits then say nothing about the cluster:
//!
//! - A node refuses the Raft calls of a sender whose voters it has seen replaced. That sender lacks a committed entry,
//!   so with intact disks it can't win an election, and is at most a deposed leader.
//! - A sole voter takes part in every election and every commit. If it hears of one that it has missed, it has
//!   forgotten that the cluster has grown, and quarantines itself. It may have accepted writes since. An initial member
//!   proves no growth: that member was removed, and its own disk is the old one.

use std::time::Duration;

use openraft::RaftState;
use tonic::Status;

use super::{
    Raft,
    configuration::ID_OFFSET,
    divergence::lacks,
    shared::{SharedState, voters_of},
    types::{Metrics, TypeConfig, Vote, log_id},
};
use crate::{model::NodeId, peer::Voters, throttle::Throttle};

static REFUSALS: Throttle = Throttle::new(Duration::from_secs(10));

pub(super) fn is_sole_voter(metrics: &Metrics) -> bool {
    metrics.membership_config.voter_ids().eq([metrics.id])
}

fn is_initial_member(id: u64) -> bool {
    id < ID_OFFSET
}

impl Raft {
    /// Returns true if this node is the only voter in its newest configuration.
    pub fn is_sole_voter(&self) -> bool {
        self.shared.metrics(is_sole_voter)
    }
}

impl SharedState {
    pub(super) fn committed_voters(&self) -> Option<Voters> {
        self.metrics(|metrics| voters_of(&metrics.committed_membership_config))
    }

    /// Fails if this node has committed a configuration that replaces the sender's `voters`.
    pub(super) fn check_voters(&self, sender: NodeId, voters: &Voters) -> Result<(), Status> {
        let Some(own) = self.committed_voters().filter(|own| own.replace(voters)) else {
            return Ok(());
        };
        if REFUSALS.allow() {
            tracing::info!(
                target: "roster::raft::quarantine",
                node = sender.0,
                changed_at = own.index,
                "refusing a candidate or leader that lacks a committed change of the voters"
            );
        }
        Err(Status::failed_precondition("the voters have changed"))
    }

    /// Quarantines this node if it is the sole voter, although `reporter` has committed other voters in an entry that
    /// this node lacks.
    pub(super) async fn check_sole_voter_against_report(&self, reporter: NodeId, committed: Voters) {
        if is_initial_member(reporter.0) {
            return;
        }
        let index = committed.index;
        // The lookup fails if this node has purged that part of its log, and the comparison of the indexes if it has
        // changed its configuration since, for example for a new address.
        let is_missed = move |own: &Voters, state: &RaftState<TypeConfig>| {
            committed.replace(own) || (committed.ids != own.ids && lacks(state, log_id(committed.term, index)))
        };
        if self.is_sole_voter_and(is_missed).await == Some(true) {
            self.diverge(format!(
                "this node's log makes it the only voter, but node {reporter} has committed other voters at index \
                 {index}"
            ));
        }
    }

    /// Returns false if this node is the sole voter and hasn't elected `leader`. Quarantines it if that proves growth.
    pub(super) async fn check_sole_voter_against_leader(&self, leader: Vote) -> bool {
        let is_missed = self.is_sole_voter_and(move |_, state| has_missed_election(state.vote_ref(), &leader));
        match is_missed.await {
            Some(false) => true,
            Some(true) if !is_initial_member(leader.leader_id.voted_for) => {
                let (term, node) = (leader.leader_id.term, leader.leader_id.voted_for);
                self.diverge(format!(
                    "this node's log makes it the only voter, but node {node} has won term {term} without it"
                ));
                false
            }
            Some(true) => {
                if REFUSALS.allow() {
                    let node = leader.leader_id.voted_for;
                    tracing::info!(target: "roster::raft::quarantine", node, "refusing a leader that was removed");
                }
                false
            }
            None => false,
        }
    }

    /// Returns whether this node is the sole voter, and `condition` holds for its voters and its state. Returns `None`
    /// if openraft's state can't be read.
    async fn is_sole_voter_and(
        &self,
        condition: impl FnOnce(&Voters, &RaftState<TypeConfig>) -> bool + Send + 'static,
    ) -> Option<bool> {
        if !self.metrics(is_sole_voter) {
            return Some(false);
        }
        let own_id = self.node_id.0;
        // The metrics can be outdated.
        let check = move |state: &RaftState<TypeConfig>| {
            let voters = voters_of(state.membership_state.effective());
            voters.is_some_and(|voters| voters.ids == [own_id] && condition(&voters, state))
        };
        self.core_state(check).await
    }
}

/// Returns true if a node whose vote is `own` can't have voted for `leader`.
fn has_missed_election(own: &Vote, leader: &Vote) -> bool {
    leader.leader_id.term >= own.leader_id.term && leader.leader_id != own.leader_id
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_leaders_of_past_terms_and_own_choice_are_expected() {
        let own = Vote::new(4, 2);
        let leaders = [(3, 3), (4, 2), (4, 3), (5, 2)];
        let missed = leaders.map(|(term, node)| has_missed_election(&own, &Vote::new_committed(term, node)));
        assert_eq!(missed, [false, false, true, true]);
    }
}
