//! Limits the rate of log messages that other machines can trigger.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Allows a number of events per interval, and counts the others.
#[derive(Debug)]
pub struct Throttle {
    interval: Duration,
    burst: u32,
    window: Mutex<Window>,
}

#[derive(Debug)]
struct Window {
    started_at: Option<Instant>,
    allowed: u32,
    omitted: u64,
}

impl Throttle {
    /// Creates a throttle that allows one event per interval.
    pub const fn new(interval: Duration) -> Self {
        Self::with_burst(interval, 1)
    }

    pub const fn with_burst(interval: Duration, burst: u32) -> Self {
        let window = Mutex::new(Window {
            started_at: None,
            allowed: 0,
            omitted: 0,
        });
        Self {
            interval,
            burst,
            window,
        }
    }

    /// Returns true if the event may be logged. An interval starts with the first event after the previous interval.
    pub fn allow(&self) -> bool {
        self.admit().is_some()
    }

    /// Like [`Self::allow`], but returns the number of events that were omitted since the last one that was allowed.
    pub fn admit(&self) -> Option<u64> {
        let mut window = self.window.lock();
        if window.started_at.is_none_or(|time| time.elapsed() >= self.interval) {
            window.started_at = Some(Instant::now());
            window.allowed = 0;
        }
        if window.allowed == self.burst {
            window.omitted += 1;
            return None;
        }
        window.allowed += 1;
        Some(std::mem::take(&mut window.omitted))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn omitted_events_are_counted_in_the_next_one() {
        let throttle = Throttle::with_burst(Duration::from_secs(10), 200);
        assert_eq!((0..207).filter(|_| throttle.allow()).count(), 200);
        tokio::time::advance(Duration::from_secs(10)).await;
        assert_eq!([throttle.admit(), throttle.admit()], [Some(7), Some(0)]);
    }
}
