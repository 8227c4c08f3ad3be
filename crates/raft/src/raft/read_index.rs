//! Determines read indexes. A node may serve a linearizable read once it has applied the read index.
//!
//! The leader's commit index is a valid read index once a quorum of voters has confirmed the leader and its term *after
//! the read arrived*. A new leader would need a vote from one of those voters, so no newer leader can have committed
//! anything before the read arrived. The commit index therefore covers all writes acknowledged before the read,
//! provided that the leader has committed an entry in its current term.
//!
//! A follower's read index request also counts as that follower's confirmation of the leader. With three voters, the
//! leader and that follower already form a quorum. Otherwise, the leader first asks the voters that it heard from most
//! recently, and the remaining voters after a short delay.
//!
//! openraft's own ReadIndex implementation isn't used, because it accepts confirmations sent before the read arrived
//! (see `docs/design/consensus.md`).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, oneshot},
    time::Instant,
};

use super::{
    Raft,
    shared::{ReadIndexError, ReadIndexSender, SharedState, is_quorum},
    types::{LogId, Membership, Vote},
};
use crate::{
    model::{LogIndex, NodeId, Term},
    wire::internal::{ConfirmLeaderRequest, forward_request::Request, forward_response::Response},
};

/// The maximum number of queued read index requests. Nodes batch their reads, so each has only a few requests in
/// flight.
pub(super) const QUEUE_CAPACITY: usize = 1_024;
/// The time allowed for a quorum to confirm the leader. Callers may retry.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(1);
/// If a confirmation round takes longer than this, the next one starts without waiting for it.
const OVERLAP_DELAY: Duration = Duration::from_millis(100);
/// The delay before the leader hedges by asking the remaining voters to confirm its leadership.
const HEDGE_DELAY: Duration = Duration::from_millis(20);

impl Raft {
    /// Returns a read index for all reads that arrived before this call. Fails if a quorum of voters doesn't confirm
    /// this node's leadership in time.
    pub async fn read_index(&self) -> Result<LogIndex, ReadIndexError> {
        let (sender, receiver) = oneshot::channel();
        if self.shared.read_sender.send(sender).await.is_err() {
            return Err(ReadIndexError::ShuttingDown);
        }
        receiver.await.unwrap_or(Err(ReadIndexError::ShuttingDown))
    }

    /// Returns this node's last log index if it still follows `leader` in `term`. Returns `None` if its latest vote is
    /// for another leader or term, or if it is shutting down.
    pub fn confirm_leader(&self, term: Term, leader: NodeId) -> Option<LogIndex> {
        let is_follower = self.shared.log.latest_vote() == Some(Vote::new_committed(term.0, leader.0));
        let is_follower = is_follower && self.shared.standing.may_follow(term.0);
        (is_follower && !self.shared.stopping.is_cancelled()).then(|| self.shared.log.last_index())
    }

    /// Returns a read index for a follower that has just confirmed this node as the leader of `term`. `last` is the
    /// follower's last log index. Other voters are only contacted if the leader and the follower don't form a quorum.
    pub async fn read_index_for(
        &self,
        follower: NodeId,
        term: Term,
        last: LogIndex,
    ) -> Result<LogIndex, ReadIndexError> {
        let _guard = self.shared.core_tasks.token();
        if self.shared.stopping.is_cancelled() {
            return Err(ReadIndexError::ShuttingDown);
        }
        let confirmations = BTreeSet::from([self.shared.node_id.0, follower.0]);
        if self.shared.acknowledgements.is_log_intact(follower, last)
            && let Some(index) = self.shared.commit_index(term, confirmations).await?
        {
            return Ok(index);
        }
        self.read_index().await
    }
}

impl SharedState {
    /// Serves read index requests until the node stops. All queued requests share one confirmation round. Requests that
    /// arrive during a round wait for the next.
    pub(super) async fn serve_read_indexes(self: Arc<Self>, mut requests: mpsc::Receiver<ReadIndexSender>) {
        let slow_voters = Mutex::default();
        let (mut rounds, mut overlap_at) = (FuturesUnordered::new(), Instant::now());
        loop {
            let is_idle = rounds.is_empty();
            let next_request = async {
                if !is_idle {
                    tokio::time::sleep_until(overlap_at).await;
                }
                requests.recv().await
            };
            let first = tokio::select! {
                biased;
                Some(()) = rounds.next() => continue,
                first = next_request => first,
            };
            let Some(first) = first else { return };
            let mut waiters = vec![first];
            while let Ok(next) = requests.try_recv() {
                waiters.push(next);
            }
            overlap_at = Instant::now() + OVERLAP_DELAY;
            rounds.push(self.run_round(waiters, &slow_voters));
        }
    }

    async fn run_round(&self, waiters: Vec<ReadIndexSender>, slow_voters: &Mutex<BTreeSet<NodeId>>) {
        let index = tokio::time::timeout(QUORUM_TIMEOUT, self.confirm_with_quorum(slow_voters)).await;
        let index = index.unwrap_or(Err(ReadIndexError::NoQuorum));
        for sender in waiters {
            let _ = sender.send(index);
        }
    }

    /// Returns the commit index after a quorum of voters has confirmed this leader. `slow_voters` contains the voters
    /// that responded late in earlier rounds. They are asked last.
    async fn confirm_with_quorum(&self, slow_voters: &Mutex<BTreeSet<NodeId>>) -> Result<LogIndex, ReadIndexError> {
        let (term, membership, mut others) = self.term_and_voters()?;
        others.sort_by_key(|voter| !slow_voters.lock().contains(voter));
        // The commit index of a new leader may be stale until the leader has committed an entry of its own term.
        self.progress.wait_for_term(term).await;

        let mut confirmations = BTreeSet::from([self.node_id.0]);
        let mut contacted_voters = confirmations.clone();
        let mut responses = FuturesUnordered::new();
        while !is_quorum(membership.get_joint_config(), &contacted_voters) {
            let Some(voter) = others.pop() else { break };
            contacted_voters.insert(voter.0);
            responses.push(self.request_confirmation(term, voter));
        }
        let hedge_timer = tokio::time::sleep(HEDGE_DELAY);
        tokio::pin!(hedge_timer);
        while !is_quorum(membership.get_joint_config(), &confirmations) {
            tokio::select! {
                Some((voter, is_follower)) = responses.next(), if !responses.is_empty() => {
                    if is_follower {
                        confirmations.insert(voter.0);
                        slow_voters.lock().remove(&voter);
                    } else {
                        responses.extend(others.drain(..).map(|voter| self.request_confirmation(term, voter)));
                    }
                }
                () = &mut hedge_timer, if !others.is_empty() => {
                    slow_voters.lock().extend(contacted_voters.difference(&confirmations).copied().map(NodeId));
                    responses.extend(others.drain(..).map(|voter| self.request_confirmation(term, voter)));
                }
                else => return Err(ReadIndexError::NoQuorum),
            }
        }
        self.commit_index(term, confirmations)
            .await?
            .ok_or(ReadIndexError::NoQuorum)
    }

    /// Asks a voter whether it still follows this node in `term`.
    async fn request_confirmation(&self, term: Term, voter: NodeId) -> (NodeId, bool) {
        let request = Request::ConfirmLeader(ConfirmLeaderRequest {});
        let reply = self.peers.forward(voter, term, request, QUORUM_TIMEOUT).await;
        let is_follower = match reply.map(|reply| reply.response) {
            Ok(Response::ConfirmedThrough(last)) => self.acknowledgements.is_log_intact(voter, LogIndex(last)),
            _ => false,
        };
        (voter, is_follower)
    }

    /// Returns the term in which this node is leader, the configuration, and the other voters, ordered from least to
    /// most recently heard from.
    fn term_and_voters(&self) -> Result<(Term, Membership, Vec<NodeId>), ReadIndexError> {
        let metrics = self.core.metrics();
        let metrics = metrics.borrow_watched();
        if !metrics.state.is_leader() {
            return Err(ReadIndexError::NotLeader);
        }
        let membership = metrics.membership_config.membership().clone();
        let mut others: Vec<_> = membership.voter_ids().map(NodeId).collect();
        others.retain(|id| *id != self.node_id);
        others.sort_by_key(|id| metrics.heartbeat.as_ref()?.get(&id.0)?.as_ref().copied());
        Ok((Term(metrics.current_term), membership, others))
    }

    /// Returns this leader's commit index if `confirmations` is a quorum and this node still leads `term`.
    async fn commit_index(&self, term: Term, confirmations: BTreeSet<u64>) -> Result<Option<LogIndex>, ReadIndexError> {
        let local_id = self.node_id;
        // Avoid `with_raft_state`, which logs an error whenever the caller times out.
        let (sender, receiver) = oneshot::channel();
        let request = self.core.external_request(move |state| {
            let core = CoreState {
                vote: state.vote_ref(),
                membership: state.membership_state.effective().membership(),
                committed: state.local_committed(),
            };
            let _ = sender.send(core.commit_index(local_id, term, &confirmations));
        });
        let index = async {
            request.await.map_err(|_| ReadIndexError::ShuttingDown)?;
            receiver.await.map_err(|_| ReadIndexError::ShuttingDown)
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
    fn commit_index(&self, local_id: NodeId, term: Term, confirmations: &BTreeSet<u64>) -> Option<LogIndex> {
        let is_leader = *self.vote == Vote::new_committed(term.0, local_id.0);
        let committed = self.committed?;
        let in_current_term = committed.committed_leader_id().term == term.0;
        (is_leader && in_current_term && is_quorum(self.membership.get_joint_config(), confirmations))
            .then(|| LogIndex(committed.index()))
    }
}

#[cfg(test)]
mod tests {
    use super::{super::types::log_id, *};

    #[test]
    fn read_index_requires_leadership_quorum_and_entry_of_own_term() {
        let voters = |ids: &[u64]| Membership::new_with_defaults(vec![ids.iter().copied().collect()], []);
        let index = |vote: Vote, membership: &Membership, committed: Option<LogId>, confirmations: &[u64]| {
            let core = CoreState {
                vote: &vote,
                membership,
                committed: committed.as_ref(),
            };
            core.commit_index(NodeId(1), Term(4), &confirmations.iter().copied().collect())
        };
        let (three, committed) = (voters(&[1, 2, 3]), Some(log_id(4, 9)));
        let vote = Vote::new_committed(4, 1);
        assert_eq!(index(vote, &three, committed, &[1, 2]), Some(LogIndex(9)));
        assert_eq!(index(vote, &three, Some(log_id(3, 9)), &[1, 2]), None, "earlier term");
        assert_eq!(index(vote, &three, None, &[1, 2]), None, "nothing committed");
        assert_eq!(index(vote, &three, committed, &[1]), None, "only the leader confirmed");
        assert_eq!(index(vote, &three, committed, &[1, 7]), None, "not a voter");
        let five = voters(&[1, 2, 3, 4, 5]);
        assert_eq!(index(vote, &five, committed, &[1, 2]), None, "two of five");
        assert_eq!(index(vote, &five, committed, &[1, 2, 5]), Some(LogIndex(9)));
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
        let has_quorum = |configs: &[&[u64]], nodes: &[u64]| {
            let configs = configs.iter().map(|voters| voters.iter().copied().collect());
            let membership = Membership::new_with_defaults(configs.collect(), []);
            is_quorum(membership.get_joint_config(), &nodes.iter().copied().collect())
        };
        assert!(has_quorum(&[&[1]], &[1]));
        assert!(has_quorum(&[&[1, 2]], &[1, 2]));
        assert!(has_quorum(&[&[1, 2, 3]], &[1, 3]));
        assert!(!has_quorum(&[&[1, 2, 3]], &[1]));
        assert!(!has_quorum(&[&[1, 2, 3]], &[1, 4]));
        assert!(!has_quorum(&[&[1, 2, 3, 4]], &[1, 2]));
        assert!(!has_quorum(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2]));
        assert!(has_quorum(&[&[1, 2, 3], &[1, 4, 5]], &[1, 2, 5]));
    }
}
