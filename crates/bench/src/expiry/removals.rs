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
    due: Vec<Instant>,
    gone: Vec<bool>,
    /// The instances in the current snapshot, after a reset.
    snapshot: Option<Vec<bool>>,
    /// The lateness of the removals that weren't early, and the errors.
    pub(super) tally: Tally,
    pub(super) early: u64,
    /// The number of snapshots that the watcher received because it was too slow.
    pub(super) resets: u64,
    /// The time of the latest removal.
    pub(super) last: Option<Instant>,
}

impl Removals {
    pub(super) fn of(due: Vec<Instant>) -> Self {
        Self {
            gone: vec![false; due.len()],
            due,
            snapshot: None,
            tally: Tally::new(),
            early: 0,
            resets: 0,
            last: None,
        }
    }

    /// Returns the number of leases that haven't expired.
    pub(super) fn missing(&self) -> u64 {
        self.gone.iter().filter(|&&gone| !gone).count() as u64
    }

    /// Watches until all leases have expired or `until` has passed, and then stops the run.
    pub(super) async fn watch(
        mut self,
        mut messages: Responses<ExpiryMessage>,
        schedule: Arc<Schedule>,
        live: Arc<LiveCounters>,
        until: Instant,
    ) -> Self {
        let mut left = self.due.len();
        while left > 0 {
            let message = tokio::select! {
                message = messages.try_next() => message,
                () = schedule.wait_until(until) => break,
            };
            let trouble = match message {
                Ok(Some(message)) => {
                    let gone = self.take(&message, Instant::now());
                    live.done(gone as u64);
                    left -= gone;
                    continue;
                }
                Ok(None) => CallError::new("ENDED", "the node ended the watch"),
                Err(error) => error,
            };
            live.failed();
            self.tally.failed(trouble);
            break;
        }
        schedule.stop();
        self
    }

    /// Processes a message, and returns the number of instances that it shows as newly removed.
    fn take(&mut self, message: &ExpiryMessage, now: Instant) -> usize {
        match &message.kind {
            WatchKind::Changes => message
                .changes
                .iter()
                .filter(|&&expired| self.change(expired, now))
                .count(),
            WatchKind::Snapshot => {
                let count = self.gone.len();
                let present = self.snapshot.get_or_insert_with(|| vec![false; count]);
                for &number in message.changes.iter().flatten() {
                    if let Some(present) = present.get_mut(number) {
                        *present = true;
                    }
                }
                if message.more { 0 } else { self.replace(now) }
            }
            WatchKind::Progress | WatchKind::Canceled(_) => 0,
        }
    }

    /// Ends a snapshot. Instances that it lacks have been removed.
    fn replace(&mut self, now: Instant) -> usize {
        self.resets += 1;
        let present = self.snapshot.take().unwrap_or_default();
        let absent = (0..self.gone.len()).filter(|&number| !self.gone[number] && !present[number]);
        let absent: Vec<usize> = absent.collect();
        for &number in &absent {
            self.gone(number, now);
        }
        absent.len()
    }

    /// Returns whether the change is the first removal of an instance. Other changes count as errors.
    fn change(&mut self, expired: Option<usize>, now: Instant) -> bool {
        let Some(number) = expired.filter(|&number| self.gone.get(number) == Some(&false)) else {
            let what = "received a change that is not the first expiry of an instance";
            self.tally.failed(CallError::new("FOREIGN", what));
            return false;
        };
        self.gone(number, now);
        true
    }

    fn gone(&mut self, number: usize, now: Instant) {
        self.gone[number] = true;
        self.last = Some(now);
        match now.checked_duration_since(self.due[number]) {
            Some(lag) => self.tally.done(1, lag),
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
        let due = Instant::now() + Duration::from_secs(10);
        let mut removals = Removals::of(vec![due; 3]);
        let expired = |number| removal(Some(number));
        assert_eq!(removals.take(&expired(0), due + Duration::from_millis(40)), 1);
        assert_eq!(removals.take(&expired(2), due - Duration::from_millis(1)), 1);
        let second = removals.take(&expired(0), due + Duration::from_millis(50));
        let unknown = removals.take(&expired(3), due);
        let otherwise = removals.take(&removal(None), due);
        assert_eq!((second, unknown, otherwise), (0, 0, 0));
        assert_eq!((removals.early, removals.missing()), (1, 1));
        assert_eq!((removals.tally.operations, removals.tally.errors.total()), (1, 3));
        assert!((39_900..=40_100).contains(&removals.tally.latency_us.max()));
    }

    #[test]
    fn instances_missing_from_snapshot_count_as_removed() {
        let due = Instant::now();
        let mut removals = Removals::of(vec![due; 4]);
        assert_eq!(removals.take(&removal(Some(3)), due), 1);
        assert_eq!(removals.take(&snapshot(0, true), due), 0, "the snapshot is incomplete");
        assert_eq!(removals.take(&snapshot(2, false), due), 1, "the snapshot lacks 1");
        assert_eq!((removals.resets, removals.missing()), (1, 2));
    }
}
