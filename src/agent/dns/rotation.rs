//! Rotates the order of DNS answers, so that clients that take the first record spread over all instances.
//!
//! Some clients ask for A and SRV records, and pair them by position. A rotation between the two queries would pair a
//! host with another instance's port. So the order stays the same while a client asks for both.

use std::{
    hash::{BuildHasher as _, Hash, RandomState},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

const ROTATION_INTERVAL: Duration = Duration::from_secs(1);
/// The longest time between the two queries of a pair.
const PAIRING_WINDOW: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Default)]
struct Slot {
    count: u16,
    rotated_at: Option<Instant>,
    /// The times of the last query for addresses, and of the last one for SRV records.
    asked_at: [Option<Instant>; 2],
}

/// The state of the rotations. It has a fixed size, because UDP clients can claim any address.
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
