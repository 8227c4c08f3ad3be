//! A deadline heap for finding the next lease to expire.
//!
//! Every lease has a heap entry whose time is at or before the lease's deadline. A renewal only extends the deadline,
//! so renewals don't touch the heap. A heap entry is corrected when it reaches the top: the entry moves to the current
//! deadline if the lease was renewed, and is dropped if the lease no longer exists. For a lease that the expiry guard
//! keeps, the heap uses `kept_until` instead of the deadline.
//!
//! The next lease to expire depends only on the lease table, never on stale heap entries. The heap is therefore not
//! part of the replicated state, and is rebuilt after a restart.

use std::{
    cmp::Reverse,
    collections::{BinaryHeap, binary_heap::PeekMut},
};

use super::leases::Leases;
use crate::model::{LeaseId, LeaseTime};

/// The heap is rebuilt when stale entries outnumber the leases by more than this. The slack avoids frequent rebuilds of
/// a small heap.
const COMPACTION_SLACK: usize = 64;

/// A min-heap of lease deadlines.
#[derive(Debug, Default)]
pub(super) struct ExpiryHeap {
    heap: BinaryHeap<Reverse<(LeaseTime, LeaseId)>>,
}

impl ExpiryHeap {
    pub(super) fn from_leases(leases: &Leases) -> Self {
        let heap = leases
            .expiries()
            .map(|(id, deadline)| Reverse((deadline, id)))
            .collect();
        Self { heap }
    }

    /// Adds a heap entry for a new lease, or for a lease whose deadline moved earlier.
    pub(super) fn push(&mut self, deadline: LeaseTime, id: LeaseId) {
        self.heap.push(Reverse((deadline, id)));
    }

    /// Returns the smallest (deadline, id) of all leases.
    pub(super) fn earliest(&mut self, leases: &Leases) -> Option<(LeaseTime, LeaseId)> {
        loop {
            let mut top = self.heap.peek_mut()?;
            let Reverse((deadline, id)) = *top;
            match leases.expiry(id) {
                Some(actual) if actual == deadline => return Some((deadline, id)),
                Some(actual) => *top = Reverse((actual, id)),
                None => {
                    PeekMut::pop(top);
                }
            }
        }
    }

    /// Rebuilds the heap if its stale entries outnumber the leases by more than [`COMPACTION_SLACK`].
    pub(super) fn compact(&mut self, leases: &Leases) {
        if self.heap.len() > 2 * leases.len() + COMPACTION_SLACK {
            *self = Self::from_leases(leases);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{model::Ttl, registry::leases::LeaseInstances};

    fn grant(leases: &mut Leases, expiry_heap: &mut ExpiryHeap, deadline: u64) -> LeaseId {
        let id = leases.allocate_id();
        let ttl = Ttl::from_ms(1_000).unwrap();
        leases.insert(id, LeaseInstances::Shared(Arc::default()), ttl, LeaseTime(deadline));
        expiry_heap.push(LeaseTime(deadline), id);
        id
    }

    #[test]
    fn heap_orders_by_deadline_then_id() {
        let (mut leases, mut expiry_heap) = (Leases::default(), ExpiryHeap::default());
        grant(&mut leases, &mut expiry_heap, 9);
        let second = grant(&mut leases, &mut expiry_heap, 5);
        grant(&mut leases, &mut expiry_heap, 5);
        assert_eq!(expiry_heap.earliest(&leases), Some((LeaseTime(5), second)));
    }

    #[test]
    fn renewed_lease_moves_to_its_new_deadline() {
        let (mut leases, mut expiry_heap) = (Leases::default(), ExpiryHeap::default());
        let first = grant(&mut leases, &mut expiry_heap, 1);
        let second = grant(&mut leases, &mut expiry_heap, 2);
        leases.renew(&[first], LeaseTime(1));
        assert_eq!(expiry_heap.earliest(&leases), Some((LeaseTime(2), second)));
        leases.remove(second);
        assert_eq!(expiry_heap.earliest(&leases), Some((LeaseTime(1_000_000_001), first)));
        leases.remove(first);
        assert_eq!(expiry_heap.earliest(&leases), None);
    }

    #[test]
    fn removed_leases_do_not_accumulate() {
        let (mut leases, mut expiry_heap) = (Leases::default(), ExpiryHeap::default());
        grant(&mut leases, &mut expiry_heap, 0);
        for n in 1..10_000 {
            let id = grant(&mut leases, &mut expiry_heap, n);
            leases.remove(id);
            expiry_heap.compact(&leases);
            assert!(expiry_heap.heap.len() <= 2 * leases.len() + COMPACTION_SLACK);
        }
    }
}
