//! A reference model that implements the documented lease rules independently of the registry. It predicts which leases
//! each entry must expire, and in which order.

use std::collections::{BTreeMap, BTreeSet};

use roster_core::registry::REMOVALS_PER_ENTRY;

use crate::history::Key;

#[derive(Debug)]
struct LiveLease {
    is_dedicated: bool,
    ttl_ms: u64,
    deadline_ns: u64,
    keys: BTreeSet<Key>,
}

/// Tracks the live leases and their deadlines.
#[derive(Debug, Default)]
pub(super) struct LeaseModel {
    clock_ns: u64,
    live: BTreeMap<u64, LiveLease>,
    by_deadline: BTreeSet<(u64, u64)>,
}

impl LeaseModel {
    /// Advances the clock that expires leases to `stamp_ns`, but never moves it backwards. Returns the resulting time.
    pub(super) fn advance(&mut self, stamp_ns: u64) -> u64 {
        self.clock_ns = self.clock_ns.max(stamp_ns);
        self.clock_ns
    }

    pub(super) fn is_live(&self, id: u64) -> bool {
        self.live.contains_key(&id)
    }

    pub(super) fn is_dedicated(&self, id: u64) -> bool {
        self.live.get(&id).is_some_and(|lease| lease.is_dedicated)
    }

    /// Returns the number of instances that a lease holds.
    pub(super) fn instance_count(&self, id: u64) -> usize {
        self.live.get(&id).map_or(0, |lease| lease.keys.len())
    }

    /// Renews a lease, optionally changing its TTL. Returns the resulting TTL, or `None` if the lease doesn't exist.
    pub(super) fn renew(&mut self, id: u64, ttl_ms: Option<u64>) -> Option<u64> {
        let clock = self.clock_ns;
        let lease = self.live.get_mut(&id)?;
        self.by_deadline.remove(&(lease.deadline_ns, id));
        lease.ttl_ms = ttl_ms.unwrap_or(lease.ttl_ms);
        lease.deadline_ns = clock.saturating_add(lease.ttl_ms.saturating_mul(1_000_000));
        self.by_deadline.insert((lease.deadline_ns, id));
        Some(lease.ttl_ms)
    }

    /// Grants a lease.
    pub(super) fn grant(&mut self, id: u64, is_dedicated: bool, ttl_ms: u64) {
        let deadline_ns = self.clock_ns.saturating_add(ttl_ms.saturating_mul(1_000_000));
        let lease = LiveLease {
            is_dedicated,
            ttl_ms,
            deadline_ns,
            keys: BTreeSet::new(),
        };
        self.live.insert(id, lease);
        self.by_deadline.insert((deadline_ns, id));
    }

    /// Attaches an instance to a lease.
    pub(super) fn attach(&mut self, id: u64, key: &Key) {
        if let Some(lease) = self.live.get_mut(&id) {
            lease.keys.insert(key.clone());
        }
    }

    /// Detaches an instance from a lease. Returns true if the lease was dedicated to that instance and has therefore
    /// ended.
    pub(super) fn detach(&mut self, id: u64, key: &Key) -> bool {
        let Some(lease) = self.live.get_mut(&id) else {
            return false;
        };
        lease.keys.remove(key);
        let ends = lease.is_dedicated;
        if ends {
            self.end(id);
        }
        ends
    }

    /// Ends a lease. Returns the keys of its instances, or `None` if there is no such lease.
    pub(super) fn end(&mut self, id: u64) -> Option<BTreeSet<Key>> {
        let lease = self.live.remove(&id)?;
        self.by_deadline.remove(&(lease.deadline_ns, id));
        Some(lease.keys)
    }

    /// Returns the leases that the current entry must expire, in order. `key_count` returns the number of stored keys
    /// attached to a lease, not counting instances.
    pub(super) fn due_leases(&self, key_count: impl Fn(u64) -> usize) -> Vec<u64> {
        let (mut budget, mut ends) = (REMOVALS_PER_ENTRY as usize, Vec::new());
        for (deadline, id) in &self.by_deadline {
            if *deadline >= self.clock_ns {
                break;
            }
            let removals = (self.instance_count(*id) + key_count(*id)).max(1);
            if removals > budget && !ends.is_empty() {
                break;
            }
            ends.push(*id);
            budget = budget.saturating_sub(removals);
        }
        ends
    }
}
