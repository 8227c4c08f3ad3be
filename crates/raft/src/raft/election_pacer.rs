//! Lets an election finish before the next one starts, however slow the disks and links are (docs/design/consensus.md).
//!
//! openraft's timers are fixed and short, but they only start pre-votes. This module withholds pre-votes, which can
//! delay an election but never affects safety.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::NodeId;

/// The pause after a vote doubles with each election that produces no leader, up to this many times.
const DOUBLINGS_MAX: u32 = 4;
/// The longest time for which a node waits for the vote request of a candidate whose pre-vote it has granted.
const HEAD_START_MAX: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct ElectionPacer(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    vote_synced_at: Option<Instant>,
    /// The duration of this node's last sync of a vote. Other nodes probably take as long.
    vote_sync_time: Duration,
    votes_without_leader: u32,
    head_start: Option<HeadStart>,
    transfer_ends_at: Option<Instant>,
    /// The latest vote request to each voter. It is unanswered as long as its guard exists.
    vote_requests: BTreeMap<NodeId, Weak<()>>,
    /// The latest term in which this node let another candidate go first, and the time at which it did.
    yielded: Option<(u64, Instant)>,
}

/// The time that the first candidate of a term gets to sync its own vote. Only then does it request those of others.
#[derive(Clone, Copy, Debug)]
struct HeadStart {
    term: u64,
    candidate: NodeId,
    ends_at: Instant,
}

impl ElectionPacer {
    pub(super) fn record_synced_vote(&self, sync_time: Duration) {
        let mut state = self.0.lock();
        (state.vote_synced_at, state.vote_sync_time) = (Some(Instant::now()), sync_time);
        state.votes_without_leader = state.votes_without_leader.saturating_add(1);
    }

    pub(super) fn record_leader(&self) {
        let mut state = self.0.lock();
        (state.votes_without_leader, state.transfer_ends_at, state.head_start) = (0, None, None);
    }

    /// Gives the target of a leadership transfer a head start of `duration`.
    pub(super) fn record_transfer(&self, duration: Duration) {
        self.0.lock().transfer_ends_at = Some(Instant::now() + duration);
    }

    /// Returns true while this node must neither request nor grant pre-votes. The pause starts when a vote is on disk,
    /// whereas openraft's election timeout includes the sync.
    pub(super) fn is_paused(&self, heartbeat: Duration) -> bool {
        let state = self.0.lock();
        let pause = heartbeat * (1 << state.votes_without_leader.min(DOUBLINGS_MAX));
        let ends_at = state.vote_synced_at.map(|at| at + pause).max(state.transfer_ends_at);
        ends_at.is_some_and(|ends_at| Instant::now() < ends_at)
    }

    /// Gives the first candidate of `term` a head start. Later ones get none, because that candidate may be unable to
    /// receive its pre-votes, and would then hold up all others for good.
    pub(super) fn record_granted_pre_vote(&self, term: u64, candidate: NodeId) {
        let mut state = self.0.lock();
        if state.head_start.is_none_or(|earlier| earlier.term < term) {
            let ends_at = Instant::now() + HEAD_START_MAX.min(state.vote_sync_time * 5 / 4);
            state.head_start = Some(HeadStart {
                term,
                candidate,
                ends_at,
            });
        }
    }

    /// Returns the candidate that has a head start. This node must then request no pre-votes, and grant none to a higher
    /// id. If the requests of a lower id have crossed the candidate's, the candidate yields.
    pub(super) fn preferred_candidate(&self) -> Option<NodeId> {
        let head_start = self.0.lock().head_start?;
        (Instant::now() < head_start.ends_at).then_some(head_start.candidate)
    }

    /// Marks a vote request as unanswered until the returned guard is dropped.
    pub(super) fn begin_vote_request(&self, voter: NodeId) -> Arc<()> {
        let (guard, mut state) = (Arc::new(()), self.0.lock());
        state.vote_requests.retain(|_, request| request.strong_count() > 0);
        state.vote_requests.insert(voter, Arc::downgrade(&guard));
        guard
    }

    pub(super) fn awaits_vote_of(&self, voter: NodeId) -> bool {
        let state = self.0.lock();
        state
            .vote_requests
            .get(&voter)
            .is_some_and(|request| request.strong_count() > 0)
    }

    /// Lets another candidate for `term` go first. A node yields only once per term, because that candidate may be
    /// unable to receive its votes.
    pub(super) fn yield_once(&self, term: u64) {
        let mut state = self.0.lock();
        if state.yielded.is_none_or(|(yielded_term, _)| yielded_term < term) {
            state.yielded = Some((term, Instant::now()));
        }
    }

    /// Returns true if this node has yielded since it requested a pre-vote for `term` at `sent_at`. The requests of the
    /// two candidates have then crossed, and they would split the vote.
    pub(super) fn has_yielded_since(&self, term: u64, sent_at: Instant) -> bool {
        self.0
            .lock()
            .yielded
            .is_some_and(|(yielded_term, at)| yielded_term == term && at >= sent_at)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const HEARTBEAT: Duration = Duration::from_millis(100);

    async fn heartbeats_paused_after_vote(pacer: &ElectionPacer) -> u32 {
        pacer.record_synced_vote(Duration::ZERO);
        let mut count = 0;
        while pacer.is_paused(HEARTBEAT) {
            advance(HEARTBEAT).await;
            count += 1;
        }
        count
    }

    #[tokio::test(start_paused = true)]
    async fn pause_backs_off_until_there_is_a_leader() {
        let pacer = ElectionPacer::default();
        for expected in [2, 4, 8, 16, 16] {
            assert_eq!(heartbeats_paused_after_vote(&pacer).await, expected);
        }
        pacer.record_leader();
        assert_eq!(heartbeats_paused_after_vote(&pacer).await, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn first_candidate_of_a_term_gets_the_time_of_a_sync() {
        let (pacer, first) = (ElectionPacer::default(), NodeId(1));
        for (term, sync_ms, expected) in [(5, 0, 0), (6, 1_200, 15), (6, 1_200, 0), (7, 30_000, 20)] {
            pacer.record_synced_vote(Duration::from_millis(sync_ms));
            pacer.record_granted_pre_vote(term, first);
            let mut heartbeats = 0;
            while pacer.preferred_candidate() == Some(first) {
                advance(HEARTBEAT).await;
                pacer.record_granted_pre_vote(term, NodeId(2));
                heartbeats += 1;
            }
            assert_eq!(heartbeats, expected, "term {term}");
        }
        pacer.record_granted_pre_vote(8, first);
        pacer.record_leader();
        assert_eq!(pacer.preferred_candidate(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn node_yields_once_per_term() {
        let pacer = ElectionPacer::default();
        for (term, expected) in [(5, true), (5, false), (6, true)] {
            let sent_at = Instant::now();
            pacer.yield_once(term);
            advance(HEARTBEAT).await;
            assert_eq!(pacer.has_yielded_since(term, sent_at), expected);
        }
    }
}
