//! Applies transactions to the stored keys (ADR 24).

use std::{collections::BTreeMap, sync::Arc};

use super::Applier;
use crate::{
    model::{LeaseId, Revision, StoredKey},
    registry::{
        InvalidFieldReason, KeyChange, Outcome, Rejection, State,
        txn::{KeyWrite, PutKey, ScanLimit, Txn},
    },
};

impl Applier<'_> {
    /// Runs a transaction. Its changes share one revision, and are in the order of its writes.
    pub(super) fn txn(&mut self, txn: &Txn) -> Result<Outcome, Rejection> {
        let (revision, mut scan_limit) = (self.next_revision(), ScanLimit::new(self.examined_keys));
        let plan = self.state.plan_txn(txn, revision, &mut scan_limit);
        self.examined_keys += scan_limit.examined;
        let (succeeded, puts) = plan?;
        let (mut puts, mut deleted, first_change) = (puts.into_iter(), Vec::new(), self.key_changes.len());
        for write in txn.branch(succeeded) {
            let KeyWrite::Delete(range) = write else {
                self.change_keys(puts.next());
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
            self.change_keys(deletions);
        }
        if self.key_changes.len() > first_change {
            self.state.revision = revision;
        }
        Ok(Outcome::Txn { succeeded, deleted })
    }

    /// Deletes the keys attached to a lease. The deletions are part of the current revision.
    pub(super) fn delete_keys_of_lease(&mut self, id: LeaseId) {
        if self.state.keys.count_of_lease(id) > 0 {
            let deletion = |stored| KeyChange::deletion(self.state.revision, stored);
            let deletions: Vec<_> = self.state.keys.of_lease(id).map(deletion).collect();
            self.change_keys(deletions);
        }
    }

    fn change_keys(&mut self, changes: impl IntoIterator<Item = KeyChange>) {
        for change in changes {
            self.state.keys.apply(&change);
            self.key_changes.push(change);
        }
    }
}

impl State {
    /// Validates a transaction without applying it. Returns whether its comparisons hold, and the changes that its puts
    /// would make.
    fn plan_txn(
        &self,
        txn: &Txn,
        revision: Revision,
        scan_limit: &mut ScanLimit,
    ) -> Result<(bool, Vec<KeyChange>), Rejection> {
        let succeeded = txn.evaluate_within(&self.keys, scan_limit)?;
        let mut puts = Vec::new();
        for write in txn.branch(succeeded) {
            match write {
                KeyWrite::Put(put) => puts.push(self.plan_put(put, revision)?),
                KeyWrite::Delete(range) => self.keys.range(range).try_for_each(|_| scan_limit.examine(range, 0))?,
            }
        }
        self.check_key_limits(&puts)?;
        Ok((succeeded, puts))
    }

    fn plan_put(&self, put: &PutKey, revision: Revision) -> Result<KeyChange, Rejection> {
        let before = self.keys.get(&put.key);
        let existing = || before.ok_or_else(|| Rejection::invalid_field("key", InvalidFieldReason::KeyNotFound));
        let lease_id = match put.lease_id {
            // The lease has expired, but the expiry guard retains it. The guard protects instances, not keys.
            Some(Some(id)) if self.leases.kept_until(id).is_some() => return Err(Rejection::LeaseNotFound(id)),
            Some(Some(id)) => self.shared_lease_ttl(id).map(|_| Some(id))?,
            Some(None) => None,
            None => existing()?.lease_id,
        };
        let value = match &put.value {
            Some(value) => value.clone(),
            None => existing()?.value.clone(),
        };
        let after = StoredKey {
            key: Arc::clone(before.map_or(&put.key, |before| &before.key)),
            value,
            lease_id,
            create_revision: before.map_or(revision, |before| before.create_revision),
            mod_revision: revision,
            version: before.map_or(1, |before| before.version + 1),
        };
        Ok(KeyChange {
            revision,
            before: before.cloned(),
            after: Some(Arc::new(after)),
        })
    }

    /// Checks that a transaction's puts won't exceed the limit on the total size of stored keys, or the limit on the
    /// number of instances and keys per lease. Space that the same transaction frees by deleting keys isn't taken into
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
        if size_bytes > limit {
            let reason = InvalidFieldReason::KeyQuotaExceeded(limit);
            return Err(Rejection::invalid_field("value", reason));
        }
        let mut added = added.into_iter();
        added.try_for_each(|(id, count)| self.check_lease_capacity(id, count.try_into().unwrap_or(0)))
    }
}
