//! Walks and flattens nested transactions. Once its comparisons have been evaluated, a nested transaction is equivalent
//! to the operations of one of its branches.

use std::{iter, mem, slice, vec};

use crate::wire::etcd::{
    RequestOp, ResponseHeader, ResponseOp, TxnRequest, TxnResponse, request_op::Request as Operation,
    response_op::Response as OpResponse,
};

/// The form of an operation before it was flattened.
pub(super) enum Shape {
    Single,
    Nested { succeeded: bool, shapes: Vec<Shape> },
}

/// Returns `request` first, and then all transactions that are nested in it.
pub(super) fn transactions(request: &TxnRequest) -> impl Iterator<Item = &TxnRequest> {
    let (mut first, mut pending) = (Some(request), Vec::new());
    iter::from_fn(move || {
        let txn = first.take().or_else(|| pending.pop())?;
        for operation in txn.success.iter().chain(&txn.failure) {
            if let Some(Operation::RequestTxn(nested)) = &operation.request {
                pending.push(nested);
            }
        }
        Some(txn)
    })
}

/// Returns the operations of both branches at all levels. An operation without a request is `None`.
pub(super) fn operations(request: &TxnRequest) -> impl Iterator<Item = Option<&Operation>> {
    let operations = transactions(request).flat_map(|txn| txn.success.iter().chain(&txn.failure));
    operations.map(|operation| operation.request.as_ref())
}

/// Replaces each nested transaction in `branch` with the operations that it runs. `results` says which of those with
/// comparisons succeed. Returns the branch's original nesting structure.
pub(super) fn flatten(branch: &mut Vec<RequestOp>, results: &[bool]) -> Vec<Shape> {
    flatten_into(mem::take(branch), &mut results.iter(), branch)
}

fn flatten_into(
    operations: Vec<RequestOp>,
    results: &mut slice::Iter<'_, bool>,
    flat: &mut Vec<RequestOp>,
) -> Vec<Shape> {
    let shapes = operations.into_iter().map(|operation| match operation.request {
        Some(Operation::RequestTxn(txn)) => {
            let succeeded = txn.compare.is_empty() || results.next() == Some(&true);
            let shapes = flatten_into(if succeeded { txn.success } else { txn.failure }, results, flat);
            Shape::Nested { succeeded, shapes }
        }
        request => {
            flat.push(RequestOp { request });
            Shape::Single
        }
    });
    shapes.collect()
}

/// Restores the original nesting in the responses of a flattened branch.
pub(super) fn nest(
    shapes: &[Shape],
    flat: &mut vec::IntoIter<ResponseOp>,
    header: Option<ResponseHeader>,
) -> Vec<ResponseOp> {
    let responses = shapes.iter().filter_map(|shape| match shape {
        Shape::Single => flat.next(),
        Shape::Nested { succeeded, shapes } => Some(ResponseOp {
            response: Some(OpResponse::ResponseTxn(TxnResponse {
                header,
                succeeded: *succeeded,
                responses: nest(shapes, flat, header),
                zookeeper: Vec::new(),
            })),
        }),
    });
    responses.collect()
}
