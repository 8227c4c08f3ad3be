//! The durations of the last few syncs, which tell a slow disk from a single slow write.

use std::time::{Duration, Instant};

/// An idle disk isn't judged by syncs that are older than this.
const MAX_AGE: Duration = Duration::from_secs(300);

#[derive(Debug, Default)]
pub(super) struct RecentSyncs {
    durations: [Duration; 5],
    last_at: Option<Instant>,
}

impl RecentSyncs {
    pub(super) fn record(&mut self, started_at: Instant, duration: Duration) {
        self.durations.rotate_right(1);
        (self.durations[0], self.last_at) = (duration, Some(started_at));
    }

    /// Returns zero if there has been no recent sync.
    pub(super) fn median(&self) -> Duration {
        if self.last_at.is_none_or(|at| at.elapsed() > MAX_AGE) {
            return Duration::ZERO;
        }
        let mut durations = self.durations;
        durations.sort_unstable();
        durations[durations.len() / 2]
    }
}
