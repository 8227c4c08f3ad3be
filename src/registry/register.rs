//! The commands Register and BatchRegister, which create and replace records.
//!
//! A Register takes over an instance that another lease holds, without waiting for that lease to expire. An own lease
//! that loses its instance is removed in the same revision. A shared lease continues without the instance. A greater
//! incarnation always gets a new own lease, because its predecessor may still renew the old one.

use std::sync::Arc;

use super::{
    BatchRegister, FieldProblem, Outcome, Register, RegisterEffect, Rejection, State,
    applier::{Applier, check_revision},
    holdings::Holding,
};
use crate::model::{Hold, Instance, InstanceKey, InstanceSpec, LeaseId, Revision, Ttl};

/// The validated form of a [`Hold`]: the lease, if any, that will hold an instance.
#[derive(Clone, Copy, Debug)]
enum ResolvedHold {
    /// The own lease that the instance already has, whose TTL may change.
    KeptOwn { lease_id: LeaseId, ttl: Ttl },
    /// A new own lease.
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
        let holder = self.state.resolve_hold(before.as_deref(), spec, command.hold)?;
        self.state.check_capacity(&[before.as_deref()], holder)?;
        let revision = self.next_revision();
        let (instance, effect) = self.upsert(revision, spec, key, before.as_ref(), holder);
        if effect != RegisterEffect::Unchanged {
            self.state.revision = revision;
        }
        Ok(Outcome::Registered { instance, effect })
    }

    /// Registers many instances in one revision, or none of them.
    pub(super) fn batch_register(&mut self, command: &BatchRegister) -> Result<Outcome, Rejection> {
        let holder = match command.hold {
            Hold::Own { .. } => {
                return Err(Rejection::InvalidField {
                    path: "hold".into(),
                    problem: FieldProblem::BatchWithOwnLease,
                });
            }
            Hold::Shared { lease_id } => self.state.shared(lease_id)?,
            Hold::Permanent => ResolvedHold::Permanent,
        };
        let in_order = in_key_order(&command.instances)?;
        let keys = self.state.intern_keys(&in_order);
        let before: Vec<_> = keys.iter().map(|key| self.state.instance(key).cloned()).collect();
        for spec in &command.instances {
            let record = self.state.instance(&spec.key);
            self.state
                .check_fence(record.map(Arc::as_ref), &spec.key, spec.incarnation)?;
        }
        let records: Vec<_> = before.iter().map(Option::as_deref).collect();
        self.state.check_capacity(&records, holder)?;
        if let ResolvedHold::Shared { lease_id, ttl } = holder {
            // The loop below renews the lease, too, but not for an empty batch.
            self.renew_with(lease_id, ttl);
        }
        let revision = self.next_revision();
        let mut changed = false;
        for ((spec, key), before) in in_order.into_iter().zip(keys).zip(&before) {
            let (_, effect) = self.upsert(revision, spec, key, before.as_ref(), holder);
            changed |= effect != RegisterEffect::Unchanged;
        }
        if changed {
            self.state.revision = revision;
        }
        Ok(Outcome::BatchRegistered { changed })
    }

    /// Inserts or replaces a record, and renews its lease. It can't fail, because all checks have been made. `key` is
    /// the interned key of a new record; an existing record keeps its own.
    fn upsert(
        &mut self,
        revision: Revision,
        spec: &InstanceSpec,
        key: InstanceKey,
        before: Option<&Arc<Instance>>,
        holder: ResolvedHold,
    ) -> (Arc<Instance>, RegisterEffect) {
        let key = before.map_or(key, |before| before.key().clone());
        let lease = self.apply_hold(&key, before.map(Arc::as_ref), holder);
        let effect = match before {
            None => RegisterEffect::Created,
            Some(before) if before.lease_id() != lease.map(|(id, _)| id) => RegisterEffect::TookOver,
            Some(before) if before.spec == *spec && before.lease == lease => {
                return (Arc::clone(before), RegisterEffect::Unchanged);
            }
            Some(_) => RegisterEffect::Changed,
        };
        let mut spec = spec.clone();
        spec.key = key;
        let instance = self.put(Instance {
            spec,
            lease,
            create_revision: before.map_or(revision, |before| before.create_revision),
            mod_revision: revision,
            registered_at_ms: before.map_or(self.wall_ms, |before| before.registered_at_ms),
            updated_at_ms: self.wall_ms,
            encoded: std::sync::OnceLock::new(),
        });
        (instance, effect)
    }

    /// Moves an instance from its current lease to its new one, and renews the new one.
    fn apply_hold(
        &mut self,
        key: &InstanceKey,
        before: Option<&Instance>,
        holder: ResolvedHold,
    ) -> Option<(LeaseId, Ttl)> {
        let held_by = before.and_then(Instance::lease_id);
        let stays_with = match holder {
            ResolvedHold::KeptOwn { lease_id, .. } | ResolvedHold::Shared { lease_id, .. } => Some(lease_id),
            ResolvedHold::NewOwn { .. } | ResolvedHold::Permanent => None,
        };
        if let Some(lease_id) = held_by.filter(|_| held_by != stays_with) {
            self.state.leases.detach(lease_id, key);
        }
        match holder {
            ResolvedHold::KeptOwn { lease_id, ttl } => {
                self.renew_with(lease_id, ttl);
                Some((lease_id, ttl))
            }
            ResolvedHold::NewOwn { ttl } => {
                let lease_id = self.state.leases.take_next_id();
                self.insert_lease(lease_id, Holding::Own(key.clone()), ttl);
                Some((lease_id, ttl))
            }
            ResolvedHold::Shared { lease_id, ttl } => {
                if held_by != Some(lease_id) {
                    self.state.leases.attach(lease_id, key.clone());
                }
                self.renew_with(lease_id, ttl);
                Some((lease_id, ttl))
            }
            ResolvedHold::Permanent => None,
        }
    }
}

impl State {
    /// Returns the interned keys of records, which must be in key order.
    fn intern_keys(&self, in_order: &[&InstanceSpec]) -> Vec<InstanceKey> {
        let mut keys: Vec<InstanceKey> = Vec::with_capacity(in_order.len());
        for spec in in_order {
            let (namespace, service) = (&spec.key.namespace, &spec.key.service);
            let neighbour = keys
                .last()
                .filter(|last| last.service == *service && last.namespace == *namespace);
            keys.push(match neighbour {
                Some(last) => InstanceKey::new(last.namespace.clone(), last.service.clone(), spec.key.id.clone()),
                None => self.summaries.intern(&spec.key),
            });
        }
        keys
    }

    /// Determines the lease that will hold an instance, or rejects the request.
    fn resolve_hold(
        &self,
        before: Option<&Instance>,
        spec: &InstanceSpec,
        hold: Hold,
    ) -> Result<ResolvedHold, Rejection> {
        match hold {
            Hold::Permanent => Ok(ResolvedHold::Permanent),
            Hold::Shared { lease_id } => self.shared(lease_id),
            Hold::Own { ttl } => {
                let own = before.and_then(|before| {
                    let same_life = before.spec.incarnation == spec.incarnation;
                    before.lease_id().filter(|id| same_life && self.is_own(*id))
                });
                Ok(
                    own.map_or(ResolvedHold::NewOwn { ttl }, |lease_id| ResolvedHold::KeptOwn {
                        lease_id,
                        ttl,
                    }),
                )
            }
        }
    }

    fn shared(&self, lease_id: LeaseId) -> Result<ResolvedHold, Rejection> {
        let row = self.leases.row(lease_id).ok_or(Rejection::LeaseNotFound(lease_id))?;
        if self.is_own(lease_id) {
            return Err(Rejection::InvalidField {
                path: "lease_id".into(),
                problem: FieldProblem::LeaseNotShared(lease_id),
            });
        }
        Ok(ResolvedHold::Shared { lease_id, ttl: row.ttl })
    }

    fn is_own(&self, lease_id: LeaseId) -> bool {
        matches!(self.leases.holding(lease_id), Some(Holding::Own(_)))
    }

    /// Checks the limits for registering instances under `holder`. `records` has the current record of each distinct
    /// key.
    fn check_capacity(&self, records: &[Option<&Instance>], holder: ResolvedHold) -> Result<(), Rejection> {
        let records = || records.iter().copied();
        let new = records().filter(Option::is_none).count();
        let limit = self.settings.max_instances;
        if new > 0 && exceeds(self.instance_count() + new, limit) {
            return Err(Rejection::TooManyInstances { lease_id: None, limit });
        }
        match holder {
            ResolvedHold::KeptOwn { .. } | ResolvedHold::Permanent => Ok(()),
            ResolvedHold::NewOwn { .. } => {
                // A takeover removes the previous own lease, which frees capacity for the new one.
                let mut held_by = records().flatten().filter_map(Instance::lease_id);
                let frees_lease = held_by.any(|id| self.is_own(id));
                let limit = self.settings.max_leases;
                if !frees_lease && exceeds(self.lease_count() + 1, limit) {
                    return Err(Rejection::TooManyLeases { limit });
                }
                Ok(())
            }
            ResolvedHold::Shared { lease_id, .. } => {
                let held = self.leases.holding(lease_id).map_or(0, Holding::len) as usize;
                let joins = records().filter(|record| record.and_then(Instance::lease_id) != Some(lease_id));
                let joining = joins.count();
                let limit = self.settings.max_instances_per_lease;
                if joining > 0 && exceeds(held + joining, limit) {
                    let lease_id = Some(lease_id);
                    return Err(Rejection::TooManyInstances { lease_id, limit });
                }
                Ok(())
            }
        }
    }
}

pub(super) fn exceeds(count: usize, limit: u64) -> bool {
    u64::try_from(count).map_or(true, |count| count > limit)
}

/// Returns the instances in the order of their keys, and rejects duplicates.
fn in_key_order(instances: &[InstanceSpec]) -> Result<Vec<&InstanceSpec>, Rejection> {
    let mut in_order: Vec<(&InstanceSpec, usize)> = instances.iter().zip(0..).collect();
    in_order.sort_by(|(a, m), (b, n)| (&a.key, m).cmp(&(&b.key, n)));
    let twice = in_order
        .windows(2)
        .filter(|pair| pair[0].0.key == pair[1].0.key)
        .map(|pair| pair[1].1)
        .min();
    if let Some(index) = twice {
        return Err(Rejection::InvalidField {
            path: format!("instances[{index}].key"),
            problem: FieldProblem::DuplicateKey,
        });
    }
    Ok(in_order.into_iter().map(|(spec, _)| spec).collect())
}

#[cfg(test)]
mod tests;
