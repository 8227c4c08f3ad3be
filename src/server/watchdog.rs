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

use crate::{node::Node, raft::FatalErrorSlot, service::take_slice_backlog, telemetry};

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

/// Counts the checks at which the runtime was working through a backlog. The proposer may be waiting in it.
#[derive(Default)]
struct BusyChecks {
    count: u64,
    busy_time: Duration,
}

impl BusyChecks {
    fn check(&mut self, has_backlog: bool, busy_time: Duration) -> u64 {
        self.count += u64::from(has_backlog && busy_time != self.busy_time);
        self.busy_time = busy_time;
        self.count
    }
}

/// Returns the time that the threads have spent in tasks. Each adds to it when it is idle, or after 61 tasks.
fn busy_time(metrics: &RuntimeMetrics) -> Duration {
    (0..metrics.num_workers())
        .map(|thread| metrics.worker_total_busy_duration(thread))
        .sum()
}

/// Measures how long a new task waits for a thread.
struct QueueProbe {
    task: JoinHandle<()>,
    count: u64,
    detector: StallDetector,
}

impl QueueProbe {
    /// The task passes the runtime's shared queue, and after yielding that of a thread.
    fn spawn(api: &Handle) -> JoinHandle<()> {
        api.spawn(tokio::task::yield_now())
    }

    fn check(&mut self, api: &Handle, now: Instant) -> Duration {
        if self.task.is_finished() {
            (self.task, self.count) = (Self::spawn(api), self.count + 1);
        }
        self.detector.check(self.count, now)
    }
}

/// Monitors the runtime `api` until the node stops. Must be spawned on the Raft runtime.
pub(super) async fn monitor(node: Node, api: Handle, fatal: FatalErrorSlot) {
    let (stop, metrics) = (node.stopping(), api.metrics());
    let (mut detector, mut busy_checks) = (StallDetector::new(Instant::now()), BusyChecks::default());
    let mut queue = QueueProbe {
        task: QueueProbe::spawn(&api),
        count: 0,
        detector: StallDetector::new(Instant::now()),
    };
    let mut transfer: Option<JoinHandle<bool>> = None;
    loop {
        let now = Instant::now();
        let has_backlog = queue.check(&api, now) > TASK_WAIT_MAX;
        if take_slice_backlog() || has_backlog || CLIENT_THREADS.longest_wait() > HANDSHAKE_WAIT_MAX {
            node.raft().report_backlog();
        }
        let progress = node.proposer_iterations() + busy_checks.check(has_backlog, busy_time(&metrics));
        let stalled_for = detector.check(progress, now);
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
    fn only_work_on_a_backlog_excuses_the_proposer() {
        let (mut checks, ms) = (BusyChecks::default(), Duration::from_millis);
        assert_eq!(checks.check(true, ms(1)), 1);
        assert_eq!(checks.check(true, ms(1)), 1, "the threads are stuck");
        assert_eq!(checks.check(false, ms(2)), 1, "the proposer could have run");
        assert_eq!(checks.check(true, ms(3)), 2);
    }
}
