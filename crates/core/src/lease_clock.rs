//! The leader's lease clock, which advances the replicated lease time.
//!
//! Each log entry carries a reading of this clock, its *lease timestamp*. A *tick entry* is an entry without renewals
//! or commands, proposed only to advance lease time. A *step* advances the clock by the time elapsed since the previous
//! step.
//!
//! Lease time never goes backwards, and never runs faster than the leader's monotonic clock. One step advances it by at
//! most [`LeaseClock::MAX_STEP`]. The clock stops once `MAX_STEP` has elapsed since the last quorum acknowledgement.
//! While renewals can't get into a node, the clock runs [`LeaseClock::SLOWDOWN`] times slower.
//! This module never reads a clock: the caller passes `now`.
//!
//! The clock never makes up for time during which it was stopped; leases simply live longer. Catching up would make
//! lease time jump forward, and leases renewed while the clock was stopped would expire early.

mod commit_times;

use std::time::Duration;

pub use self::commit_times::CommitTimes;
use crate::model::LeaseTime;

/// Monotonic time, measured from an arbitrary process-local epoch.
pub type MonotonicTime = Duration;

/// The lease clock of one term.
#[derive(Debug)]
pub struct LeaseClock {
    reading: LeaseTime,
    last_step: MonotonicTime,
    is_slowed: bool,
}

impl LeaseClock {
    /// The maximum amount by which one call to [`LeaseClock::step`] advances the clock. The clock also stops if no
    /// quorum has acknowledged the leader for this long.
    pub const MAX_STEP: Duration = Duration::from_millis(500);
    /// The interval at which the leader must call [`LeaseClock::step`].
    pub const STEP_INTERVAL: Duration = Duration::from_millis(100);
    /// The interval between tick entries, which are empty log entries that advance the replicated clock. The leader
    /// proposes them while leases exist and nothing else is written.
    pub const TICK_INTERVAL: Duration = Duration::from_millis(200);
    /// The factor by which a slowed clock delays expiry.
    pub const SLOWDOWN: u32 = 4;

    /// Starts the lease clock for a new term. `base` is the value of the replicated clock after the leader's initial
    /// no-op entry has been applied.
    pub fn new(base: LeaseTime, now: MonotonicTime) -> Self {
        Self {
            reading: base,
            last_step: now,
            is_slowed: false,
        }
    }

    /// Sets the speed of the following steps.
    pub fn set_slowed(&mut self, is_slowed: bool) {
        self.is_slowed = is_slowed;
    }

    /// Advances the clock and returns its reading, to be used as the lease timestamp of the next entry.
    ///
    /// Call this only after all renewals and commands for the entry have been collected. Otherwise a renewal could get
    /// a timestamp from before it arrived, and its lease would expire early.
    pub fn step(&mut self, now: MonotonicTime, last_quorum_ack: MonotonicTime) -> LeaseTime {
        let cutoff = now.min(last_quorum_ack.saturating_add(Self::MAX_STEP));
        let advance = cutoff.saturating_sub(self.last_step).min(Self::MAX_STEP);
        let advance = if self.is_slowed {
            advance / Self::SLOWDOWN
        } else {
            advance
        };
        self.reading = self.reading.after(advance);
        // Concurrent callers can pass `now` out of order. Moving `last_step` back would count an interval twice.
        self.last_step = self.last_step.max(now);
        self.reading
    }

    pub fn reading(&self) -> LeaseTime {
        self.reading
    }

    /// Returns false if the last quorum acknowledgement is older than [`Self::MAX_STEP`].
    pub fn is_running(&self, now: MonotonicTime, last_quorum_ack: MonotonicTime) -> bool {
        now <= last_quorum_ack.saturating_add(Self::MAX_STEP)
    }
}

/// Decides when the leader proposes an empty entry to advance the replicated clock. Each term has its own schedule.
#[derive(Debug, Default)]
pub struct TickSchedule {
    /// The time at which the last entry was proposed, on both the local and the replicated clock.
    last_proposal: Option<(MonotonicTime, LeaseTime)>,
}

impl TickSchedule {
    /// Records that an entry of any kind was proposed at `now`. `stamp` is the lease clock reading in that entry.
    pub fn record_proposal(&mut self, now: MonotonicTime, stamp: LeaseTime) {
        self.last_proposal = Some((now, stamp));
    }

    /// Returns true if a tick entry should be proposed now. `next_deadline` is the earliest lease deadline, `reading`
    /// is the current reading of the leader's lease clock, and `in_flight` is true if a proposed entry hasn't been
    /// applied yet.
    ///
    /// If a lease is past its deadline, a tick is due immediately, unless an in-flight entry will already expire that
    /// lease. Otherwise, a tick is due every [`LeaseClock::TICK_INTERVAL`]. Regular ticks keep the replicated lease
    /// time close to the leader's lease clock, so the next leader resumes from a recent value.
    pub fn is_due(
        &self,
        now: MonotonicTime,
        reading: LeaseTime,
        next_deadline: Option<LeaseTime>,
        in_flight: bool,
    ) -> bool {
        let Some(deadline) = next_deadline else {
            return false;
        };
        let Some((proposed_at, stamp)) = self.last_proposal else {
            return true;
        };
        if deadline < reading {
            return !in_flight || stamp <= deadline;
        }
        !in_flight && now.saturating_sub(proposed_at) >= LeaseClock::TICK_INTERVAL
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    fn at_ms(ms: u64) -> LeaseTime {
        LeaseTime(ms * 1_000_000)
    }

    #[test]
    fn clock_continues_from_applied_lease_time() {
        let mut clock = LeaseClock::new(at_ms(70), ms(1_000));
        assert_eq!(clock.reading(), at_ms(70));
        assert_eq!(clock.step(ms(1_100), ms(1_090)), at_ms(170));
        assert_eq!(clock.step(ms(1_100), ms(1_090)), at_ms(170));
    }

    #[test]
    fn pause_advances_clock_by_at_most_max_step() {
        let mut clock = LeaseClock::new(at_ms(0), ms(0));
        assert_eq!(clock.step(ms(60_000), ms(60_000)), at_ms(500));
        assert_eq!(clock.step(ms(60_100), ms(60_100)), at_ms(600));
    }

    #[test]
    fn clock_stops_without_quorum() {
        let mut clock = LeaseClock::new(at_ms(0), ms(0));
        for now in 1..=10_000 {
            clock.step(ms(now), ms(0));
        }
        assert_eq!(clock.reading(), at_ms(500));
        assert!(!clock.is_running(ms(10_000), ms(0)));
        assert!(clock.is_running(ms(500), ms(0)));
    }

    #[test]
    fn skipped_time_is_not_added_later() {
        let mut clock = LeaseClock::new(at_ms(0), ms(0));
        let renewal = clock.step(ms(2_000), ms(0));
        assert_eq!(renewal, at_ms(500));
        let next = clock.step(ms(2_001), ms(2_001));
        assert_eq!(next, at_ms(501), "a jump would expire the renewed lease early");
    }

    #[test]
    fn slowed_clock_does_not_catch_up() {
        let mut clock = LeaseClock::new(at_ms(0), ms(0));
        clock.set_slowed(true);
        assert_eq!(clock.step(ms(400), ms(400)), at_ms(100));
        clock.set_slowed(false);
        assert_eq!(clock.step(ms(500), ms(500)), at_ms(200));
    }

    #[test]
    fn out_of_order_clock_readings_are_not_counted_twice() {
        let mut clock = LeaseClock::new(at_ms(0), ms(0));
        clock.step(ms(300), ms(300));
        clock.step(ms(100), ms(300));
        assert_eq!(clock.step(ms(310), ms(300)), at_ms(310));
    }

    proptest! {
        /// The lease clock never goes backwards or runs faster than real time, regardless of how often it is advanced
        /// and how late acknowledgements arrive.
        #[test]
        fn clock_is_monotonic_and_never_too_fast(
            steps in prop::collection::vec((0_u64..3_000, 0_u64..4_000), 1..200),
        ) {
            let begin = ms(5_000);
            let mut clock = LeaseClock::new(at_ms(9), begin);
            let (mut now, mut ack) = (begin, begin);
            let mut samples = vec![(now, clock.reading())];
            for (elapsed_ms, ack_lag_ms) in steps {
                now += ms(elapsed_ms);
                ack = ack.max(now.saturating_sub(ms(ack_lag_ms)));
                let (last, before) = *samples.last().unwrap();
                let stamp = clock.step(now, ack);
                prop_assert!(stamp >= before);
                let advance = stamp.since(before);
                prop_assert!(advance <= LeaseClock::MAX_STEP);
                prop_assert!(advance <= (ack + LeaseClock::MAX_STEP).saturating_sub(last), "clock advanced too far");
                samples.push((now, stamp));
            }
            for (n, (earlier, before)) in samples.iter().enumerate() {
                for (later, after) in &samples[n..] {
                    prop_assert!(after.since(*before) <= *later - *earlier);
                }
            }
        }

        /// The clock keeps pace with real time as long as quorum acknowledgements arrive and `step` is called often
        /// enough.
        #[test]
        fn clock_keeps_up_while_quorum_acknowledges(
            steps in prop::collection::vec((1_u64..400, 0_u64..100), 1..200),
        ) {
            let mut clock = LeaseClock::new(at_ms(0), ms(0));
            let mut now = Duration::ZERO;
            for (elapsed_ms, ack_lag_ms) in steps {
                now += ms(elapsed_ms);
                clock.step(now, now.saturating_sub(ms(ack_lag_ms)));
            }
            prop_assert_eq!(clock.reading().since(at_ms(0)), now);
        }
    }

    /// Runs a leader whose heartbeats are all acknowledged, and whose commits take `latencies`, one after the other.
    /// Returns the real time and the lease time that have passed.
    fn run_commits(latencies: &[Duration]) -> (Duration, Duration) {
        let (mut clock, mut commits) = (LeaseClock::new(at_ms(0), ms(0)), CommitTimes::default());
        let mut now = Duration::ZERO;
        for (index, latency) in (1..).zip(latencies) {
            commits.record_append(index, now);
            let committed_at = now + *latency;
            while now < committed_at {
                let (step, before) = (LeaseClock::STEP_INTERVAL.min(committed_at - now), clock.reading());
                now += step;
                assert!(clock.step(now, now - commits.overdue(now)).since(before) <= step);
            }
            commits.record_commit(index, now);
        }
        (now, clock.reading().since(at_ms(0)))
    }

    proptest! {
        /// A commit takes between one and two syncs. Only the first slow commit may hold up the clock.
        #[test]
        fn clock_keeps_up_while_slow_commits_complete(
            sync_ms in 1_u64..=1_800,
            percents in prop::collection::vec(100_u32..=200, 1..60),
        ) {
            let latencies: Vec<_> = percents.iter().map(|percent| ms(sync_ms) * *percent / 100).collect();
            let (real_time, lease_time) = run_commits(&latencies);
            prop_assert_eq!(real_time - lease_time, latencies[0].saturating_sub(LeaseClock::MAX_STEP));
        }

        #[test]
        fn clock_stops_while_commits_stall(usual_ms in 1_u64..=500) {
            let (_, lease_time) = run_commits(&[ms(usual_ms), ms(60_000)]);
            prop_assert_eq!(lease_time, ms(3 * usual_ms) + LeaseClock::MAX_STEP);
        }
    }

    #[test]
    fn no_tick_is_due_without_leases() {
        assert!(!TickSchedule::default().is_due(ms(9_000), at_ms(9_000), None, false));
    }

    #[test]
    fn ticks_are_due_at_regular_intervals() {
        let mut ticks = TickSchedule::default();
        let distant_deadline = Some(at_ms(90_000));
        assert!(
            ticks.is_due(ms(1_000), at_ms(0), distant_deadline, false),
            "the first tick of a term is due immediately"
        );
        ticks.record_proposal(ms(1_000), at_ms(0));
        assert!(!ticks.is_due(ms(1_199), at_ms(199), distant_deadline, false));
        assert!(ticks.is_due(ms(1_200), at_ms(200), distant_deadline, false));
        assert!(
            !ticks.is_due(ms(1_200), at_ms(200), distant_deadline, true),
            "an entry is in flight"
        );
    }

    #[test]
    fn tick_is_due_after_lease_deadline() {
        let mut ticks = TickSchedule::default();
        let deadline = Some(at_ms(1_000));
        ticks.record_proposal(ms(990), at_ms(990));
        assert!(
            !ticks.is_due(ms(1_000), at_ms(1_000), deadline, false),
            "the lease is still alive at its deadline"
        );
        assert!(ticks.is_due(ms(1_001), at_ms(1_001), deadline, false));
        assert!(
            ticks.is_due(ms(1_001), at_ms(1_001), deadline, true),
            "the entry in flight has a timestamp before the deadline"
        );
        ticks.record_proposal(ms(1_001), at_ms(1_001));
        assert!(!ticks.is_due(ms(1_002), at_ms(1_002), deadline, true));
        assert!(
            ticks.is_due(ms(1_002), at_ms(1_002), deadline, false),
            "the entry was applied, but didn't expire all due leases"
        );
    }
}
