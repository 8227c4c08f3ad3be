//! Deadlines on the leader's clock.
//!
//! A follower can't forward a relative timeout, because time spent in transit wouldn't count. It sends a deadline on
//! the leader's clock instead, computed from the clock reading in the leader's last response. That reading was taken
//! before the response arrived, so the deadline can be too early but never too late.

use std::time::Duration;

use parking_lot::Mutex;

use crate::model::{NodeId, Term};

/// The last reading of the leader's clock.
#[derive(Debug, Default)]
pub(super) struct LeaderClock(Mutex<Option<ClockSample>>);

#[derive(Clone, Copy, Debug)]
struct ClockSample {
    /// Ties the sample to one process: a restart may reset the leader's clock, but also requires a new term.
    term: Term,
    leader: NodeId,
    leader_clock: Duration,
    arrived_at: Duration,
}

impl LeaderClock {
    /// Records the leader's clock reading from a response that has just arrived. `now` is the local time.
    pub(super) fn observe(&self, leader: NodeId, term: Term, leader_clock: Duration, now: Duration) {
        let mut last = self.0.lock();
        if last.is_none_or(|last| last.term <= term) {
            *last = Some(ClockSample {
                term,
                leader,
                leader_clock,
                arrived_at: now,
            });
        }
    }

    /// Converts a local deadline to the leader's clock. Returns `None` before the first response from this leader.
    pub(super) fn convert(&self, leader: NodeId, term: Term, deadline: Duration) -> Option<Duration> {
        let last = *self.0.lock();
        let last = last.filter(|last| (last.leader, last.term) == (leader, term))?;
        // Deadlines before `arrived_at` are clamped to the sample, so the leader sees them as expired.
        Some(last.leader_clock + deadline.saturating_sub(last.arrived_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn converted_deadline_is_never_too_late() {
        let seconds = Duration::from_secs;
        let clock = LeaderClock::default();
        let (leader, term) = (NodeId(2), Term(7));
        assert_eq!(clock.convert(leader, term, seconds(100)), None);
        // The leader's clock is 900 s ahead. Its response took 3 s.
        clock.observe(leader, term, seconds(1_000), seconds(103));
        assert_eq!(clock.convert(leader, term, seconds(110)), Some(seconds(1_007)));
        assert_eq!(clock.convert(leader, term, seconds(90)), Some(seconds(1_000)));
        assert_eq!(clock.convert(leader, Term(8), seconds(110)), None);
        assert_eq!(clock.convert(NodeId(3), term, seconds(110)), None);
        clock.observe(NodeId(3), Term(6), seconds(1), seconds(104));
        assert!(
            clock.convert(leader, term, seconds(110)).is_some(),
            "a late response from an earlier term is ignored"
        );
    }
}
