//! Transactions, the only command that writes stored keys (ADR 24).
//!
//! A transaction is fully validated before its first write, so a rejection is cheap and needs no rollback.

use std::{cmp::Ordering, collections::BTreeMap, sync::Arc};

use bytes::Bytes;

use super::{InvalidFieldReason, KeyChange, Keys, Outcome, Rejection, State, apply::Applier};
use crate::model::{KeyRange, LeaseId, Revision, StoredKey};

/// The maximum number of keys that the range operations in one transaction may scan. This limits how long a transaction
/// can delay renewals and heartbeats.
pub const EXAMINED_KEYS_MAX: usize = 100_000;
/// The reduced limit on the number of keys that one transaction may examine. It applies once earlier transactions in
/// the same log entry have examined a total of [`EXAMINED_KEYS_MAX`] keys.
const EXAMINED_KEYS_IN_BUSY_ENTRY_MAX: usize = 16;
/// The conversion factor from compared bytes to keys, for the scan limit. Each examined key counts as one key, plus one
/// more for every `COMPARED_BYTES_PER_KEY` bytes in the range bounds and the compared value combined.
const COMPARED_BYTES_PER_KEY: usize = 1 << 10;

/// A transaction. Within a branch, a key that is put must not be put again or deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    pub compares: Vec<Compare>,
    /// The writes that run if all comparisons hold.
    pub success: Vec<KeyWrite>,
    /// The writes that run if any comparison fails.
    pub failure: Vec<KeyWrite>,
}

/// A condition that all keys of a range must meet. A range without keys is treated as one missing key: its version and
/// revisions are 0, it has no lease, and every comparison of its value fails.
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

/// The field to compare, and the value to compare it against.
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
    /// The new lease. `Some(None)` detaches the key from its lease, and `None` keeps the current lease. A put doesn't
    /// renew the lease.
    pub lease_id: Option<Option<LeaseId>>,
}

impl Txn {
    pub(super) fn has_put(&self) -> bool {
        let mut writes = self.success.iter().chain(&self.failure);
        writes.any(|write| matches!(write, KeyWrite::Put(_)))
    }

    fn branch(&self, succeeded: bool) -> &[KeyWrite] {
        if succeeded { &self.success } else { &self.failure }
    }

    /// Returns true if all comparisons hold.
    pub fn evaluate(&self, keys: &Keys) -> Result<bool, Rejection> {
        self.evaluate_within(keys, &mut ScanLimit::new(0))
    }

    /// Returns an upper bound on the number of keys that the transaction's range comparisons and range deletes scan.
    /// Stops counting once the count exceeds `limit`.
    pub fn estimate_examined_keys(&self, keys: &Keys, limit: usize) -> usize {
        let deletes = self
            .success
            .iter()
            .chain(&self.failure)
            .filter_map(|write| match write {
                KeyWrite::Delete(range) => Some((range, 0)),
                KeyWrite::Put(_) => None,
            });
        let ranges = self
            .compares
            .iter()
            .map(|it| (&it.range, it.value_len()))
            .chain(deletes);
        let mut scan_limit = ScanLimit::new(0);
        for (range, value_len) in ranges.filter(|(range, _)| !range.is_single_key()) {
            for _ in keys.range(range) {
                if scan_limit.examine(range, value_len).is_err() || scan_limit.examined > limit {
                    return scan_limit.examined;
                }
            }
        }
        scan_limit.examined
    }

    fn evaluate_within(&self, keys: &Keys, scan_limit: &mut ScanLimit) -> Result<bool, Rejection> {
        for compare in &self.compares {
            let mut found = keys.range(&compare.range).peekable();
            if found.peek().is_none() && !compare.holds_for(None) {
                return Ok(false);
            }
            for stored in found {
                scan_limit.examine(&compare.range, compare.value_len())?;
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

    fn value_len(&self) -> usize {
        match &self.target {
            CompareTarget::Value(value) => value.len(),
            _ => 0,
        }
    }
}

/// Limits how many keys a transaction may scan, across all its ranges.
struct ScanLimit {
    examined: usize,
    is_entry_busy: bool,
}

impl ScanLimit {
    fn new(examined_by_entry: usize) -> Self {
        Self {
            examined: 0,
            is_entry_busy: examined_by_entry >= EXAMINED_KEYS_MAX,
        }
    }

    /// Counts one examined key of `range` towards the scan limit. Single-key ranges aren't counted, because their cost
    /// is proportional to the request's size.
    fn examine(&mut self, range: &KeyRange, value_len: usize) -> Result<(), Rejection> {
        if range.is_single_key() {
            return Ok(());
        }
        self.examined += 1 + (range.start.len() + range.end.len() + value_len) / COMPARED_BYTES_PER_KEY;
        let (limit, reason) = match self.is_entry_busy {
            true => (EXAMINED_KEYS_IN_BUSY_ENTRY_MAX, InvalidFieldReason::EntryBusy),
            false => (EXAMINED_KEYS_MAX, InvalidFieldReason::TooManyKeysExamined),
        };
        if self.examined > limit {
            return Err(Rejection::invalid_field("range_end", reason));
        }
        Ok(())
    }
}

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

#[cfg(test)]
mod tests;
