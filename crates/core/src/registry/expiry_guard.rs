//! The guard against mass expiry (docs/design/leases.md).
//!
//! If many instances of a service stop renewing their leases at the same time, they are more likely to have lost their
//! connection to the cluster than to have crashed. The guard then *keeps* their leases alive instead of expiring them,
//! and marks the instances as `kept`.
//!
//! The guard has no cluster-wide mode that could suspend expiry indefinitely. It evaluates each lease once, when the
//! lease reaches its deadline, and sets a final expiry time for each lease that it keeps. Only a renewal can extend the
//! lease beyond that time.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use super::{REMOVALS_PER_ENTRY, State, apply::Applier, settings::ExpiryGuard};
use crate::model::{Instance, InstanceKey, LeaseId, LeaseTime, ServiceKey};

/// The guard's budget of instances to examine per log entry. Once the budget is spent, leases whose services haven't
/// been examined yet are postponed to a later entry. This is also the maximum number of instances sampled from one
/// service.
pub(super) const EXAMINED_INSTANCES_SOFT_LIMIT: usize = 50_000;
/// The hard limit on the instances examined per log entry. Once it is reached, the guard examines no further services,
/// even partway through a lease. This is needed because a shared lease may span any number of services, and its
/// evaluation can't be split across entries.
const EXAMINED_INSTANCES_HARD_LIMIT: usize = 2 * EXAMINED_INSTANCES_SOFT_LIMIT;
/// The cooldown that starts when a client renews a lease that the guard was keeping alive. If the lease's next deadline
/// falls within the cooldown, the guard lets the lease expire. Without a cooldown, a client that always renews late
/// could cause the `kept` mark to be set and cleared on all of the lease's records every second. A longer cooldown
/// would leave leases with ordinary TTLs unprotected on a flapping link.
const COOLDOWN: Duration = Duration::from_secs(5);

/// Caches, for the current log entry, whether each examined service is undergoing a mass expiry.
#[derive(Debug, Default)]
pub(super) struct MassExpiryCache {
    by_service: BTreeMap<ServiceKey, bool>,
    examined_instances: usize,
}

impl MassExpiryCache {
    /// Returns true if the decision to expire a lease must be postponed to the next log entry. This happens when the
    /// current entry has used up its scan budget, and the decision requires scanning a service that hasn't been
    /// examined yet.
    pub(super) fn must_postpone(&self, state: &State, id: LeaseId) -> bool {
        let is_unexamined = |key: &InstanceKey| !self.by_service.contains_key(&key.service_key());
        self.examined_instances >= EXAMINED_INSTANCES_SOFT_LIMIT
            && state.leases.kept_until(id).is_none()
            && state.max_kept_until(id).is_some()
            && state.lease_instances(id, None).any(is_unexamined)
    }

    /// Returns true if too many instances of `key`'s service have a lease deadline within half a TTL of `deadline`.
    ///
    /// Clients renew after a third of the TTL. If several clients stop at the same time, their deadlines are therefore
    /// at most a third of the TTL apart. The deadlines of healthy clients are at least two thirds of the TTL in the
    /// future.
    ///
    /// Instances that the guard is already keeping alive are ignored if their deadlines are more than half a TTL from
    /// `deadline`. Counting these instances as expiring would make every later crash look like a mass expiry, and
    /// including them in the service's total could hide the next mass expiry.
    fn is_mass_expiry(&mut self, state: &State, key: &InstanceKey, deadline: LeaseTime) -> bool {
        // If this log entry's scan budget is exhausted, use the cached result. Without a cached result, assume that
        // there is no mass expiry.
        if self.examined_instances >= EXAMINED_INSTANCES_HARD_LIMIT {
            return self.by_service.get(&key.service_key()) == Some(&true);
        }
        *self.by_service.entry(key.service_key()).or_insert_with(|| {
            let (mut total, mut running_out) = (0, 0);
            for instance in state.service_instances_from(key).take(EXAMINED_INSTANCES_SOFT_LIMIT) {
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

    /// Returns the latest time until which a lease may be kept: its deadline plus the shortest `keep_for` among the
    /// guards of its instances. Returns `None` if the lease has no instances, or if any of them has no guard. A guard
    /// with a `max_percent` of 100 counts as no guard.
    fn max_kept_until(&self, id: LeaseId) -> Option<LeaseTime> {
        let guard = |key| self.expiry_guard(key).filter(|guard| guard.max_percent < 100);
        let keep_for = |key| guard(key).map(|guard| guard.keep_for);
        // `None` sorts first, so `min` yields it if any instance has no guard.
        let shortest = self.lease_instances(id, None).map(keep_for).min()??;
        Some(self.leases.get(id)?.deadline.after(shortest.as_duration()))
    }
}

impl Applier<'_> {
    /// Defers a lease's expiry if it is part of a mass expiry. All of the lease's instances are then marked as `kept`,
    /// in a single revision. Returns false if the lease must expire.
    pub(super) fn defer_expiry(&mut self, id: LeaseId) -> bool {
        let state = &*self.state;
        if state.settings.expiry_guards.is_empty()
            || state.leases.kept_until(id).is_some()
            || state.keys.count_of_lease(id) > 0
        {
            return false;
        }
        let (Some(until), Some(lease)) = (state.max_kept_until(id), state.leases.get(id)) else {
            return false;
        };
        let restored_at = state.leases.restored_at.get(&id);
        if restored_at.is_some_and(|&time| lease.deadline.since(time) < COOLDOWN) {
            return false;
        }
        let keys: Vec<_> = state.lease_instances(id, None).cloned().collect();
        if !keys
            .iter()
            .any(|key| self.mass_expiries.is_mass_expiry(state, key, lease.deadline))
        {
            return false;
        }
        self.state.leases.kept.insert(id, until);
        self.state.revision = self.next_revision();
        self.state.leases_to_unmark.remove(&id);
        for key in &keys {
            self.update_marks(key, |marks| marks.kept = true);
        }
        true
    }

    /// Resumes normal expiry for the leases in `renewed` that the guard was keeping alive. The caller must have just
    /// renewed them.
    ///
    /// Their instances stay marked as `kept` until [`Self::clear_kept_marks`] runs, because a renewal must not create
    /// a revision.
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
                    self.state.leases_to_unmark.insert(id);
                }
            }
        }
    }

    /// Clears the `kept` mark on instances whose leases have been renewed. Updates up to [`REMOVALS_PER_ENTRY`]
    /// instances, in a single revision.
    pub(super) fn clear_kept_marks(&mut self) {
        if self.state.leases_to_unmark.is_empty() {
            return;
        }
        self.state.revision = self.next_revision();
        let marked = self
            .state
            .leases_to_unmark
            .iter()
            .flat_map(|id| &self.state.marked_as_kept[id]);
        for key in BTreeSet::from_iter(marked.take(REMOVALS_PER_ENTRY as usize).cloned()) {
            self.update_marks(&key, |marks| marks.kept = false);
        }
    }

    /// Applies the current expiry guards to the leases that are being kept past their deadlines. This can make a lease
    /// expire earlier, but never later.
    pub(super) fn apply_changed_guards(&mut self) {
        for (id, until) in self.state.leases.kept.clone() {
            // Clamp to the current time, so that these leases don't expire ahead of leases that are already due.
            let limit = self.state.max_kept_until(id).unwrap_or_default().max(self.state.clock);
            if limit < until {
                self.state.leases.kept.insert(id, limit);
                self.expiry_heap.push(limit, id);
            }
        }
    }
}

#[cfg(test)]
mod tests;
