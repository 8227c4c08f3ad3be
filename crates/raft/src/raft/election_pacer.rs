//! Lets an election finish before the next one starts, however slow the disks and links are (ADR 32).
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

#[derive(Debug, Default)]
pub(super) struct ElectionPacer(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    vote_synced_at: Option<Instant>,
    votes_without_leader: u32,
    transfer_ends_at: Option<Instant>,
    /// The latest vote request to each voter. It is unanswered as long as its guard exists.
    vote_requests: BTreeMap<NodeId, Weak<()>>,
    /// The latest term in which this node let another candidate go first, and the time at which it did.
    yielded: Option<(u64, Instant)>,
}

impl ElectionPacer {
    pub(super) fn record_synced_vote(&self) {
        let mut state = self.0.lock();
        state.vote_synced_at = Some(Instant::now());
        state.votes_without_leader = state.votes_without_leader.saturating_add(1);
    }

    pub(super) fn record_leader(&self) {
        let mut state = self.0.lock();
        (state.votes_without_leader, state.transfer_ends_at) = (0, None);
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
        pacer.record_synced_vote();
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
