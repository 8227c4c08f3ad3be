//! Limits how fast other nodes can raise this node's term.
//!
//! Terms are durable and never decrease, so a single message with the largest term would prevent all further elections.
//! A fixed limit on each jump would exclude a node that has missed several jumps for good. The limit therefore rises
//! for as long as messages exceed it: fast enough to follow any other node, and too slowly to use up the terms.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::types::Vote;

/// The amount by which the limit rises. Continuous elections need weeks for this many terms.
const STEP: u64 = 1 << 24;
/// The minimum time between two steps. At this rate, the terms last for 2,000 years.
const STEP_INTERVAL: Duration = Duration::from_secs(1);

/// The highest term that this node accepts. A node that has no term yet accepts any, so that it can join at once.
#[derive(Debug, Default)]
pub(super) struct TermLimit(Mutex<Option<Limit>>);

#[derive(Debug)]
struct Limit {
    term: u64,
    raised_at: Instant,
}

impl TermLimit {
    /// Sets the initial limit from this node's first vote. Later votes don't raise it, or jumps could be chained.
    pub(super) fn initialize(&self, own: &Vote) {
        if own.leader_id.term > 0 {
            self.0.lock().get_or_insert_with(|| Limit {
                term: own.leader_id.term.saturating_add(STEP),
                raised_at: Instant::now(),
            });
        }
    }

    /// Checks the vote in another node's request or response. Raft treats a rejected message as lost.
    pub(super) fn check(&self, vote: &Vote) -> Result<(), Status> {
        let (term, mut limit) = (vote.leader_id.term, self.0.lock());
        let Some(limit) = limit.as_mut() else { return Ok(()) };
        if term > limit.term && limit.raised_at.elapsed() >= STEP_INTERVAL {
            (limit.term, limit.raised_at) = (limit.term.saturating_add(STEP), Instant::now());
        }
        if term > limit.term {
            return Err(Status::failed_precondition(format!("term {term} is too far ahead")));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn adopt(limit: &TermLimit, term: u64) -> bool {
        let vote = Vote::new(term, 1);
        limit.check(&vote).map(|()| limit.initialize(&vote)).is_ok()
    }

    #[tokio::test(start_paused = true)]
    async fn jumps_cannot_be_chained_or_saved_up() {
        let limit = TermLimit::default();
        assert!(adopt(&limit, 1));
        tokio::time::advance(1_000 * STEP_INTERVAL).await;
        assert!(!adopt(&limit, 1 << 60));
        assert_eq!((1..100).filter(|steps| adopt(&limit, steps * STEP)).count(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn node_that_missed_jumps_catches_up() {
        let limit = TermLimit::default();
        assert!(adopt(&limit, 1));
        for _ in 1..10 {
            assert!(!adopt(&limit, 10 * STEP));
            tokio::time::advance(STEP_INTERVAL).await;
        }
        assert!(adopt(&limit, 10 * STEP));
    }

    #[test]
    fn new_node_accepts_any_term() {
        let limit = TermLimit::default();
        assert!(adopt(&limit, 0) && adopt(&limit, 1 << 50));
    }
}
