//! Bounds the writes in progress, so that a flood waits where callers take turns, and not in Raft, in front of renewals.

use std::{collections::BTreeMap, time::Duration};

use tokio::time::Instant;

/// A call stops counting after this long. It then waits for a disk or an election, and would leave the CPU idle.
pub(super) const COUNTED_FOR: Duration = Duration::from_millis(100);

/// The calls of one lane that have started, but not finished.
#[derive(Default)]
pub(super) struct InProgress {
    /// The time at which each call stops counting, by its number.
    calls: BTreeMap<u64, Instant>,
    next_number: u64,
}

impl InProgress {
    /// Returns true if fewer than `limit` calls count.
    pub(super) fn has_room(&self, limit: usize, now: Instant) -> bool {
        self.calls.len() < limit || self.next_room_at().is_some_and(|at| at <= now)
    }

    pub(super) fn next_room_at(&self) -> Option<Instant> {
        self.calls.first_key_value().map(|(_, until)| *until)
    }

    /// Counts a call, and returns its number.
    pub(super) fn start(&mut self, now: Instant) -> u64 {
        while let Some(oldest) = self.calls.first_entry().filter(|oldest| *oldest.get() <= now) {
            oldest.remove();
        }
        self.next_number += 1;
        self.calls.insert(self.next_number, now + COUNTED_FOR);
        self.next_number
    }

    pub(super) fn finish(&mut self, number: u64) {
        self.calls.remove(&number);
    }
}
