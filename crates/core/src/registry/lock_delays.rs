//! The keys whose holder's lease has ended a short time ago.
//!
//! The former holder may not have noticed yet, so Consul's clients expect that nobody else gets such a lock
//! (docs/design/keys.md). A delay outlives its key, and is measured in lease time.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use crate::model::{LeaseTime, StoredKey};

#[derive(Clone, Debug, Default)]
pub(super) struct LockDelays {
    ends: OrdMap<Arc<[u8]>, LeaseTime>,
    by_end: OrdSet<(LeaseTime, Arc<[u8]>)>,
    size_bytes: u64,
}

impl LockDelays {
    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.ends.contains_key(key)
    }

    /// Returns each key with the end of its delay, in key order.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = (&Arc<[u8]>, &LeaseTime)> {
        self.ends.iter()
    }

    /// Returns the size that counts towards `max_total_key_bytes`.
    pub(super) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub(super) fn next_end(&self) -> Option<LeaseTime> {
        self.by_end.get_min().map(|(end, _)| *end)
    }

    pub(super) fn insert(&mut self, key: &Arc<[u8]>, end: LeaseTime) {
        match self.ends.insert(Arc::clone(key), end) {
            Some(previous) => drop(self.by_end.remove(&(previous, Arc::clone(key)))),
            None => self.size_bytes += StoredKey::size_of(key, 0) as u64,
        }
        self.by_end.insert((end, Arc::clone(key)));
    }

    pub(super) fn drop_expired(&mut self, now: LeaseTime) {
        while self.next_end().is_some_and(|end| end < now)
            && let Some((_, key)) = self.by_end.remove_min()
        {
            self.ends.remove(&key);
            self.size_bytes -= StoredKey::size_of(&key, 0) as u64;
        }
    }
}
