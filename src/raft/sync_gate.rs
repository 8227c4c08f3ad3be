//! Keeps a follower from acknowledging heartbeats while its disk is stalled.
//!
//! openraft answers a heartbeat without waiting for earlier entries to be synced. But the leader takes the
//! acknowledgements of a quorum to mean that it can commit. It would let lease time run while no renewal can succeed,
//! and report a healthy cluster.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tokio_util::sync::CancellationToken;
use tonic::Status;

/// Holds back the acknowledgements of one append stream. Each heartbeat is a stream of its own.
pub(super) struct SyncGate {
    /// Cancelled once the entries that were appended before the stream opened have been synced.
    synced: CancellationToken,
    has_entries: AtomicBool,
    heartbeat_timeout: Duration,
}

impl SyncGate {
    pub(super) fn new(synced: CancellationToken, heartbeat_timeout: Duration) -> Self {
        Self {
            synced,
            has_entries: AtomicBool::new(false),
            heartbeat_timeout,
        }
    }

    /// Records that the stream carries entries, and so isn't a heartbeat.
    pub(super) fn record_entries(&self) {
        self.has_entries.store(true, Ordering::Relaxed);
    }

    /// Waits until the stream may acknowledge a request. A heartbeat fails after the timeout, because the leader sends
    /// the next one only when this one has ended, and this node would start an election without it.
    pub(super) async fn wait(&self) -> Result<(), Status> {
        while !self.synced.is_cancelled() {
            let result = tokio::time::timeout(self.heartbeat_timeout, self.synced.cancelled()).await;
            if result.is_err() && !self.has_entries.load(Ordering::Relaxed) {
                return Err(Status::unavailable("this node is waiting for its disk"));
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(300);

    /// Returns the time until the acknowledgement, if there is one.
    async fn acknowledge(sync_duration: Duration, has_entries: bool) -> Option<Duration> {
        let synced = CancellationToken::new();
        let gate = SyncGate::new(synced.clone(), TIMEOUT);
        if has_entries {
            gate.record_entries();
        }
        let started_at = tokio::time::Instant::now();
        tokio::spawn(async move {
            tokio::time::sleep(sync_duration).await;
            synced.cancel();
        });
        gate.wait().await.ok().map(|()| started_at.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn only_heartbeats_give_up_on_a_slow_sync() {
        assert_eq!(acknowledge(TIMEOUT / 2, false).await, Some(TIMEOUT / 2));
        assert_eq!(acknowledge(TIMEOUT * 5, false).await, None);
        assert_eq!(acknowledge(TIMEOUT * 5, true).await, Some(TIMEOUT * 5));
    }
}
