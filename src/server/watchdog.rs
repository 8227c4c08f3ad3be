//! Detects when the API runtime, which serves clients and proposes entries, is stalled.
//!
//! Raft runs on a separate runtime. If only the API runtime stalls, the node keeps sending heartbeats and remains the
//! leader, but can't propose entries. The watchdog runs on the Raft runtime so that it keeps running during such a
//! stall.
//!
//! A runtime that is only busy is left alone, because the next leader would be just as busy. Its backlog slows lease
//! time instead (docs/design/overload.md).

use std::time::Duration;

use roster_runtime::tls::handshake::CLIENT_THREADS;
use tokio::{
    runtime::{Handle, RuntimeMetrics},
    task::JoinHandle,
    time::Instant,
};

use crate::{node::Node, raft::FatalErrorSlot, telemetry};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The node transfers leadership if the proposer loop stalls for this long. A healthy loop runs at least every 100 ms.
const TRANSFER_STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// The node exits if the proposer loop stalls for this long.
const FATAL_STALL_THRESHOLD: Duration = Duration::from_secs(10);
/// The grace period for a clean exit before the process is aborted.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(5);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Renewals can't get in if a task waits this long for a thread. A renewal waits about eight times.
const TASK_WAIT_MAX: Duration = Duration::from_millis(250);
/// Nor can they if a new connection waits this long for its handshake.
const HANDSHAKE_WAIT_MAX: Duration = Duration::from_secs(1);

/// Measures the time since a counter last advanced, excluding pauses of the process.
#[derive(Clone)]
struct StallDetector {
    counter: u64,
    checked_at: Instant,
    stalled_for: Duration,
}

impl StallDetector {
    fn new(now: Instant) -> Self {
        Self {
            counter: 0,
            checked_at: now,
            stalled_for: Duration::ZERO,
        }
    }

    /// Returns how long the counter has been stalled. Must be called every [`CHECK_INTERVAL`]. A long gap between calls
    /// means that the whole process was suspended or starved of CPU, so such a gap counts as at most two intervals.
    fn check(&mut self, counter: u64, now: Instant) -> Duration {
        let elapsed = now.duration_since(self.checked_at).min(2 * CHECK_INTERVAL);
        self.checked_at = now;
        if counter == self.counter {
            self.stalled_for += elapsed;
        } else {
            self.counter = counter;
            self.stalled_for = Duration::ZERO;
        }
        self.stalled_for
    }
}

/// Tells a runtime that is stuck from one that works through a queue.
struct ThreadStalls {
    all: StallDetector,
    each: Vec<StallDetector>,
}

impl ThreadStalls {
    fn new(threads: usize, now: Instant) -> Self {
        Self {
            all: StallDetector::new(now),
            each: vec![StallDetector::new(now); threads],
        }
    }

    /// Returns the time for which no thread has made progress, or one has been stuck in a task.
    fn check(&mut self, metrics: &RuntimeMetrics, now: Instant) -> Duration {
        let (mut total, mut longest) = (0_u64, Duration::ZERO);
        for (thread, detector) in self.each.iter_mut().enumerate() {
            // A thread updates this between tasks.
            let busy_us = metrics
                .worker_total_busy_duration(thread)
                .as_micros()
                .try_into()
                .unwrap_or(u64::MAX);
            total = total.wrapping_add(busy_us);
            let is_idle = metrics.worker_park_unpark_count(thread) % 2 == 1;
            let counter = if is_idle {
                detector.counter.wrapping_add(1)
            } else {
                busy_us
            };
            longest = longest.max(detector.check(counter, now));
        }
        longest.max(self.all.check(total, now))
    }
}

/// Measures how long a new task waits for a thread.
struct QueueProbe {
    task: JoinHandle<()>,
    count: u64,
    detector: StallDetector,
}

impl QueueProbe {
    fn check(&mut self, api: &Handle, now: Instant) -> Duration {
        if self.task.is_finished() {
            (self.task, self.count) = (api.spawn(async {}), self.count + 1);
        }
        self.detector.check(self.count, now)
    }
}

/// Monitors the runtime `api` until the node stops. Must be spawned on the Raft runtime.
pub(super) async fn monitor(node: Node, api: Handle, fatal: FatalErrorSlot) {
    let (stop, metrics) = (node.stopping(), api.metrics());
    let mut proposer = StallDetector::new(Instant::now());
    let mut threads = ThreadStalls::new(metrics.num_workers(), Instant::now());
    let mut queue = QueueProbe {
        task: api.spawn(async {}),
        count: 0,
        detector: StallDetector::new(Instant::now()),
    };
    let mut transfer: Option<JoinHandle<bool>> = None;
    loop {
        let now = Instant::now();
        if queue.check(&api, now) > TASK_WAIT_MAX || CLIENT_THREADS.longest_wait() > HANDSHAKE_WAIT_MAX {
            node.raft().report_backlog();
        }
        let stalled_for = proposer
            .check(node.proposer_iterations(), now)
            .min(threads.check(&metrics, now));
        if stalled_for > FATAL_STALL_THRESHOLD {
            break;
        }
        if stalled_for <= TRANSFER_STALL_THRESHOLD {
            transfer = None;
        } else if transfer.as_ref().is_none_or(JoinHandle::is_finished) {
            if transfer.is_none() {
                tracing::error!("request handling has stalled: transferring leadership");
            }
            // Keep trying: a transfer can fail, and a stalled follower can still be elected.
            let raft = node.raft().clone();
            transfer = Some(tokio::spawn(
                async move { raft.transfer_leadership(TRANSFER_TIMEOUT).await },
            ));
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
    fatal.report(format!(
        "the threads that serve clients were unresponsive for {} s",
        FATAL_STALL_THRESHOLD.as_secs()
    ));
    // The fatal error makes the main thread exit. Abort if that thread is stuck as well.
    tokio::time::sleep(EXIT_GRACE_PERIOD).await;
    telemetry::flush();
    std::process::abort();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspended_time_does_not_count_as_stall() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut detector = StallDetector::new(start);
        assert_eq!(detector.check(1, at(100)), Duration::ZERO);
        assert_eq!(detector.check(1, at(200)), Duration::from_millis(100));
        assert_eq!(detector.check(1, at(60_000)), Duration::from_millis(300));
        assert_eq!(detector.check(2, at(60_100)), Duration::ZERO);
    }

    #[test]
    fn blocked_thread_is_a_stall_but_a_busy_one_is_not() {
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .build()
            .unwrap();
        let (metrics, mut now) = (runtime.metrics(), Instant::now());
        let mut stalls = ThreadStalls::new(2, now);
        runtime.spawn(async {
            loop {
                tokio::task::yield_now().await;
            }
        });
        let busy = || {
            (0..2)
                .map(|it| metrics.worker_total_busy_duration(it))
                .sum::<Duration>()
        };
        let mut check_after_progress = || {
            let before = busy();
            while busy() < before + Duration::from_millis(1) {
                std::thread::yield_now();
            }
            now += CHECK_INTERVAL;
            stalls.check(&metrics, now)
        };
        assert!((0..100).any(|_| check_after_progress().is_zero()));

        let barrier = std::sync::Arc::new(std::sync::Barrier::new(2));
        let blocked = std::sync::Arc::clone(&barrier);
        runtime.spawn(async move { [blocked.wait(), blocked.wait()] });
        barrier.wait();
        let stall = (0..30).map(|_| check_after_progress()).max();
        barrier.wait();
        assert!(stall > Some(TRANSFER_STALL_THRESHOLD));
    }
}
