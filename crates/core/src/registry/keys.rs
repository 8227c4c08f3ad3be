//! The stored keys, and the index of the keys that belong to each lease.

use std::{ops::Bound, sync::Arc};

use imbl::{OrdMap, OrdSet};

use super::{lock_delays::LockDelays, zookeeper::ChildCounts};
use crate::model::{KeyRange, LeaseId, Revision, StoredKey};

/// A change to one stored key at one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyChange {
    pub revision: Revision,
    /// The key before the change, or `None` if it didn't exist.
    pub before: Option<Arc<StoredKey>>,
    /// The key-value pair after the change, or `None` if the key was deleted.
    pub after: Option<Arc<StoredKey>>,
}

impl KeyChange {
    pub(super) fn deletion(revision: Revision, stored: &Arc<StoredKey>) -> Self {
        Self {
            revision,
            before: Some(Arc::clone(stored)),
            after: None,
        }
    }

    pub fn key(&self) -> &Arc<[u8]> {
        let stored = self.after.as_ref().or(self.before.as_ref());
        &stored.expect("either `before` or `after` is set").key
    }
}

/// All stored keys, in ascending order. Clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct Keys {
    entries: OrdMap<Arc<[u8]>, Arc<StoredKey>>,
    /// The keys attached to each lease. Leases without keys have no entry.
    by_lease: OrdMap<LeaseId, OrdSet<Arc<[u8]>>>,
    size_bytes: u64,
    pub(super) child_counts: ChildCounts,
    pub(super) lock_delays: LockDelays,
    pub(super) compact_revision: Revision,
}

impl Keys {
    /// Returns the revision of the last `Compact`. etcd's API doesn't serve earlier revisions.
    pub fn compact_revision(&self) -> Revision {
        self.compact_revision
    }

    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the size that counts towards `max_total_key_bytes`.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub fn get(&self, key: &[u8]) -> Option<&Arc<StoredKey>> {
        self.entries.get(key)
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<StoredKey>> {
        self.entries.values()
    }

    pub fn range<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = &'a Arc<StoredKey>> {
        let bounds = (Bound::Included(range.start.as_slice()), Bound::Unbounded);
        let from_start = self.entries.range::<_, [u8]>(bounds).map(|(_, stored)| stored);
        from_start.take_while(|stored| range.contains(&stored.key))
    }

    /// Returns the keys attached to a lease, in ascending order.
    pub fn of_lease(&self, id: LeaseId) -> impl Iterator<Item = &Arc<StoredKey>> {
        let keys = self.by_lease.get(&id).into_iter().flatten();
        keys.filter_map(|key| self.get(key))
    }

    /// Returns the first key at or after `start` that is attached to the lease.
    pub fn first_of_lease(&self, id: LeaseId, start: &[u8]) -> Option<&Arc<[u8]>> {
        let bounds = (Bound::Included(start), Bound::Unbounded);
        self.by_lease.get(&id)?.range::<_, [u8]>(bounds).next()
    }

    pub fn count_of_lease(&self, id: LeaseId) -> u32 {
        let count = self.by_lease.get(&id).map_or(0, OrdSet::len);
        count.try_into().unwrap_or(u32::MAX)
    }

    /// Applies a change. `change.before` must be the current state of its key.
    pub(super) fn apply(&mut self, change: &KeyChange) {
        let key = change.key();
        let replaced = match &change.after {
            Some(after) => self.entries.insert(Arc::clone(key), Arc::clone(after)),
            None => self.entries.remove(key),
        };
        debug_assert_eq!(replaced, change.before);
        let [old_bytes, new_bytes] = [&replaced, &change.after].map(|it| it.as_ref().map_or(0, |it| it.size_bytes()));
        self.size_bytes = self.size_bytes + new_bytes - old_bytes;
        self.child_counts.apply(replaced.as_deref(), change.after.as_deref());

        let [old_lease, new_lease] = [&replaced, &change.after].map(|it| it.as_ref().and_then(|it| it.lease_id));
        if old_lease == new_lease {
            return;
        }
        if let Some(id) = old_lease
            && let Some(keys) = self.by_lease.get_mut(&id)
        {
            keys.remove(key);
            if keys.is_empty() {
                self.by_lease.remove(&id);
            }
        }
        if let Some(id) = new_lease {
            self.by_lease.entry(id).or_default().insert(Arc::clone(key));
        }
    }
}
