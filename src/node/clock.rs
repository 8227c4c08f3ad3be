//! The node's clocks, behind a trait so that a simulation can replace them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// The time source for lease time, staleness bounds and forwarded deadlines. Local timeouts use tokio's clock.
pub trait Clock: Send + Sync + 'static {
    /// Returns monotonic time since an arbitrary epoch, including time spent in system suspend.
    fn now(&self) -> Duration;
    /// Returns the Unix time in milliseconds. It is for display only: no decision depends on it.
    fn wall_ms(&self) -> u64;
}

/// The machine's clocks: `CLOCK_BOOTTIME` and the wall clock.
#[derive(Clone, Copy, Debug, Default)]
pub struct MachineClock;

impl Clock for MachineClock {
    fn now(&self) -> Duration {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
        let seconds = u64::try_from(time.tv_sec).unwrap_or(0);
        let nanos = u32::try_from(time.tv_nsec).unwrap_or(0);
        Duration::new(seconds, nanos)
    }

    fn wall_ms(&self) -> u64 {
        // The wall clock is only informational, so clamp times before 1970 instead of failing.
        let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        u64::try_from(since_epoch.as_millis()).unwrap_or(u64::MAX)
    }
}
