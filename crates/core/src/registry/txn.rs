//! Transactions on stored keys (docs/design/keys.md).
//!
//! A transaction has one *step*, unless [`KeyWrite::NextRevision`] divides it. Each step is fully validated before its
//! first write, and has a revision of its own if it changes a key.

use std::{cmp::Ordering, iter, sync::Arc};

use bytes::Bytes;

use super::{InvalidFieldReason, Keys, Rejection, limits::EXAMINED_KEYS_MAX};
use crate::model::{KeyAttributes, KeyRange, LeaseId, Revision, StoredKey};

/// The reduced limit on the number of keys that one transaction may examine. It applies once earlier transactions in
/// the same log entry have examined a total of [`EXAMINED_KEYS_MAX`] keys.
const EXAMINED_KEYS_IN_BUSY_ENTRY_MAX: usize = 16;
/// The conversion factor from compared bytes to keys, for the scan limit. Each examined key counts as one key, plus one
/// more for every `COMPARED_BYTES_PER_KEY` bytes in the range bounds and the compared value combined.
const COMPARED_BYTES_PER_KEY: usize = 1 << 10;

/// A transaction. Within a step, a key that is put must not be put again or deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    pub compares: Vec<Compare>,
    /// The writes that run if all comparisons hold.
    pub success: Vec<KeyWrite>,
    /// The writes that run if any comparison fails.
    pub failure: Vec<KeyWrite>,
    /// The registry's revision is first raised to this one. Nested transactions have none.
    pub min_revision: Revision,
}

/// The branches that a transaction takes. As in etcd, all comparisons see the keys from before the first write.
#[derive(Debug, Default)]
pub struct TxnPath<'a> {
    pub succeeded: bool,
    /// For each nested transaction that runs, true if its comparisons hold. A transaction precedes those within it.
    pub nested: Vec<bool>,
    /// The puts, deletes and ends of steps that run, in order.
    pub(super) writes: Vec<&'a KeyWrite>,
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
    /// Compares whether the start of the range is in its lock delay. That key needn't exist.
    LockDelayed(bool),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyWrite {
    Put(PutKey),
    Delete(KeyRange),
    Nested(Txn),
    /// Ends a step.
    NextRevision,
}

impl KeyWrite {
    pub(crate) fn ends_step(&self) -> bool {
        matches!(self, Self::NextRevision)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutKey {
    pub key: Arc<[u8]>,
    /// The new value, or `None` to keep the current one.
    pub value: Option<Bytes>,
    /// The new lease. `Some(None)` detaches the key from its lease, and `None` keeps the current lease. A put doesn't
    /// renew the lease.
    pub lease_id: Option<Option<LeaseId>>,
    /// The new attributes. With `None`, the key keeps its own, but loses its holder if its lease changes.
    pub attributes: Option<KeyAttributes>,
    pub origin: Option<KeyOrigin>,
}

/// Replaces the past of a key, so that imported locks keep their owners and their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyOrigin {
    /// `None` stands for the revision of the put.
    pub create_revision: Option<Revision>,
    pub version: u64,
}

impl Txn {
    /// Returns this transaction and all that are nested in it, in no particular order.
    fn with_nested(&self) -> impl Iterator<Item = &Self> {
        let (mut first, mut pending) = (Some(self), Vec::new());
        iter::from_fn(move || {
            let txn = first.take().or_else(|| pending.pop())?;
            for write in txn.success.iter().chain(&txn.failure) {
                if let KeyWrite::Nested(nested) = write {
                    pending.push(nested);
                }
            }
            Some(txn)
        })
    }

    /// Returns the comparisons at all levels.
    pub fn all_compares(&self) -> impl Iterator<Item = &Compare> {
        self.with_nested().flat_map(|txn| &txn.compares)
    }

    /// Returns the writes of both branches at all levels. That includes each [`KeyWrite::Nested`] and its contents.
    pub fn all_writes(&self) -> impl Iterator<Item = &KeyWrite> {
        self.with_nested()
            .flat_map(|txn| txn.success.iter().chain(&txn.failure))
    }

    pub fn is_read_only(&self) -> bool {
        self.min_revision.0 == 0 && self.all_writes().all(|write| matches!(write, KeyWrite::Nested(_)))
    }

    pub(super) fn has_put(&self) -> bool {
        self.all_writes().any(|write| matches!(write, KeyWrite::Put(_)))
    }

    fn branch(&self, succeeded: bool) -> &[KeyWrite] {
        if succeeded { &self.success } else { &self.failure }
    }

    /// Returns true if all comparisons hold.
    pub fn evaluate(&self, keys: &Keys) -> Result<bool, Rejection> {
        self.evaluate_within(keys, &mut ScanLimit::new(0))
    }

    /// Evaluates the comparisons of this transaction, and of the nested ones that would run.
    pub fn path(&self, keys: &Keys) -> Result<TxnPath<'_>, Rejection> {
        self.path_within(keys, &mut ScanLimit::new(0))
    }

    pub(super) fn path_within(&self, keys: &Keys, scan_limit: &mut ScanLimit) -> Result<TxnPath<'_>, Rejection> {
        let mut path = TxnPath {
            succeeded: self.evaluate_within(keys, scan_limit)?,
            ..TxnPath::default()
        };
        for write in self.branch(path.succeeded) {
            if let KeyWrite::Nested(nested) = write {
                let inner = nested.path_within(keys, scan_limit)?;
                path.nested.push(inner.succeeded);
                path.nested.extend(inner.nested);
                path.writes.extend(inner.writes);
            } else {
                path.writes.push(write);
            }
        }
        Ok(path)
    }

    /// Returns an upper bound on the number of keys that the transaction's range comparisons and range deletes scan.
    /// Stops counting once the count exceeds `limit`.
    pub fn estimate_examined_keys(&self, keys: &Keys, limit: usize) -> usize {
        let deletes = self.all_writes().filter_map(|write| match write {
            KeyWrite::Delete(range) => Some((range, 0)),
            KeyWrite::Put(_) | KeyWrite::Nested(_) | KeyWrite::NextRevision => None,
        });
        let ranges = self.all_compares().map(|it| (&it.range, it.value_len())).chain(deletes);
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
            if found.peek().is_none() && !compare.holds_for(None, keys) {
                return Ok(false);
            }
            for stored in found {
                scan_limit.examine(&compare.range, compare.value_len())?;
                if !compare.holds_for(Some(stored), keys) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }
}

impl Compare {
    fn holds_for(&self, stored: Option<&StoredKey>, keys: &Keys) -> bool {
        let ordering = match &self.target {
            CompareTarget::Version(other) => stored.map_or(0, |it| it.version).cmp(other),
            CompareTarget::CreateRevision(other) => stored.map_or(Revision(0), |it| it.create_revision).cmp(other),
            CompareTarget::ModRevision(other) => stored.map_or(Revision(0), |it| it.mod_revision).cmp(other),
            CompareTarget::Lease(other) => stored.and_then(|it| it.lease_id).cmp(other),
            CompareTarget::LockDelayed(other) => keys.lock_delays.contains(&self.range.start).cmp(other),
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
pub(super) struct ScanLimit {
    pub(super) examined: usize,
    is_entry_busy: bool,
}

impl ScanLimit {
    pub(super) fn new(examined_by_entry: usize) -> Self {
        Self {
            examined: 0,
            is_entry_busy: examined_by_entry >= EXAMINED_KEYS_MAX,
        }
    }

    /// Counts one examined key of `range` towards the scan limit. Single-key ranges aren't counted, because their cost
    /// is proportional to the request's size.
    pub(super) fn examine(&mut self, range: &KeyRange, value_len: usize) -> Result<(), Rejection> {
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

#[cfg(test)]
mod tests;
