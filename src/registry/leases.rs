//! All leases, with their instances and deadlines.
//!
//! An *own lease* is created with one instance and is removed when it no longer holds that instance. A *shared lease*
//! is granted separately, can hold any number of instances, and stays alive without any.

use std::sync::Arc;

use super::{
    RenewalOutcome,
    deadlines::{Deadlines, Row},
    holdings::{Holding, Holdings},
};
use crate::model::{InstanceKey, LeaseId, LeaseTime, Ttl};

/// All leases, and the next id in sequence.
#[derive(Clone, Debug)]
pub(super) struct Leases {
    next_id: LeaseId,
    holdings: Holdings,
    deadlines: Deadlines,
}

impl Default for Leases {
    fn default() -> Self {
        Self::with_next_id(LeaseId(1))
    }
}

impl Leases {
    /// Creates an empty set of leases. The next lease in sequence gets this id.
    pub(super) fn with_next_id(next_id: LeaseId) -> Self {
        Self {
            next_id,
            holdings: Holdings::default(),
            deadlines: Deadlines::default(),
        }
    }

    /// Returns the id that the next lease in sequence will get.
    pub(super) fn next_id(&self) -> LeaseId {
        self.next_id
    }

    pub(super) fn len(&self) -> usize {
        self.holdings.len()
    }

    /// Returns the instances that a lease holds, if the lease exists.
    pub(super) fn holding(&self, id: LeaseId) -> Option<&Holding> {
        self.holdings.get(id)
    }

    /// Returns the row of a lease in the deadline table, if the lease exists.
    pub(super) fn row(&self, id: LeaseId) -> Option<&Row> {
        self.deadlines.row(id)
    }

    /// Returns the leases that come after `after`, in the order of their ids.
    pub(super) fn after(&self, after: Option<LeaseId>) -> impl Iterator<Item = (LeaseId, &Holding, &Row)> {
        let from = self.holdings.after(after);
        from.filter_map(|(id, holding)| Some((id, holding, self.deadlines.row(id)?)))
    }

    /// Returns the deadlines of all leases, in the order of their ids.
    pub(super) fn deadlines(&self) -> impl Iterator<Item = (LeaseId, LeaseTime)> {
        self.deadlines.iter().map(|(id, row)| (id, row.deadline))
    }

    /// Assigns the next id in sequence.
    pub(super) fn take_next_id(&mut self) -> LeaseId {
        let id = self.next_id;
        self.next_id = LeaseId(id.0 + 1);
        id
    }

    /// Adds a new lease, whose id must be unused.
    pub(super) fn insert(&mut self, id: LeaseId, holding: Holding, ttl: Ttl, deadline: LeaseTime) {
        let instances = holding.len();
        self.holdings.insert(id, holding);
        self.deadlines.insert(
            id,
            Row {
                deadline,
                ttl,
                instances,
            },
        );
    }

    /// Removes a lease, and returns the instances that it held.
    pub(super) fn remove(&mut self, id: LeaseId) -> Option<Holding> {
        self.deadlines.remove(id);
        self.holdings.remove(id)
    }

    /// Renews leases, and returns a result for each id.
    pub(super) fn renew(&mut self, ids: &[LeaseId], clock: LeaseTime) -> Vec<RenewalOutcome> {
        self.deadlines.renew(ids, clock)
    }

    /// Renews a lease, and changes its TTL if it differs. Returns the new deadline if it is earlier than the old one,
    /// which only happens with a shorter TTL.
    pub(super) fn renew_with(&mut self, id: LeaseId, ttl: Ttl, clock: LeaseTime) -> Option<LeaseTime> {
        let row = self.deadlines.row_mut(id)?;
        let before = row.deadline;
        row.ttl = ttl;
        row.deadline = clock.after(ttl.as_duration());
        (row.deadline < before).then_some(row.deadline)
    }

    /// Adds an instance to a shared lease.
    pub(super) fn attach(&mut self, id: LeaseId, key: InstanceKey) {
        if let Some(Holding::Shared(keys)) = self.holdings.get_mut(id) {
            Arc::make_mut(keys).insert(key);
            self.recount(id);
        }
    }

    /// Removes an instance from a lease. An own lease is removed with its instance.
    pub(super) fn detach(&mut self, id: LeaseId, key: &InstanceKey) {
        match self.holdings.get_mut(id) {
            Some(Holding::Own(own)) if own == key => {
                self.remove(id);
            }
            Some(Holding::Shared(keys)) => {
                Arc::make_mut(keys).remove(key);
                self.recount(id);
            }
            Some(Holding::Own(_)) | None => {}
        }
    }

    fn recount(&mut self, id: LeaseId) {
        let instances = self.holdings.get(id).map_or(0, Holding::len);
        if let Some(row) = self.deadlines.row_mut(id) {
            row.instances = instances;
        }
    }

    /// Checks that `holdings` and `deadlines` have the same leases and instance counts.
    pub(super) fn check(&self) -> Result<(), String> {
        let mut rows = self.deadlines.iter();
        for (id, holding) in self.holdings.after(None) {
            match rows.next() {
                Some((row_id, row)) if row_id == id && row.instances == holding.len() => {}
                other => return Err(format!("lease {id} holds {}, but its row is {other:?}", holding.len())),
            }
            if id >= self.next_id && id < LeaseId::FIRST_CALLER_CHOSEN {
                return Err(format!(
                    "lease {id} was never assigned: the next id is {}",
                    self.next_id
                ));
            }
        }
        rows.next()
            .map_or(Ok(()), |(id, _)| Err(format!("row {id} belongs to no lease")))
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
    fn own_lease_ends_with_its_instance() {
        let mut leases = Leases::default();
        let id = leases.take_next_id();
        leases.insert(id, Holding::Own(key("a")), ttl(1_000), LeaseTime(9));
        leases.detach(id, &key("b"));
        assert_eq!(leases.len(), 1, "the lease never held b");
        leases.detach(id, &key("a"));
        assert_eq!(leases.len(), 0);
        assert_eq!(leases.row(id), None);
        assert_eq!(leases.check(), Ok(()));
    }

    #[test]
    fn shared_lease_survives_without_instances() {
        let mut leases = Leases::default();
        let id = leases.take_next_id();
        leases.insert(id, Holding::Shared(Arc::default()), ttl(1_000), LeaseTime(9));
        leases.attach(id, key("b"));
        leases.attach(id, key("a"));
        leases.attach(id, key("a"));
        assert_eq!(leases.holding(id).map(Holding::keys), Some(vec![key("a"), key("b")]));
        assert_eq!(leases.row(id).map(|row| row.instances), Some(2));
        leases.detach(id, &key("a"));
        leases.detach(id, &key("b"));
        assert_eq!(leases.row(id).map(|row| row.instances), Some(0));
        assert_eq!(leases.check(), Ok(()));
    }

    #[test]
    fn shorter_ttl_returns_the_earlier_deadline() {
        let mut leases = Leases::default();
        let id = leases.take_next_id();
        leases.insert(id, Holding::Own(key("a")), ttl(5_000), LeaseTime(5_000_000_000));
        assert_eq!(leases.renew_with(id, ttl(5_000), LeaseTime(1)), None);
        let earlier = leases.renew_with(id, ttl(1_000), LeaseTime(2));
        assert_eq!(earlier, Some(LeaseTime(1_000_000_002)));
        assert_eq!(leases.renew_with(LeaseId(77), ttl(1_000), LeaseTime(2)), None);
    }

    #[test]
    fn ids_are_assigned_in_sequence() {
        let mut leases = Leases::default();
        assert_eq!(leases.take_next_id(), LeaseId(1));
        assert_eq!(leases.take_next_id(), LeaseId(2));
        assert_eq!(leases.next_id(), LeaseId(3));
    }
}
