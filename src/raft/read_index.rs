//! Determines read indexes. A node may answer a linearizable read once it has applied the read index.
//!
//! The leader's commit index is the read index once a quorum of voters has confirmed, *since the read arrived*, that
//! they still follow this leader in this term. A leader of a later term needs the vote of one of them. So no later
//! leader had committed anything when the read arrived, and all earlier acknowledged writes are at or below this commit
//! index, provided that it is of the leader's own term.
//!
//! A follower that requests a read index for its own readers confirms the leader in the same message. With three
//! voters, that completes the quorum. Otherwise, the leader asks the voters that it heard from last, and the others if
//! these don't answer soon.
//!
//! openraft has a read index of its own. It isn't used, because it accepts confirmations that are older than the read
//! (see `docs/adr/0015-read-indexes.md`).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::async_runtime::watch::WatchReceiver as _;
use tokio::sync::{mpsc, oneshot, watch};

use super::{
    Core, Role,
    error::ReadIndexError,
    log::Log,
    quarantine::Acknowledgements,
    status::role_of,
    types::{LogId, Membership, Vote},
};
use crate::{
    model::{LeaseTime, LogIndex, NodeId, Term},
    peer::Peers,
    wire::internal::{ConfirmLeaderRequest, forward_request::Request, forward_response::Response},
};

/// The maximum number of calls that wait for a read index. Each node sends few at a time, for all its readers.
pub(super) const WAITING_MAX: usize = 1_024;
/// The time within which a quorum must confirm the leader. Callers may retry.
const QUORUM_TIMEOUT: Duration = Duration::from_millis(500);
/// If the first voters take longer than this, the leader asks the others as well.
const ASK_OTHERS_AFTER: Duration = Duration::from_millis(20);

/// Sends the read index to a waiting call.
pub(super) type ReadIndexSender = oneshot::Sender<Result<LogIndex, ReadIndexError>>;

/// Determines read indexes; cheap to clone.
#[derive(Clone)]
pub(super) struct ReadIndexes {
    pub(super) node_id: NodeId,
    pub(super) core: Core,
    pub(super) log: Log,
    pub(super) peers: Arc<Peers>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
    /// The latest term whose first entry was applied.
    pub(super) opened: watch::Receiver<Option<(Term, LeaseTime)>>,
}

impl ReadIndexes {
    /// Answers calls until the node stops. All waiting calls share one confirmation round. Calls that arrive during a
    /// round wait for the next.
    pub(super) async fn run(self, mut calls: mpsc::Receiver<ReadIndexSender>) {
        let mut slow = BTreeSet::new();
        while let Some(first) = calls.recv().await {
            let mut waiting = vec![first];
            while let Ok(next) = calls.try_recv() {
                waiting.push(next);
            }
            let index = tokio::time::timeout(QUORUM_TIMEOUT, self.confirmed_by_voters(&mut slow)).await;
            let index = index.unwrap_or(Err(ReadIndexError::NoQuorum));
            for answer in waiting {
                let _caller_left = answer.send(index);
            }
        }
    }

    /// Confirms `leader` if this node's latest vote is for it in `term`, and returns the last index of this node's log.
    pub(super) fn confirm_leader(&self, term: Term, leader: NodeId) -> Option<LogIndex> {
        let follows = self.log.latest_vote() == Some(Vote::new_committed(term.0, leader.0));
        follows.then(|| self.log.last_index())
    }

    /// Returns the read index for reads on another node, which has confirmed this leader of `term` since they arrived.
    /// Returns `None` if the two nodes aren't a quorum.
    ///
    /// # Errors
    /// The core doesn't respond in time, or the node is shutting down.
    pub(super) async fn confirmed_by_follower(
        &self,
        term: Term,
        follower: NodeId,
        last: LogIndex,
    ) -> Result<Option<LogIndex>, ReadIndexError> {
        if !self.acknowledgements.may_be_complete(follower, last) {
            return Ok(None);
        }
        self.commit_index(term, BTreeSet::from([self.node_id.0, follower.0]))
            .await
    }

    /// Returns the commit index after a quorum of voters has confirmed this leader. `slow` contains the voters that
    /// responded late in earlier rounds. They are asked last.
    async fn confirmed_by_voters(&self, slow: &mut BTreeSet<NodeId>) -> Result<LogIndex, ReadIndexError> {
        let (term, membership, mut others) = self.voters()?;
        others.sort_by_key(|voter| !slow.contains(voter));
        // The commit index of a new leader may be stale until the leader has committed an entry of its own term.
        let mut opened = self.opened.clone();
        let has_committed = |opened: &Option<(Term, LeaseTime)>| opened.is_some_and(|(opened, _)| opened >= term);
        if opened.wait_for(has_committed).await.is_err() {
            return Err(ReadIndexError::ShuttingDown);
        }

        let mut confirmed = BTreeSet::from([self.node_id.0]);
        let mut asked = confirmed.clone();
        let mut answers = FuturesUnordered::new();
        while !is_quorum(&membership, &asked) {
            let Some(voter) = others.pop() else { break };
            asked.insert(voter.0);
            answers.push(self.ask(term, voter));
        }
        let ask_others = tokio::time::sleep(ASK_OTHERS_AFTER);
        tokio::pin!(ask_others);
        while !is_quorum(&membership, &confirmed) {
            tokio::select! {
                Some((voter, follows)) = answers.next(), if !answers.is_empty() => {
                    if follows {
                        confirmed.insert(voter.0);
                        slow.remove(&voter);
                    } else {
                        answers.extend(others.drain(..).map(|voter| self.ask(term, voter)));
                    }
                }
                () = &mut ask_others, if !others.is_empty() => {
                    slow.extend(asked.difference(&confirmed).copied().map(NodeId));
                    answers.extend(others.drain(..).map(|voter| self.ask(term, voter)));
                }
                else => return Err(ReadIndexError::NoQuorum),
            }
        }
        self.commit_index(term, confirmed)
            .await?
            .ok_or(ReadIndexError::NoQuorum)
    }

    /// Asks a voter whether it still follows this node in `term`.
    async fn ask(&self, term: Term, voter: NodeId) -> (NodeId, bool) {
        let question = Request::ConfirmLeader(ConfirmLeaderRequest {});
        let follows = match self.peers.forward(voter, term, question, QUORUM_TIMEOUT).await {
            Ok(answer) => match answer.response {
                Response::ConfirmedThrough(last) => self.acknowledgements.may_be_complete(voter, LogIndex(last)),
                _ => false,
            },
            Err(_unreachable) => false,
        };
        (voter, follows)
    }

    /// Returns the term that this node leads, the configuration, and the other voters, ordered from least to most
    /// recently heard from.
    fn voters(&self) -> Result<(Term, Membership, Vec<NodeId>), ReadIndexError> {
        let metrics = self.core.metrics();
        let metrics = metrics.borrow_watched();
        if role_of(&metrics) != Role::Leader {
            let leader = metrics.current_leader.filter(|leader| *leader != metrics.id);
            return Err(ReadIndexError::NotLeader {
                leader: leader.map(NodeId),
            });
        }
        let heard = |id: &u64| metrics.heartbeat.as_ref()?.get(id)?.as_ref().copied();
        let membership = metrics.membership_config.membership().clone();
        let mut others: Vec<u64> = membership.voter_ids().filter(|id| *id != metrics.id).collect();
        others.sort_by_key(heard);
        Ok((
            Term(metrics.current_term),
            membership,
            others.into_iter().map(NodeId).collect(),
        ))
    }

    /// Returns this leader's commit index if `confirmed` is a quorum and this node still leads `term`.
    async fn commit_index(&self, term: Term, confirmed: BTreeSet<u64>) -> Result<Option<LogIndex>, ReadIndexError> {
        let own = self.node_id;
        let (sender, answer) = oneshot::channel();
        let requested = self.core.external_request(move |state| {
            let core = CoreState {
                vote: state.vote_ref(),
                membership: state.membership_state.effective().membership(),
                committed: state.local_committed(),
            };
            let _caller_left = sender.send(core.commit_index(own, term, &confirmed));
        });
        let index = async {
            requested.await.map_err(|_stopped| ReadIndexError::ShuttingDown)?;
            answer.await.map_err(|_stopped| ReadIndexError::ShuttingDown)
        };
        let index = tokio::time::timeout(QUORUM_TIMEOUT, index).await;
        index.unwrap_or(Err(ReadIndexError::NoQuorum))
    }
}

/// The part of openraft's state that determines a read index.
struct CoreState<'a> {
    vote: &'a Vote,
    membership: &'a Membership,
    committed: Option<&'a LogId>,
}

impl CoreState<'_> {
    fn commit_index(&self, own: NodeId, term: Term, confirmed: &BTreeSet<u64>) -> Option<LogIndex> {
        let leads = *self.vote == Vote::new_committed(term.0, own.0);
        let committed = self.committed?;
        let of_this_term = committed.committed_leader_id().term == term.0;
        (leads && of_this_term && is_quorum(self.membership, confirmed)).then(|| LogIndex(committed.index()))
    }
}

/// Returns whether `nodes` contains a majority of the voters. While the voters are being changed, it must contain a
/// majority of the old and of the new ones.
pub(super) fn is_quorum(membership: &Membership, nodes: &BTreeSet<u64>) -> bool {
    let mut configs = membership.get_joint_config().iter();
    configs.all(|voters| voters.intersection(nodes).count() > voters.len() / 2)
}

#[cfg(test)]
mod tests {
    use super::{super::types::log_id, *};

    #[test]
    fn read_index_requires_leadership_quorum_and_entry_of_own_term() {
        let voters = |ids: &[u64]| Membership::new_with_defaults(vec![ids.iter().copied().collect()], []);
        let index = |vote: Vote, membership: &Membership, committed: Option<LogId>, confirmed: &[u64]| {
            let core = CoreState {
                vote: &vote,
                membership,
                committed: committed.as_ref(),
            };
            core.commit_index(NodeId(1), Term(4), &confirmed.iter().copied().collect())
        };
        let (three, committed) = (voters(&[1, 2, 3]), Some(log_id(4, 9)));
        let own = Vote::new_committed(4, 1);
        assert_eq!(index(own, &three, committed, &[1, 2]), Some(LogIndex(9)));
        assert_eq!(index(own, &three, Some(log_id(3, 9)), &[1, 2]), None, "earlier term");
        assert_eq!(index(own, &three, None, &[1, 2]), None, "nothing committed");
        assert_eq!(index(own, &three, committed, &[1]), None, "only itself");
        assert_eq!(index(own, &three, committed, &[1, 7]), None, "not a voter");
        let five = voters(&[1, 2, 3, 4, 5]);
        assert_eq!(index(own, &five, committed, &[1, 2]), None, "two of five");
        assert_eq!(index(own, &five, committed, &[1, 2, 5]), Some(LogIndex(9)));
        for other in [
            Vote::new(4, 1),
            Vote::new(5, 2),
            Vote::new_committed(5, 2),
            Vote::new_committed(5, 1),
            Vote::new_committed(3, 1),
        ] {
            assert_eq!(index(other, &three, committed, &[1, 2]), None, "{other:?}");
        }
    }

    #[test]
    fn quorum_is_a_majority_of_each_voter_set() {
        let of = |configs: &[&[u64]], nodes: &[u64]| {
            let configs = configs.iter().map(|voters| voters.iter().copied().collect());
            let membership = Membership::new_with_defaults(configs.collect(), []);
            is_quorum(&membership, &nodes.iter().copied().collect())
        };
        assert!(of(&[&[1]], &[1]));
        assert!(of(&[&[1, 2]], &[1, 2]));
        assert!(of(&[&[1, 2, 3]], &[1, 3]));
        assert!(!of(&[&[1, 2, 3]], &[1]));
        assert!(!of(&[&[1, 2, 3]], &[1, 4]));
        assert!(!of(&[&[1, 2, 3, 4]], &[1, 2]));
        assert!(!of(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2]));
        assert!(of(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2, 5]));
    }
}
