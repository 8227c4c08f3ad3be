//! Transactions, the only command that writes stored keys (ADR 24).
//!
//! A transaction first plans all of its changes against the unchanged state, so that a rejection leaves no trace.

use std::{
    cmp::Ordering,
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;

use super::{InvalidFieldReason, KeyChange, Keys, Outcome, Rejection, State, apply::Applier};
use crate::model::{KeyRange, LeaseId, Revision, StoredKey};

/// The maximum number of keys that the comparisons and deletes of one transaction may visit. Renewals wait while a
/// transaction is applied.
pub const EXAMINED_KEYS_MAX: usize = 100_000;
/// Comparing this many bytes of a value counts as visiting one more key.
const COMPARED_BYTES_PER_KEY: usize = 4 << 10;

/// A transaction. Within a branch, a key that is put must not be put again or deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    pub compares: Vec<Compare>,
    /// The writes that run if all comparisons hold.
    pub success: Vec<KeyWrite>,
    /// The writes that run otherwise.
    pub failure: Vec<KeyWrite>,
}

/// A condition that all keys of a range must meet. An empty range is treated as one missing key, whose numbers are 0
/// and whose value meets no condition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Compare {
    pub range: KeyRange,
    pub relation: Relation,
    pub target: CompareTarget,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    Equal,
    NotEqual,
    Greater,
    Less,
}

/// The field that is compared, with the right-hand side of the comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CompareTarget {
    Version(u64),
    CreateRevision(Revision),
    ModRevision(Revision),
    Value(Vec<u8>),
    Lease(Option<LeaseId>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyWrite {
    Put(PutKey),
    Delete(KeyRange),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PutKey {
    pub key: Arc<[u8]>,
    /// The new value, or `None` to keep the current one.
    pub value: Option<Bytes>,
    /// The new lease, if any, or `None` to keep the current one. A put doesn't renew the lease.
    pub lease_id: Option<Option<LeaseId>>,
}

impl Txn {
    pub(super) fn has_put(&self) -> bool {
        let mut writes = self.success.iter().chain(&self.failure);
        writes.any(|write| matches!(write, KeyWrite::Put(_)))
    }

    /// Returns true if all comparisons hold.
    pub fn evaluate(&self, keys: &Keys) -> Result<bool, Rejection> {
        self.evaluate_within(keys, &mut Budget::default())
    }

    fn evaluate_within(&self, keys: &Keys, budget: &mut Budget) -> Result<bool, Rejection> {
        for compare in &self.compares {
            let mut found = keys.range(&compare.range).peekable();
            if found.peek().is_none() && !compare.holds_for(None) {
                return Ok(false);
            }
            for stored in found {
                budget.spend(compare.cost())?;
                if !compare.holds_for(Some(stored)) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

impl Compare {
    fn holds_for(&self, stored: Option<&StoredKey>) -> bool {
        let ordering = match &self.target {
            CompareTarget::Version(other) => stored.map_or(0, |it| it.version).cmp(other),
            CompareTarget::CreateRevision(other) => stored.map_or(Revision(0), |it| it.create_revision).cmp(other),
            CompareTarget::ModRevision(other) => stored.map_or(Revision(0), |it| it.mod_revision).cmp(other),
            CompareTarget::Lease(other) => stored.and_then(|it| it.lease_id).cmp(other),
            CompareTarget::Value(other) => match stored {
                Some(stored) => stored.value[..].cmp(other),
                None => return false,
            },
        };
        match self.relation {
            Relation::Equal => ordering == Ordering::Equal,
            Relation::NotEqual => ordering != Ordering::Equal,
            Relation::Greater => ordering == Ordering::Greater,
            Relation::Less => ordering == Ordering::Less,
        }
    }

    fn cost(&self) -> usize {
        match &self.target {
            CompareTarget::Value(value) => 1 + value.len() / COMPARED_BYTES_PER_KEY,
            _ => 1,
        }
    }
}

/// Counts the keys that a transaction visits.
#[derive(Default)]
struct Budget(usize);

impl Budget {
    fn spend(&mut self, keys: usize) -> Result<(), Rejection> {
        self.0 += keys;
        if self.0 > EXAMINED_KEYS_MAX {
            let reason = InvalidFieldReason::TooManyKeysExamined;
            return Err(Rejection::invalid_field("range_end", reason));
        }
        Ok(())
    }
}

impl Applier<'_> {
    /// Runs a transaction. Its changes share one revision, and are in the order of its writes.
    pub(super) fn txn(&mut self, txn: &Txn) -> Result<Outcome, Rejection> {
        let (revision, mut budget) = (self.next_revision(), Budget::default());
        let succeeded = txn.evaluate_within(&self.state.keys, &mut budget)?;
        let writes = if succeeded { &txn.success } else { &txn.failure };
        let (mut changes, mut deleted) = (Vec::with_capacity(writes.len()), Vec::with_capacity(writes.len()));
        // The ranges of deletes may overlap.
        let mut deleted_keys = BTreeSet::new();
        for write in writes {
            let mut count = 0;
            match write {
                KeyWrite::Put(put) => changes.push(self.state.plan_put(put, revision)?),
                KeyWrite::Delete(range) => {
                    for stored in self.state.keys.range(range) {
                        budget.spend(1)?;
                        if deleted_keys.insert(&stored.key) {
                            changes.push(KeyChange::deletion(revision, stored));
                            count += 1;
                        }
                    }
                }
            }
            deleted.push(count);
        }
        self.state.check_key_limits(&changes)?;
        if !changes.is_empty() {
            self.state.revision = revision;
            self.change_keys(changes);
        }
        Ok(Outcome::Txn { succeeded, deleted })
    }

    /// Deletes the keys of a lease at the current revision.
    pub(super) fn delete_keys_of_lease(&mut self, id: LeaseId) {
        if self.state.keys.count_of_lease(id) > 0 {
            let deletion = |stored| KeyChange::deletion(self.state.revision, stored);
            self.change_keys(self.state.keys.of_lease(id).map(deletion).collect());
        }
    }

    fn change_keys(&mut self, changes: Vec<KeyChange>) {
        for change in changes {
            self.state.keys.apply(&change);
            self.key_changes.push(change);
        }
    }
}

impl State {
    fn plan_put(&self, put: &PutKey, revision: Revision) -> Result<KeyChange, Rejection> {
        let before = self.keys.get(&put.key);
        let existing = || before.ok_or_else(|| Rejection::invalid_field("key", InvalidFieldReason::KeyNotFound));
        let lease_id = match put.lease_id {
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

    /// Checks the total size of the keys, and the size of each lease, as they would be after all changes.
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
        let limit = self.settings.max_key_bytes;
        if size_bytes > limit {
            let reason = InvalidFieldReason::KeyQuotaExceeded(limit);
            return Err(Rejection::invalid_field("value", reason));
        }
        let mut added = added.into_iter();
        added.try_for_each(|(id, count)| self.check_lease_capacity(id, count.try_into().unwrap_or(0)))
    }
}

#[cfg(test)]
mod tests;
