//! Limits the rate of log messages that other machines can trigger.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Allows an event at most once per interval.
#[derive(Debug)]
pub(crate) struct Throttle {
    interval: Duration,
    allowed_at: Mutex<Option<Instant>>,
}

impl Throttle {
    pub(crate) const fn new(interval: Duration) -> Self {
        Self {
            interval,
            allowed_at: Mutex::new(None),
        }
    }

    /// Returns true on the first call, and whenever the interval has passed since the last call that returned true.
    pub(crate) fn allow(&self) -> bool {
        let mut allowed_at = self.allowed_at.lock();
        let is_due = allowed_at.is_none_or(|time| time.elapsed() >= self.interval);
        if is_due {
            *allowed_at = Some(Instant::now());
        }
        is_due
    }
}
