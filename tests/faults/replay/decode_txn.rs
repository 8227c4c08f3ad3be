//! Converts transactions and key changes between their registry and history representations.

use roster_core::{
    model::{self, LeaseId, Revision, StoredKey},
    registry::{self, KeyWrite, PutKey},
};

use crate::history::keys::{Compare, CompareTarget, KeyChange, KeyRange, KeyValue, Operation, Relation, Txn};

/// Converts a transaction from its log representation to its history representation.
pub(super) fn txn_from_command(txn: &registry::Txn) -> Txn {
    let range = |range: &model::KeyRange| KeyRange::new(text(&range.start), text(&range.end));
    let compare = |compare: &registry::Compare| Compare {
        range: range(&compare.range),
        relation: match compare.relation {
            registry::Relation::Equal => Relation::Equal,
            registry::Relation::NotEqual => Relation::NotEqual,
            registry::Relation::Greater => Relation::Greater,
            registry::Relation::Less => Relation::Less,
        },
        target: match &compare.target {
            registry::CompareTarget::Version(version) => CompareTarget::Version(version.cast_signed()),
            registry::CompareTarget::CreateRevision(revision) => CompareTarget::CreateRevision(revision.as_i64()),
            registry::CompareTarget::ModRevision(revision) => CompareTarget::ModRevision(revision.as_i64()),
            registry::CompareTarget::Value(value) => CompareTarget::Value(text(value)),
            registry::CompareTarget::Lease(lease) => CompareTarget::Lease(lease_number(*lease)),
            registry::CompareTarget::LockDelayed(_) => unreachable!("test clients use no lock delays"),
        },
    };
    let operation = |write: &KeyWrite| match write {
        KeyWrite::Put(put) => Operation::Put {
            key: text(&put.key),
            value: put.value.as_deref().map(text),
            lease: put.lease_id.map(lease_number),
        },
        KeyWrite::Delete(keys) => Operation::Delete(range(keys)),
        KeyWrite::Nested(_) => unreachable!("test clients nest no comparisons"),
        KeyWrite::NextRevision => unreachable!("test clients send no steps"),
    };
    Txn {
        compares: txn.compares.iter().map(compare).collect(),
        success: txn.success.iter().map(operation).collect(),
        failure: txn.failure.iter().map(operation).collect(),
    }
}

/// Converts a transaction in a hand-written history to a command, dropping any read operations.
pub(super) fn txn_to_command(txn: &Txn) -> registry::Txn {
    let range = |range: &KeyRange| model::KeyRange::new(range.start.as_bytes(), range.end.as_bytes());
    let lease_id = |lease: i64| (lease != 0).then_some(LeaseId(lease.cast_unsigned()));
    let compare = |compare: &Compare| registry::Compare {
        range: range(&compare.range),
        relation: match compare.relation {
            Relation::Equal => registry::Relation::Equal,
            Relation::NotEqual => registry::Relation::NotEqual,
            Relation::Greater => registry::Relation::Greater,
            Relation::Less => registry::Relation::Less,
        },
        target: match compare.target.clone() {
            CompareTarget::Version(version) => registry::CompareTarget::Version(version.cast_unsigned()),
            CompareTarget::CreateRevision(it) => registry::CompareTarget::CreateRevision(Revision::from_i64(it)),
            CompareTarget::ModRevision(it) => registry::CompareTarget::ModRevision(Revision::from_i64(it)),
            CompareTarget::Value(value) => registry::CompareTarget::Value(value.into()),
            CompareTarget::Lease(lease) => registry::CompareTarget::Lease(lease_id(lease)),
        },
    };
    let write = |operation: &Operation| match operation {
        Operation::Get { .. } => None,
        Operation::Put { key, value, lease } => Some(KeyWrite::Put(PutKey {
            key: key.as_bytes().into(),
            value: value.clone().map(Into::into),
            lease_id: lease.map(lease_id),
            attributes: None,
            origin: None,
        })),
        Operation::Delete(keys) => Some(KeyWrite::Delete(range(keys))),
    };
    registry::Txn {
        compares: txn.compares.iter().map(compare).collect(),
        success: txn.success.iter().filter_map(write).collect(),
        failure: txn.failure.iter().filter_map(write).collect(),
        min_revision: Default::default(),
    }
}

pub(super) fn change_from_registry(change: &registry::KeyChange) -> KeyChange {
    let pair = |stored: &StoredKey| KeyValue {
        key: text(&stored.key),
        value: text(&stored.value),
        lease: lease_number(stored.lease_id),
        create_revision: stored.create_revision.as_i64(),
        mod_revision: stored.mod_revision.as_i64(),
        version: stored.version.cast_signed(),
    };
    KeyChange {
        revision: change.revision.as_i64(),
        key: text(change.key()),
        before: change.before.as_deref().map(pair),
        after: change.after.as_deref().map(pair),
    }
}

fn lease_number(lease: Option<LeaseId>) -> i64 {
    lease.map_or(0, LeaseId::as_i64)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}
