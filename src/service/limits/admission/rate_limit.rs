//! Adapts the rate at which an overloaded node starts calls.
//!
//! The limit drops sharply when a periodic timer fires late, and rises slightly when the timer fires on time. During a
//! flood, the limit therefore settles at a rate at which the timer is late less than 1% of the time.

use std::time::Duration;

use tokio::time::Instant;

/// The number of pending calls per thread at which the node is considered flooded. Below this threshold, pending calls
/// can't delay a renewal significantly unless they are expensive.
const FLOOD_CALLS_PER_THREAD: u32 = 256;
/// The overload threshold for the scheduling delay that the load probe measures. Applies only while the node is flooded
/// with calls.
const FLOOD_DELAY: Duration = Duration::from_millis(2);
/// The overload threshold for the scheduling delay that the load probe measures. Applies even if the node isn't flooded
/// with calls.
pub(super) const SEVERE_DELAY: Duration = Duration::from_millis(200);
/// The minimum rate limit per thread, in calls per second. Watches or other processes can also delay the timer that
/// measures the load, and such delays must not bring the node to a halt.
const RATE_MIN: f64 = 600.0;
const DECREASE_FACTOR: f64 = 0.7;
const INCREASE_FACTOR: f64 = 1.01;
const FLOOD_INCREASE_FACTOR: f64 = 1.002;
/// The weight of the latest load probe in the exponential moving average of the call rate.
const SAMPLE_WEIGHT: f64 = 0.2;
/// The cooldown period after overload. The node stops being considered flooded once the number of pending calls has
/// stayed below the flood threshold for this long. The rate limit is lifted once all load probes have measured an
/// acceptable scheduling delay for this long, provided that the call rate is below half of the limit.
const COOLDOWN_PERIOD: Duration = Duration::from_secs(2);
/// The extra delay added to a rate-limited call, so that the calls queued behind it start in the same batch. If writes
/// were admitted at even intervals, each would need its own log entry, which would use several times as much CPU time.
const BATCH_DELAY: Duration = Duration::from_millis(8);
/// The burst window: unused rate limit capacity remains available for this long. It equals the batch delay, plus a
/// margin for timer inaccuracy.
const BURST_WINDOW: Duration = BATCH_DELAY.saturating_add(Duration::from_millis(2));

/// A sample of the load on the async runtime.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoadSample {
    pub(super) now: Instant,
    /// The scheduling delay: either how late the probe's timer fired or the longest wait for a time slice, whichever is
    /// greater.
    pub(super) delay: Duration,
    /// The rate at which calls have started since the previous probe.
    pub(super) calls_per_second: f64,
    pub(super) pending_calls: f64,
    pub(super) threads: u32,
}

#[derive(Debug)]
pub(super) struct RateLimit {
    average_rate: f64,
    /// The last time that the number of pending calls was at or above the flood threshold. The current number isn't
    /// enough to detect a flood, because it dips whenever the callers are slow.
    flooded_at: Option<Instant>,
    limit: Option<Limit>,
}

#[derive(Debug)]
struct Limit {
    calls_per_second: f64,
    next_slot: Instant,
    last_late_at: Instant,
}

impl RateLimit {
    pub(super) const fn new() -> Self {
        Self {
            average_rate: 0.0,
            flooded_at: None,
            limit: None,
        }
    }

    /// Adjusts the rate limit based on the result of a load probe. Returns true if a limit is now in effect.
    pub(super) fn update(&mut self, sample: &LoadSample) -> bool {
        self.average_rate += SAMPLE_WEIGHT * (sample.calls_per_second - self.average_rate);
        let is_severe = sample.delay > SEVERE_DELAY;
        if sample.pending_calls >= f64::from(FLOOD_CALLS_PER_THREAD * sample.threads) {
            self.flooded_at = Some(sample.now);
        }
        let is_flooded = self.flooded_at.is_some_and(|time| sample.now - time < COOLDOWN_PERIOD);
        let is_late = is_severe || (is_flooded && sample.delay > FLOOD_DELAY);
        let rate_min = RATE_MIN * f64::from(sample.threads);
        match &mut self.limit {
            None if is_late => {
                // During a flood, start at the minimum rate, so that the existing backlog drains quickly.
                let rate = if is_flooded { 0.0 } else { self.average_rate / 2.0 };
                self.limit = Some(Limit {
                    calls_per_second: rate.max(rate_min),
                    next_slot: sample.now,
                    last_late_at: sample.now,
                });
            }
            None => {}
            Some(limit) if is_late => {
                // Cap the limit before lowering it, because it may have grown far beyond the actual call rate.
                let lowered = limit.calls_per_second.min(2.0 * self.average_rate) * DECREASE_FACTOR;
                (limit.calls_per_second, limit.last_late_at) = (lowered.max(rate_min), sample.now);
            }
            Some(limit) => {
                limit.calls_per_second *= if is_flooded {
                    FLOOD_INCREASE_FACTOR
                } else {
                    INCREASE_FACTOR
                };
                if sample.now - limit.last_late_at > COOLDOWN_PERIOD && self.average_rate < limit.calls_per_second / 2.0
                {
                    self.limit = None;
                }
            }
        }
        self.limit.is_some()
    }

    /// Returns the time at which the next call may start, or `None` if it may start immediately.
    pub(super) fn next_slot(&self, now: Instant) -> Option<Instant> {
        let slot = self.limit.as_ref()?.next_slot;
        (slot > now).then(|| slot + BATCH_DELAY)
    }

    /// Charges the rate limit for a call that starts at `now` and counts as `cost` ordinary calls.
    pub(super) fn take_slots(&mut self, cost: u32, now: Instant) {
        if let Some(limit) = &mut self.limit {
            let duration = Duration::from_secs_f64(f64::from(cost) / limit.calls_per_second);
            limit.next_slot = limit.next_slot.max(now - BURST_WINDOW) + duration;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A simulated single-threaded node. Without a rate limit, its clients start `demand` calls per second.
    struct Model {
        limit: RateLimit,
        now: Instant,
        demand: f64,
        pending_calls: u32,
    }

    impl Model {
        fn new(demand: f64, pending_calls: u32) -> Self {
            let (limit, now) = (RateLimit::new(), Instant::now());
            Self {
                limit,
                now,
                demand,
                pending_calls,
            }
        }

        fn limit(&self) -> Option<f64> {
            self.limit.limit.as_ref().map(|limit| limit.calls_per_second)
        }

        /// Runs probes whose delay depends on the rate of calls. Returns the delays in milliseconds.
        fn run(&mut self, probes: usize, delay_ms: impl Fn(f64) -> u64) -> Vec<u64> {
            let sample = |_| {
                let calls_per_second = self.demand.min(self.limit().unwrap_or(f64::MAX));
                let delay = Duration::from_millis(delay_ms(calls_per_second));
                self.now += Duration::from_millis(10) + delay;
                let (now, pending_calls) = (self.now, self.pending_calls.into());
                self.limit.update(&LoadSample {
                    now,
                    delay,
                    calls_per_second,
                    pending_calls,
                    threads: 1,
                });
                delay_ms(calls_per_second)
            };
            (0..probes).map(sample).collect()
        }
    }

    #[test]
    fn flood_is_limited_to_the_capacity_until_it_ends() {
        let mut model = Model::new(50_000.0, 600);
        let delay_ms = |rate| if rate > 8_000.0 { 20 } else { 1 };
        let late = model.run(2_000, delay_ms).iter().filter(|delay| **delay > 1).count();
        assert!((1..20).contains(&late), "{late} timers were late");
        assert!((5_000.0..8_100.0).contains(&model.limit().unwrap()));
        model.demand = 100.0;
        model.run(210, delay_ms);
        assert_eq!(model.limit(), None);
    }

    #[test]
    fn limit_holds_while_the_pending_calls_drop_briefly() {
        let mut model = Model::new(50_000.0, 0);
        let delay_ms = |rate| if rate > 8_000.0 { 20 } else { 1 };
        for _ in 0..20 {
            for (pending_calls, probes) in [(FLOOD_CALLS_PER_THREAD, 10), (100, 100)] {
                model.pending_calls = pending_calls;
                model.run(probes, delay_ms);
            }
            assert!(model.limit().unwrap() < 8_100.0);
        }
    }

    #[test]
    fn few_callers_may_use_the_whole_node_even_after_a_pause() {
        let mut model = Model::new(20_000.0, FLOOD_CALLS_PER_THREAD - 1);
        model.run(100, |_| 10);
        assert_eq!(model.limit(), None);
        model.run(1, |_| 5_000);
        assert!(model.limit().unwrap() > 9_000.0);
        model.run(200, |_| 10);
        assert_eq!(model.limit(), None);
    }

    #[test]
    fn limit_stays_above_the_minimum() {
        let mut model = Model::new(50_000.0, 600);
        model.run(100, |_| 10);
        assert_eq!(model.limit(), Some(RATE_MIN));
        model.run(100, |_| 500);
        assert_eq!(model.limit(), Some(RATE_MIN));
    }

    #[test]
    fn slots_follow_the_limit() {
        let mut model = Model::new(0.0, 0);
        model.limit.take_slots(1_000, model.now);
        model.run(1, |_| 500);
        assert_eq!(model.limit.next_slot(model.now), None);
        model.limit.take_slots(12, model.now);
        let slot = model.limit.next_slot(model.now).unwrap();
        assert_eq!(slot - model.now, Duration::from_millis(20) + BATCH_DELAY);
        let batch = (0..).take_while(|_| {
            let is_due = model.limit.next_slot(slot).is_none();
            model.limit.take_slots(1, slot);
            is_due
        });
        assert_eq!(batch.count(), 5);
    }
}
