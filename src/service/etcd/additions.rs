//! Converts Roster's additions to etcd's messages, which the agent and `roster import` use (docs/design/keys.md).

use tonic::Status;

use super::nested::operations;
use crate::{
    model::KeyAttributes,
    wire::{
        etcd::{self, TxnRequest, compare::CompareTarget, request_op::Request as Operation},
        internal,
    },
};

pub(super) fn attributes_to_etcd(attributes: &KeyAttributes) -> etcd::KeyAttributes {
    let holder = attributes.holder.as_ref().map(|holder| etcd::LockHolder {
        session: holder.session.to_string(),
        delay_ms: holder.delay_ms,
        keeps_key: holder.keeps_key,
    });
    etcd::KeyAttributes {
        flags: attributes.flags,
        lock_index: attributes.lock_index,
        holder,
    }
}

pub(super) fn attributes_for_log(attributes: etcd::KeyAttributes) -> internal::KeyAttributes {
    let holder = attributes.holder.map(|holder| internal::LockHolder {
        session: holder.session,
        delay_ms: holder.delay_ms,
        keeps_key: holder.keeps_key,
    });
    internal::KeyAttributes {
        flags: attributes.flags,
        lock_index: attributes.lock_index,
        holder,
    }
}

/// Negative numbers become so large that the state machine rejects them.
pub(super) fn origin_for_log(origin: etcd::KeyOrigin) -> internal::KeyOrigin {
    internal::KeyOrigin {
        create_revision: origin.create_revision.cast_unsigned(),
        version: origin.version.cast_unsigned(),
    }
}

/// Fails if a transaction with several steps asks for keys, because a response only has those of one revision.
pub(super) fn validate_steps(request: &TxnRequest) -> Result<(), Status> {
    let returns_keys = |operation: &Operation| match operation {
        Operation::RequestRange(_) => true,
        Operation::RequestPut(put) => put.prev_kv,
        Operation::RequestDeleteRange(delete) => delete.prev_kv,
        Operation::RequestTxn(_) | Operation::NextRevision(_) => false,
    };
    let all = || operations(request).flatten();
    if all().any(|operation| matches!(operation, Operation::NextRevision(_))) && all().any(returns_keys) {
        return Err(Status::invalid_argument(
            "a transaction with next_revision must not have a range or a prev_kv",
        ));
    }
    Ok(())
}

/// Returns true if a flattened transaction uses an addition.
pub(super) fn has_addition(request: &TxnRequest) -> bool {
    let mut operations = request.success.iter().chain(&request.failure);
    request.min_revision != 0
        || !request.request_id.is_empty()
        || request
            .compare
            .iter()
            .any(|compare| compare.target() == CompareTarget::LockDelay)
        || operations.any(|operation| match &operation.request {
            Some(Operation::RequestPut(put)) => put.attributes.is_some() || put.origin.is_some(),
            _ => false,
        })
}
