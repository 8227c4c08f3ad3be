//! Records which instances a watcher saw expire, and how late.

use std::{sync::Arc, time::Instant};

use futures_util::TryStreamExt as _;

use crate::{
    backend::{ExpiryMessage, Responses, WatchKind},
    measure::{CallError, LiveCounters, Schedule, Tally},
};

/// The expired leases, as seen through the removal of their instances.
#[derive(Debug)]
pub(super) struct Removals {
    /// The deadline of each lease, by instance number.
    deadlines: Vec<Instant>,
    is_removed: Vec<bool>,
    /// The instances in the current snapshot, after a reset.
    snapshot: Option<Vec<bool>>,
    /// The lateness of the removals that weren't early, and the errors.
    pub(super) tally: Tally,
    pub(super) early: u64,
    /// The number of snapshots that the watcher received because it was too slow.
    pub(super) resets: u64,
    /// The time of the latest removal.
    pub(super) last_removal_at: Option<Instant>,
}

impl Removals {
    pub(super) fn new(deadlines: Vec<Instant>) -> Self {
        Self {
            is_removed: vec![false; deadlines.len()],
            deadlines,
            snapshot: None,
            tally: Tally::new(),
            early: 0,
            resets: 0,
            last_removal_at: None,
        }
    }

    /// Returns the number of leases that haven't expired.
    pub(super) fn missing(&self) -> u64 {
        self.is_removed.iter().filter(|&&is_removed| !is_removed).count() as u64
    }

    /// Watches until all leases have expired or `deadline` has passed, and then stops the run.
    pub(super) async fn watch(
        mut self,
        mut messages: Responses<ExpiryMessage>,
        schedule: Arc<Schedule>,
        counters: Arc<LiveCounters>,
        deadline: Instant,
    ) -> Self {
        let mut remaining = self.deadlines.len();
        while remaining > 0 {
            let message = tokio::select! {
                message = messages.try_next() => message,
                () = schedule.wait_until(deadline) => break,
            };
            let error = match message {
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
            self.tally.record_error(error);
            break;
        }
        schedule.stop();
        self
    }

    /// Processes a message, and returns the number of instances that it shows as newly removed.
    fn on_message(&mut self, message: &ExpiryMessage, now: Instant) -> usize {
        match &message.kind {
            WatchKind::Changes => message
                .changes
                .iter()
                .filter(|&&expired| self.on_change(expired, now))
                .count(),
            WatchKind::Snapshot => {
                let count = self.is_removed.len();
                let present = self.snapshot.get_or_insert_with(|| vec![false; count]);
                for &number in message.changes.iter().flatten() {
                    if let Some(present) = present.get_mut(number) {
                        *present = true;
                    }
                }
                if message.more { 0 } else { self.finish_snapshot(now) }
            }
            WatchKind::Progress | WatchKind::Canceled(_) => 0,
        }
    }

    /// Completes a snapshot. Instances that it lacks have been removed.
    fn finish_snapshot(&mut self, now: Instant) -> usize {
        self.resets += 1;
        let present = self.snapshot.take().unwrap_or_default();
        let absent = (0..self.is_removed.len()).filter(|&number| !self.is_removed[number] && !present[number]);
        let absent: Vec<usize> = absent.collect();
        for &number in &absent {
            self.record_removal(number, now);
        }
        absent.len()
    }

    /// Returns whether the change is the first removal of an instance. Other changes count as errors.
    fn on_change(&mut self, expired: Option<usize>, now: Instant) -> bool {
        let Some(number) = expired.filter(|&number| self.is_removed.get(number) == Some(&false)) else {
            let message = "received a change that is not the first expiry of an instance";
            self.tally.record_error(CallError::new("FOREIGN", message));
            return false;
        };
        self.record_removal(number, now);
        true
    }

    fn record_removal(&mut self, number: usize, now: Instant) {
        self.is_removed[number] = true;
        self.last_removal_at = Some(now);
        match now.checked_duration_since(self.deadlines[number]) {
            Some(lag) => self.tally.record(1, lag),
            None => self.early += 1,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn removal(number: Option<usize>) -> ExpiryMessage {
        ExpiryMessage {
            watch_id: 0,
            kind: WatchKind::Changes,
            changes: vec![number],
            more: false,
        }
    }

    fn snapshot(number: usize, more: bool) -> ExpiryMessage {
        ExpiryMessage {
            kind: WatchKind::Snapshot,
            more,
            ..removal(Some(number))
        }
    }

    #[test]
    fn early_removals_are_counted_separately() {
        let deadline = Instant::now() + Duration::from_secs(10);
        let mut removals = Removals::new(vec![deadline; 3]);
        let expired = |number| removal(Some(number));
        assert_eq!(
            removals.on_message(&expired(0), deadline + Duration::from_millis(40)),
            1
        );
        assert_eq!(removals.on_message(&expired(2), deadline - Duration::from_millis(1)), 1);
        let second = removals.on_message(&expired(0), deadline + Duration::from_millis(50));
        let unknown = removals.on_message(&expired(3), deadline);
        let other_change = removals.on_message(&removal(None), deadline);
        assert_eq!((second, unknown, other_change), (0, 0, 0));
        assert_eq!((removals.early, removals.missing()), (1, 1));
        assert_eq!((removals.tally.operations, removals.tally.errors.total()), (1, 3));
        assert!((39_900..=40_100).contains(&removals.tally.latency_us.max()));
    }

    #[test]
    fn instances_missing_from_snapshot_count_as_removed() {
        let deadline = Instant::now();
        let mut removals = Removals::new(vec![deadline; 4]);
        assert_eq!(removals.on_message(&removal(Some(3)), deadline), 1);
        assert_eq!(
            removals.on_message(&snapshot(0, true), deadline),
            0,
            "the snapshot is incomplete"
        );
        assert_eq!(
            removals.on_message(&snapshot(2, false), deadline),
            1,
            "the snapshot lacks 1"
        );
        assert_eq!((removals.resets, removals.missing()), (1, 2));
    }
}
