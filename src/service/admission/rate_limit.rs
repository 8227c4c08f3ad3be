//! Adapts the rate at which an overloaded node starts calls.
//!
//! A late timer lowers the limit by a large step, and a punctual one raises it by a small step. During a flood, the
//! limit therefore settles at a rate at which fewer than 1 % of the timers are late.

use std::time::Duration;

use tokio::time::Instant;

/// With this many pending calls for each thread, the node is flooded. Fewer can't delay a renewal by much, unless they
/// are expensive.
const FLOOD_CALLS: u32 = 256;
/// During a flood, a timer counts as late after this delay.
const FLOOD_DELAY: Duration = Duration::from_millis(2);
/// After this delay, a timer always counts as late.
pub(super) const SEVERE_DELAY: Duration = Duration::from_millis(200);
/// The lowest limit for each thread, in calls per second. Delays may have other causes than the calls, such as
/// watches or other processes, and must not bring the node to a halt.
const RATE_MIN: f64 = 600.0;
const DECREASE: f64 = 0.7;
const INCREASE: f64 = 1.01;
const FLOOD_INCREASE: f64 = 1.002;
/// The weight of one probe in the average rate.
const PROBE_WEIGHT: f64 = 0.2;
/// A flood is over once there have been fewer pending calls for this long. The limit is lifted once no timer has been
/// late for this long, and the callers use less than half of it.
const HOLD_PERIOD: Duration = Duration::from_secs(2);
/// A call that has to wait does so for this much longer, and the next ones then start together with it. Evenly spaced
/// writes would each need their own log entry, which takes several times as much CPU time.
const BATCH_DELAY: Duration = Duration::from_millis(8);
/// Calls may use the slots of this much past time, which includes the inaccuracy of a timer.
const BURST: Duration = BATCH_DELAY.saturating_add(Duration::from_millis(2));

/// One measurement of the runtime.
#[derive(Clone, Copy, Debug)]
pub(super) struct Probe {
    pub(super) now: Instant,
    /// The time by which the timer fired late.
    pub(super) delay: Duration,
    /// The rate at which calls have started since the previous probe.
    pub(super) calls_per_second: f64,
    pub(super) pending_calls: f64,
    pub(super) threads: u32,
}

#[derive(Debug)]
pub(super) struct RateLimit {
    average_rate: f64,
    /// The last time with a flood's number of pending calls. That number drops whenever the callers are slow.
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

    /// Adapts the limit to a probe. Returns true if there is a limit.
    pub(super) fn update(&mut self, probe: &Probe) -> bool {
        self.average_rate += PROBE_WEIGHT * (probe.calls_per_second - self.average_rate);
        let is_severe = probe.delay > SEVERE_DELAY;
        if probe.pending_calls >= f64::from(FLOOD_CALLS * probe.threads) {
            self.flooded_at = Some(probe.now);
        }
        let is_flooded = self.flooded_at.is_some_and(|time| probe.now - time < HOLD_PERIOD);
        let is_late = is_severe || (is_flooded && probe.delay > FLOOD_DELAY);
        let rate_min = RATE_MIN * f64::from(probe.threads);
        match &mut self.limit {
            None if is_late => {
                // A flood has already built up a backlog, which only goes away quickly at a low rate.
                let rate = if is_flooded { 0.0 } else { self.average_rate / 2.0 };
                self.limit = Some(Limit {
                    calls_per_second: rate.max(rate_min),
                    next_slot: probe.now,
                    last_late_at: probe.now,
                });
            }
            None => {}
            Some(limit) if is_late => {
                // The limit may have grown far beyond the rate that the callers use.
                let lowered = limit.calls_per_second.min(2.0 * self.average_rate) * DECREASE;
                (limit.calls_per_second, limit.last_late_at) = (lowered.max(rate_min), probe.now);
            }
            Some(limit) => {
                limit.calls_per_second *= if is_flooded { FLOOD_INCREASE } else { INCREASE };
                if probe.now - limit.last_late_at > HOLD_PERIOD && self.average_rate < limit.calls_per_second / 2.0 {
                    self.limit = None;
                }
            }
        }
        self.limit.is_some()
    }

    /// Returns the time until which the next call has to wait, if any.
    pub(super) fn next_slot(&self, now: Instant) -> Option<Instant> {
        let slot = self.limit.as_ref()?.next_slot;
        (slot > now).then(|| slot + BATCH_DELAY)
    }

    /// Records that `cost` calls start now.
    pub(super) fn take_slots(&mut self, cost: u32, now: Instant) {
        if let Some(limit) = &mut self.limit {
            let duration = Duration::from_secs_f64(f64::from(cost) / limit.calls_per_second);
            limit.next_slot = limit.next_slot.max(now - BURST) + duration;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node with one thread, whose callers would start `demand` calls per second.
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
            let probe = |_| {
                let calls_per_second = self.demand.min(self.limit().unwrap_or(f64::MAX));
                let delay = Duration::from_millis(delay_ms(calls_per_second));
                self.now += Duration::from_millis(10) + delay;
                let (now, pending_calls) = (self.now, self.pending_calls.into());
                self.limit.update(&Probe {
                    now,
                    delay,
                    calls_per_second,
                    pending_calls,
                    threads: 1,
                });
                delay_ms(calls_per_second)
            };
            (0..probes).map(probe).collect()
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
            for (pending_calls, probes) in [(FLOOD_CALLS, 10), (100, 100)] {
                model.pending_calls = pending_calls;
                model.run(probes, delay_ms);
            }
            assert!(model.limit().unwrap() < 8_100.0);
        }
    }

    #[test]
    fn few_callers_may_use_the_whole_node_even_after_a_pause() {
        let mut model = Model::new(20_000.0, FLOOD_CALLS - 1);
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
