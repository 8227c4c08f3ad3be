//! The Register and BatchRegister commands, which create and replace records.
//!
//! Register takes over an instance that is attached to another lease, without waiting for that lease to expire. The old
//! lease is removed in the same revision, unless it is shared. A newer incarnation never inherits a dedicated lease
//! (`own_lease`), because the previous process may still renew it.

use std::sync::Arc;

use super::{
    BatchRegister, FieldProblem, Outcome, Register, RegisterEffect, Rejection, State,
    apply::{Applier, check_revision},
    leases::LeaseKeys,
};
use crate::model::{Hold, Instance, InstanceKey, InstanceSpec, LeaseId, Revision, Ttl};

/// The validated form of a [`Hold`]: the lease to attach an instance to, if any.
#[derive(Clone, Copy, Debug)]
enum TargetLease {
    /// The instance's existing dedicated lease (`own_lease`), whose TTL may change.
    ExistingOwn { lease_id: LeaseId, ttl: Ttl },
    /// A new dedicated lease (`own_lease`).
    NewOwn { ttl: Ttl },
    /// An existing shared lease.
    Shared { lease_id: LeaseId, ttl: Ttl },
    /// No lease.
    Permanent,
}

impl Applier<'_> {
    pub(super) fn register(&mut self, command: &Register) -> Result<Outcome, Rejection> {
        let spec = &command.instance;
        let key = self.state.summaries.intern(&spec.key);
        let before = self.state.instance(&key).cloned();
        self.state.check_fence(before.as_deref(), &key, spec.incarnation)?;
        check_revision(before.as_deref(), &key, command.expected_mod_revision)?;
        let target = match command.hold {
            Hold::Own { ttl } => self.state.resolve_own_lease(before.as_deref(), spec, ttl),
            Hold::Shared { lease_id } => self.state.resolve_shared_lease(lease_id)?,
            Hold::Permanent => TargetLease::Permanent,
        };
        self.state.check_capacity(&[before.as_deref()], target)?;
        let revision = self.next_revision();
        let (instance, effect) = self.upsert(revision, spec, key, before.as_ref(), target);
        if effect != RegisterEffect::Unchanged {
            self.state.revision = revision;
        }
        Ok(Outcome::Registered { instance, effect })
    }

    /// Registers a batch of instances atomically, in one revision.
    pub(super) fn batch_register(&mut self, command: &BatchRegister) -> Result<Outcome, Rejection> {
        let target = match command.hold {
            Hold::Own { .. } => return Err(Rejection::invalid("hold", FieldProblem::BatchWithOwnLease)),
            Hold::Shared { lease_id } => self.state.resolve_shared_lease(lease_id)?,
            Hold::Permanent => TargetLease::Permanent,
        };
        let sorted = sort_by_key(&command.instances)?;
        let mut keys = Vec::with_capacity(sorted.len());
        for (spec, _) in &sorted {
            keys.push(self.state.summaries.intern_after(&spec.key, keys.last()));
        }
        let before: Vec<_> = keys.iter().map(|key| self.state.instance(key).cloned()).collect();
        // Report the first fenced instance in request order.
        let rejections = sorted.iter().zip(&before).filter_map(|((spec, index), record)| {
            let result = self.state.check_fence(record.as_deref(), &spec.key, spec.incarnation);
            Some((index, result.err()?))
        });
        if let Some((_, rejection)) = rejections.min_by_key(|(index, _)| *index) {
            return Err(rejection);
        }
        let records: Vec<_> = before.iter().map(Option::as_deref).collect();
        self.state.check_capacity(&records, target)?;
        if let TargetLease::Shared { lease_id, ttl } = target {
            // Renew explicitly, so that even an empty batch renews the lease.
            self.renew_with_ttl(lease_id, ttl);
        }
        let revision = self.next_revision();
        let mut changed = false;
        for (((spec, _), key), before) in sorted.into_iter().zip(keys).zip(&before) {
            let (_, effect) = self.upsert(revision, spec, key, before.as_ref(), target);
            changed |= effect != RegisterEffect::Unchanged;
        }
        if changed {
            self.state.revision = revision;
        }
        Ok(Outcome::BatchRegistered { changed })
    }

    /// Inserts or replaces a record, and renews its lease. The caller must have validated the command. The interned
    /// `key` is used only if the record is new.
    fn upsert(
        &mut self,
        revision: Revision,
        spec: &InstanceSpec,
        key: InstanceKey,
        before: Option<&Arc<Instance>>,
        target: TargetLease,
    ) -> (Arc<Instance>, RegisterEffect) {
        let key = before.map_or(key, |before| before.key().clone());
        let lease = self.move_to_lease(&key, before.and_then(|before| before.lease_id()), target);
        let effect = match before {
            None => RegisterEffect::Created,
            Some(before) if before.lease_id() != lease.map(|(id, _)| id) => RegisterEffect::TookOver,
            Some(before) if before.spec == *spec && before.lease == lease => {
                return (Arc::clone(before), RegisterEffect::Unchanged);
            }
            Some(_) => RegisterEffect::Changed,
        };
        let spec = InstanceSpec { key, ..spec.clone() };
        (self.put(revision, spec, lease, before), effect)
    }

    /// Moves an instance from lease `old` to lease `to`, and renews `to`.
    fn move_to_lease(&mut self, key: &InstanceKey, old: Option<LeaseId>, to: TargetLease) -> Option<(LeaseId, Ttl)> {
        let new = match to {
            TargetLease::ExistingOwn { lease_id, .. } | TargetLease::Shared { lease_id, .. } => Some(lease_id),
            TargetLease::NewOwn { .. } | TargetLease::Permanent => None,
        };
        if let Some(lease_id) = old.filter(|_| old != new) {
            self.state.leases.detach(lease_id, key);
        }
        match to {
            TargetLease::ExistingOwn { lease_id, ttl } => {
                self.renew_with_ttl(lease_id, ttl);
                Some((lease_id, ttl))
            }
            TargetLease::NewOwn { ttl } => {
                let lease_id = self.state.leases.allocate_id();
                self.insert_lease(lease_id, LeaseKeys::Own(key.clone()), ttl);
                Some((lease_id, ttl))
            }
            TargetLease::Shared { lease_id, ttl } => {
                if old != new {
                    self.state.leases.attach(lease_id, key.clone());
                }
                self.renew_with_ttl(lease_id, ttl);
                Some((lease_id, ttl))
            }
            TargetLease::Permanent => None,
        }
    }
}

impl State {
    /// Reuses the record's dedicated lease if the incarnation is unchanged.
    fn resolve_own_lease(&self, before: Option<&Instance>, spec: &InstanceSpec, ttl: Ttl) -> TargetLease {
        let same_incarnation = before.filter(|before| before.spec.incarnation == spec.incarnation);
        match same_incarnation.and_then(Instance::lease_id) {
            Some(lease_id) if self.is_own_lease(lease_id) => TargetLease::ExistingOwn { lease_id, ttl },
            _ => TargetLease::NewOwn { ttl },
        }
    }

    fn resolve_shared_lease(&self, lease_id: LeaseId) -> Result<TargetLease, Rejection> {
        let ttl = self.leases.get(lease_id).ok_or(Rejection::LeaseNotFound(lease_id))?.ttl;
        if self.is_own_lease(lease_id) {
            return Err(Rejection::invalid("lease_id", FieldProblem::LeaseNotShared(lease_id)));
        }
        Ok(TargetLease::Shared { lease_id, ttl })
    }

    fn is_own_lease(&self, lease_id: LeaseId) -> bool {
        matches!(self.leases.keys(lease_id), Some(LeaseKeys::Own(_)))
    }

    /// Checks that one more lease can be created.
    pub(super) fn check_lease_limit(&self) -> Result<(), Rejection> {
        let limit = self.settings.max_leases;
        if self.lease_count() as u64 >= limit {
            return Err(Rejection::TooManyLeases { limit });
        }
        Ok(())
    }

    /// Checks the limits for registering instances under `target`. `records` holds the existing record for each key, or
    /// `None` if the instance is new.
    fn check_capacity(&self, records: &[Option<&Instance>], target: TargetLease) -> Result<(), Rejection> {
        let records = || records.iter().copied();
        let new_count = records().filter(Option::is_none).count();
        let limit = self.settings.max_instances;
        if new_count > 0 && (self.instance_count() + new_count) as u64 > limit {
            return Err(Rejection::TooManyInstances { lease_id: None, limit });
        }
        match target {
            TargetLease::ExistingOwn { .. } | TargetLease::Permanent => Ok(()),
            TargetLease::NewOwn { .. } => {
                // A takeover removes the instance's previous lease unless it is shared, which frees capacity for the
                // new one.
                let mut old_lease = records().flatten().filter_map(Instance::lease_id);
                let frees_lease = old_lease.any(|id| self.is_own_lease(id));
                if frees_lease { Ok(()) } else { self.check_lease_limit() }
            }
            TargetLease::Shared { lease_id, .. } => {
                let attached_count = self.leases.keys(lease_id).map_or(0, LeaseKeys::len) as usize;
                let unattached = records().filter(|record| record.and_then(Instance::lease_id) != Some(lease_id));
                let added_count = unattached.count();
                let limit = self.settings.max_instances_per_lease;
                if added_count > 0 && (attached_count + added_count) as u64 > limit {
                    let lease_id = Some(lease_id);
                    return Err(Rejection::TooManyInstances { lease_id, limit });
                }
                Ok(())
            }
        }
    }
}

/// Returns the instances with their indexes, sorted by key. Rejects duplicate keys.
fn sort_by_key(instances: &[InstanceSpec]) -> Result<Vec<(&InstanceSpec, usize)>, Rejection> {
    let mut sorted: Vec<(&InstanceSpec, usize)> = instances.iter().zip(0..).collect();
    sorted.sort_by(|(a, m), (b, n)| (&a.key, m).cmp(&(&b.key, n)));
    let duplicates = sorted.windows(2).filter(|pair| pair[0].0.key == pair[1].0.key);
    if let Some(index) = duplicates.map(|pair| pair[1].1).min() {
        let path = format!("instances[{index}].key");
        return Err(Rejection::invalid(path, FieldProblem::DuplicateKey));
    }
    Ok(sorted)
}

#[cfg(test)]
mod tests;
