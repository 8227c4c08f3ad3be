//! All leases, with their instances and deadlines.
//!
//! A dedicated lease (`own_lease` in the API) is created for one instance and removed when that instance is detached. A
//! shared lease is granted separately and can have any number of instances, including none.

use std::sync::Arc;

use imbl::{OrdMap, OrdSet};

use super::{RenewalOutcome, lease_map::LeaseMap};
use crate::model::{InstanceKey, LeaseId, LeaseTime, Ttl};

/// The fields of a lease that are needed to renew it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Lease {
    /// The lease may expire once the replicated clock has passed this time.
    pub(super) deadline: LeaseTime,
    pub(super) ttl: Ttl,
    pub(super) instances: u32,
}

impl Lease {
    fn new(keys: &LeaseInstances, ttl: Ttl, deadline: LeaseTime) -> Self {
        Self {
            deadline,
            ttl,
            instances: keys.len(),
        }
    }
}

/// The keys of the instances that are attached to a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum LeaseInstances {
    Dedicated(InstanceKey),
    Shared(Arc<OrdSet<InstanceKey>>),
}

impl LeaseInstances {
    pub(super) fn is_dedicated(&self) -> bool {
        matches!(self, Self::Dedicated(_))
    }

    pub(super) fn len(&self) -> u32 {
        match self {
            Self::Dedicated(_) => 1,
            Self::Shared(keys) => u32::try_from(keys.len()).unwrap_or(u32::MAX),
        }
    }

    /// Returns the keys in ascending order.
    pub(super) fn to_vec(&self) -> Vec<InstanceKey> {
        match self {
            Self::Dedicated(key) => vec![key.clone()],
            Self::Shared(keys) => keys.iter().cloned().collect(),
        }
    }
}

/// The lease table and its id counter.
///
/// Instance keys are stored in a separate map, so that renewals (by far the most frequent writes) don't copy them. For
/// each `LeaseMap`, the number of slots per page is chosen so that a page fits an allocator size class: 256 bytes for
/// `keys` and 1,024 bytes for `deadlines`.
#[derive(Clone, Debug)]
pub(super) struct Leases {
    next_id: LeaseId,
    keys: LeaseMap<LeaseInstances, 15>,
    deadlines: LeaseMap<Lease, 63>,
    /// The leases that the expiry guard keeps beyond their deadlines, each with its final expiry time.
    pub(super) kept: OrdMap<LeaseId, LeaseTime>,
    /// The leases that were renewed while the expiry guard was keeping them alive past their deadlines. Maps each lease
    /// to the time when this last happened.
    pub(super) restored_at: OrdMap<LeaseId, LeaseTime>,
}

impl Default for Leases {
    fn default() -> Self {
        Self::with_next_id(LeaseId(1))
    }
}

impl Leases {
    pub(super) fn with_next_id(next_id: LeaseId) -> Self {
        Self {
            next_id,
            keys: LeaseMap::new(),
            deadlines: LeaseMap::new(),
            kept: OrdMap::new(),
            restored_at: OrdMap::new(),
        }
    }

    /// Builds a table from each lease's id, keys, TTL and deadline. The ids must be strictly ascending.
    pub(super) fn from_ascending(next_id: LeaseId, leases: Vec<(LeaseId, LeaseInstances, Ttl, LeaseTime)>) -> Self {
        let deadlines = leases
            .iter()
            .map(|(id, keys, ttl, deadline)| (*id, Lease::new(keys, *ttl, *deadline)));
        Self {
            next_id,
            deadlines: LeaseMap::from_ascending(deadlines),
            keys: LeaseMap::from_ascending(leases.into_iter().map(|(id, keys, ..)| (id, keys))),
            kept: OrdMap::new(),
            restored_at: OrdMap::new(),
        }
    }

    pub(super) fn next_id(&self) -> LeaseId {
        self.next_id
    }

    pub(super) fn skip_ids(&mut self, count: u64) {
        self.next_id = LeaseId(self.next_id.0.saturating_add(count)).min(LeaseId::FIRST_CALLER_CHOSEN);
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn instances(&self, id: LeaseId) -> Option<&LeaseInstances> {
        self.keys.get(id)
    }

    pub(super) fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.deadlines.get(id)
    }

    /// Returns the leases whose id is greater than `after`, ordered by id.
    pub(super) fn iter_after(
        &self,
        after: Option<LeaseId>,
    ) -> impl Iterator<Item = (LeaseId, &LeaseInstances, &Lease)> {
        let leases = self.keys.iter_after(after).zip(self.deadlines.iter_after(after));
        leases.map(|((id, keys), (_, lease))| (id, keys, lease))
    }

    /// Returns the time after which a lease expires. This is the lease's deadline, unless an expiry guard has deferred
    /// the expiry.
    pub(super) fn expiry(&self, id: LeaseId) -> Option<LeaseTime> {
        self.kept_until(id).or_else(|| Some(self.get(id)?.deadline))
    }

    /// Returns each lease's [expiry](Self::expiry), ordered by lease id.
    pub(super) fn expiries(&self) -> impl Iterator<Item = (LeaseId, LeaseTime)> {
        let leases = self.deadlines.iter_after(None);
        leases.map(|(id, lease)| (id, self.kept_until(id).unwrap_or(lease.deadline)))
    }

    pub(super) fn kept_until(&self, id: LeaseId) -> Option<LeaseTime> {
        self.kept.get(&id).copied()
    }

    pub(super) fn allocate_id(&mut self) -> LeaseId {
        // etcd's clients may choose any id.
        while self.keys.get(self.next_id).is_some() {
            self.next_id.0 += 1;
        }
        let id = self.next_id;
        self.next_id = LeaseId(id.0 + 1);
        id
    }

    /// Adds a new lease, whose id must be unused.
    pub(super) fn insert(&mut self, id: LeaseId, keys: LeaseInstances, ttl: Ttl, deadline: LeaseTime) {
        let lease = Lease::new(&keys, ttl, deadline);
        self.keys.insert(id, keys);
        self.deadlines.insert(id, lease);
    }

    /// Removes a lease, and returns the keys of its instances.
    pub(super) fn remove(&mut self, id: LeaseId) -> Option<LeaseInstances> {
        self.kept.remove(&id);
        self.restored_at.remove(&id);
        self.deadlines.remove(id);
        self.keys.remove(id)
    }

    /// Renews leases, and returns a result for each id.
    pub(super) fn renew(&mut self, ids: &[LeaseId], clock: LeaseTime) -> Vec<RenewalOutcome> {
        self.deadlines.update_each(ids, |lease| {
            let Some(lease) = lease else {
                return RenewalOutcome::NotFound;
            };
            lease.deadline = clock.after(lease.ttl.as_duration());
            RenewalOutcome::Renewed {
                ttl: lease.ttl,
                instances: lease.instances,
            }
        })
    }

    /// Renews a lease and sets its TTL to `ttl`. Returns the new deadline if the deadline moved earlier, which only
    /// happens when the TTL is shortened.
    pub(super) fn renew_with_ttl(&mut self, id: LeaseId, ttl: Ttl, clock: LeaseTime) -> Option<LeaseTime> {
        let lease = self.deadlines.get_mut(id)?;
        let old_deadline = lease.deadline;
        lease.ttl = ttl;
        lease.deadline = clock.after(ttl.as_duration());
        (lease.deadline < old_deadline).then_some(lease.deadline)
    }

    /// Adds an instance to a shared lease.
    pub(super) fn attach(&mut self, id: LeaseId, key: InstanceKey) {
        if let Some(LeaseInstances::Shared(keys)) = self.keys.get_mut(id) {
            Arc::make_mut(keys).insert(key);
            self.update_instance_count(id);
        }
    }

    /// Detaches an instance from a lease, and removes the lease unless it is shared.
    pub(super) fn detach(&mut self, id: LeaseId, key: &InstanceKey) {
        match self.keys.get_mut(id) {
            Some(LeaseInstances::Dedicated(attached_key)) if attached_key == key => {
                self.remove(id);
            }
            Some(LeaseInstances::Shared(keys)) => {
                Arc::make_mut(keys).remove(key);
                self.update_instance_count(id);
            }
            Some(LeaseInstances::Dedicated(_)) | None => {}
        }
    }

    fn update_instance_count(&mut self, id: LeaseId) {
        let instances = self.keys.get(id).map_or(0, LeaseInstances::len);
        if let Some(lease) = self.deadlines.get_mut(id) {
            lease.instances = instances;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{InstanceId, Namespace, ServiceName};

    fn key(id: &str) -> InstanceKey {
        InstanceKey::new(
            Namespace::default(),
            ServiceName::parse("api").unwrap(),
            InstanceId::parse(id).unwrap(),
        )
    }

    fn ttl(ms: u64) -> Ttl {
        Ttl::from_ms(ms).unwrap()
    }

    #[test]
    fn dedicated_lease_is_removed_with_its_instance() {
        let mut leases = Leases::default();
        let id = leases.allocate_id();
        leases.insert(id, LeaseInstances::Dedicated(key("a")), ttl(1_000), LeaseTime(9));
        leases.detach(id, &key("b"));
        assert_eq!(leases.len(), 1, "b was never attached to the lease");
        leases.detach(id, &key("a"));
        assert_eq!(leases.len(), 0);
        assert_eq!(leases.get(id), None);
    }

    #[test]
    fn shared_lease_survives_without_instances() {
        let mut leases = Leases::default();
        let id = leases.allocate_id();
        leases.insert(id, LeaseInstances::Shared(Arc::default()), ttl(1_000), LeaseTime(9));
        leases.attach(id, key("b"));
        leases.attach(id, key("a"));
        leases.attach(id, key("a"));
        assert_eq!(
            leases.instances(id).map(LeaseInstances::to_vec),
            Some(vec![key("a"), key("b")])
        );
        assert_eq!(leases.get(id).map(|lease| lease.instances), Some(2));
        leases.detach(id, &key("a"));
        leases.detach(id, &key("b"));
        assert_eq!(leases.get(id).map(|lease| lease.instances), Some(0));
    }

    #[test]
    fn renewal_with_shorter_ttl_moves_deadline_earlier() {
        let mut leases = Leases::default();
        let id = leases.allocate_id();
        leases.insert(
            id,
            LeaseInstances::Dedicated(key("a")),
            ttl(5_000),
            LeaseTime(5_000_000_000),
        );
        assert_eq!(leases.renew_with_ttl(id, ttl(5_000), LeaseTime(1)), None);
        let earlier = leases.renew_with_ttl(id, ttl(1_000), LeaseTime(2));
        assert_eq!(earlier, Some(LeaseTime(1_000_000_002)));
        assert_eq!(leases.renew_with_ttl(LeaseId(77), ttl(1_000), LeaseTime(2)), None);
    }

    #[test]
    fn ids_are_assigned_in_sequence() {
        let mut leases = Leases::default();
        assert_eq!(leases.allocate_id(), LeaseId(1));
        assert_eq!(leases.allocate_id(), LeaseId(2));
        assert_eq!(leases.next_id(), LeaseId(3));
    }
}
