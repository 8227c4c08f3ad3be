//! Tracks the removal of expired instances and measures the expiry latency.

use std::{sync::Arc, time::Instant};

use futures_util::TryStreamExt as _;

use crate::{
    backend::{ExpiryMessage, ResponseStream, WatchKind},
    measure::{CallError, Measurements, ProgressCounters, Schedule},
};

/// Detects expired leases by watching for the removal of their instances. Each lease has one instance.
#[derive(Debug)]
pub(super) struct RemovalTracker {
    /// The deadline of each lease, by instance index.
    deadlines: Vec<Instant>,
    is_removed: Vec<bool>,
    /// For each instance, true if it has appeared in the snapshot being received. `None` if no snapshot is in progress.
    snapshot: Option<Vec<bool>>,
    /// The delay between each lease's deadline and the removal of its instance, plus any errors. Removals before the
    /// deadline are excluded.
    pub(super) measurements: Measurements,
    pub(super) early_count: u64,
    /// The number of times the watcher fell behind and was reset with a snapshot.
    pub(super) resets: u64,
    pub(super) last_removal_at: Option<Instant>,
}

impl RemovalTracker {
    pub(super) fn new(deadlines: Vec<Instant>) -> Self {
        Self {
            is_removed: vec![false; deadlines.len()],
            deadlines,
            snapshot: None,
            measurements: Measurements::new(),
            early_count: 0,
            resets: 0,
            last_removal_at: None,
        }
    }

    /// Returns the number of leases that haven't expired.
    pub(super) fn unexpired_count(&self) -> u64 {
        self.is_removed.iter().filter(|&&is_removed| !is_removed).count() as u64
    }

    /// Watches until all leases have expired or `deadline` has passed, and then stops the run.
    pub(super) async fn watch(
        mut self,
        mut messages: ResponseStream<ExpiryMessage>,
        schedule: Arc<Schedule>,
        counters: Arc<ProgressCounters>,
        deadline: Instant,
    ) -> Self {
        let mut remaining = self.deadlines.len();
        while remaining > 0 {
            let message = tokio::select! {
                message = messages.try_next() => message,
                () = schedule.wait_until(deadline) => break,
            };
            let error = match message {
                Ok(Some(ExpiryMessage {
                    kind: WatchKind::Canceled(error),
                    ..
                })) => error,
                Ok(Some(message)) => {
                    let count = self.on_message(&message, Instant::now());
                    counters.record(count as u64);
                    remaining -= count;
                    continue;
                }
                Ok(None) => CallError::new("ENDED", "the node closed the watch"),
                Err(error) => error,
            };
            counters.record_error();
            self.measurements.record_error(error);
            break;
        }
        schedule.stop();
        self
    }

    /// Processes a message, and returns the number of newly removed instances.
    fn on_message(&mut self, message: &ExpiryMessage, now: Instant) -> usize {
        match &message.kind {
            WatchKind::Changes => message
                .changes
                .iter()
                .filter(|&&expired_index| self.on_change(expired_index, now))
                .count(),
            WatchKind::Snapshot => {
                let count = self.is_removed.len();
                let in_snapshot = self.snapshot.get_or_insert_with(|| vec![false; count]);
                for &index in message.changes.iter().flatten() {
                    if let Some(in_snapshot) = in_snapshot.get_mut(index) {
                        *in_snapshot = true;
                    }
                }
                if message.more { 0 } else { self.finish_snapshot(now) }
            }
            WatchKind::Progress | WatchKind::Canceled(_) => 0,
        }
    }

    /// Completes a snapshot. Instances missing from the snapshot are treated as removed.
    fn finish_snapshot(&mut self, now: Instant) -> usize {
        self.resets += 1;
        let in_snapshot = self.snapshot.take().unwrap_or_default();
        let removed_indexes =
            (0..self.is_removed.len()).filter(|&index| !self.is_removed[index] && !in_snapshot[index]);
        let removed_indexes: Vec<usize> = removed_indexes.collect();
        for &index in &removed_indexes {
            self.record_removal(index, now);
        }
        removed_indexes.len()
    }

    /// Returns true if the change is the first removal of an instance. Any other change is recorded as an error.
    fn on_change(&mut self, expired_index: Option<usize>, now: Instant) -> bool {
        let Some(index) = expired_index.filter(|&index| self.is_removed.get(index) == Some(&false)) else {
            let message = "unexpected change: expected exactly one expiry per instance";
            self.measurements.record_error(CallError::new("FOREIGN", message));
            return false;
        };
        self.record_removal(index, now);
        true
    }

    fn record_removal(&mut self, index: usize, now: Instant) {
        self.is_removed[index] = true;
        self.last_removal_at = Some(now);
        match now.checked_duration_since(self.deadlines[index]) {
            Some(lag) => self.measurements.record(1, lag),
            None => self.early_count += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn removal(index: Option<usize>) -> ExpiryMessage {
        ExpiryMessage {
            watch_id: 0,
            kind: WatchKind::Changes,
            changes: vec![index],
            more: false,
        }
    }

    fn snapshot(index: usize, more: bool) -> ExpiryMessage {
        ExpiryMessage {
            kind: WatchKind::Snapshot,
            more,
            ..removal(Some(index))
        }
    }

    #[test]
    fn early_removals_are_counted_separately() {
        let deadline = Instant::now() + Duration::from_secs(10);
        let mut removals = RemovalTracker::new(vec![deadline; 3]);
        let expiry = |index| removal(Some(index));
        assert_eq!(removals.on_message(&expiry(0), deadline + Duration::from_millis(40)), 1);
        assert_eq!(removals.on_message(&expiry(2), deadline - Duration::from_millis(1)), 1);
        let duplicate = removals.on_message(&expiry(0), deadline + Duration::from_millis(50));
        let unknown_instance = removals.on_message(&expiry(3), deadline);
        let other_change = removals.on_message(&removal(None), deadline);
        assert_eq!((duplicate, unknown_instance, other_change), (0, 0, 0));
        assert_eq!((removals.early_count, removals.unexpired_count()), (1, 1));
        assert_eq!(
            (removals.measurements.operations, removals.measurements.errors.total()),
            (1, 3)
        );
        assert!((39_900..=40_100).contains(&removals.measurements.latency_us.max()));
    }

    #[test]
    fn instances_missing_from_snapshot_count_as_removed() {
        let deadline = Instant::now();
        let mut removals = RemovalTracker::new(vec![deadline; 4]);
        assert_eq!(removals.on_message(&removal(Some(3)), deadline), 1);
        assert_eq!(
            removals.on_message(&snapshot(0, true), deadline),
            0,
            "the snapshot is incomplete"
        );
        assert_eq!(
            removals.on_message(&snapshot(2, false), deadline),
            1,
            "instance 1 is missing from the snapshot"
        );
        assert_eq!((removals.resets, removals.unexpired_count()), (1, 2));
    }
}
