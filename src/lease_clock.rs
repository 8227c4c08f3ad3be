//! The leader's lease clock, which advances the replicated lease time.
//!
//! Each log entry carries a reading of this clock, its *stamp*. A *bare stamp* is an entry without renewals or
//! commands, proposed only to advance lease time. A *step* adds the time elapsed since the previous step to the clock.
//!
//! Lease time never goes back, and never runs faster than the leader's monotonic clock. One step advances it by at most
//! [`LeaseClock::CAP`]. Time that passes more than `CAP` after the last quorum acknowledgement doesn't count. This
//! module never reads a clock: the caller passes `now`.
//!
//! Time that a step doesn't count is never added later, so leases live that much longer. Otherwise, the clock could
//! stand still while a renewal is stamped, jump forward later, and expire the renewed lease early.

use std::time::Duration;

use crate::model::LeaseTime;

/// The local monotonic time since a fixed instant of the process.
pub type MonotonicTime = Duration;

/// The lease clock of one term.
#[derive(Debug)]
pub struct LeaseClock {
    reading: LeaseTime,
    last: MonotonicTime,
}

impl LeaseClock {
    /// The maximum advance per step, and the time for which the clock keeps running after the last quorum
    /// acknowledgement.
    pub const CAP: Duration = Duration::from_millis(500);
    /// The interval at which the owner must call [`LeaseClock::step`].
    pub const STEP_INTERVAL: Duration = Duration::from_millis(100);
    /// The interval of bare stamps while leases exist and nothing else is written.
    pub const BARE_STAMP_INTERVAL: Duration = Duration::from_millis(200);

    /// Starts the clock of a new term. `base` is the state machine's lease time after it has applied the term's blank
    /// entry.
    #[must_use]
    pub fn begin(base: LeaseTime, now: MonotonicTime) -> Self {
        Self {
            reading: base,
            last: now,
        }
    }

    /// Advances the clock and returns its reading, to be used as the stamp of the next entry.
    ///
    /// Call this after collecting the entry's last renewal and command. An earlier stamp would expire leases early.
    pub fn step(&mut self, now: MonotonicTime, last_quorum_ack: MonotonicTime) -> LeaseTime {
        let countable = now.min(last_quorum_ack.saturating_add(Self::CAP));
        let credit = countable.saturating_sub(self.last).min(Self::CAP);
        self.reading = self.reading.after(credit);
        // Two racing callers can pass a `now` from before the last step. The time in between must not count twice.
        self.last = self.last.max(now);
        self.reading
    }

    /// Returns the reading of the last step.
    #[must_use]
    pub fn reading(&self) -> LeaseTime {
        self.reading
    }

    /// Returns whether the clock is running. It stops when the last quorum acknowledgement is older than [`Self::CAP`].
    #[must_use]
    pub fn is_running(&self, now: MonotonicTime, last_quorum_ack: MonotonicTime) -> bool {
        now <= last_quorum_ack.saturating_add(Self::CAP)
    }
}

/// The schedule of bare stamps (entries with neither renewals nor commands).
#[derive(Debug, Default)]
pub struct BareStampSchedule {
    /// The time at which the last entry was proposed, and its stamp.
    last: Option<(MonotonicTime, LeaseTime)>,
}

impl BareStampSchedule {
    /// Creates the schedule of a new term, in which nothing has been stamped yet.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Records that an entry with this stamp, bare or not, was proposed at `now`.
    pub fn stamped(&mut self, now: MonotonicTime, stamp: LeaseTime) {
        self.last = Some((now, stamp));
    }

    /// Returns whether a bare stamp should be proposed now. `next_deadline` is the earliest deadline in the state
    /// machine, `reading` is the lease clock's reading, and `in_flight` means that a proposed stamp hasn't been applied
    /// yet.
    ///
    /// Once a deadline has passed, a stamp that expires the lease must be in flight. A stamp from before the deadline
    /// doesn't suffice, so another follows immediately. Otherwise, a stamp every [`LeaseClock::BARE_STAMP_INTERVAL`]
    /// lets a new leader continue from nearly the same lease time.
    #[must_use]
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
        let Some((at, stamp)) = self.last else {
            return true;
        };
        if deadline < reading {
            return !in_flight || stamp <= deadline;
        }
        !in_flight && now.saturating_sub(at) >= LeaseClock::BARE_STAMP_INTERVAL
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
        let mut clock = LeaseClock::begin(at_ms(70), ms(1_000));
        assert_eq!(clock.reading(), at_ms(70));
        assert_eq!(clock.step(ms(1_100), ms(1_090)), at_ms(170));
        assert_eq!(clock.step(ms(1_100), ms(1_090)), at_ms(170));
    }

    #[test]
    fn pause_is_credited_up_to_the_cap() {
        let mut clock = LeaseClock::begin(at_ms(0), ms(0));
        assert_eq!(clock.step(ms(60_000), ms(60_000)), at_ms(500));
        assert_eq!(clock.step(ms(60_100), ms(60_100)), at_ms(600));
    }

    #[test]
    fn clock_stops_without_quorum() {
        let mut clock = LeaseClock::begin(at_ms(0), ms(0));
        for now in 1..=10_000 {
            clock.step(ms(now), ms(0));
        }
        assert_eq!(clock.reading(), at_ms(500));
        assert!(!clock.is_running(ms(10_000), ms(0)));
        assert!(clock.is_running(ms(500), ms(0)));
    }

    #[test]
    fn uncredited_time_is_never_made_up_for() {
        let mut clock = LeaseClock::begin(at_ms(0), ms(0));
        let renewal = clock.step(ms(2_000), ms(0));
        assert_eq!(renewal, at_ms(500));
        let next = clock.step(ms(2_001), ms(2_001));
        assert_eq!(next, at_ms(501), "a jump would end the renewed lease early");
    }

    #[test]
    fn earlier_now_counts_no_time_twice() {
        let mut clock = LeaseClock::begin(at_ms(0), ms(0));
        clock.step(ms(300), ms(300));
        clock.step(ms(100), ms(300));
        assert_eq!(clock.step(ms(310), ms(300)), at_ms(310));
    }

    proptest! {
        /// Uses random step intervals and gaps in the quorum's acknowledgements.
        #[test]
        fn clock_is_monotonic_and_never_too_fast(
            steps in prop::collection::vec((0_u64..3_000, 0_u64..4_000), 1..200),
        ) {
            let begin = ms(5_000);
            let mut clock = LeaseClock::begin(at_ms(9), begin);
            let (mut now, mut ack) = (begin, begin);
            let mut stamps = vec![(now, clock.reading())];
            for (passed, behind) in steps {
                now += ms(passed);
                ack = ack.max(now.saturating_sub(ms(behind)));
                let (last, before) = *stamps.last().unwrap();
                let stamp = clock.step(now, ack);
                prop_assert!(stamp >= before);
                let credit = stamp.since(before);
                prop_assert!(credit <= LeaseClock::CAP);
                prop_assert!(credit <= (ack + LeaseClock::CAP).saturating_sub(last), "credited too much time");
                stamps.push((now, stamp));
            }
            for (n, (earlier, before)) in stamps.iter().enumerate() {
                for (later, after) in &stamps[n..] {
                    prop_assert!(after.since(*before) <= *later - *earlier);
                }
            }
        }

        /// The clock loses no time while a quorum acknowledges and the owner steps it often enough.
        #[test]
        fn clock_keeps_up_while_quorum_acknowledges(
            steps in prop::collection::vec((1_u64..400, 0_u64..100), 1..200),
        ) {
            let mut clock = LeaseClock::begin(at_ms(0), ms(0));
            let mut now = Duration::ZERO;
            for (passed, behind) in steps {
                now += ms(passed);
                clock.step(now, now.saturating_sub(ms(behind)));
            }
            prop_assert_eq!(clock.reading().since(at_ms(0)), now);
        }
    }

    #[test]
    fn no_bare_stamp_is_due_without_leases() {
        assert!(!BareStampSchedule::new().is_due(ms(9_000), at_ms(9_000), None, false));
    }

    #[test]
    fn bare_stamps_are_due_at_regular_intervals() {
        let mut bare = BareStampSchedule::new();
        let far = Some(at_ms(90_000));
        assert!(
            bare.is_due(ms(1_000), at_ms(0), far, false),
            "the first stamp of a term is due immediately"
        );
        bare.stamped(ms(1_000), at_ms(0));
        assert!(!bare.is_due(ms(1_199), at_ms(199), far, false));
        assert!(bare.is_due(ms(1_200), at_ms(200), far, false));
        assert!(!bare.is_due(ms(1_200), at_ms(200), far, true), "a stamp is in flight");
    }

    #[test]
    fn due_lease_requires_stamp_that_ends_it() {
        let mut bare = BareStampSchedule::new();
        let deadline = Some(at_ms(1_000));
        bare.stamped(ms(990), at_ms(990));
        assert!(
            !bare.is_due(ms(1_000), at_ms(1_000), deadline, false),
            "the lease is still alive at its deadline"
        );
        assert!(bare.is_due(ms(1_001), at_ms(1_001), deadline, false));
        assert!(
            bare.is_due(ms(1_001), at_ms(1_001), deadline, true),
            "the stamp in flight is from before the deadline"
        );
        bare.stamped(ms(1_001), at_ms(1_001));
        assert!(!bare.is_due(ms(1_002), at_ms(1_002), deadline, true));
        assert!(
            bare.is_due(ms(1_002), at_ms(1_002), deadline, false),
            "the entry was applied, but didn't end all due leases"
        );
    }
}
