//! The node's clocks, and its estimate of the leader's clock. The clocks are behind a trait so that simulations can
//! replace them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use parking_lot::Mutex;

use crate::model::{NodeId, Term};

/// The time source for lease expiry, staleness bounds and the deadlines of forwarded requests. Local timeouts use
/// tokio's clock.
pub trait Clock: Send + Sync + 'static {
    /// Returns monotonic time since an arbitrary epoch, on a clock that keeps running while the host is suspended.
    fn now(&self) -> Duration;
    /// Returns the Unix time in milliseconds. No decision depends on it, except the expiry of tokens.
    fn wall_ms(&self) -> u64;
}

/// The host's clocks: `CLOCK_BOOTTIME` and the wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct SystemClock;

impl Clock for SystemClock {
    fn now(&self) -> Duration {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
        let nanos = u32::try_from(time.tv_nsec).unwrap_or(0);
        Duration::new(seconds, nanos)
    }

    fn wall_ms(&self) -> u64 {
        // A wrong wall clock must not stop the node, so clamp times before 1970 instead of failing.
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }
}

pub(super) fn nanos(clock: Duration) -> u64 {
    u64::try_from(clock.as_nanos()).unwrap_or(u64::MAX)
}

/// The latest sample of the leader's clock, used to convert the deadlines of forwarded calls.
///
/// A follower can't forward a relative timeout, because time spent in transit wouldn't count. It sends a deadline on
/// the leader's clock instead, computed from the clock reading in the leader's last response. That reading was taken
/// before the response arrived, so the deadline can be too early but never too late.
#[derive(Debug, Default)]
pub(super) struct LeaderClock(Mutex<Option<ClockSample>>);

#[derive(Clone, Copy, Debug)]
struct ClockSample {
    /// The term in which the sample is valid. If the leader restarts, its clock may be reset, but the term changes too.
    term: Term,
    leader: NodeId,
    leader_clock: Duration,
    arrived_at: Duration,
}

impl LeaderClock {
    /// Records the leader's clock reading from a response that has just arrived. `now` is the local time.
    /// Ignores a response that arrives out of order.
    pub(super) fn observe(&self, leader: NodeId, term: Term, leader_clock: Duration, now: Duration) {
        let mut last = self.0.lock();
        if last.is_none_or(|last| (last.term, last.leader_clock) <= (term, leader_clock)) {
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
        // A deadline before `arrived_at` has already expired. It maps to the leader's last reported time, so the leader
        // treats it as expired too.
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
        clock.observe(leader, term, seconds(999), seconds(104));
        assert_eq!(clock.convert(leader, term, seconds(110)), Some(seconds(1_007)));
        clock.observe(NodeId(3), Term(6), seconds(1), seconds(104));
        assert!(
            clock.convert(leader, term, seconds(110)).is_some(),
            "a late response from an earlier term is ignored"
        );
    }
}
