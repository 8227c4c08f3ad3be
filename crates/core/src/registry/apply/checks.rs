//! The checks that can reject a command on instances or leases. None of them changes the state.

use std::sync::Arc;

use crate::{
    model::{
        Incarnation, Instance, InstanceKey, InstanceSpec, LeaseId, Revision, Ttl,
        limits::{METADATA_ENTRIES_MAX, RECORD_MAX_BYTES, TAGS_MAX},
    },
    registry::{Deregister, InvalidFieldReason, Rejection, State, Update, leases::LeaseInstances},
};

/// The validated form of a [`LeaseMode`]: the lease to attach an instance to, if any.
///
/// [`LeaseMode`]: crate::model::LeaseMode
#[derive(Clone, Copy, Debug)]
pub(super) enum TargetLease {
    /// The lease that already belongs exclusively to this instance. Its TTL may change.
    ExistingDedicated { lease_id: LeaseId, ttl: Ttl },
    /// A new lease that belongs exclusively to this instance.
    NewDedicated { ttl: Ttl },
    /// An existing shared lease.
    Shared { lease_id: LeaseId, ttl: Ttl },
    /// No lease.
    Permanent,
}

impl State {
    /// Returns the record that one element of a BatchDeregister would remove.
    pub(super) fn record_to_deregister(&self, command: &Deregister) -> Result<&Arc<Instance>, Rejection> {
        let (key, record) = (&command.key, self.instance(&command.key));
        let record = record.filter(|record| command.lease_id.is_none_or(|id| record.lease_id() == Some(id)));
        let record = record.ok_or_else(|| Rejection::InstanceNotFound(key.clone()))?;
        if command.incarnation.0 > 0 {
            self.check_incarnation(Some(record), key, command.incarnation)?;
        }
        check_revision(Some(record), key, command.expected_mod_revision)?;
        Ok(record)
    }

    /// Rejects `incarnation` if it is older than the incarnation of `record`. If there is no record, checks
    /// `incarnation` against the key's tombstone instead. Update and Deregister must skip this check if their
    /// incarnation is 0 (unset).
    pub(super) fn check_incarnation(
        &self,
        record: Option<&Instance>,
        key: &InstanceKey,
        incarnation: Incarnation,
    ) -> Result<(), Rejection> {
        let current = match record {
            Some(record) => Some(record.spec.incarnation).filter(|current| incarnation < *current),
            None => self.tombstones.get(key, self.clock).filter(|last| incarnation <= *last),
        };
        let Some(current) = current else { return Ok(()) };
        let key = key.clone();
        Err(Rejection::Fenced { key, current })
    }

    /// Chooses the lease for an instance that requests a lease of its own. The existing lease is reused only if the
    /// incarnation is unchanged. A restarted instance gets a new lease, so that the previous process can't keep the
    /// instance alive.
    pub(super) fn resolve_dedicated_lease(
        &self,
        before: Option<&Instance>,
        spec: &InstanceSpec,
        ttl: Ttl,
    ) -> TargetLease {
        let same_incarnation = before.filter(|before| before.spec.incarnation == spec.incarnation);
        match same_incarnation.and_then(Instance::lease_id) {
            Some(lease_id) if self.is_dedicated_lease(lease_id) => TargetLease::ExistingDedicated { lease_id, ttl },
            _ => TargetLease::NewDedicated { ttl },
        }
    }

    pub(super) fn resolve_shared_lease(&self, lease_id: LeaseId) -> Result<TargetLease, Rejection> {
        let ttl = self.shared_lease_ttl(lease_id)?;
        Ok(TargetLease::Shared { lease_id, ttl })
    }

    /// Returns the TTL of a lease. Rejects a lease that doesn't exist or isn't shared.
    pub(in crate::registry) fn shared_lease_ttl(&self, lease_id: LeaseId) -> Result<Ttl, Rejection> {
        let ttl = self.leases.get(lease_id).ok_or(Rejection::LeaseNotFound(lease_id))?.ttl;
        if self.is_dedicated_lease(lease_id) {
            return Err(Rejection::invalid_field(
                "lease_id",
                InvalidFieldReason::LeaseNotShared(lease_id),
            ));
        }
        Ok(ttl)
    }

    /// Returns the number of instances and stored keys that are attached to a lease.
    pub fn lease_size(&self, id: LeaseId) -> u32 {
        self.leases.get(id).map_or(0, |lease| lease.instances) + self.keys.count_of_lease(id)
    }

    /// Checks that `added` more instances or keys can be attached to a lease.
    pub(super) fn check_lease_capacity(&self, id: LeaseId, added: usize) -> Result<(), Rejection> {
        let (lease_id, limit) = (Some(id), self.settings.max_instances_per_lease);
        if added > 0 && u64::from(self.lease_size(id)) + added as u64 > limit {
            return Err(Rejection::TooManyInstances { lease_id, limit });
        }
        Ok(())
    }

    fn is_dedicated_lease(&self, lease_id: LeaseId) -> bool {
        self.leases
            .instances(lease_id)
            .is_some_and(LeaseInstances::is_dedicated)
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
    pub(super) fn check_capacity(&self, records: &[Option<&Instance>], target: TargetLease) -> Result<(), Rejection> {
        let records = || records.iter().copied();
        let new_count = records().filter(Option::is_none).count();
        let limit = self.settings.max_instances;
        if new_count > 0 && (self.instance_count() + new_count) as u64 > limit {
            return Err(Rejection::TooManyInstances { lease_id: None, limit });
        }
        match target {
            TargetLease::ExistingDedicated { .. } | TargetLease::Permanent => Ok(()),
            TargetLease::NewDedicated { .. } => {
                // If the instance already has a dedicated lease, the new lease replaces it, so the number of leases
                // doesn't grow.
                let mut old_lease = records().flatten().filter_map(Instance::lease_id);
                let frees_lease = old_lease.any(|id| self.is_dedicated_lease(id));
                if frees_lease { Ok(()) } else { self.check_lease_limit() }
            }
            TargetLease::Shared { lease_id, .. } => {
                let unattached = records().filter(|record| record.and_then(Instance::lease_id) != Some(lease_id));
                self.check_lease_capacity(lease_id, unattached.count())
            }
        }
    }
}

/// Rejects a command if the record's `mod_revision` differs from `expected`. A missing record has revision 0.
pub(super) fn check_revision(
    record: Option<&Instance>,
    key: &InstanceKey,
    expected: Option<Revision>,
) -> Result<(), Rejection> {
    let current = record.map_or(Revision(0), |record| record.mod_revision);
    match expected {
        Some(expected) if expected != current => Err(Rejection::RevisionMismatch {
            key: key.clone(),
            current,
        }),
        Some(_) | None => Ok(()),
    }
}

/// Returns the instances with their indexes, sorted by key. Rejects duplicate keys.
pub(super) fn sort_by_key(instances: &[InstanceSpec]) -> Result<Vec<(&InstanceSpec, usize)>, Rejection> {
    let mut sorted: Vec<(&InstanceSpec, usize)> = instances.iter().zip(0..).collect();
    sorted.sort_by(|(a, m), (b, n)| (&a.key, m).cmp(&(&b.key, n)));
    let duplicates = sorted.windows(2).filter(|pair| pair[0].0.key == pair[1].0.key);
    if let Some(index) = duplicates.map(|pair| pair[1].1).min() {
        let path = format!("instances[{index}].key");
        return Err(Rejection::invalid_field(path, InvalidFieldReason::DuplicateKey));
    }
    Ok(sorted)
}

/// Checks the size limits of an updated record. Request validation can't check them, because they depend on the
/// record's existing fields.
pub(super) fn check_record_limits(spec: &InstanceSpec, command: &Update) -> Result<(), Rejection> {
    let invalid = |path: &str, reason| Err(Rejection::invalid_field(path, reason));
    let tags = spec.tags.len();
    if tags > TAGS_MAX {
        return invalid("add_tags", InvalidFieldReason::TooManyTags(tags as u64));
    }
    let entries = spec.metadata.len();
    if entries > METADATA_ENTRIES_MAX {
        return invalid(
            "set_metadata",
            InvalidFieldReason::TooManyMetadataEntries(entries as u64),
        );
    }
    let bytes = spec.encoded_bytes();
    if bytes > RECORD_MAX_BYTES {
        let field = if !command.set_metadata.is_empty() {
            "set_metadata"
        } else if !command.add_tags.is_empty() {
            "add_tags"
        } else {
            "version"
        };
        return invalid(field, InvalidFieldReason::RecordTooLarge(bytes as u64));
    }
    Ok(())
}
