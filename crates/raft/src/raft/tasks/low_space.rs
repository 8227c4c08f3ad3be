//! Purges the log and transfers the leadership while disk space is low (docs/design/storage.md).

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use crate::raft::{disk_space::DiskSpace, leadership::best_successor, shared::SharedState};

/// The interval at which a node that is low on disk space purges its Raft log.
const PURGE_INTERVAL: Duration = Duration::from_secs(1);
/// The delay before a leader with a full disk transfers leadership. Disks often fill up together, so this gives the
/// followers time to report that theirs are full too.
const TRANSFER_DELAY: Duration = Duration::from_secs(3);
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(30);
/// The delay before a leadership transfer, and between retries, if the leader can't write at all. It is short because
/// all writes fail until another node takes over.
const NO_SPACE_TRANSFER_DELAY: Duration = Duration::from_secs(1);

/// While disk space is low, purges the log up to the latest snapshot and transfers the leadership to a voter with
/// space. Returns when the node stops.
pub(in crate::raft) async fn handle_low_space(raft: Arc<SharedState>) {
    let (core, disks, progress) = (&raft.core, &raft.disks, &raft.progress);
    let mut local = disks.local.subscribe();
    let mut last_transfer: Option<Instant> = None;
    loop {
        progress.set_low_space(false);
        if local.wait_for(|space| *space >= DiskSpace::Low).await.is_err() {
            return;
        }
        progress.set_low_space(true);
        let mut full_since: Option<Instant> = None;
        while disks.local() >= DiskSpace::Low {
            if let Some(snapshot) = raft.metrics(|metrics| metrics.snapshot.filter(|id| Some(*id) > metrics.purged))
                && core.trigger().purge_log(snapshot.index()).await.is_err()
            {
                return;
            }
            full_since = (disks.local() >= DiskSpace::Full).then(|| full_since.unwrap_or_else(Instant::now));
            let exhausted = disks.local() == DiskSpace::Exhausted;
            let (delay, retry_interval) = match exhausted {
                true => (NO_SPACE_TRANSFER_DELAY, NO_SPACE_TRANSFER_DELAY),
                false => (TRANSFER_DELAY, TRANSFER_RETRY_INTERVAL),
            };
            if full_since.is_some_and(|since| since.elapsed() >= delay)
                && last_transfer.is_none_or(|at| at.elapsed() > retry_interval)
                && let Some(successor) = best_successor(&raft)
                // A node with a `Full` disk can still write to its log, but a node with an `Exhausted` disk can't. An
                // `Exhausted` leader therefore also accepts a `Full` successor.
                && disks.reported_space(successor).is_some_and(|space| space < DiskSpace::Full || exhausted)
            {
                last_transfer = Some(Instant::now());
                tracing::warn!(
                    target: "roster::raft::disk_space",
                    to = successor,
                    "low disk space: transferring leadership"
                );
                if core.trigger().transfer_leader(successor).await.is_err() {
                    return;
                }
            }
            tokio::time::sleep(PURGE_INTERVAL).await;
        }
    }
}
