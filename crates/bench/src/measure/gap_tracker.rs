//! Measures the longest time without an acknowledgement.

use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::{Duration, Instant},
};

/// Tracks the longest gap between acknowledgements across a group of clients.
#[derive(Debug)]
pub struct GapTracker {
    epoch: Instant,
    /// The time of the latest acknowledgement, in nanoseconds since `epoch`.
    last_ns: AtomicU64,
    longest_ns: AtomicU64,
}

impl Default for GapTracker {
    fn default() -> Self {
        Self::new()
    }
}

impl GapTracker {
    /// Creates a tracker. The first gap starts now.
    pub fn new() -> Self {
        Self {
            epoch: Instant::now(),
            last_ns: AtomicU64::new(0),
            longest_ns: AtomicU64::new(0),
        }
    }

    fn now_ns(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Records an acknowledgement.
    pub fn record_ack(&self) {
        let now = self.now_ns();
        let last = self.last_ns.fetch_max(now, Relaxed);
        self.longest_ns.fetch_max(now.saturating_sub(last), Relaxed);
    }

    /// Returns the time since the latest acknowledgement.
    pub fn since_last_ack(&self) -> Duration {
        Duration::from_nanos(self.now_ns().saturating_sub(self.last_ns.load(Relaxed)))
    }

    /// Clears the recorded maximum. The gap in progress keeps its start time.
    pub fn reset(&self) {
        self.longest_ns.store(0, Relaxed);
    }

    /// Returns the longest gap since [`Self::reset`], including the current one.
    pub fn longest(&self) -> Duration {
        Duration::from_nanos(self.longest_ns.load(Relaxed)).max(self.since_last_ack())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn longest_gap_includes_the_current_one() {
        let gaps = GapTracker::new();
        gaps.record_ack();
        gaps.reset();
        tokio::time::sleep(Duration::from_millis(30)).await;
        assert!(
            gaps.longest() >= Duration::from_millis(30),
            "the current gap must be included"
        );
        // Use the measured elapsed time as the upper bound. A fixed bound would be flaky on a busy host.
        let started_at = Instant::now();
        gaps.record_ack();
        gaps.record_ack();
        assert!(gaps.longest() >= Duration::from_millis(30), "the longest gap is kept");
        let current_gap = gaps.since_last_ack();
        assert!(current_gap <= started_at.elapsed(), "{current_gap:?}");
        gaps.reset();
        let longest = gaps.longest();
        assert!(longest <= started_at.elapsed(), "{longest:?}");
    }
}
