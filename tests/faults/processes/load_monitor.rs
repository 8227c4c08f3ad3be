//! Detects whether the test machine is too busy to check time limits.
//!
//! A node that is starved of CPU can't respond in time, so the harness enforces time limits only if its own timers fire
//! on schedule.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

/// The duration of each sleep.
const SLEEP_DURATION: Duration = Duration::from_millis(10);
/// A sleep is late if it overshoots by more than this.
const LATE_THRESHOLD: Duration = Duration::from_millis(40);
/// The machine is considered busy if more than this many sleeps per thousand are late.
const LATE_SLEEPS_PER_THOUSAND_MAX: u64 = 10;

/// Measures scheduling latency by timing short sleeps.
pub(crate) struct LoadMonitor {
    stats: Arc<SleepStats>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Default)]
struct SleepStats {
    sleeps: AtomicU64,
    late: AtomicU64,
    max_delay_ms: AtomicU64,
}

impl LoadMonitor {
    /// Starts monitoring in the background.
    pub(crate) fn start() -> Self {
        let stats = Arc::<SleepStats>::default();
        let task_stats = Arc::clone(&stats);
        let task = tokio::spawn(async move {
            loop {
                let started_at = Instant::now();
                sleep(SLEEP_DURATION).await;
                let late = started_at.elapsed().saturating_sub(SLEEP_DURATION);
                task_stats.sleeps.fetch_add(1, Ordering::Relaxed);
                task_stats
                    .late
                    .fetch_add(u64::from(late > LATE_THRESHOLD), Ordering::Relaxed);
                let late_ms = u64::try_from(late.as_millis()).unwrap_or(u64::MAX);
                task_stats.max_delay_ms.fetch_max(late_ms, Ordering::Relaxed);
            }
        });
        Self {
            stats,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Returns a description of the scheduling delays if the machine was so busy that timing checks are unreliable.
    pub(crate) fn busy_reason(&self) -> Option<String> {
        let (sleeps, late) = (
            self.stats.sleeps.load(Ordering::Relaxed),
            self.stats.late.load(Ordering::Relaxed),
        );
        let busy = late * 1_000 > sleeps * LATE_SLEEPS_PER_THOUSAND_MAX;
        let max_delay_ms = self.stats.max_delay_ms.load(Ordering::Relaxed);
        busy.then(|| format!("{late} of {sleeps} timers fired more than 40 ms late (max {max_delay_ms} ms)"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_machine_is_not_busy() {
        let load_monitor = LoadMonitor::start();
        sleep(Duration::from_secs(1)).await;
        assert_eq!(load_monitor.busy_reason(), None);
        load_monitor.stats.late.fetch_add(5, Ordering::Relaxed);
        assert!(load_monitor.busy_reason().is_some());
    }
}
