//! The clock that the client uses to decide whether a lease may have expired.

use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};
use tokio::time::Instant;

/// The time source for lease deadlines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Clock {
    /// The time since the host booted. This clock keeps running while the host is suspended, so a lease that expired in
    /// the meantime is reported as lost on resume. Wall-clock changes don't affect it.
    #[default]
    Boot,
    /// The clock of the tokio runtime, for tests and simulations that control the time. This clock stops while the host
    /// is suspended.
    Runtime,
}

impl Clock {
    /// Returns the current time.
    #[must_use]
    pub fn now(self) -> ClockInstant {
        match self {
            Self::Boot => ClockInstant(ClockReading::Boot(since_boot())),
            Self::Runtime => ClockInstant(ClockReading::Runtime(Instant::now())),
        }
    }
}

/// A point in time on a [`Clock`]. Instants from different clocks must not be compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClockInstant(ClockReading);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ClockReading {
    Boot(Duration),
    Runtime(Instant),
}

impl ClockInstant {
    /// Returns this instant plus `duration`.
    #[must_use]
    pub fn after(self, duration: Duration) -> Self {
        Self(match self.0 {
            ClockReading::Boot(reading) => ClockReading::Boot(reading.saturating_add(duration)),
            ClockReading::Runtime(instant) => ClockReading::Runtime(instant + duration),
        })
    }

    /// Returns the time left until this instant, or zero if it has passed.
    #[must_use]
    pub fn remaining(self) -> Duration {
        match self.0 {
            ClockReading::Boot(reading) => reading.saturating_sub(since_boot()),
            ClockReading::Runtime(instant) => instant.saturating_duration_since(Instant::now()),
        }
    }

    /// Returns this instant minus `duration`, or `None` if that precedes the start of the clock.
    pub(crate) fn checked_before(self, duration: Duration) -> Option<Self> {
        Some(Self(match self.0 {
            ClockReading::Boot(reading) => ClockReading::Boot(reading.checked_sub(duration)?),
            ClockReading::Runtime(instant) => ClockReading::Runtime(instant.checked_sub(duration)?),
        }))
    }

    /// Returns the time since this instant, or zero if it lies ahead.
    #[must_use]
    pub fn elapsed(self) -> Duration {
        match self.0 {
            ClockReading::Boot(reading) => since_boot().saturating_sub(reading),
            ClockReading::Runtime(instant) => instant.elapsed(),
        }
    }

    /// Returns true if this instant has passed.
    #[must_use]
    pub fn has_passed(self) -> bool {
        self.remaining().is_zero()
    }
}

fn since_boot() -> Duration {
    #[cfg(target_os = "linux")]
    let clock = ClockId::Boottime;
    #[cfg(not(target_os = "linux"))]
    let clock = ClockId::Monotonic;
    clock_gettime(clock).try_into().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn clocks_advance_independently() {
        let duration = Duration::from_secs(3_600);
        let [boot, runtime] = [Clock::Boot, Clock::Runtime].map(|clock| clock.now().after(duration));
        assert!(!boot.has_passed() && !runtime.has_passed());
        assert_eq!(runtime.remaining(), duration);
        tokio::time::advance(duration).await;
        assert!(runtime.has_passed(), "the test has advanced the runtime's clock");
        assert!(!boot.has_passed(), "the machine's clock has not advanced by an hour");
        assert!(Clock::Boot.now().has_passed());
    }
}
