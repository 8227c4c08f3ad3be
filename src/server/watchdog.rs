//! Detects when the API runtime, which serves clients and proposes entries, is stalled.
//!
//! Raft runs on a separate runtime. If only the API runtime stalls, the node keeps sending heartbeats and remains the
//! leader, but can't propose entries. The watchdog runs on the Raft runtime so that it keeps running during such a
//! stall.

use std::time::Duration;

use tokio::{task::JoinHandle, time::Instant};

use crate::{node::Node, raft::FatalErrorSlot, telemetry};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The node transfers leadership if the proposer loop stalls for this long. A healthy loop runs at least every 100 ms.
const TRANSFER_STALL_THRESHOLD: Duration = Duration::from_secs(2);
/// The node exits if the proposer loop stalls for this long.
const FATAL_STALL_THRESHOLD: Duration = Duration::from_secs(10);
/// The grace period for a clean exit before the process is aborted.
const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(5);
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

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

/// Monitors the API runtime until the node stops. Must be spawned on the Raft runtime.
pub(super) async fn monitor(node: Node, fatal: FatalErrorSlot) {
    let stop = node.stopping();
    let mut detector = StallDetector::new(Instant::now());
    let mut transfer: Option<JoinHandle<bool>> = None;
    loop {
        let stalled_for = detector.check(node.proposer_iterations(), Instant::now());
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
}
