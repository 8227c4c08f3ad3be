//! Converts transactions to etcd's messages, and etcd's responses and events to the history's types.

use roster_core::{
    model::LeaseId,
    wire::etcd::{self, compare, event::EventType, request_op::Request, response_op::Response},
};

use crate::history::keys::{
    Compare, CompareTarget, KeyChange, KeyValue, Operation, OperationResult, Relation, Txn, TxnReply,
};

/// Converts a Roster lease id to an etcd lease id, or vice versa. In both APIs, 0 means no lease.
pub(super) fn convert_lease_id(id: i64) -> i64 {
    if id == 0 {
        0
    } else {
        id ^ LeaseId::FIRST_CALLER_CHOSEN.as_i64()
    }
}

pub(super) fn txn_to_wire(txn: &Txn, with_previous: bool) -> etcd::TxnRequest {
    let convert = |operation| etcd::RequestOp {
        request: Some(operation_to_wire(operation, with_previous)),
    };
    etcd::TxnRequest {
        compare: txn.compares.iter().map(compare_to_wire).collect(),
        success: txn.success.iter().map(convert).collect(),
        failure: txn.failure.iter().map(convert).collect(),
        ..Default::default()
    }
}

fn compare_to_wire(compare: &Compare) -> etcd::Compare {
    let mut message = etcd::Compare {
        key: compare.range.start.clone().into(),
        range_end: compare.range.end.clone().into(),
        ..etcd::Compare::default()
    };
    message.set_result(match compare.relation {
        Relation::Equal => compare::CompareResult::Equal,
        Relation::NotEqual => compare::CompareResult::NotEqual,
        Relation::Greater => compare::CompareResult::Greater,
        Relation::Less => compare::CompareResult::Less,
    });
    let target;
    match compare.target.clone() {
        CompareTarget::Version(it) => (target, message.version) = (compare::CompareTarget::Version, it),
        CompareTarget::CreateRevision(it) => (target, message.create_revision) = (compare::CompareTarget::Create, it),
        CompareTarget::ModRevision(it) => (target, message.mod_revision) = (compare::CompareTarget::Mod, it),
        CompareTarget::Value(it) => (target, message.value) = (compare::CompareTarget::Value, it.into()),
        CompareTarget::Lease(it) => (target, message.lease) = (compare::CompareTarget::Lease, convert_lease_id(it)),
    }
    message.set_target(target);
    message
}

fn operation_to_wire(operation: &Operation, prev_kv: bool) -> Request {
    match operation.clone() {
        Operation::Get { range, revision } => Request::RequestRange(etcd::RangeRequest {
            key: range.start.into(),
            range_end: range.end.into(),
            revision,
            ..etcd::RangeRequest::default()
        }),
        Operation::Put { key, value, lease } => Request::RequestPut(etcd::PutRequest {
            key: key.into(),
            ignore_value: value.is_none(),
            value: value.unwrap_or_default().into(),
            ignore_lease: lease.is_none(),
            lease: lease.map_or(0, convert_lease_id),
            prev_kv,
            attributes: None,
            origin: None,
        }),
        Operation::Delete(range) => Request::RequestDeleteRange(etcd::DeleteRangeRequest {
            key: range.start.into(),
            range_end: range.end.into(),
            prev_kv,
        }),
    }
}

pub(super) fn reply_from_wire(succeeded: bool, responses: impl IntoIterator<Item = Response>) -> TxnReply {
    let convert = |response| {
        let (count, pairs) = match response {
            Response::ResponseRange(range) => (range.count, range.kvs),
            Response::ResponsePut(put) => (0, Vec::from_iter(put.prev_kv)),
            Response::ResponseDeleteRange(delete) => (delete.deleted, delete.prev_kvs),
            Response::ResponseTxn(_) => unreachable!("the traffic has no nested transactions"),
        };
        OperationResult {
            count: usize::try_from(count).unwrap_or(usize::MAX),
            pairs: pairs.iter().map(pair_from_wire).collect(),
        }
    };
    let results = responses.into_iter().map(convert).collect();
    TxnReply { succeeded, results }
}

pub(super) fn change_from_wire(event: &etcd::Event) -> KeyChange {
    let pair = pair_from_wire(&event.kv.clone().unwrap_or_default());
    KeyChange {
        revision: pair.mod_revision,
        key: pair.key.clone(),
        before: event.prev_kv.as_ref().map(pair_from_wire),
        after: (event.r#type() == EventType::Put).then_some(pair),
    }
}

fn pair_from_wire(pair: &etcd::KeyValue) -> KeyValue {
    KeyValue {
        key: String::from_utf8_lossy(&pair.key).into_owned(),
        value: String::from_utf8_lossy(&pair.value).into_owned(),
        lease: convert_lease_id(pair.lease),
        create_revision: pair.create_revision,
        mod_revision: pair.mod_revision,
        version: pair.version,
    }
}
