//! Timing, progress counters and rate limiting for a benchmark run.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tokio_util::sync::CancellationToken;

/// The timing of a run: a warm-up phase followed by a measurement phase. A run can be stopped early.
#[derive(Debug)]
pub struct Schedule {
    started_at: Instant,
    measurement_start: Instant,
    ends_at: Instant,
    /// True once `token` is cancelled. Tasks check this flag before each operation, because an atomic load is cheaper
    /// than checking the token.
    is_stopped: AtomicBool,
    token: CancellationToken,
}

impl Schedule {
    /// An effectively infinite duration, for runs that continue until [`Self::stop`] is called.
    pub const OPEN_ENDED: Duration = Duration::from_secs(30 * 24 * 60 * 60);

    /// Starts the warm-up now.
    pub fn start(warmup: Duration, measurement: Duration) -> Arc<Self> {
        let started_at = Instant::now();
        let measurement_start = started_at + warmup;
        Arc::new(Self {
            started_at,
            measurement_start,
            ends_at: measurement_start + measurement,
            is_stopped: AtomicBool::new(false),
            token: CancellationToken::new(),
        })
    }

    /// Starts a run that has no warm-up and continues until [`Self::stop`] is called.
    pub fn open_ended() -> Arc<Self> {
        Self::start(Duration::ZERO, Self::OPEN_ENDED)
    }

    /// Returns the start of the warm-up.
    pub fn started_at(&self) -> Instant {
        self.started_at
    }

    /// Returns the start of the measurement phase. Only operations sent from then on are measured.
    pub fn measurement_start(&self) -> Instant {
        self.measurement_start
    }

    /// Returns true if tasks should send more operations.
    pub fn is_running(&self) -> bool {
        !self.is_stopped.load(Relaxed) && Instant::now() < self.ends_at
    }

    /// Returns true if `sent_at` is after the warm-up.
    pub fn is_measured(&self, sent_at: Instant) -> bool {
        sent_at >= self.measurement_start
    }

    /// Returns the time since the start of the measurement.
    pub fn measured_duration(&self) -> Duration {
        self.measurement_start.elapsed()
    }

    /// Returns the planned duration of the measurement, or `None` if the run is open-ended.
    fn planned_duration(&self) -> Option<Duration> {
        let duration = self.ends_at - self.measurement_start;
        (duration < Self::OPEN_ENDED).then_some(duration)
    }

    /// Stops the run early.
    pub fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
        self.token.cancel();
    }

    /// Waits until the run stops.
    pub async fn wait_for_end(&self) {
        tokio::select! {
            () = self.token.cancelled() => {}
            () = tokio::time::sleep_until(self.ends_at.into()) => {}
        }
    }

    /// Waits until `deadline`, or until the run stops.
    pub async fn wait_until(&self, deadline: Instant) {
        tokio::select! {
            () = self.wait_for_end() => {}
            () = tokio::time::sleep_until(deadline.into()) => {}
        }
    }

    /// Returns the progress for display, such as `3 of 10 s`.
    pub fn progress(&self) -> String {
        let now = Instant::now();
        if now < self.measurement_start {
            let remaining = (self.measurement_start - now).as_secs() + 1;
            return format!("warming up, {remaining} s to go");
        }
        let elapsed = self.measured_duration().as_secs();
        match self.planned_duration() {
            Some(duration) => format!("{elapsed} of {} s", duration.as_secs()),
            None => format!("{elapsed} s"),
        }
    }
}

/// Per-task counters for the progress line. Only the owning task updates them.
#[derive(Debug, Default)]
pub struct ProgressCounters {
    /// The number of completed operations.
    pub operations: AtomicU64,
    /// The number of failed calls.
    pub errors: AtomicU64,
}

impl ProgressCounters {
    /// Creates one set of counters per task.
    pub fn for_tasks(count: usize) -> Vec<Arc<Self>> {
        (0..count).map(|_| Arc::default()).collect()
    }

    /// Adds `operations` to the count of completed operations.
    pub fn record(&self, operations: u64) {
        self.operations.fetch_add(operations, Relaxed);
    }

    /// Counts a failed call.
    pub fn record_error(&self) {
        self.errors.fetch_add(1, Relaxed);
    }

    /// Returns the total numbers of completed operations and failed calls.
    pub fn totals(counters: &[Arc<Self>]) -> (u64, u64) {
        counters.iter().fold((0, 0), |(operations, errors), task| {
            (
                operations + task.operations.load(Relaxed),
                errors + task.errors.load(Relaxed),
            )
        })
    }
}

/// Limits a task to a fixed request rate. If no rate is set, it never waits.
#[derive(Clone, Copy, Debug)]
pub struct Pacer {
    interval: Option<Duration>,
    next: Instant,
}

impl Pacer {
    /// Creates the pacer for task `index` out of `tasks`. The tasks are staggered evenly and together send `per_second`
    /// requests per second.
    pub fn for_task(index: usize, tasks: usize, per_second: Option<u32>, start: Instant) -> Self {
        let period = |per_second: u32| Duration::from_secs(1) / per_second;
        let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        Self {
            interval: per_second.map(|per_second| period(per_second) * to_u32(tasks)),
            next: start + per_second.map_or(Duration::ZERO, |per_second| period(per_second) * to_u32(index)),
        }
    }

    /// Waits for the next tick. Missed ticks are skipped.
    pub async fn tick(&mut self, schedule: &Schedule) {
        let Some(interval) = self.interval else { return };
        schedule.wait_until(self.next).await;
        // Keep the original cadence unless the task has fallen more than one interval behind.
        let is_late = Instant::now().saturating_duration_since(self.next) > interval;
        self.next = if is_late { Instant::now() } else { self.next } + interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warmup_operations_are_not_measured() {
        let schedule = Schedule::start(Duration::from_secs(100), Duration::from_secs(100));
        assert!(schedule.is_running());
        assert!(!schedule.is_measured(Instant::now()));
        assert!(schedule.is_measured(schedule.measurement_start()));
        assert!(schedule.measured_duration().is_zero());
        assert_eq!(schedule.progress(), "warming up, 100 s to go");
        schedule.stop();
        assert!(!schedule.is_running());
    }

    #[tokio::test]
    async fn stop_wakes_waiting_tasks() {
        let schedule = Schedule::open_ended();
        assert_eq!(schedule.progress(), "0 s");
        schedule.stop();
        schedule.wait_for_end().await;
        schedule.wait_until(Instant::now() + Duration::from_secs(1_000)).await;
    }

    #[tokio::test]
    async fn pacer_waits_only_if_rate_is_set() {
        let schedule = Schedule::open_ended();
        let start = schedule.started_at();
        let mut pacer = Pacer::for_task(1, 2, Some(100), start);
        assert_eq!(pacer.next, start + Duration::from_millis(10));
        pacer.tick(&schedule).await;
        assert!(start.elapsed() >= Duration::from_millis(10));
        assert!(pacer.next >= start + Duration::from_millis(30));
        let mut unlimited_pacer = Pacer::for_task(1, 2, None, start);
        unlimited_pacer.tick(&schedule).await;
        assert_eq!(unlimited_pacer.next, start);
    }

    #[test]
    fn progress_counters_are_summed_across_tasks() {
        let counters = ProgressCounters::for_tasks(2);
        counters[0].record(3);
        counters[1].record(4);
        counters[1].record_error();
        assert_eq!(ProgressCounters::totals(&counters), (7, 1));
    }
}
