//! The guard against mass expiry (ADR 27).
//!
//! If many instances of a service stop renewing together, they have more likely lost their connection to the cluster
//! than crashed. The guard then *keeps* their leases instead of expiring them, and marks the instances.
//!
//! The guard has no mode that it could be stuck in. It decides about each lease once, when the lease runs out, and
//! fixes the time at which it expires anyway. Nothing but a renewal can postpone that time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{REMOVALS_PER_ENTRY, State, apply::Applier};
use crate::model::{Instance, InstanceKey, LeaseId, LeaseTime, Namespace, ServiceKey, ServiceName, Ttl};

/// Once an entry has examined this many instances, it postpones the leases of other services. This is also the sample
/// size for a larger service.
pub(super) const EXAMINED_INSTANCES_PER_ENTRY: usize = 50_000;
/// The hard limit for a shared lease, which may span any number of services, and can't be postponed halfway.
const EXAMINED_INSTANCES_MAX: usize = 2 * EXAMINED_INSTANCES_PER_ENTRY;
/// A restored lease isn't kept if it runs out again in less than this time. Otherwise, one late renewal per second
/// would change all of its records twice. A longer time would leave ordinary TTLs unprotected on a flapping link.
const COOLDOWN: Duration = Duration::from_secs(5);

/// The service that a guard applies to, or `None` for each service of the namespace without a guard of its own.
pub type GuardScope = (Namespace, Option<ServiceName>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExpiryGuard {
    /// The share of a service's instances that may expire together, from 1 to 100.
    pub max_percent: u32,
    /// The longest time for which a lease is kept after its deadline.
    pub keep_for: Ttl,
}

/// Records for each service that the current entry has examined whether it faces a mass expiry.
#[derive(Debug, Default)]
pub(super) struct Verdicts {
    by_service: BTreeMap<ServiceKey, bool>,
    examined_instances: usize,
}

impl Verdicts {
    /// Returns true if a lease must wait for the next entry, because deciding about it would examine another service.
    pub(super) fn must_postpone(&self, state: &State, id: LeaseId) -> bool {
        let is_unexamined = |key: &InstanceKey| !self.by_service.contains_key(&key.service_key());
        self.examined_instances >= EXAMINED_INSTANCES_PER_ENTRY
            && state.leases.kept_until(id).is_none()
            && state.keep_limit(id).is_some()
            && state.lease_instances(id, None).any(is_unexamined)
    }

    /// Returns true if too many instances in the service of `key` run out within half a TTL of `deadline`.
    ///
    /// Clients renew after a third of the TTL. So the deadlines of those that stop together are at most that far apart,
    /// and the deadlines of the others are at least two thirds of the TTL away. Instances that were kept earlier don't
    /// count at all: they would either prolong one mass expiry through all later crashes, or hide the next one.
    fn is_mass_expiry(&mut self, state: &State, key: &InstanceKey, deadline: LeaseTime) -> bool {
        // Beyond the limit, a service that hasn't been examined doesn't count as a mass expiry.
        if self.examined_instances >= EXAMINED_INSTANCES_MAX {
            return self.by_service.get(&key.service_key()) == Some(&true);
        }
        *self.by_service.entry(key.service_key()).or_insert_with(|| {
            let (mut total, mut running_out) = (0, 0);
            for instance in state.service_instances_from(key).take(EXAMINED_INSTANCES_PER_ENTRY) {
                let lease = instance.lease_id().and_then(|id| state.leases.get(id));
                let runs_out = lease.is_some_and(|lease| {
                    lease.deadline.since(deadline).max(deadline.since(lease.deadline)) <= lease.ttl.as_duration() / 2
                });
                self.examined_instances += 1;
                running_out += usize::from(runs_out);
                total += usize::from(runs_out || !instance.marks.kept);
            }
            let percent = state.expiry_guard(key).map_or(100, |guard| guard.max_percent);
            running_out > (total * percent as usize / 100).max(1)
        })
    }
}

impl State {
    /// Returns the instances of a service, starting at `key` and wrapping around.
    fn service_instances_from<'a>(&'a self, key: &'a InstanceKey) -> impl Iterator<Item = &'a Arc<Instance>> {
        let later = self
            .instances
            .range::<_, InstanceKey>(key..)
            .take_while(|(other, _)| other.service == key.service && other.namespace == key.namespace);
        let earlier = self
            .service_instances(&key.namespace, &key.service)
            .take_while(|record| record.key().id < key.id);
        later.map(|(_, record)| record).chain(earlier)
    }

    fn expiry_guard(&self, key: &InstanceKey) -> Option<&ExpiryGuard> {
        let find = |service| self.settings.expiry_guards.get(&(key.namespace.clone(), service));
        find(Some(key.service.clone())).or_else(|| find(None))
    }

    /// Returns the time until which the guards of all of a lease's instances allow keeping it. Returns `None` if it has
    /// no instances, or one without a guard. A guard of 100% counts as none.
    fn keep_limit(&self, id: LeaseId) -> Option<LeaseTime> {
        let guard = |key| self.expiry_guard(key).filter(|guard| guard.max_percent < 100);
        let keep_for = |key| guard(key).map(|guard| guard.keep_for);
        // `None` is less than any other value.
        let shortest = self.lease_instances(id, None).map(keep_for).min()??;
        Some(self.leases.get(id)?.deadline.after(shortest.as_duration()))
    }
}

impl Applier<'_> {
    /// Keeps a lease that is due, if it is part of a mass expiry, and marks its instances in one revision. Returns
    /// false if the lease must expire.
    pub(super) fn keep_lease(&mut self, id: LeaseId) -> bool {
        let state = &*self.state;
        if state.settings.expiry_guards.is_empty()
            || state.leases.kept_until(id).is_some()
            || state.keys.count_of_lease(id) > 0
        {
            return false;
        }
        let (Some(until), Some(lease)) = (state.keep_limit(id), state.leases.get(id)) else {
            return false;
        };
        let restored_at = state.leases.restored_at.get(&id);
        if restored_at.is_some_and(|&time| lease.deadline.since(time) < COOLDOWN) {
            return false;
        }
        let keys: Vec<_> = state.lease_instances(id, None).cloned().collect();
        if !keys
            .iter()
            .any(|key| self.verdicts.is_mass_expiry(state, key, lease.deadline))
        {
            return false;
        }
        self.state.leases.kept.insert(id, until);
        self.state.revision = self.next_revision();
        self.state.to_restore.remove(&id);
        for key in &keys {
            self.mark(key, |marks| marks.kept = true);
        }
        true
    }

    /// Stops keeping those of the leases that are kept. They must just have been renewed.
    ///
    /// Their instances stay marked until [`Self::restore_instances`], because a renewal must not create a revision.
    pub(super) fn stop_keeping(&mut self, renewed: &[LeaseId]) {
        if self.state.leases.kept.is_empty() {
            return;
        }
        for &id in renewed {
            if self.state.leases.kept.remove(&id).is_some()
                && let Some(deadline) = self.state.leases.expiry(id)
            {
                self.expiry_heap.push(deadline, id);
                self.state.leases.restored_at.insert(id, self.state.clock);
                if self.state.marked_as_kept.contains_key(&id) {
                    self.state.to_restore.insert(id);
                }
            }
        }
    }

    /// Removes the marks of up to [`REMOVALS_PER_ENTRY`] instances whose leases have been renewed, in one revision.
    pub(super) fn restore_instances(&mut self) {
        if self.state.to_restore.is_empty() {
            return;
        }
        self.state.revision = self.next_revision();
        let marked = self
            .state
            .to_restore
            .iter()
            .flat_map(|id| &self.state.marked_as_kept[id]);
        for key in BTreeSet::from_iter(marked.take(REMOVALS_PER_ENTRY as usize).cloned()) {
            self.mark(&key, |marks| marks.kept = false);
        }
    }

    /// Shortens the time of each kept lease to what the current guards allow. Never extends it.
    pub(super) fn apply_changed_guards(&mut self) {
        for (id, until) in self.state.leases.kept.clone() {
            // Not earlier than now, so that released leases don't overtake others that are due.
            let limit = self.state.keep_limit(id).unwrap_or_default().max(self.state.clock);
            if limit < until {
                self.state.leases.kept.insert(id, limit);
                self.expiry_heap.push(limit, id);
            }
        }
    }
}

#[cfg(test)]
mod tests;
