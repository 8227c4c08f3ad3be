//! Detects a leader that lacks entries which this node has committed (docs/design/members.md).
//!
//! Every leader has all committed entries, unless a voter has forgotten some. openraft relies on that: it takes any log
//! id at or below the commit index for a match, and would apply the new leader's entries on top of the old ones.
//!
//! Terms never decrease within a log. Two log ids whose terms and indexes are in opposite orders are therefore from
//! different logs, as are two terms at one index. Before a leader can append to this node's log, it has to name its
//! entry at the commit index, or an earlier one of its own term, so comparing ids is enough. A snapshot is the
//! exception: it says nothing about the entries before its last.

use openraft::RaftState;

use super::{
    Raft,
    shared::SharedState,
    types::{LogId, TypeConfig, Vote, log_id},
};
use crate::{
    model::{LogIndex, NodeId, Term},
    storage::{Quarantine, QuarantineCause},
};

impl Raft {
    /// Returns true if this node's state may serve reads once it has reached `index`, the read index from `leader`.
    pub async fn accepts_read_index(&self, leader: NodeId, term: Term, index: LogIndex) -> bool {
        // A read index is always that of an entry of the leader's own term.
        let vote = Vote::new_committed(term.0, leader.0);
        self.shared.check_leader(&vote, [log_id(term.0, index.0)]).await
    }
}

impl SharedState {
    /// Compares `ids`, which are from the log of `leader`, with this node's committed log. Returns false if they
    /// contradict it, and quarantines this node unless the leader has been deposed.
    pub(super) async fn check_leader(&self, leader: &Vote, ids: impl IntoIterator<Item = LogId>) -> bool {
        if !self.check_sole_voter_against_leader(*leader).await {
            return false;
        }
        let Some(committed) = self.metrics(|metrics| metrics.local_committed) else {
            return true;
        };
        if !self.check_sole_winner(leader, committed) {
            return false;
        }
        let (term, node) = (leader.leader_id.term, leader.leader_id.voted_for);
        let Some(id) = ids.into_iter().find(|id| are_incompatible(*id, committed)) else {
            return true;
        };
        // A deposed leader may well lack committed entries. The term in the metrics can be outdated.
        match self.core_state(|state| state.vote_ref().leader_id.term).await {
            Some(own_term) if term < own_term => true,
            Some(_) => {
                self.diverge(format!(
                    "this node has committed {committed}, but node {node}, the leader of term {term}, has {id}"
                ));
                false
            }
            None => false,
        }
    }

    /// Returns false, and quarantines this node, if its `committed` entry is from another winner of the term of
    /// `leader`. Equal log ids then stand for different entries.
    pub(super) fn check_sole_winner(&self, leader: &Vote, committed: LogId) -> bool {
        let (term, node) = (leader.leader_id.term, leader.leader_id.voted_for);
        if let Some(rival) = self.log.latest_vote().filter(|own| is_rival(own, leader))
            && committed.committed_leader_id().term == term
        {
            let rival = rival.leader_id.voted_for;
            self.diverge(format!("nodes {rival} and {node} have both won term {term}"));
            return false;
        }
        true
    }

    pub(super) fn diverge(&self, evidence: String) {
        let cause = QuarantineCause::Diverged;
        self.withdraw(Quarantine { cause, evidence });
    }
}

/// Returns true if the log in `state` provably lacks `id`. Of the purged entries, only the last is known.
pub(super) fn lacks(state: &RaftState<TypeConfig>, id: LogId) -> bool {
    let log = &state.log_ids;
    match log.purged().filter(|purged| id.index() <= purged.index()) {
        Some(purged) => are_incompatible(id, *purged),
        None => log.get(id.index()) != Some(id),
    }
}

/// Returns true if two nodes have won the same term.
fn is_rival(own: &Vote, other: &Vote) -> bool {
    let (own_id, other_id) = (&own.leader_id, &other.leader_id);
    own.committed && other.committed && own_id.term == other_id.term && own_id.voted_for != other_id.voted_for
}

/// Returns true if no log can contain both entries.
fn are_incompatible(one: LogId, other: LogId) -> bool {
    one.cmp(&other) != one.index().cmp(&other.index())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_of_one_log_are_ordered_by_index() {
        let is_incompatible = |(term, index)| are_incompatible(log_id(term, index), log_id(3, 10));
        for id in [(2, 9), (3, 9), (3, 10), (3, 11), (4, 11)] {
            assert!(!is_incompatible(id), "{id:?}");
        }
        for id in [(4, 9), (4, 10), (2, 10), (2, 11)] {
            assert!(is_incompatible(id), "{id:?}");
        }
    }

    #[test]
    fn only_two_winners_of_one_term_are_rivals() {
        let own = Vote::new_committed(4, 1);
        assert!(is_rival(&own, &Vote::new_committed(4, 2)));
        assert!(!is_rival(&own, &own));
        assert!(!is_rival(&own, &Vote::new_committed(5, 2)));
        assert!(!is_rival(&Vote::new(4, 1), &Vote::new_committed(4, 2)));
    }
}
