//! A node's simulated clocks, which can drift, jump or stop.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use roster::node::Clock;

use crate::overlapping::OverlappingFaults;

/// The wall clock at the beginning of every simulation, in milliseconds of Unix time.
const WALL_START_MS: i64 = 1_700_000_000_000;

/// The clocks of one simulated host. They keep running while the host's node is down.
#[derive(Clone, Debug)]
pub(super) struct SkewedClock(Arc<Mutex<ClockState>>);

#[derive(Debug)]
struct ClockState {
    /// The simulated time at which the clock showed `reading`.
    since: Duration,
    reading: Duration,
    /// The clock rates set by active faults. The normal rate is 1, and a rate of 0 stops the clock.
    rates: OverlappingFaults<f64>,
    wall_offset_ms: i64,
}

impl SkewedClock {
    /// Creates the clocks, with the monotonic clock starting at `reading`.
    pub(super) fn new(reading: Duration) -> Self {
        Self(Arc::new(Mutex::new(ClockState {
            since: Duration::ZERO,
            reading,
            rates: OverlappingFaults::default(),
            wall_offset_ms: 0,
        })))
    }

    /// Changes the rate of the monotonic clock. Returns an id for [`SkewedClock::restore_rate`].
    pub(super) fn override_rate(&self, now: Duration, rate: f64) -> u64 {
        self.update_rates(now, |rates| rates.begin(rate))
    }

    /// Undoes one call to [`SkewedClock::override_rate`].
    pub(super) fn restore_rate(&self, now: Duration, id: u64) {
        self.update_rates(now, |rates| rates.end(id));
    }

    fn update_rates<T>(&self, now: Duration, change: impl FnOnce(&mut OverlappingFaults<f64>) -> T) -> T {
        let mut state = self.lock();
        state.reading = state.read(now);
        state.since = now;
        change(&mut state.rates)
    }

    /// Moves the monotonic clock forward.
    pub(super) fn jump(&self, by: Duration) {
        self.lock().reading += by;
    }

    /// Moves the wall clock in either direction.
    pub(super) fn shift_wall_clock(&self, by_ms: i64) {
        self.lock().wall_offset_ms += by_ms;
    }

    fn lock(&self) -> MutexGuard<'_, ClockState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClockState {
    fn read(&self, now: Duration) -> Duration {
        let rate = self.rates.current().copied().unwrap_or(1.0);
        self.reading + now.saturating_sub(self.since).mul_f64(rate)
    }
}

impl Clock for SkewedClock {
    fn now(&self) -> Duration {
        let state = self.lock();
        // Simulated time is unavailable while turmoil drops a host, so fall back to the last reading.
        state.read(turmoil::sim_elapsed().unwrap_or(state.since))
    }

    fn wall_ms(&self) -> u64 {
        let elapsed = turmoil::sim_elapsed().unwrap_or_default().as_millis();
        let ahead = self.lock().wall_offset_ms;
        let wall = WALL_START_MS + ahead + i64::try_from(elapsed).unwrap_or(0);
        u64::try_from(wall).unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_change_affects_only_later_time() {
        let clock = SkewedClock::new(Duration::from_secs(100));
        let slow = clock.override_rate(Duration::from_secs(10), 0.5);
        let stopped = clock.override_rate(Duration::from_secs(20), 0.0);
        let read = |at| clock.lock().read(Duration::from_secs(at));
        assert_eq!(read(30), Duration::from_secs(115));
        clock.jump(Duration::from_secs(7));
        clock.restore_rate(Duration::from_secs(40), slow);
        assert_eq!(
            read(41),
            Duration::from_secs(122),
            "the clock must stay stopped while the second fault is active"
        );
        clock.restore_rate(Duration::from_secs(50), stopped);
        assert_eq!(read(51), Duration::from_secs(123));
    }
}
