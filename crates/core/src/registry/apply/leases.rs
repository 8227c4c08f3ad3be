//! Grants, revokes and expires leases.

use std::sync::Arc;

use super::Applier;
use crate::{
    model::{LeaseId, LeaseInfo, Ttl},
    registry::{
        Format, InvalidFieldReason, Outcome, Rejection, RemoveReason, State, leases::LeaseInstances,
        limits::REMOVALS_PER_ENTRY,
    },
};

impl State {
    /// Returns true if a shared lease can be created with this id. Since format 2, that includes the range from which
    /// ids are assigned, because the leases that are imported from etcd may have any id.
    pub(in crate::registry) fn may_choose_lease_id(&self, id: LeaseId) -> bool {
        let is_assignable = (LeaseId(1)..LeaseId::FIRST_CALLER_CHOSEN).contains(&id);
        id.is_caller_chosen() || (is_assignable && self.format.number >= Format::SECOND)
    }
}

impl Applier<'_> {
    pub(super) fn expire_leases(&mut self) {
        let mut budget = REMOVALS_PER_ENTRY;
        while let Some((deadline, id)) = self.expiry_heap.earliest(&self.state.leases) {
            if deadline >= self.state.clock {
                return;
            }
            let removals = self.state.lease_size(id).max(1);
            let is_first = budget == REMOVALS_PER_ENTRY;
            if (removals > budget || self.mass_expiries.must_postpone(self.state, id)) && !is_first {
                return;
            }
            if !self.defer_expiry(id) {
                self.remove_lease(id, RemoveReason::Expired);
                self.settle_outages();
            }
            budget = budget.saturating_sub(removals);
        }
    }

    pub(super) fn grant_lease(&mut self, lease_id: Option<LeaseId>, ttl: Ttl) -> Result<LeaseInfo, Rejection> {
        if lease_id.is_some_and(|id| !self.state.may_choose_lease_id(id)) {
            return Err(Rejection::invalid_field(
                "lease_id",
                InvalidFieldReason::LeaseIdReserved,
            ));
        }
        let lease_id = match lease_id.and_then(|id| self.state.lease(id)) {
            Some(lease) if lease.ttl == ttl && !lease.own => {
                self.renew_with_ttl(lease.lease_id, ttl);
                lease.lease_id
            }
            Some(LeaseInfo { lease_id, ttl, .. }) => return Err(Rejection::LeaseExists { lease_id, ttl }),
            None => {
                self.state.check_lease_limit()?;
                self.state.revision = self.next_revision();
                let lease_id = lease_id.unwrap_or_else(|| self.state.leases.allocate_id());
                self.insert_lease(lease_id, LeaseInstances::Shared(Arc::default()), ttl);
                lease_id
            }
        };
        Ok(LeaseInfo {
            lease_id,
            ttl,
            remaining: ttl.as_duration(),
            instances: self.state.leases.get(lease_id).map_or(0, |lease| lease.instances),
            own: false,
        })
    }

    pub(super) fn revoke_lease(&mut self, lease_id: LeaseId) -> Outcome {
        let removed = self.remove_lease(lease_id, RemoveReason::Revoked);
        Outcome::Revoked {
            existed: removed.is_some(),
            removed: removed.unwrap_or(0),
        }
    }

    /// Adds a new lease, which expires one TTL from now unless it is renewed.
    pub(super) fn insert_lease(&mut self, id: LeaseId, keys: LeaseInstances, ttl: Ttl) {
        let deadline = self.state.clock.after(ttl.as_duration());
        self.state.leases.insert(id, keys, ttl, deadline);
        self.expiry_heap.push(deadline, id);
    }

    /// Renews a lease and sets its TTL to `ttl`.
    pub(super) fn renew_with_ttl(&mut self, id: LeaseId, ttl: Ttl) {
        if let Some(earlier_deadline) = self.state.leases.renew_with_ttl(id, ttl, self.state.clock) {
            self.expiry_heap.push(earlier_deadline, id);
        }
        self.stop_keeping(&[id]);
    }

    /// Removes a lease, its instances and its stored keys, in key order and in one revision. Returns the number of
    /// instances, or `None` if the lease doesn't exist.
    pub(super) fn remove_lease(&mut self, id: LeaseId, reason: RemoveReason) -> Option<u32> {
        let instances = self.state.leases.remove(id)?;
        self.state.revision = self.next_revision();
        for key in instances.to_vec() {
            self.remove(&key, reason, None);
        }
        self.release_keys_of_lease(id);
        self.state.remove_lease_owner(id);
        Some(instances.len())
    }
}
