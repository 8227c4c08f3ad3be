//! Applies transactions to the stored keys (docs/design/keys.md).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use super::Applier;
use crate::{
    model::{KeyAttributes, LeaseId, Revision, StoredKey},
    registry::{
        Format, InvalidFieldReason, KeyChange, Outcome, Rejection, State,
        txn::{KeyWrite, PutKey, ScanLimit, Txn, TxnPath},
    },
};

impl Applier<'_> {
    /// Runs all steps of a transaction, or none.
    pub(super) fn txn(&mut self, txn: &Txn) -> Result<Outcome, Rejection> {
        let mut scan_limit = ScanLimit::new(self.examined_keys);
        let result = self.run_steps(txn, &mut scan_limit);
        self.examined_keys += scan_limit.examined;
        result
    }

    fn run_steps(&mut self, txn: &Txn, scan_limit: &mut ScanLimit) -> Result<Outcome, Rejection> {
        let TxnPath {
            succeeded,
            nested,
            writes,
        } = txn.path_within(&self.state.keys, scan_limit)?;
        // A step is validated against the keys that its predecessors have written, so its rejection must undo those.
        let has_steps = writes.iter().any(|write| write.ends_step());
        let before = has_steps.then(|| (self.state.clone(), self.key_changes.len()));
        let mut deleted = Vec::new();
        for step in writes.split(|write| write.ends_step()) {
            if let Err(rejection) = self.run_step(step, txn.min_revision, scan_limit, &mut deleted) {
                if let Some((state, changes)) = before {
                    *self.state = state;
                    self.key_changes.truncate(changes);
                }
                return Err(rejection);
            }
        }
        Ok(Outcome::Txn {
            succeeded,
            deleted,
            nested,
        })
    }

    /// The changes share one revision, and are in the order of the writes. Appends each write's number of deleted keys.
    pub(super) fn run_step(
        &mut self,
        writes: &[&KeyWrite],
        min_revision: Revision,
        scan_limit: &mut ScanLimit,
        deleted: &mut Vec<u32>,
    ) -> Result<(), Rejection> {
        let base = self.state.revision.max(min_revision);
        let revision = base.next();
        let mut puts = self.state.plan_step(writes, revision, scan_limit)?.into_iter();
        self.state.revision = base;
        let first_change = self.key_changes.len();
        let is_one_write = writes.len() == 1;
        for write in writes {
            let KeyWrite::Delete(range) = write else {
                self.change_keys(puts.next(), is_one_write);
                deleted.push(0);
                continue;
            };
            let deletions: Vec<_> = self
                .state
                .keys
                .range(range)
                .map(|it| KeyChange::deletion(revision, it))
                .collect();
            deleted.push(u32::try_from(deletions.len()).expect("at most EXAMINED_KEYS_MAX keys are deleted"));
            let is_alone = is_one_write && deletions.len() == 1;
            self.change_keys(deletions, is_alone);
        }
        if self.key_changes.len() > first_change {
            self.state.revision = revision;
        }
        Ok(())
    }

    pub(super) fn compact(&mut self, revision: Revision) -> Outcome {
        let revision = revision.min(self.state.revision);
        let changed = revision > self.state.keys.compact_revision;
        if changed {
            self.state.keys.compact_revision = revision;
        }
        Outcome::Compacted { changed }
    }

    pub(super) fn erase_key_versions(&mut self, key: &[u8]) -> Outcome {
        let state = &mut *self.state;
        let current = state.keys.get(key).map(Arc::as_ref);
        let changed = state.key_versions.erase(key, current, state.format.number);
        Outcome::Compacted { changed }
    }

    /// Deletes or unlocks the keys attached to a lease, and starts their lock delays. The changes are part of the
    /// current revision.
    pub(super) fn release_keys_of_lease(&mut self, id: LeaseId) {
        let keys: Vec<_> = self.state.keys.of_lease(id).cloned().collect();
        for stored in keys {
            let mut change = KeyChange::deletion(self.state.revision, &stored);
            if let Some(holder) = stored.holder() {
                if holder.delay_ms > 0 {
                    let end = self.state.clock.after(Duration::from_millis(holder.delay_ms.into()));
                    self.state.keys.lock_delays.insert(&stored.key, end);
                }
                change.after = holder.keeps_key.then(|| unlocked(&stored, change.revision));
            }
            self.change_keys([change], false);
        }
    }

    /// `is_alone` says that the step changes only one key.
    fn change_keys(&mut self, changes: impl IntoIterator<Item = KeyChange>, is_alone: bool) {
        for change in changes {
            self.state.keys.apply(&change);
            let format = self.state.format.number;
            let is_new_version = self.state.is_versioned(change.key())
                && self
                    .state
                    .key_versions
                    .record(&change, self.wall_ms, self.author, format);
            if is_new_version && self.has_timeline() {
                self.note_key(&change, is_alone);
            }
            self.key_changes.push(change);
        }
    }
}

impl State {
    /// Validates a step without applying it. Returns the changes that its puts would make.
    fn plan_step(
        &self,
        writes: &[&KeyWrite],
        revision: Revision,
        scan_limit: &mut ScanLimit,
    ) -> Result<Vec<KeyChange>, Rejection> {
        let mut puts = Vec::new();
        for write in writes {
            match write {
                KeyWrite::Put(put) => puts.push(self.plan_put(put, revision)?),
                KeyWrite::Delete(range) => self.keys.range(range).try_for_each(|_| scan_limit.examine(range, 0))?,
                KeyWrite::Nested(_) | KeyWrite::NextRevision => unreachable!("a step has only puts and deletes"),
            }
        }
        self.check_key_limits(&puts)?;
        Ok(puts)
    }

    fn plan_put(&self, put: &PutKey, revision: Revision) -> Result<KeyChange, Rejection> {
        let before = self.keys.get(&put.key);
        let existing = || before.ok_or_else(|| Rejection::invalid_field("key", InvalidFieldReason::KeyNotFound));
        // As in Consul, a put that knows nothing of a lock keeps it. Otherwise, a second session could acquire it.
        let keeps_lock = put.attributes.is_none() && self.format.number >= Format::FIFTH;
        let session = before
            .filter(|it| keeps_lock && it.holder().is_some())
            .and_then(|it| it.lease_id);
        let lease_id = match put.lease_id {
            // The lease has expired, but the expiry guard retains it. The guard protects instances, not keys.
            Some(Some(id)) if self.leases.kept_until(id).is_some() => return Err(Rejection::LeaseNotFound(id)),
            Some(Some(id)) => self.shared_lease_ttl(id).map(|_| Some(id))?,
            Some(None) => session,
            None => existing()?.lease_id,
        };
        if session.is_some() && lease_id != session {
            return Err(Rejection::invalid_field("lease_id", InvalidFieldReason::KeyLocked));
        }
        let value = match &put.value {
            Some(value) => value.clone(),
            None => existing()?.value.clone(),
        };
        let (create_revision, version) = match (put.origin, before) {
            (Some(origin), _) => (origin.create_revision.unwrap_or(revision), origin.version),
            (None, Some(before)) => (before.create_revision, before.version + 1),
            (None, None) => (revision, 1),
        };
        if !(1..=revision.next().0.saturating_sub(create_revision.0)).contains(&version) {
            return Err(Rejection::invalid_field(
                "origin",
                InvalidFieldReason::ImpossibleOrigin(revision.0),
            ));
        }
        let after = StoredKey {
            key: Arc::clone(before.map_or(&put.key, |before| &before.key)),
            value,
            lease_id,
            create_revision,
            mod_revision: revision,
            version,
            attributes: attributes_after(put, before.map(Arc::as_ref), lease_id).and_then(KeyAttributes::into_stored),
        };
        Ok(KeyChange {
            revision,
            before: before.cloned(),
            after: Some(Arc::new(after)),
        })
    }

    /// Checks that a step's puts won't exceed the limit on the total size of stored keys, or the limit on the
    /// number of instances and keys per lease. Space that the same step frees by deleting keys isn't taken into
    /// account.
    fn check_key_limits(&self, changes: &[KeyChange]) -> Result<(), Rejection> {
        let (mut size_bytes, mut added) = (self.keys.size_bytes(), BTreeMap::<LeaseId, i64>::new());
        let mut count = |stored: &StoredKey, delta| {
            if let Some(id) = stored.lease_id {
                *added.entry(id).or_default() += delta;
            }
        };
        for change in changes {
            if let Some(before) = &change.before {
                size_bytes -= before.size_bytes();
                count(before, -1);
            }
            if let Some(after) = &change.after {
                size_bytes += after.size_bytes();
                count(after, 1);
            }
        }
        let limit = self.settings.max_total_key_bytes;
        if size_bytes > self.keys.size_bytes() && size_bytes + self.keys.lock_delays.size_bytes() > limit {
            let reason = InvalidFieldReason::KeyQuotaExceeded(limit);
            return Err(Rejection::invalid_field("value", reason));
        }
        let mut added = added.into_iter();
        added.try_for_each(|(id, count)| self.check_lease_capacity(id, count.try_into().unwrap_or(0)))
    }
}

fn attributes_after(put: &PutKey, before: Option<&StoredKey>, lease_id: Option<LeaseId>) -> Option<KeyAttributes> {
    let (attributes, is_held) = match &put.attributes {
        Some(attributes) => (attributes, lease_id.is_some()),
        None => (before?.attributes.as_deref()?, lease_id == before?.lease_id),
    };
    Some(if is_held {
        attributes.clone()
    } else {
        attributes.unlocked()
    })
}

fn unlocked(stored: &StoredKey, revision: Revision) -> Arc<StoredKey> {
    Arc::new(StoredKey {
        lease_id: None,
        mod_revision: revision,
        version: stored.version + 1,
        attributes: stored.attributes.as_ref().and_then(|it| it.unlocked().into_stored()),
        ..stored.clone()
    })
}
