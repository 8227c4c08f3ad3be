//! Counts the watches that have recently had changes. Only those compete for time, so idle ones don't delay any.

use std::time::Duration;

use parking_lot::Mutex;

/// Exceeds the longest batching window, so that a busy watch counts in each period.
const PERIOD: Duration = Duration::from_millis(200);

/// The last period in which one watch was counted.
#[derive(Default)]
pub(crate) struct Activity(Option<u64>);

#[derive(Default)]
pub(super) struct ActiveWatches(Mutex<Counts>);

#[derive(Default)]
struct Counts {
    period: u64,
    current: usize,
    previous: usize,
}

impl ActiveWatches {
    pub(super) fn count(&self, activity: &mut Activity, uptime: Duration) -> usize {
        let period = u64::try_from(uptime.as_millis() / PERIOD.as_millis()).unwrap_or(u64::MAX);
        let mut counts = self.0.lock();
        if period > counts.period {
            let previous = if period - counts.period == 1 { counts.current } else { 0 };
            *counts = Counts {
                period,
                current: 0,
                previous,
            };
        }
        if activity.0.replace(counts.period) != Some(counts.period) {
            counts.current += 1;
        }
        counts.current.max(counts.previous)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watch_counts_once_until_it_has_been_idle_for_a_period() {
        let (active, mut watches) = (ActiveWatches::default(), <[Activity; 2]>::default());
        for (watch, period, expected) in [
            (0, 0, 1),
            (0, 0, 1),
            (1, 0, 2),
            (0, 1, 2),
            (0, 2, 1),
            (1, 2, 2),
            (1, 9, 1),
        ] {
            assert_eq!(active.count(&mut watches[watch], PERIOD * period), expected);
        }
    }
}
