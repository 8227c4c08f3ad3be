//! Rotates the order of DNS answers, to balance load across all instances even if clients always use the first record.
//!
//! Some clients query both A and SRV records, and pair them by position. A rotation between the two queries would pair
//! a host with another instance's port, so the order doesn't change between such queries.

use std::{
    hash::{BuildHasher as _, Hash, RandomState},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

const ROTATION_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum time between a client's address query and its SRV query for the two to be treated as a pair.
const PAIRING_WINDOW: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Default)]
struct Slot {
    count: u16,
    rotated_at: Option<Instant>,
    /// The times of the most recent address query and the most recent SRV query.
    asked_at: [Option<Instant>; 2],
}

/// The rotation counters. The table has a fixed size, so that UDP clients can't grow it by spoofing source addresses.
pub(super) struct Rotations {
    slots: Box<[Mutex<Slot>]>,
    hasher: RandomState,
}

impl Default for Rotations {
    fn default() -> Self {
        Self {
            slots: (0..=u16::MAX >> 2).map(|_| Mutex::default()).collect(),
            hasher: RandomState::new(),
        }
    }
}

impl Rotations {
    /// Returns the number of positions by which to rotate an answer. `key` identifies the client and the service.
    pub(super) fn offset(&self, key: impl Hash, is_srv: bool) -> usize {
        let [a, b, c, d, ..] = self.hasher.hash_one(key).to_le_bytes();
        let mut slot = self.slots[usize::from(u16::from_le_bytes([a, b])) % self.slots.len()].lock();
        let now = Instant::now();
        let is_older = |time: Option<Instant>, age| time.is_none_or(|time| now - time >= age);
        if is_older(slot.rotated_at, ROTATION_INTERVAL) && is_older(slot.asked_at[usize::from(!is_srv)], PAIRING_WINDOW)
        {
            (slot.count, slot.rotated_at) = (slot.count.wrapping_add(1), Some(now));
        }
        slot.asked_at[usize::from(is_srv)] = Some(now);
        usize::from(u16::from_le_bytes([c, d])) + usize::from(slot.count)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn order_rotates_except_within_a_pair() {
        let rotations = Rotations::default();
        let first = rotations.offset("a", false);
        for (delay_ms, is_srv, count) in [
            (999, false, 0),
            (1, false, 1),
            (1_500, true, 1),
            (1_500, false, 1),
            (6_000, true, 2),
        ] {
            tokio::time::advance(Duration::from_millis(delay_ms)).await;
            assert_eq!(rotations.offset("a", is_srv), first + count);
        }
    }
}
