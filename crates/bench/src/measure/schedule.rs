//! The schedule of a run, its progress counters, and the pace of its tasks.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, Instant},
};

use tokio_util::sync::CancellationToken;

/// The warm-up and the measurement, which can be stopped early.
#[derive(Debug)]
pub struct Schedule {
    began: Instant,
    measured_from: Instant,
    until: Instant,
    /// Checked before each operation, because it is cheaper than the token. The token wakes waiting tasks.
    stopped: AtomicBool,
    token: CancellationToken,
}

impl Schedule {
    /// The duration of a measurement that lasts until it is stopped.
    pub const OPEN_ENDED: Duration = Duration::from_secs(30 * 24 * 60 * 60);

    /// Starts the warm-up now.
    pub fn begin(warmup: Duration, measured: Duration) -> Arc<Self> {
        let began = Instant::now();
        let measured_from = began + warmup;
        Arc::new(Self {
            began,
            measured_from,
            until: measured_from + measured,
            stopped: AtomicBool::new(false),
            token: CancellationToken::new(),
        })
    }

    /// Starts a measurement now, without a warm-up and until it is stopped.
    pub fn open_ended() -> Arc<Self> {
        Self::begin(Duration::ZERO, Self::OPEN_ENDED)
    }

    /// Returns the start of the warm-up.
    pub fn began(&self) -> Instant {
        self.began
    }

    /// Returns the start of the measurement. Operations that are sent later are measured.
    pub fn measured_from(&self) -> Instant {
        self.measured_from
    }

    /// Returns whether tasks should send more operations.
    pub fn is_running(&self) -> bool {
        !self.stopped.load(Relaxed) && Instant::now() < self.until
    }

    /// Returns whether an operation that was sent at this time is measured.
    pub fn is_measured(&self, sent: Instant) -> bool {
        sent >= self.measured_from
    }

    /// Returns the time since the start of the measurement.
    pub fn measured(&self) -> Duration {
        self.measured_from.elapsed()
    }

    /// Returns the planned duration of the measurement, or `None` if it lasts until it is stopped.
    fn planned(&self) -> Option<Duration> {
        let planned = self.until - self.measured_from;
        (planned < Self::OPEN_ENDED).then_some(planned)
    }

    /// Ends the run early.
    pub fn stop(&self) {
        self.stopped.store(true, Relaxed);
        self.token.cancel();
    }

    /// Waits until the run ends.
    pub async fn wait_for_end(&self) {
        tokio::select! {
            () = self.token.cancelled() => {}
            () = tokio::time::sleep_until(self.until.into()) => {}
        }
    }

    /// Waits until `then`, or until the run ends.
    pub async fn wait_until(&self, then: Instant) {
        tokio::select! {
            () = self.wait_for_end() => {}
            () = tokio::time::sleep_until(then.into()) => {}
        }
    }

    /// Returns the progress for people, such as `3 of 10 s`.
    pub fn progress(&self) -> String {
        let now = Instant::now();
        if now < self.measured_from {
            let left = (self.measured_from - now).as_secs() + 1;
            return format!("warming up, {left} s to go");
        }
        let gone = self.measured().as_secs();
        match self.planned() {
            Some(planned) => format!("{gone} of {} s", planned.as_secs()),
            None => format!("{gone} s"),
        }
    }
}

/// The progress of one task, for display. Only the task itself writes it.
#[derive(Debug, Default)]
pub struct LiveCounters {
    /// The number of completed operations.
    pub done: AtomicU64,
    /// The number of failed calls.
    pub failed: AtomicU64,
}

impl LiveCounters {
    /// Creates the counters of `count` tasks.
    pub fn for_tasks(count: usize) -> Vec<Arc<Self>> {
        (0..count).map(|_| Arc::default()).collect()
    }

    /// Adds completed operations.
    pub fn done(&self, operations: u64) {
        self.done.fetch_add(operations, Relaxed);
    }

    /// Adds a failed call.
    pub fn failed(&self) {
        self.failed.fetch_add(1, Relaxed);
    }

    /// Returns the totals of completed operations and of failed calls.
    pub fn of_all(live: &[Arc<Self>]) -> (u64, u64) {
        live.iter().fold((0, 0), |(done, failed), task| {
            (done + task.done.load(Relaxed), failed + task.failed.load(Relaxed))
        })
    }
}

/// The pace of a task that acts at a fixed rate. Without a rate, it never waits.
#[derive(Clone, Copy, Debug)]
pub struct Pace {
    interval: Option<Duration>,
    next: Instant,
}

impl Pace {
    /// Creates the pace of one of `tasks` tasks, which together act `per_second` times a second, evenly spread.
    pub fn for_task(number: usize, tasks: usize, per_second: Option<u32>, begin: Instant) -> Self {
        let each = |per_second: u32| Duration::from_secs(1) / per_second;
        let factor = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        Self {
            interval: per_second.map(|per_second| each(per_second) * factor(tasks)),
            next: begin + per_second.map_or(Duration::ZERO, |per_second| each(per_second) * factor(number)),
        }
    }

    /// Waits for the next turn. Missed turns aren't made up for.
    pub async fn tick(&mut self, schedule: &Schedule) {
        let Some(interval) = self.interval else { return };
        schedule.wait_until(self.next).await;
        // A task that is less than one interval late keeps its schedule.
        let missed = Instant::now().saturating_duration_since(self.next) > interval;
        self.next = if missed { Instant::now() } else { self.next } + interval;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warmup_operations_are_not_measured() {
        let schedule = Schedule::begin(Duration::from_secs(100), Duration::from_secs(100));
        assert!(schedule.is_running());
        assert!(!schedule.is_measured(Instant::now()));
        assert!(schedule.is_measured(schedule.measured_from()));
        assert!(schedule.measured().is_zero());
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
    async fn only_paced_tasks_wait() {
        let schedule = Schedule::open_ended();
        let begin = schedule.began();
        let mut paced = Pace::for_task(1, 2, Some(100), begin);
        assert_eq!(paced.next, begin + Duration::from_millis(10));
        paced.tick(&schedule).await;
        assert!(begin.elapsed() >= Duration::from_millis(10));
        assert!(paced.next >= begin + Duration::from_millis(30));
        let mut unpaced = Pace::for_task(1, 2, None, begin);
        unpaced.tick(&schedule).await;
        assert_eq!(unpaced.next, begin);
    }

    #[test]
    fn live_counters_add_up() {
        let live = LiveCounters::for_tasks(2);
        live[0].done(3);
        live[1].done(4);
        live[1].failed();
        assert_eq!(LiveCounters::of_all(&live), (7, 1));
    }
}
