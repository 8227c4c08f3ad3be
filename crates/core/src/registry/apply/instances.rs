//! Applies the commands that register, update and deregister instances.

use std::{collections::BTreeMap, sync::Arc};

use super::{
    Applier,
    checks::{TargetLease, check_record_limits, check_revision, sort_by_key},
};
use crate::{
    model::{Instance, InstanceKey, InstanceSpec, LeaseId, LeaseMode, Marks, Revision, Text, Ttl},
    registry::{
        BatchRegister, Deregister, Format, InvalidFieldReason, Outcome, Register, RegisterEffect, Rejection,
        RemoveReason, Update, leases::LeaseInstances,
    },
};

impl Applier<'_> {
    /// Creates or replaces a record.
    ///
    /// If the instance is attached to another lease, it moves to the requested lease immediately. The old lease is
    /// removed in the same revision, unless that lease is shared.
    pub(super) fn register(&mut self, command: &Register) -> Result<Outcome, Rejection> {
        let spec = &command.instance;
        let key = self.state.summaries.intern(&spec.key);
        let before = self.state.instance(&key).cloned();
        self.state
            .check_incarnation(before.as_deref(), &key, spec.incarnation)?;
        check_revision(before.as_deref(), &key, command.expected_mod_revision)?;
        let target = match command.lease_mode {
            LeaseMode::Dedicated { ttl } => self.state.resolve_dedicated_lease(before.as_deref(), spec, ttl),
            LeaseMode::Shared { lease_id } => self.state.resolve_shared_lease(lease_id)?,
            LeaseMode::Permanent => TargetLease::Permanent,
        };
        self.state.check_capacity(&[before.as_deref()], target)?;
        self.state.check_record_memory(spec, before.as_deref())?;
        self.state.check_namespace_quotas(std::slice::from_ref(&key))?;
        let revision = self.next_revision();
        let (instance, effect) = self.upsert(revision, spec, key, before.as_ref(), target);
        if effect != RegisterEffect::Unchanged {
            self.state.revision = revision;
        }
        Ok(Outcome::Registered { instance, effect })
    }

    pub(super) fn batch_register(&mut self, command: &BatchRegister) -> Result<Outcome, Rejection> {
        let target = match command.lease_mode {
            LeaseMode::Dedicated { .. } => {
                return Err(Rejection::invalid_field("hold", InvalidFieldReason::BatchWithOwnLease));
            }
            LeaseMode::Shared { lease_id } => self.state.resolve_shared_lease(lease_id)?,
            LeaseMode::Permanent => TargetLease::Permanent,
        };
        let sorted = sort_by_key(&command.instances)?;
        let mut keys = Vec::with_capacity(sorted.len());
        for (spec, _) in &sorted {
            keys.push(self.state.summaries.intern_with_hint(&spec.key, keys.last()));
        }
        let before: Vec<_> = keys.iter().map(|key| self.state.instance(key).cloned()).collect();
        // If several instances have stale incarnations, report the one that comes first in the request.
        let rejections = sorted.iter().zip(&before).filter_map(|((spec, index), record)| {
            let result = self
                .state
                .check_incarnation(record.as_deref(), &spec.key, spec.incarnation);
            Some((index, result.err()?))
        });
        if let Some((_, rejection)) = rejections.min_by_key(|(index, _)| *index) {
            return Err(rejection);
        }
        let records: Vec<_> = before.iter().map(Option::as_deref).collect();
        self.state.check_capacity(&records, target)?;
        for ((spec, _), record) in sorted.iter().zip(records) {
            self.state.check_record_memory(spec, record)?;
        }
        self.state.check_namespace_quotas(&keys)?;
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

    /// Inserts or replaces a record, and renews its lease. The caller must have validated the command. `key` is the
    /// interned copy of `spec.key`; an existing record keeps its own copy.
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
        let operator_weight = self.state.weights.get(&key).copied();
        // A record that is read and written back has the operator's weight, which must not become the owner's.
        let echoed = before.filter(|it| (it.spec.weight, it.spec.incarnation) == (spec.weight, spec.incarnation));
        let kept_weight = echoed.and_then(|it| it.marks.owner_weight);
        let marks = Marks {
            drained: self.state.has_drain_for(spec),
            owner_weight: operator_weight.map(|_| kept_weight.unwrap_or(spec.weight)),
            ..Marks::default()
        };
        let spec = InstanceSpec {
            key,
            weight: operator_weight.unwrap_or(spec.weight),
            ..spec.clone()
        };
        let has_same_marks = |before: &Instance| !before.marks.kept && before.marks.owner_weight == marks.owner_weight;
        let effect = match before {
            None => RegisterEffect::Created,
            Some(before) if before.lease_id() != lease.map(|(id, _)| id) => RegisterEffect::TookOver,
            Some(before) if before.spec == spec && before.lease == lease && has_same_marks(before) => {
                return (Arc::clone(before), RegisterEffect::Unchanged);
            }
            Some(_) => RegisterEffect::Changed,
        };
        let instance = self.put(revision, spec, lease, marks, before);
        self.note_registration(before, &instance);
        (instance, effect)
    }

    /// Moves an instance from its old lease, if any, to the target lease, which is created or renewed. Returns the
    /// target lease's id and TTL, or `None` if the instance is permanent.
    fn move_to_lease(&mut self, key: &InstanceKey, old: Option<LeaseId>, to: TargetLease) -> Option<(LeaseId, Ttl)> {
        let new = match to {
            TargetLease::ExistingDedicated { lease_id, .. } | TargetLease::Shared { lease_id, .. } => Some(lease_id),
            TargetLease::NewDedicated { .. } | TargetLease::Permanent => None,
        };
        if let Some(lease_id) = old.filter(|_| old != new) {
            self.state.leases.detach(lease_id, key);
        }
        match to {
            TargetLease::ExistingDedicated { lease_id, ttl } => {
                self.renew_with_ttl(lease_id, ttl);
                Some((lease_id, ttl))
            }
            TargetLease::NewDedicated { ttl } => {
                let lease_id = self.state.leases.allocate_id();
                self.insert_lease(lease_id, LeaseInstances::Dedicated(key.clone()), ttl);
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

    /// Changes some fields of a record. Doesn't renew the lease.
    pub(super) fn update(&mut self, command: &Update) -> Result<Outcome, Rejection> {
        let key = &command.key;
        let before = self.state.instance(key).cloned();
        let before = before.ok_or_else(|| Rejection::InstanceNotFound(key.clone()))?;
        if command.incarnation.0 > 0 {
            self.state.check_incarnation(Some(&before), key, command.incarnation)?;
        }
        check_revision(Some(&before), key, command.expected_mod_revision)?;
        let (mut spec, mut marks) = (command.applied_to(&before.spec), before.marks);
        if let Some(weight) = command.weight.filter(|_| self.state.format.number >= Format::FIFTH) {
            if command.incarnation.0 == 0 {
                let owner_weight = marks.owner_weight.unwrap_or(before.spec.weight);
                marks.owner_weight = Some(owner_weight).filter(|owners| *owners != weight);
            } else if marks.owner_weight.is_some() {
                (marks.owner_weight, spec.weight) = (Some(weight), before.spec.weight);
            }
        }
        let changed = spec != before.spec || marks != before.marks;
        let instance = if changed {
            check_record_limits(&spec, command)?;
            self.state.check_record_memory(&spec, Some(&before))?;
            self.state.revision = self.next_revision();
            // An owner reports the status of its instance all the time.
            if command.incarnation.0 == 0 || spec.weight != before.spec.weight {
                self.note_update(&before.spec, &spec);
            }
            let instance = self.put(self.state.revision, spec, before.lease, marks, Some(&before));
            if command.incarnation < before.spec.incarnation {
                self.note_operators_status();
            }
            Some(instance)
        } else {
            Some(before)
        };
        Ok(Outcome::Updated { instance, changed })
    }

    /// Removes an instance, and its lease unless the lease is shared. It isn't an error if the instance doesn't exist
    /// or isn't attached to `command.lease_id`.
    pub(super) fn deregister(&mut self, command: &Deregister) -> Result<Outcome, Rejection> {
        let key = &command.key;
        let Some(record) = self.state.instance(key).cloned() else {
            self.bump_tombstone_incarnation(command);
            return Ok(Outcome::Deregistered { existed: false });
        };
        if command.incarnation.0 > 0 {
            self.state.check_incarnation(Some(&record), key, command.incarnation)?;
        }
        if command.lease_id.is_some() && command.lease_id != record.lease_id() {
            return Ok(Outcome::Deregistered { existed: false });
        }
        check_revision(Some(&record), key, command.expected_mod_revision)?;
        self.state.revision = self.next_revision();
        self.remove_deregistered(&record, command);
        Ok(Outcome::Deregistered { existed: true })
    }

    pub(super) fn batch_deregister(&mut self, commands: &[Deregister]) -> Result<Outcome, Rejection> {
        let mut removals = BTreeMap::new();
        for command in commands {
            match self.state.record_to_deregister(command) {
                Ok(record) => drop(removals.insert(&command.key, (Arc::clone(record), command))),
                Err(rejection) if command.expected_mod_revision.is_some() => return Err(rejection),
                Err(_) => {}
            }
        }
        let existed = !removals.is_empty();
        if existed {
            self.state.revision = self.next_revision();
        }
        for (record, command) in removals.values() {
            self.remove_deregistered(record, command);
        }
        Ok(Outcome::Deregistered { existed })
    }

    fn remove_deregistered(&mut self, record: &Instance, command: &Deregister) {
        if let Some(lease_id) = record.lease_id() {
            self.state.leases.detach(lease_id, record.key());
        }
        self.remove(record.key(), RemoveReason::Deregistered, Some(command));
    }

    /// Handles a Deregister for an instance that was already removed because its lease expired or was revoked. Updates
    /// the instance's tombstone to also reject the command's incarnation, so that a delayed Register can't
    /// recreate the instance.
    ///
    /// Does nothing if there is no tombstone, so that deregistering unknown instances can't grow the state.
    fn bump_tombstone_incarnation(&mut self, command: &Deregister) {
        let clock = self.state.clock;
        let existing = self.state.tombstones.get(&command.key, clock);
        if existing.is_some_and(|tombstone| tombstone < command.incarnation) && command.lease_id.is_none() {
            let limit = self.state.settings.max_tombstones;
            self.state
                .tombstones
                .upsert(&command.key, command.incarnation, clock, limit);
        }
    }
}

impl Update {
    /// Returns the updated spec. Removals apply first, so a tag that is both removed and added is kept.
    pub(in crate::registry) fn applied_to(&self, before: &InstanceSpec) -> InstanceSpec {
        let Self {
            key: _,
            status,
            weight,
            version,
            add_tags,
            remove_tags,
            set_metadata,
            remove_metadata,
            expected_mod_revision: _,
            incarnation: _,
        } = self;
        let mut spec = before.clone();
        spec.status = status.unwrap_or(spec.status);
        spec.weight = weight.unwrap_or(spec.weight);
        if let Some(version) = version {
            spec.version = version.as_str().into();
        }
        let tags = before.tags.iter().filter(|tag| !remove_tags.contains(tag.as_str()));
        spec.tags = tags.cloned().chain(add_tags.iter().map(Text::from)).collect();
        let old_entries = before
            .metadata
            .iter()
            .filter(|(key, _)| !remove_metadata.contains(key.as_str()));
        let new_entries = set_metadata.iter().map(|(key, value)| (key.into(), value.into()));
        spec.metadata = old_entries.cloned().chain(new_entries).collect();
        spec
    }
}
