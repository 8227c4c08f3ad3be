//! Flattens nested transactions without comparisons. Such a transaction always succeeds, so it is equivalent to the
//! operations of its success branch.

use std::{mem, vec};

use tonic::Status;

use super::error;
use crate::{
    model::limits::TXN_OPERATIONS_MAX,
    wire::etcd::{
        RequestOp, ResponseHeader, ResponseOp, TxnResponse, request_op::Request as Operation,
        response_op::Response as OpResponse,
    },
};

/// The form of an operation before it was flattened.
pub(super) enum Shape {
    Single,
    Nested(Vec<Shape>),
}

/// Replaces each nested transaction in `branch` with its operations. Returns the branch's original nesting structure.
pub(super) fn flatten(branch: &mut Vec<RequestOp>) -> Result<Vec<Shape>, Status> {
    flatten_into(mem::take(branch), branch)
}

fn flatten_into(operations: Vec<RequestOp>, flat: &mut Vec<RequestOp>) -> Result<Vec<Shape>, Status> {
    if operations.len() + flat.len() > TXN_OPERATIONS_MAX {
        return Err(error::too_many_operations());
    }
    let shapes = operations.into_iter().map(|operation| match operation.request {
        Some(Operation::RequestTxn(txn)) if txn.compare.is_empty() => {
            flatten_into(txn.success, flat).map(Shape::Nested)
        }
        Some(Operation::RequestTxn(_)) => Err(Status::unimplemented(
            "a nested transaction must not have comparisons: move them to the outer one",
        )),
        request => {
            flat.push(RequestOp { request });
            Ok(Shape::Single)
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
        Shape::Nested(shapes) => Some(ResponseOp {
            response: Some(OpResponse::ResponseTxn(TxnResponse {
                header,
                succeeded: true,
                responses: nest(shapes, flat, header),
            })),
        }),
    });
    responses.collect()
}
