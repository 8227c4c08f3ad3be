//! Monitors the disk that holds the data directory.
//!
//! The disk is reported as full while it still has free space, to leave room for the next snapshot and for renewals and
//! removals. Without room for a snapshot, the Raft log could never be purged to free up space. See
//! docs/design/storage.md.
//!
//! If a disk write hangs, the node exits so that another node can take over as leader.

use std::{io, time::Duration};

use tokio::{task::JoinHandle, time::Instant};

use super::node_storage::NodeStorage;
use crate::{
    node::Node,
    raft::{DiskSpace, FatalErrorSlot},
    storage::DataDir,
};

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The lower bound of the disk-full threshold. A disk with less free space is always considered full.
const FULL_THRESHOLD_MIN_BYTES: u64 = 96 << 20;
/// The fixed safety margin in the disk-full threshold, added on top of the space reserved for the next snapshot.
const HEADROOM_BYTES: u64 = 32 << 20;
/// The amount by which free space must exceed the disk-full threshold before the disk leaves the `Full` state. Prevents
/// flapping.
const HYSTERESIS_BYTES: u64 = 32 << 20;
const SLOW_WRITE_THRESHOLD: Duration = Duration::from_secs(2);
/// A write pending for longer than this is considered hung, which is fatal.
const HUNG_WRITE_THRESHOLD: Duration = Duration::from_secs(10);

/// If two consecutive checks are further apart than this, the process is assumed to have been paused.
const PAUSE_THRESHOLD: Duration = Duration::from_secs(3);

/// The latest measurements of the disk.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskStatus {
    /// The free space, if it has been measured.
    pub(super) free_bytes: Option<u64>,
    /// The free space below which the disk is considered full.
    pub(super) full_threshold_bytes: u64,
    /// True if the free space is below twice `full_threshold_bytes`. This early warning gives an operator time to
    /// react.
    pub(super) is_filling_up: bool,
    /// True while a write has been pending for longer than [`SLOW_WRITE_THRESHOLD`].
    pub(super) is_slow: bool,
}

impl DiskStatus {
    fn set_free_space(&mut self, free: u64, full_threshold: u64) {
        let hysteresis = if self.is_filling_up { HYSTERESIS_BYTES } else { 0 };
        self.is_filling_up = free.saturating_sub(hysteresis) / 2 < full_threshold;
        (self.free_bytes, self.full_threshold_bytes) = (Some(free), full_threshold);
    }
}

/// Measures how long this process has been running without a pause.
///
/// After the process or host resumes from a long suspend, a pending write looks hung even though the disk had no chance
/// to finish it. The age of a write is therefore capped at the time since the last pause. Otherwise every node of a
/// suspended cluster would exit on resume.
struct PauseDetector {
    resumed_at: Instant,
    checked_at: Instant,
}

impl PauseDetector {
    fn new(now: Instant) -> Self {
        Self {
            resumed_at: now,
            checked_at: now,
        }
    }

    /// Returns the time since the process last resumed from a pause. Must be called on every disk check, because a long
    /// gap between calls is treated as a pause.
    fn time_since_pause(&mut self, now: Instant) -> Duration {
        if now.duration_since(self.checked_at) > PAUSE_THRESHOLD {
            self.resumed_at = now;
        }
        self.checked_at = now;
        now.duration_since(self.resumed_at)
    }
}

/// Monitors the disk until the node stops. Keeps [`NodeStorage::disk`] up to date.
pub(super) async fn monitor(node: Node, storage: NodeStorage) {
    let stop = node.stopping();
    let (mut space, mut is_slow) = (DiskSpace::Enough, false);
    let mut pending_task: Option<JoinHandle<io::Result<u64>>> = None;
    let mut pauses = PauseDetector::new(Instant::now());
    loop {
        let time_since_pause = pauses.time_since_pause(Instant::now());
        let stats = storage.log.stats();
        is_slow = check_write_age(&storage.fatal, is_slow, stats.oldest_write_age.min(time_since_pause));
        storage.disk.lock().is_slow = is_slow;
        // `statvfs` can block forever on a hung disk. Run it in the background so that this loop still detects the
        // hang.
        let mut task = pending_task.take().unwrap_or_else(|| {
            let data_dir = storage.data_dir.clone();
            tokio::task::spawn_blocking(move || free_bytes(&data_dir, space == DiskSpace::Enough))
        });
        match tokio::time::timeout(CHECK_INTERVAL, &mut task).await {
            Ok(Ok(Ok(free))) => {
                let full_threshold = full_threshold(node.raft().next_snapshot_bytes());
                let next = classify_free_space(space, free, full_threshold);
                log_space_transition(space, next, free, full_threshold.saturating_add(HYSTERESIS_BYTES));
                storage.disk.lock().set_free_space(free, full_threshold);
                space = next;
            }
            Ok(Ok(Err(error))) => tracing::debug!(%error, "cannot determine free disk space"),
            Ok(Err(_)) => return,
            Err(_elapsed) => pending_task = Some(task),
        }
        node.raft().set_disk_space(if stats.is_disk_full {
            DiskSpace::Exhausted
        } else {
            space
        });
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(CHECK_INTERVAL) => {}
        }
    }
}

/// Returns the free disk space. The node's preallocated reserve file counts as free space. If `allocate_reserve` is
/// set, tries to create that file first. Blocks on disk I/O.
fn free_bytes(data_dir: &DataDir, allocate_reserve: bool) -> io::Result<u64> {
    if allocate_reserve && let Err(error) = data_dir.allocate_reserve() {
        tracing::debug!(%error, "cannot reserve space for the log");
    }
    Ok(data_dir.free_bytes()? + data_dir.reserved_bytes())
}

/// Returns the free space threshold in bytes. A disk with less free space is considered full.
fn full_threshold(snapshot_bytes: u64) -> u64 {
    snapshot_bytes
        .saturating_add(snapshot_bytes / 4)
        .saturating_add(HEADROOM_BYTES)
        .max(FULL_THRESHOLD_MIN_BYTES)
}

/// Classifies the disk as `Enough`, `Low` or `Full`. If `previous` is `Full`, the disk stays `Full` until its free
/// space exceeds the threshold by [`HYSTERESIS_BYTES`].
fn classify_free_space(previous: DiskSpace, free: u64, full_threshold: u64) -> DiskSpace {
    if free < full_threshold {
        DiskSpace::Full
    } else if free < full_threshold.saturating_add(HYSTERESIS_BYTES) {
        previous.clamp(DiskSpace::Low, DiskSpace::Full)
    } else {
        DiskSpace::Enough
    }
}

fn log_space_transition(previous: DiskSpace, now: DiskSpace, free_bytes: u64, needed_bytes: u64) {
    match (previous >= DiskSpace::Full, now >= DiskSpace::Full) {
        (false, true) => {
            let missing_bytes = needed_bytes.saturating_sub(free_bytes);
            tracing::error!(
                missing_bytes,
                "low disk space: free up space or deregister instances; do not delete files in the data directory"
            );
        }
        (true, false) => tracing::info!("disk space recovered"),
        _ => {}
    }
}

/// Logs a slow write and reports a hung one as fatal. Returns true if the disk is slow.
fn check_write_age(fatal: &FatalErrorSlot, was_slow: bool, write_age: Duration) -> bool {
    if write_age > HUNG_WRITE_THRESHOLD {
        fatal.report(format!("a disk write has been pending for {} s", write_age.as_secs()));
    }
    let is_slow = write_age > SLOW_WRITE_THRESHOLD;
    if is_slow && !was_slow {
        tracing::warn!(
            oldest_ms = write_age.as_millis(),
            "the disk is slow: a log write is still pending"
        );
    }
    is_slow
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_threshold_leaves_room_for_next_snapshot() {
        use DiskSpace::{Enough, Full, Low};
        for (previous, free, next_snapshot, expected) in [
            (Enough, 200, 1, Enough),
            (Enough, 127, 1, Low),
            (Low, 97, 1, Low),
            (Low, 95, 1, Full),
            (Full, 127, 1, Full),
            (Full, 129, 1, Enough),
            (Full, 97, 1, Full),
            (Enough, 600, 400, Enough),
            (Enough, 531, 400, Full),
            (Full, 563, 400, Full),
            (Full, 565, 400, Enough),
        ] {
            let space = classify_free_space(previous, free << 20, full_threshold(next_snapshot << 20));
            assert_eq!(space, expected, "{previous:?}, {free} MiB, {next_snapshot} MiB");
        }
    }

    #[test]
    fn disk_is_filling_up_below_twice_the_threshold() {
        let mut disk = DiskStatus::default();
        for (free, is_filling_up) in [(200, false), (199, true), (231, true), (232, false), (200, false)] {
            disk.set_free_space(free << 20, 100 << 20);
            assert_eq!(disk.is_filling_up, is_filling_up, "{free} MiB");
        }
    }

    #[test]
    fn pause_detector_resets_after_process_pause() {
        let start = Instant::now();
        let at = |ms| start + Duration::from_millis(ms);
        let mut pauses = PauseDetector::new(start);
        assert_eq!(pauses.time_since_pause(at(1_000)), Duration::from_secs(1));
        assert_eq!(pauses.time_since_pause(at(2_500)), Duration::from_millis(2_500));
        assert_eq!(pauses.time_since_pause(at(17_500)), Duration::ZERO, "paused for 15 s");
        assert_eq!(pauses.time_since_pause(at(18_500)), Duration::from_secs(1));
    }

    #[test]
    fn only_hung_write_is_fatal() {
        let fatal = FatalErrorSlot::default();
        assert!(!check_write_age(&fatal, false, Duration::from_millis(500)));
        assert!(check_write_age(&fatal, false, Duration::from_secs(3)));
        assert_eq!(fatal.reason(), None);
        assert!(check_write_age(&fatal, true, Duration::from_secs(11)));
        assert!(fatal.reason().is_some_and(|reason| reason.contains("11 s")));
    }
}
