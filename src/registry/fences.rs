//! Fences: tombstones that reject stale incarnations of removed instances.
//!
//! While a record exists, writes with an older incarnation are rejected. When the record is removed, a fence remains
//! for [`FENCE_TTL`], measured on the replicated clock, so that neither an old process nor one of its delayed messages
//! can bring the record back. A key never has both a record and a fence.

use std::time::Duration;

use imbl::{OrdMap, OrdSet};

use crate::model::{Incarnation, InstanceKey, LeaseTime};

/// The time for which a removed instance's tombstone is kept, measured on the replicated clock that expires leases.
pub(super) const FENCE_TTL: Duration = Duration::from_secs(24 * 60 * 60);

/// The maximum number of expired fences (tombstones of removed instances) to garbage-collect per log entry.
pub(super) const MAX_FENCE_REMOVALS_PER_ENTRY: usize = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Fence {
    /// The highest incarnation that is rejected.
    pub(super) incarnation: Incarnation,
    /// The time after which this tombstone expires, on the replicated clock that expires leases.
    pub(super) expires_at: LeaseTime,
}

/// The tombstones that reject old incarnations of removed instances, indexed by instance key and by expiry time.
#[derive(Clone, Debug, Default)]
pub(super) struct Fences {
    by_key: OrdMap<InstanceKey, Fence>,
    by_expiry: OrdSet<(LeaseTime, InstanceKey)>,
}

impl Fences {
    pub(super) fn len(&self) -> usize {
        self.by_key.len()
    }

    /// Returns the highest incarnation of `key` that must be rejected, or `None` if the key has no tombstone or its
    /// tombstone expired before `clock`.
    pub(super) fn get(&self, key: &InstanceKey, clock: LeaseTime) -> Option<Incarnation> {
        let fence = self.by_key.get(key)?;
        (fence.expires_at >= clock).then_some(fence.incarnation)
    }

    /// Blocks all incarnations of `key` up to and including `incarnation` for [`FENCE_TTL`], counted from `clock`. If a
    /// higher incarnation is already blocked, it stays blocked. Evicts the oldest entries beyond `limit`.
    pub(super) fn raise(&mut self, key: &InstanceKey, incarnation: Incarnation, clock: LeaseTime, limit: u64) {
        let incarnation = incarnation.max(self.get(key, clock).unwrap_or_default());
        let expires_at = clock.after(FENCE_TTL);
        self.insert(
            key.clone(),
            Fence {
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

    pub(super) fn insert(&mut self, key: InstanceKey, fence: Fence) {
        if let Some(previous) = self.by_key.insert(key.clone(), fence) {
            self.by_expiry.remove(&(previous.expires_at, key.clone()));
        }
        self.by_expiry.insert((fence.expires_at, key));
    }

    pub(super) fn remove(&mut self, key: &InstanceKey) {
        if let Some(fence) = self.by_key.remove(key) {
            self.by_expiry.remove(&(fence.expires_at, key.clone()));
        }
    }

    /// Removes up to [`MAX_FENCE_REMOVALS_PER_ENTRY`] expired fences. It is safe to leave the rest for later, because
    /// lookups ignore expired fences.
    pub(super) fn drop_expired(&mut self, clock: LeaseTime) {
        for _ in 0..MAX_FENCE_REMOVALS_PER_ENTRY {
            match self.by_expiry.get_min() {
                Some((expires_at, key)) if *expires_at < clock => self.remove(&key.clone()),
                Some(_) | None => return,
            }
        }
    }

    /// Returns all fences in key order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&InstanceKey, &Fence)> {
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
    fn fence_expires_after_a_day() {
        let mut fences = Fences::default();
        fences.raise(&key(1), Incarnation(7), LeaseTime(100), 10);
        let expiry = LeaseTime(100).after(FENCE_TTL);
        assert_eq!(fences.get(&key(1), expiry), Some(Incarnation(7)));
        assert_eq!(fences.get(&key(1), LeaseTime(expiry.0 + 1)), None);
        fences.drop_expired(expiry);
        assert_eq!(fences.len(), 1);
        fences.drop_expired(LeaseTime(expiry.0 + 1));
        assert_eq!(fences.len(), 0);
        assert_indexes_consistent(&fences);
    }

    #[test]
    fn fenced_incarnation_never_decreases() {
        let mut fences = Fences::default();
        fences.raise(&key(1), Incarnation(7), LeaseTime(0), 10);
        fences.raise(&key(1), Incarnation(5), LeaseTime(1), 10);
        assert_eq!(fences.get(&key(1), LeaseTime(1)), Some(Incarnation(7)));
        fences.raise(&key(1), Incarnation(9), LeaseTime(2), 10);
        assert_eq!(fences.get(&key(1), LeaseTime(2)), Some(Incarnation(9)));
        assert_eq!(fences.len(), 1);
        assert_indexes_consistent(&fences);
    }

    #[test]
    fn oldest_fences_are_dropped_beyond_the_limit() {
        let mut fences = Fences::default();
        for n in 0..5 {
            fences.raise(&key(n), Incarnation(1), LeaseTime(n), 3);
        }
        let remaining: Vec<_> = fences.iter().map(|(key, _)| key.clone()).collect();
        assert_eq!(remaining, [key(2), key(3), key(4)]);
        assert_indexes_consistent(&fences);
    }

    #[test]
    fn expired_fences_are_dropped_over_several_entries() {
        let mut fences = Fences::default();
        for n in 0..1_500 {
            fences.raise(&key(n), Incarnation(1), LeaseTime(0), 10_000);
        }
        let after_expiry = LeaseTime(1).after(FENCE_TTL);
        fences.drop_expired(after_expiry);
        assert_eq!(fences.len(), 500);
        fences.drop_expired(after_expiry);
        assert_eq!(fences.len(), 0);
    }

    fn assert_indexes_consistent(fences: &Fences) {
        let expected = fences.iter().map(|(key, fence)| (fence.expires_at, key.clone()));
        assert_eq!(fences.by_expiry, expected.collect());
    }
}
