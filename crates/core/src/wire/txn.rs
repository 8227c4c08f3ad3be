//! Validates transactions, and converts stored keys to and from snapshot items.

use std::sync::Arc;

use super::{
    field::{FieldErrors, Path, Validator, text_violation},
    internal::{self, compare::Target, key_write::Write},
};
use crate::{
    model::{
        KeyAttributes, KeyRange, LeaseId, LockHolder, Revision, StoredKey,
        limits::{
            KEY_MAX_BYTES, LOCK_DELAY_MAX_MS, TXN_DEPTH_MAX, TXN_ELEMENTS_MAX, TXN_OPERATIONS_MAX, VALUE_MAX_BYTES,
        },
    },
    registry::{Compare, CompareTarget, KeyOrigin, KeyWrite, PutKey, Relation, Txn},
};

/// The error description for a branch that puts a key twice, or puts and deletes it.
const DUPLICATE_KEY: &str = "duplicate key: another write in this branch puts or deletes it";
const SESSION_MAX_BYTES: usize = 64;
/// The limit on `min_revision`. It leaves room for later revisions that clients can still hold in a double.
const MIN_REVISION_MAX: u64 = 1 << 52;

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
        attributes,
    } = stored;
    internal::KeyItem {
        key: key.to_vec(),
        value: value.clone(),
        lease_id: lease_id.map_or(0, |id| id.0),
        create_revision: create_revision.0,
        mod_revision: mod_revision.0,
        version: *version,
        attributes: attributes.as_deref().map(attributes_to_proto),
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
        attributes,
    } = item;
    Arc::new(StoredKey {
        key: key.into(),
        value,
        lease_id: optional_lease(lease_id),
        create_revision: Revision(create_revision),
        mod_revision: Revision(mod_revision),
        version,
        attributes: attributes
            .map(attributes_from_proto)
            .and_then(KeyAttributes::into_stored),
    })
}

fn attributes_to_proto(attributes: &KeyAttributes) -> internal::KeyAttributes {
    let holder = attributes.holder.as_ref().map(|holder| internal::LockHolder {
        session: holder.session.to_string(),
        delay_ms: holder.delay_ms,
        keeps_key: holder.keeps_key,
    });
    internal::KeyAttributes {
        flags: attributes.flags,
        lock_index: attributes.lock_index,
        holder,
    }
}

fn attributes_from_proto(attributes: internal::KeyAttributes) -> KeyAttributes {
    let holder = attributes.holder.map(|holder| LockHolder {
        session: holder.session.into(),
        delay_ms: holder.delay_ms,
        keeps_key: holder.keeps_key,
    });
    KeyAttributes {
        flags: attributes.flags,
        lock_index: attributes.lock_index,
        holder,
    }
}

/// Returns the index of a write that puts a key which another write of the same step puts or deletes. The two branches of
/// one nested transaction may write the same key.
fn find_duplicate(branch: &[KeyWrite]) -> Option<usize> {
    let mut start = 0;
    for step in branch.split(KeyWrite::ends_step) {
        if let Some(index) = find_duplicate_in_step(step) {
            return Some(start + index);
        }
        start += step.len() + 1;
    }
    None
}

fn find_duplicate_in_step(step: &[KeyWrite]) -> Option<usize> {
    if step.len() < 2 {
        return None;
    }
    let (mut puts, mut deletes) = (Vec::new(), Vec::new());
    for (index, write) in step.iter().enumerate() {
        let nested = match write {
            KeyWrite::Nested(txn) => Some(txn.all_writes()),
            KeyWrite::Put(_) | KeyWrite::Delete(_) | KeyWrite::NextRevision => None,
        };
        for write in nested.into_iter().flatten().chain([write]) {
            match write {
                KeyWrite::Put(put) => puts.push((&*put.key, index)),
                KeyWrite::Delete(range) => deletes.push((range, index)),
                KeyWrite::Nested(_) | KeyWrite::NextRevision => {}
            }
        }
    }
    puts.sort_unstable();
    puts.dedup();
    if let Some(pair) = puts.windows(2).find(|pair| pair[0].0 == pair[1].0) {
        return Some(pair[0].1);
    }
    deletes.into_iter().find_map(|(range, delete_index)| {
        let from_start = &puts[puts.partition_point(|(key, _)| *key < range.start.as_slice())..];
        let covered = &from_start[..from_start.partition_point(|(key, _)| range.contains(key))];
        covered
            .iter()
            .map(|(_, index)| *index)
            .find(|index| *index != delete_index)
    })
}

fn holder_violation(holder: &internal::LockHolder, lease_id: Option<u64>) -> Option<String> {
    if lease_id == Some(0) {
        Some("needs a lease".into())
    } else if holder.delay_ms > LOCK_DELAY_MAX_MS {
        Some(format!("must have a delay of at most {LOCK_DELAY_MAX_MS} ms"))
    } else {
        text_violation(&holder.session, SESSION_MAX_BYTES)
    }
}

fn optional_lease(id: u64) -> Option<LeaseId> {
    (id > 0).then_some(LeaseId(id))
}

impl Validator {
    pub(super) fn txn(&mut self, txn: internal::Txn) -> Option<Txn> {
        self.txn_at(&Path::Root, txn, 0)
    }

    fn txn_at(&mut self, path: &Path<'_>, txn: internal::Txn, depth: usize) -> Option<Txn> {
        let internal::Txn {
            compares,
            success,
            failure,
            min_revision,
            request_id: _,
        } = txn;
        if depth > TXN_DEPTH_MAX {
            return self.reject(path, format_args!("is nested more than {TXN_DEPTH_MAX} levels deep"));
        }
        let max = if depth == 0 { MIN_REVISION_MAX } else { 0 };
        if min_revision > max {
            return self.reject(&path.field("min_revision"), format_args!("must be between 0 and {max}"));
        }
        let compares = self.list(&path.field("compare"), compares, TXN_OPERATIONS_MAX, Self::compare);
        let success = self.branch(&path.field("success"), success, depth);
        let failure = self.branch(&path.field("failure"), failure, depth);
        Some(Txn {
            compares: compares?,
            success: success?,
            failure: failure?,
            min_revision: Revision(min_revision),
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
            Target::LockDelayed(is_delayed) => CompareTarget::LockDelayed(is_delayed),
        };
        let range = self.required(&path.field("key"), compare.range)?;
        Some(Compare {
            range: self.key_range(path, range)?,
            relation,
            target,
        })
    }

    fn branch(&mut self, path: &Path<'_>, writes: Vec<internal::KeyWrite>, depth: usize) -> Option<Vec<KeyWrite>> {
        let key_write = |validator: &mut Self, path: &Path<'_>, write| validator.key_write(path, write, depth);
        let writes = self.list(path, writes, TXN_ELEMENTS_MAX, key_write)?;
        match find_duplicate(&writes) {
            Some(index) => self.reject(&path.item(index), DUPLICATE_KEY),
            None => Some(writes),
        }
    }

    fn key_write(&mut self, path: &Path<'_>, write: internal::KeyWrite, depth: usize) -> Option<KeyWrite> {
        match self.required(path, write.write)? {
            Write::Put(put) => self.put_key(path, put).map(KeyWrite::Put),
            Write::Delete(range) => self.key_range(path, range).map(KeyWrite::Delete),
            Write::Nested(txn) => self.txn_at(path, txn, depth + 1).map(KeyWrite::Nested),
            Write::NextRevision(_) => Some(KeyWrite::NextRevision),
        }
    }

    fn put_key(&mut self, path: &Path<'_>, put: internal::PutKey) -> Option<PutKey> {
        let internal::PutKey {
            key,
            value,
            lease_id,
            attributes,
            origin,
        } = put;
        let value = match value {
            Some(value) => Some(self.bytes(&path.field("value"), value, VALUE_MAX_BYTES)?.into()),
            None => None,
        };
        if let Some(holder) = attributes.as_ref().and_then(|attributes| attributes.holder.as_ref()) {
            self.enforce_limit(&path.field("attributes.holder"), || holder_violation(holder, lease_id))?;
        }
        Some(PutKey {
            key: self.bytes(&path.field("key"), key, KEY_MAX_BYTES)?.into(),
            value,
            lease_id: lease_id.map(optional_lease),
            attributes: attributes.map(attributes_from_proto),
            origin: origin.map(|origin| KeyOrigin {
                create_revision: (origin.create_revision > 0).then_some(Revision(origin.create_revision)),
                version: origin.version,
            }),
        })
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
    fn key_may_be_written_once_in_each_step() {
        let put = || KeyWrite::Put(PutKey::default());
        let nested = |success| {
            KeyWrite::Nested(Txn {
                success,
                ..Txn::default()
            })
        };
        assert_eq!(find_duplicate(&[put(), KeyWrite::NextRevision, put()]), None);
        assert_eq!(find_duplicate(&[put(), KeyWrite::NextRevision, put(), put()]), Some(2));
        // The nested transaction's other branch doesn't end the step.
        let branch = [put(), nested(vec![KeyWrite::NextRevision]), put()];
        assert_eq!(find_duplicate(&branch), Some(0));
    }

    #[test]
    fn value_keeps_no_spare_capacity() {
        let mut value = Vec::with_capacity(2 << 20);
        value.push(7);
        let value = Validator::run(|validator| validator.bytes(&Path::Root, value, VALUE_MAX_BYTES));
        assert_eq!(value.unwrap().capacity(), 1);
    }
}
