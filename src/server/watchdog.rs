//! Detects when the API's threads are stuck.
//!
//! Raft has its own threads. If only the API's threads stop, the node still sends heartbeats and remains the leader,
//! but no longer proposes anything. The watchdog therefore runs on Raft's threads.

use std::time::Duration;

use tokio::time::Instant;

use crate::{node::Node, raft::Fatal, telemetry};

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// The stall after which the leadership is transferred. Normally, the proposer's loop runs at least every 100 ms.
const TRANSFER_AFTER: Duration = Duration::from_secs(2);
/// The stall after which the process exits.
const EXIT_AFTER: Duration = Duration::from_secs(10);
/// The maximum time for a graceful exit. After that, the process is aborted.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout of a leadership transfer.
const TRANSFER_MAX: Duration = Duration::from_secs(1);

/// Measures how long a counter hasn't advanced, excluding pauses of the process.
struct Stall {
    turns: u64,
    looked: Instant,
    lasts: Duration,
}

impl Stall {
    fn new(now: Instant) -> Self {
        Self {
            turns: 0,
            looked: now,
            lasts: Duration::ZERO,
        }
    }

    /// Returns for how long the counter has stood still. Must be called every [`CHECK_INTERVAL`]. If a call comes much
    /// later, the process was suspended or got no processor time, so the counter couldn't change either.
    fn look(&mut self, turns: u64, now: Instant) -> Duration {
        let passed = now.duration_since(self.looked).min(2 * CHECK_INTERVAL);
        self.looked = now;
        if turns == self.turns {
            self.lasts += passed;
        } else {
            self.turns = turns;
            self.lasts = Duration::ZERO;
        }
        self.lasts
    }
}

/// Monitors the API's threads until the node stops. Must run on Raft's threads.
pub(super) async fn monitor(node: Node, fatal: Fatal) {
    let stop = node.stopping();
    let mut stall = Stall::new(Instant::now());
    let mut transferred = false;
    loop {
        let lasts = stall.look(node.proposer_turns(), Instant::now());
        if lasts > EXIT_AFTER {
            break;
        }
        if lasts <= TRANSFER_AFTER {
            transferred = false;
        } else if !std::mem::replace(&mut transferred, true) {
            tracing::error!("the API's threads are stuck: transferring the leadership");
            tokio::spawn({
                let raft = node.raft().clone();
                async move { raft.transfer_leadership(TRANSFER_MAX).await }
            });
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
    fatal.end(format!("the API's threads were stuck for {} s", EXIT_AFTER.as_secs()));
    // The main thread now exits the process. Abort if that thread is stuck as well.
    tokio::time::sleep(EXIT_TIMEOUT).await;
    telemetry::flush();
    std::process::abort();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suspended_time_does_not_count_as_stall() {
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        let mut stall = Stall::new(begin);
        assert_eq!(stall.look(1, at(100)), Duration::ZERO);
        assert_eq!(stall.look(1, at(200)), Duration::from_millis(100));
        assert_eq!(stall.look(1, at(60_000)), Duration::from_millis(300));
        assert_eq!(stall.look(2, at(60_100)), Duration::ZERO);
    }
}
