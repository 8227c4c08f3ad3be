//! Tombstones, which reject stale incarnations of removed instances.
//!
//! While a record exists, writes with an older incarnation are rejected. When the record is removed, a tombstone
//! remains for [`TOMBSTONE_TTL`], measured on the replicated clock, so that neither an old process nor one of its
//! delayed messages can bring the record back. A key never has both a record and a tombstone.

use std::time::Duration;

use imbl::{OrdMap, OrdSet};

use crate::model::{Incarnation, InstanceKey, LeaseTime};

/// The retention period of a removed instance's tombstone, measured on the same replicated clock as lease deadlines.
pub(super) const TOMBSTONE_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// The maximum number of expired tombstones to garbage-collect per log entry.
pub(super) const MAX_TOMBSTONE_REMOVALS_PER_ENTRY: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tombstone {
    /// The highest incarnation that is rejected.
    pub(super) incarnation: Incarnation,
    /// The tombstone's expiry time, measured on the same replicated clock as lease deadlines.
    pub(super) expires_at: LeaseTime,
}

/// The tombstones that reject old incarnations of removed instances, indexed by instance key and by expiry time.
#[derive(Clone, Debug, Default)]
pub(super) struct Tombstones {
    by_key: OrdMap<InstanceKey, Tombstone>,
    by_expiry: OrdSet<(LeaseTime, InstanceKey)>,
}

impl Tombstones {
    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Returns the highest incarnation of `key` that must be rejected, or `None` if the key has no tombstone or its
    /// tombstone expired before `clock`.
    pub(super) fn get(&self, key: &InstanceKey, clock: LeaseTime) -> Option<Incarnation> {
        let tombstone = self.by_key.get(key)?;
        (tombstone.expires_at >= clock).then_some(tombstone.incarnation)
    }

    /// Blocks all incarnations of `key` up to and including `incarnation` for [`TOMBSTONE_TTL`], counted from `clock`.
    /// If a higher incarnation is already blocked, it stays blocked. Evicts the oldest tombstones until at most `limit`
    /// remain.
    pub(super) fn upsert(&mut self, key: &InstanceKey, incarnation: Incarnation, clock: LeaseTime, limit: u64) {
        let incarnation = incarnation.max(self.get(key, clock).unwrap_or_default());
        let expires_at = clock.after(TOMBSTONE_TTL);
        self.insert(
            key.clone(),
            Tombstone {
                incarnation,
                expires_at,
            },
        );
        while self.len() as u64 > limit
            && let Some((_, oldest)) = self.by_expiry.get_min().cloned()
        {
            self.remove(&oldest);
        }
    }

    pub(super) fn insert(&mut self, key: InstanceKey, tombstone: Tombstone) {
        if let Some(previous) = self.by_key.insert(key.clone(), tombstone) {
            self.by_expiry.remove(&(previous.expires_at, key.clone()));
        }
        self.by_expiry.insert((tombstone.expires_at, key));
    }

    pub(super) fn remove(&mut self, key: &InstanceKey) {
        if let Some(tombstone) = self.by_key.remove(key) {
            self.by_expiry.remove(&(tombstone.expires_at, key.clone()));
        }
    }

    /// Removes up to [`MAX_TOMBSTONE_REMOVALS_PER_ENTRY`] expired tombstones. It is safe to leave the rest for later,
    /// because lookups ignore expired tombstones.
    pub(super) fn drop_expired(&mut self, clock: LeaseTime) {
        for _ in 0..MAX_TOMBSTONE_REMOVALS_PER_ENTRY {
            match self.by_expiry.get_min() {
                Some((expires_at, key)) if *expires_at < clock => self.remove(&key.clone()),
                Some(_) | None => return,
            }
        }
    }

    /// Returns all tombstones in key order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&InstanceKey, &Tombstone)> {
        self.by_key.iter()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{InstanceId, Namespace, ServiceName};

    fn key(n: u64) -> InstanceKey {
        InstanceKey::new(
            Namespace::default(),
            ServiceName::parse("api").unwrap(),
            InstanceId::parse(&format!("i{n}")).unwrap(),
        )
    }

    #[test]
    fn tombstone_expires_after_a_day() {
        let mut tombstones = Tombstones::default();
        tombstones.upsert(&key(1), Incarnation(7), LeaseTime(100), 10);
        let expiry = LeaseTime(100).after(TOMBSTONE_TTL);
        assert_eq!(tombstones.get(&key(1), expiry), Some(Incarnation(7)));
        assert_eq!(tombstones.get(&key(1), LeaseTime(expiry.0 + 1)), None);
        tombstones.drop_expired(expiry);
        assert_eq!(tombstones.len(), 1);
        tombstones.drop_expired(LeaseTime(expiry.0 + 1));
        assert_eq!(tombstones.len(), 0);
        assert_indexes_consistent(&tombstones);
    }

    #[test]
    fn fenced_incarnation_never_decreases() {
        let mut tombstones = Tombstones::default();
        tombstones.upsert(&key(1), Incarnation(7), LeaseTime(0), 10);
        tombstones.upsert(&key(1), Incarnation(5), LeaseTime(1), 10);
        assert_eq!(tombstones.get(&key(1), LeaseTime(1)), Some(Incarnation(7)));
        tombstones.upsert(&key(1), Incarnation(9), LeaseTime(2), 10);
        assert_eq!(tombstones.get(&key(1), LeaseTime(2)), Some(Incarnation(9)));
        assert_eq!(tombstones.len(), 1);
        assert_indexes_consistent(&tombstones);
    }

    #[test]
    fn oldest_tombstones_are_dropped_beyond_the_limit() {
        let mut tombstones = Tombstones::default();
        for n in 0..5 {
            tombstones.upsert(&key(n), Incarnation(1), LeaseTime(n), 3);
        }
        let remaining: Vec<_> = tombstones.iter().map(|(key, _)| key.clone()).collect();
        assert_eq!(remaining, [key(2), key(3), key(4)]);
        assert_indexes_consistent(&tombstones);
    }

    #[test]
    fn expired_tombstones_are_dropped_over_several_entries() {
        let mut tombstones = Tombstones::default();
        for n in 0..1_500 {
            tombstones.upsert(&key(n), Incarnation(1), LeaseTime(0), 10_000);
        }
        let after_expiry = LeaseTime(1).after(TOMBSTONE_TTL);
        tombstones.drop_expired(after_expiry);
        assert_eq!(tombstones.len(), 500);
        tombstones.drop_expired(after_expiry);
        assert_eq!(tombstones.len(), 0);
    }

    fn assert_indexes_consistent(tombstones: &Tombstones) {
        let expected = tombstones
            .iter()
            .map(|(key, tombstone)| (tombstone.expires_at, key.clone()));
        assert_eq!(tombstones.by_expiry, expected.collect());
    }
}
