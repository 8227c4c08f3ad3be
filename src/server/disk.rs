//! Monitors the disk of the data directory.
//!
//! A disk already counts as full while it still has space for the next snapshot, for renewals and for removals. Without
//! a new snapshot, the log can't be purged, and the disk would stay full forever. See ADR 13.
//!
//! If a disk write hangs, the node exits, so that another node can lead.

use std::{io, time::Duration};

use tokio::{task::JoinHandle, time::Instant};

use crate::{
    node::Node,
    raft::{DiskSpace, Fatal},
    storage::{DataDir, LogStore},
};

/// The interval between two checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The free space below which a disk counts as full, however small the registry is.
const FULL_BELOW_BYTES: u64 = 96 << 20;
/// The free space required in addition to 1.25 times the size of the next snapshot.
const BESIDE_SNAPSHOT_BYTES: u64 = 32 << 20;
/// Hysteresis: a full disk counts as full until this much more is free. `Low` begins this far above `Full`.
const HYSTERESIS_BYTES: u64 = 32 << 20;
/// The age at which an unfinished write is logged.
const SLOW_AFTER: Duration = Duration::from_secs(2);
/// The age at which an unfinished write counts as hung, which is fatal.
const HUNG_AFTER: Duration = Duration::from_secs(10);

/// The minimum gap between two checks that counts as a pause of the process.
const PAUSED_AFTER: Duration = Duration::from_secs(3);

/// Measures for how long this process has been running without a pause.
///
/// If the process or its machine was suspended for 15 s, an unfinished write is at least 15 s old, although the disk
/// had no time to finish it. Without this correction, all nodes of a suspended cluster would exit on resume.
struct PauseDetector {
    since: Instant,
    last: Instant,
}

impl PauseDetector {
    fn new(now: Instant) -> Self {
        Self { since: now, last: now }
    }

    /// Returns the time since the last pause. Must be called at each check.
    fn running_for(&mut self, now: Instant) -> Duration {
        if now.duration_since(self.last) > PAUSED_AFTER {
            self.since = now;
        }
        self.last = now;
        now.duration_since(self.since)
    }
}

/// Monitors the disk until the node stops.
pub(super) async fn monitor(node: Node, data: DataDir, log: LogStore, fatal: Fatal) {
    let stop = node.stopping();
    let (mut space, mut slow) = (DiskSpace::Enough, false);
    let mut looking: Option<JoinHandle<io::Result<u64>>> = None;
    let mut pauses = PauseDetector::new(Instant::now());
    loop {
        let watched = pauses.running_for(Instant::now());
        let pressure = log.pressure();
        slow = note_pressure(&fatal, slow, pressure.oldest.min(watched));
        // This check may never return if the disk hangs. The loop must continue to look for hung writes.
        let mut look = looking.take().unwrap_or_else(|| {
            let looked = data.clone();
            let has_enough = space == DiskSpace::Enough;
            tokio::task::spawn_blocking(move || free_bytes(&looked, has_enough))
        });
        match tokio::time::timeout(CHECK_INTERVAL, &mut look).await {
            Ok(Ok(Ok(free))) => {
                let full_below = full_below(node.raft().next_snapshot_bytes());
                let next = classify(space, free, full_below);
                log_change(space, next, free, full_below.saturating_add(HYSTERESIS_BYTES));
                space = next;
            }
            Ok(Ok(Err(error))) => tracing::debug!(%error, "could not read the free space"),
            Ok(Err(_runtime_stops)) => return,
            Err(_elapsed) => looking = Some(look),
        }
        node.raft().set_disk_space(if pressure.waits_for_space {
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

/// Returns the free space, including the node's reserve. Allocates the reserve if `has_enough`. Blocks.
fn free_bytes(data: &DataDir, has_enough: bool) -> io::Result<u64> {
    if has_enough && let Err(error) = data.allocate_reserve() {
        tracing::debug!(%error, "could not reserve space for the log");
    }
    Ok(data.free_bytes()? + data.reserve_bytes())
}

/// Returns the free space below which a disk counts as full.
fn full_below(next_snapshot: u64) -> u64 {
    next_snapshot
        .saturating_add(next_snapshot / 4)
        .saturating_add(BESIDE_SNAPSHOT_BYTES)
        .max(FULL_BELOW_BYTES)
}

/// Classifies the free space. `before` is the previous result.
fn classify(before: DiskSpace, free: u64, full_below: u64) -> DiskSpace {
    if free < full_below {
        DiskSpace::Full
    } else if free < full_below.saturating_add(HYSTERESIS_BYTES) {
        before.clamp(DiskSpace::Low, DiskSpace::Full)
    } else {
        DiskSpace::Enough
    }
}

fn log_change(before: DiskSpace, now: DiskSpace, free_bytes: u64, needed_bytes: u64) {
    match (before >= DiskSpace::Full, now >= DiskSpace::Full) {
        (false, true) => {
            let missing_bytes = needed_bytes.saturating_sub(free_bytes);
            tracing::error!(missing_bytes, "low disk space: delete files or deregister instances");
        }
        (true, false) => tracing::info!("enough disk space again"),
        _ => {}
    }
}

fn note_pressure(fatal: &Fatal, was_slow: bool, oldest: Duration) -> bool {
    if oldest > HUNG_AFTER {
        fatal.end(format!("the disk has not finished a write for {} s", oldest.as_secs()));
    }
    let slow = oldest > SLOW_AFTER;
    if slow && !was_slow {
        tracing::warn!(
            oldest_ms = oldest.as_millis(),
            "the disk is slow: a write has been waiting"
        );
    }
    slow
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_is_full_while_next_snapshot_barely_fits() {
        use DiskSpace::{Enough, Full, Low};
        for (before, free, next_snapshot, expected) in [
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
            let judged = classify(before, free << 20, full_below(next_snapshot << 20));
            assert_eq!(judged, expected, "{before:?}, {free} MiB, {next_snapshot} MiB");
        }
    }

    #[test]
    fn process_pause_is_not_hung_disk() {
        let began = Instant::now();
        let at = |ms| began + Duration::from_millis(ms);
        let mut pauses = PauseDetector::new(began);
        assert_eq!(pauses.running_for(at(1_000)), Duration::from_secs(1));
        assert_eq!(pauses.running_for(at(2_500)), Duration::from_millis(2_500));
        assert_eq!(pauses.running_for(at(17_500)), Duration::ZERO, "stopped for 15 s");
        assert_eq!(pauses.running_for(at(18_500)), Duration::from_secs(1));
    }

    #[test]
    fn only_hung_write_ends_node() {
        let fatal = Fatal::default();
        assert!(!note_pressure(&fatal, false, Duration::from_millis(500)));
        assert!(note_pressure(&fatal, false, Duration::from_secs(3)));
        assert_eq!(fatal.reason(), None);
        assert!(note_pressure(&fatal, true, Duration::from_secs(11)));
        assert!(fatal.reason().is_some_and(|reason| reason.contains("11 s")));
    }
}
