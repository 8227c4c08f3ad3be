//! Finds the waiters whose key ranges contain a changed key.
//!
//! A waiter leaves the index with its first change, and returns once it has taken note of that. Further changes
//! therefore cost nothing while it is busy.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use slab::Slab;
use tokio::sync::Notify;

use super::index::matching_prefixes;
use crate::{
    model::{KeyRange, Revision},
    registry::KeyChange,
};

pub(super) type WaiterId = usize;
type Buckets = BTreeMap<Vec<u8>, BTreeSet<WaiterId>>;

#[derive(Debug)]
struct Waiter {
    range: KeyRange,
    notify: Arc<Notify>,
    /// The revision before the first change that the waiter hasn't taken. It is in the index while this is `None`.
    changed_after: Option<Revision>,
}

#[derive(Debug, Default)]
pub(super) struct KeyWaiters {
    waiters: Slab<Waiter>,
    index: RangeIndex,
}

impl KeyWaiters {
    pub(super) fn insert(&mut self, range: KeyRange, notify: Arc<Notify>) -> WaiterId {
        self.index.insert(&range, self.waiters.vacant_key());
        self.waiters.insert(Waiter {
            range,
            notify,
            changed_after: None,
        })
    }

    pub(super) fn remove(&mut self, id: WaiterId) {
        self.index.remove(&self.waiters.remove(id).range, id);
    }

    /// Returns the revision before the waiter's first change since the previous call.
    pub(super) fn take(&mut self, id: WaiterId) -> Option<Revision> {
        let waiter = &mut self.waiters[id];
        waiter
            .changed_after
            .take()
            .inspect(|_| self.index.insert(&waiter.range, id))
    }

    /// Marks the waiters that `changes` concern, or all of them once the search has cost `max_cost`. Returns their
    /// notifiers.
    pub(super) fn mark(&mut self, changes: &[KeyChange], max_cost: usize) -> Vec<Arc<Notify>> {
        let (mut to_wake, cost) = (Vec::new(), Cell::new(0));
        for change in changes {
            let (key, after) = (change.key(), Revision(change.revision.0.saturating_sub(1)));
            if cost.get() > max_cost {
                to_wake.extend(self.mark_all(after));
                break;
            }
            let candidates = self
                .index
                .candidates(key, &cost)
                .inspect(|_| cost.update(|cost| cost + 1));
            for id in Vec::from_iter(candidates.filter(|id| self.waiters[*id].range.contains(key))) {
                let waiter = &mut self.waiters[id];
                self.index.remove(&waiter.range, id);
                waiter.changed_after = Some(after);
                to_wake.push(Arc::clone(&waiter.notify));
            }
        }
        to_wake
    }

    /// Notes that any key may have changed after a revision.
    pub(super) fn mark_all(&mut self, after: Revision) -> Vec<Arc<Notify>> {
        self.index = RangeIndex::default();
        let mark = |(_, waiter): (_, &mut Waiter)| {
            waiter.changed_after.get_or_insert(after);
            Arc::clone(&waiter.notify)
        };
        self.waiters.iter_mut().map(mark).collect()
    }
}

/// Files each range under a prefix that all its keys have.
#[derive(Debug, Default)]
struct RangeIndex {
    by_key: Buckets,
    by_prefix: Buckets,
}

impl RangeIndex {
    fn place_of<'r>(&mut self, range: &'r KeyRange) -> (&mut Buckets, &'r [u8]) {
        if range.is_single_key() {
            (&mut self.by_key, &range.start)
        } else {
            (&mut self.by_prefix, shared_prefix(range))
        }
    }

    fn insert(&mut self, range: &KeyRange, id: WaiterId) {
        let (buckets, name) = self.place_of(range);
        buckets.entry(name.into()).or_default().insert(id);
    }

    fn remove(&mut self, range: &KeyRange, id: WaiterId) {
        let (buckets, name) = self.place_of(range);
        if buckets
            .get_mut(name)
            .is_some_and(|ids| ids.remove(&id) && ids.is_empty())
        {
            buckets.remove(name);
        }
    }

    fn candidates(&self, key: &[u8], cost: &Cell<usize>) -> impl Iterator<Item = WaiterId> {
        let buckets = matching_prefixes(&self.by_prefix, key, cost).chain(self.by_key.get(key));
        buckets.flatten().copied()
    }
}

fn shared_prefix(KeyRange { start, end }: &KeyRange) -> &[u8] {
    if end == KeyRange::UNBOUNDED {
        return &[];
    }
    let common = start.iter().zip(end).take_while(|(a, b)| a == b).count();
    match (&start[common..], &end[common..]) {
        ([next, ..], [last]) if next.checked_add(1) == Some(*last) => &start[..=common],
        _ => &start[..common],
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*, sample::select};

    use super::*;
    use crate::model::StoredKey;

    fn change(key: &[u8], revision: u64) -> KeyChange {
        let revision = Revision(revision);
        let stored = StoredKey {
            key: key.into(),
            value: Default::default(),
            lease_id: None,
            create_revision: revision,
            mod_revision: revision,
            version: 1,
            attributes: None,
        };
        KeyChange {
            revision,
            before: None,
            after: Some(stored.into()),
        }
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        vec(select(&[0, 1, 2, 255][..]), 0..4)
    }

    proptest! {
        #[test]
        fn only_waiters_of_changed_keys_wake(bounds in vec((key(), key()), 1..30), rounds in vec(vec(key(), 0..4), 3)) {
            let mut waiters = KeyWaiters::default();
            let ranges = Vec::from_iter(bounds.into_iter().map(|(start, end)| KeyRange { start, end }));
            let ids = Vec::from_iter(ranges.iter().map(|range| waiters.insert(range.clone(), Arc::default())));
            for keys in rounds {
                let changes = Vec::from_iter(keys.iter().zip(1..).map(|(key, revision)| change(key, revision)));
                let first = |range: &KeyRange| Some(Revision(keys.iter().position(|key| range.contains(key))? as u64));
                assert_eq!(waiters.mark(&changes, usize::MAX).len(), ranges.iter().filter_map(first).count());
                assert!(ids.iter().map(|id| waiters.take(*id)).eq(ranges.iter().map(first)));
            }
            for id in ids {
                waiters.remove(id);
            }
            assert!(waiters.index.by_key.is_empty() && waiters.index.by_prefix.is_empty());
        }
    }

    #[test]
    fn other_prefixes_are_not_visited() {
        let mut index = RangeIndex::default();
        for id in 0..30_000 {
            index.insert(&KeyRange::with_prefix(format!("/s/{id}/").as_bytes()), id);
        }
        assert_eq!(Vec::from_iter(index.candidates(b"/s/17/a", &Cell::new(0))), [17]);
    }

    #[test]
    fn expensive_search_wakes_all() {
        let mut waiters = KeyWaiters::default();
        let id = waiters.insert(KeyRange::new(b"x", b"z"), Arc::default());
        assert_eq!(waiters.mark(&[change(b"a", 5), change(b"b", 6)], 0).len(), 1);
        assert_eq!(waiters.take(id), Some(Revision(5)));
    }
}
