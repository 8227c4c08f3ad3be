//! Validates transactions, and converts stored keys to and from snapshot items.

use std::sync::Arc;

use super::{
    field::{FieldErrors, Path, Validator},
    internal::{self, compare::Target, key_write::Write},
};
use crate::{
    model::{
        KeyRange, LeaseId, Revision, StoredKey,
        limits::{KEY_MAX_BYTES, TXN_OPERATIONS_MAX, VALUE_MAX_BYTES},
    },
    registry::{Compare, CompareTarget, KeyWrite, PutKey, Relation, Txn},
};

/// The error description for a branch that puts a key twice, or puts and deletes it.
const DUPLICATE_KEY: &str = "duplicate key: another write in this branch puts or deletes it";

/// Returns true if a transaction was rejected because a branch writes a key twice.
pub fn has_duplicate_key(errors: &FieldErrors) -> bool {
    let mut violations = errors.violations().iter();
    violations.any(|violation| violation.description == DUPLICATE_KEY)
}

pub fn range_to_proto(start: Vec<u8>, end: Vec<u8>) -> internal::KeyRange {
    let unbounded = end == KeyRange::UNBOUNDED;
    let end = (!unbounded && !end.is_empty()).then_some(end);
    internal::KeyRange { start, end, unbounded }
}

pub(super) fn stored_key_to_proto(stored: &StoredKey) -> internal::KeyItem {
    let StoredKey {
        key,
        value,
        lease_id,
        create_revision,
        mod_revision,
        version,
    } = stored;
    internal::KeyItem {
        key: key.to_vec(),
        value: value.clone(),
        lease_id: lease_id.map_or(0, |id| id.0),
        create_revision: create_revision.0,
        mod_revision: mod_revision.0,
        version: *version,
    }
}

pub(super) fn stored_key_from_proto(item: internal::KeyItem) -> Arc<StoredKey> {
    let internal::KeyItem {
        key,
        value,
        lease_id,
        create_revision,
        mod_revision,
        version,
    } = item;
    Arc::new(StoredKey {
        key: key.into(),
        value,
        lease_id: optional_lease(lease_id),
        create_revision: Revision(create_revision),
        mod_revision: Revision(mod_revision),
        version,
    })
}

fn optional_lease(id: u64) -> Option<LeaseId> {
    (id > 0).then_some(LeaseId(id))
}

impl Validator {
    pub(super) fn txn(&mut self, txn: internal::Txn) -> Option<Txn> {
        let internal::Txn {
            compares,
            success,
            failure,
        } = txn;
        let compares = self.list(
            &Path::Root.field("compare"),
            compares,
            TXN_OPERATIONS_MAX,
            Self::compare,
        );
        let success = self.branch(&Path::Root.field("success"), success);
        let failure = self.branch(&Path::Root.field("failure"), failure);
        Some(Txn {
            compares: compares?,
            success: success?,
            failure: failure?,
        })
    }

    fn compare(&mut self, path: &Path<'_>, compare: internal::Compare) -> Option<Compare> {
        let relation = match compare.relation() {
            internal::Relation::Equal => Relation::Equal,
            internal::Relation::NotEqual => Relation::NotEqual,
            internal::Relation::Greater => Relation::Greater,
            internal::Relation::Less => Relation::Less,
            internal::Relation::Unspecified => return self.required(&path.field("result"), None),
        };
        let target = match self.required(&path.field("target"), compare.target)? {
            Target::Version(version) => CompareTarget::Version(version),
            Target::CreateRevision(revision) => CompareTarget::CreateRevision(Revision(revision)),
            Target::ModRevision(revision) => CompareTarget::ModRevision(Revision(revision)),
            Target::Value(value) => CompareTarget::Value(self.bytes(&path.field("value"), value, VALUE_MAX_BYTES)?),
            Target::LeaseId(id) => CompareTarget::Lease(optional_lease(id)),
        };
        let range = self.required(&path.field("key"), compare.range)?;
        Some(Compare {
            range: self.key_range(path, range)?,
            relation,
            target,
        })
    }

    fn branch(&mut self, path: &Path<'_>, writes: Vec<internal::KeyWrite>) -> Option<Vec<KeyWrite>> {
        let writes = self.list(path, writes, TXN_OPERATIONS_MAX, Self::key_write)?;
        let count_writes_to = |key: &[u8]| {
            let affects_key = |write: &&KeyWrite| match write {
                KeyWrite::Put(put) => *put.key == *key,
                KeyWrite::Delete(range) => range.contains(key),
            };
            writes.iter().filter(affects_key).count()
        };
        let is_duplicate = |write: &KeyWrite| matches!(write, KeyWrite::Put(put) if count_writes_to(&put.key) > 1);
        match writes.iter().position(is_duplicate) {
            Some(index) => self.reject(&path.item(index), DUPLICATE_KEY),
            None => Some(writes),
        }
    }

    fn key_write(&mut self, path: &Path<'_>, write: internal::KeyWrite) -> Option<KeyWrite> {
        let internal::PutKey { key, value, lease_id } = match self.required(path, write.write)? {
            Write::Put(put) => put,
            Write::Delete(range) => return self.key_range(path, range).map(KeyWrite::Delete),
        };
        let value = match value {
            Some(value) => Some(self.bytes(&path.field("value"), value, VALUE_MAX_BYTES)?.into()),
            None => None,
        };
        Some(KeyWrite::Put(PutKey {
            key: self.bytes(&path.field("key"), key, KEY_MAX_BYTES)?.into(),
            value,
            lease_id: lease_id.map(optional_lease),
        }))
    }

    fn key_range(&mut self, path: &Path<'_>, range: internal::KeyRange) -> Option<KeyRange> {
        let internal::KeyRange { start, end, unbounded } = range;
        let end = match (end, unbounded) {
            (None, false) => Vec::new(),
            (None, true) => KeyRange::UNBOUNDED.into(),
            (Some(end), false) if !end.is_empty() && end != KeyRange::UNBOUNDED => end,
            (Some(_), _) => return self.reject(&path.field("range_end"), "is ambiguous"),
        };
        // Clients express "after this key" by appending a zero byte, so a bound may be one byte longer than a key.
        Some(KeyRange {
            start: self.bytes(&path.field("key"), start, KEY_MAX_BYTES + 1)?,
            end: self.bytes(&path.field("range_end"), end, KEY_MAX_BYTES + 1)?,
        })
    }

    fn bytes(&mut self, path: &Path<'_>, mut bytes: Vec<u8>, limit: usize) -> Option<Vec<u8>> {
        // If a field occurs several times in a request, its buffer keeps the capacity of the largest value. Release the
        // excess, because the limits only count the length.
        bytes.shrink_to_fit();
        let length = bytes.len();
        self.enforce_limit(path, || {
            (length > limit).then(|| format!("has {length} bytes; at most {limit} are allowed"))
        })?;
        Some(bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_keeps_no_spare_capacity() {
        let mut value = Vec::with_capacity(2 << 20);
        value.push(7);
        let value = Validator::run(|validator| validator.bytes(&Path::Root, value, VALUE_MAX_BYTES));
        assert_eq!(value.unwrap().capacity(), 1);
    }
}
