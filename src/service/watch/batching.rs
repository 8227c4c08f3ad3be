//! The batching window of a watch (ADR 11).
//!
//! After sending changes, a watch pauses so that its next message covers more of them. Without this pause, a node with
//! many watches would have no CPU time left for writes. An idle watch sends its first change immediately.

use std::time::Duration;

/// Each open watch on the node lengthens the batching window by this much.
const WINDOW_PER_WATCH: Duration = Duration::from_micros(30);
const WINDOW_MAX: Duration = Duration::from_millis(20);
/// Shorter windows are skipped, because they aren't worth the cost of a timer.
pub(super) const WINDOW_MIN: Duration = Duration::from_millis(1);
/// The minimum number of changes per delivery for a watch to be considered busy. Busy watches get a longer window.
const BUSY_CHANGES: u32 = 4;
/// The maximum average interval between the changes of a busy watch.
const BUSY_INTERVAL: Duration = Duration::from_millis(2);
const BUSY_WINDOW_PER_WATCH: Duration = Duration::from_micros(150);
const BUSY_WINDOW_MAX: Duration = Duration::from_millis(50);

/// Returns true if a watch that received `changes` within `elapsed` is busy.
pub(super) fn is_busy(changes: usize, elapsed: Duration) -> bool {
    let changes = u32::try_from(changes).unwrap_or(u32::MAX);
    changes >= BUSY_CHANGES && elapsed <= BUSY_INTERVAL.saturating_mul(changes)
}

pub(super) fn batching_window(watches: usize, busy: bool) -> Duration {
    let watches = u32::try_from(watches).unwrap_or(u32::MAX);
    let (per_watch, max) = if busy {
        (BUSY_WINDOW_PER_WATCH, BUSY_WINDOW_MAX)
    } else {
        (WINDOW_PER_WATCH, WINDOW_MAX)
    };
    per_watch.saturating_mul(watches).min(max)
}

/// Returns the time until the next multiple of `window` that is at least a quarter of a window away. Aligned windows
/// let watchers with the same selector read at the same time and share one encoded response.
pub(super) fn until_window_end(uptime: Duration, window: Duration) -> Duration {
    let earliest = uptime + window / 4;
    let remainder = Duration::from_nanos_u128(earliest.as_nanos() % window.as_nanos().max(1));
    earliest - remainder + window - uptime
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batching_window_grows_up_to_maximum() {
        assert!(batching_window(0, false) < WINDOW_MIN && batching_window(33, false) < WINDOW_MIN);
        assert_eq!(batching_window(334, false), Duration::from_micros(10_020));
        assert_eq!(batching_window(50_000, false), WINDOW_MAX);
        assert_eq!(batching_window(usize::MAX, false), WINDOW_MAX);
    }

    #[test]
    fn busy_watches_wait_longer() {
        assert!(batching_window(0, true) < WINDOW_MIN && batching_window(6, true) < WINDOW_MIN);
        assert_eq!(batching_window(300, true), Duration::from_micros(45_000));
        assert_eq!(batching_window(50_000, true), BUSY_WINDOW_MAX);
    }

    #[test]
    fn windows_are_aligned() {
        let ms = Duration::from_millis;
        let deadlines = [0, 1, 9, 14, 15, 16, 29, 30].map(|uptime| ms(uptime) + until_window_end(ms(uptime), ms(20)));
        assert_eq!(deadlines, [20, 20, 20, 20, 40, 40, 40, 40].map(ms));
        for uptime in [0, 1, 7, 1_000_003] {
            let wait = until_window_end(ms(uptime), WINDOW_MIN);
            assert!(wait >= WINDOW_MIN / 4 && wait <= WINDOW_MIN * 5 / 4, "{wait:?}");
        }
    }

    #[test]
    fn frequent_changes_make_watch_busy() {
        let ms = Duration::from_millis;
        assert!(is_busy(6, ms(10)) && is_busy(4, ms(8)) && is_busy(usize::MAX, ms(10_000)));
        assert!(!is_busy(1, Duration::ZERO) && !is_busy(3, ms(1)), "too few changes");
        assert!(!is_busy(10, ms(100)), "the changes are too far apart");
    }
}
