//! Transactions on mounted keys.
//!
//! A transaction writes at most one key or range. The node reads the current state, evaluates the comparisons, and
//! sends a write that is conditional on the revisions of the records that it read. On a conflict, the node retries the
//! transaction.
//!
//! etcd's resolver updates several endpoints in one transaction without comparisons. In a preset, those writes run one
//! after the other.

use std::{cmp::Ordering, collections::BTreeSet};

use prost::Message as _;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{
    AuthorizedCall,
    additions::has_addition,
    error,
    mounted_write::{AttemptError, parse_record},
    nested::{flatten, nest, transactions},
    range::RESPONSE_MAX_BYTES,
};
use crate::{
    model::{KeyRange, Revision},
    mount::{Adapter, Mounts},
    registry::State,
    wire::etcd::{
        Compare, KeyValue, RangeRequest, RangeResponse, ResponseOp, TxnRequest, TxnResponse,
        compare::{CompareResult, CompareTarget},
        request_op::Request as Operation,
        response_op::Response as OpResponse,
    },
};

/// The maximum number of comparisons, and of operations per branch, in a transaction on mounted keys.
const OPERATIONS_MAX: usize = 8;

fn unsupported<T>(reason: &str) -> Result<T, Status> {
    Err(Status::unimplemented(format!(
        "this transaction is not supported in a mount: {reason}; use one transaction per key, or keys outside the mounts"
    )))
}

/// Returns true for several puts and deletes of distinct keys in presets. Fails if one of the values doesn't fit.
fn is_update_of_endpoints(request: &TxnRequest, mounts: &Mounts) -> Result<bool, Status> {
    let (mut keys, mut puts) = (BTreeSet::new(), Vec::new());
    for operation in &request.success {
        let (key, value) = match &operation.request {
            Some(Operation::RequestPut(put)) if !put.ignore_value && !put.ignore_lease => (&put.key, Some(&put.value)),
            Some(Operation::RequestDeleteRange(delete)) if delete.range_end.is_empty() => (&delete.key, None),
            _ => return Ok(false),
        };
        let key = str::from_utf8(key).unwrap_or_default();
        match mounts.find(Adapter::Etcd, key) {
            Ok(mount) if mount.is_preset() && keys.insert(key) => puts.extend(value.map(|value| (mount, key, value))),
            _ => return Ok(false),
        }
    }
    if keys.len() < 2 || !request.compare.is_empty() || !request.failure.is_empty() || has_addition(request) {
        return Ok(false);
    }
    for (mount, key, value) in puts {
        parse_record(mount, key, value).map_err(Status::invalid_argument)?;
    }
    Ok(true)
}

/// Checks that a transaction can be executed as a single conditional write.
fn validate(request: &TxnRequest) -> Result<(), Status> {
    if has_addition(request) {
        return unsupported("only stored keys have flags, sessions and an origin, and take writes with a request id");
    }
    let lengths = [request.compare.len(), request.success.len(), request.failure.len()];
    if lengths.iter().any(|length| *length > OPERATIONS_MAX) {
        return Err(error::too_many_operations());
    }
    if request.compare.iter().any(|compare| !compare.range_end.is_empty()) {
        return unsupported("it compares a range");
    }
    for branch in [&request.success, &request.failure] {
        let (mut written, mut reads) = (Vec::new(), Vec::new());
        for operation in branch.iter().filter_map(|operation| operation.request.as_ref()) {
            match operation {
                Operation::RequestRange(read) => {
                    reads.push((&read.key, read.range_end.is_empty() && read.revision <= 0));
                }
                Operation::RequestPut(put) => written.push(KeyRange::new(&put.key, &[])),
                Operation::RequestDeleteRange(delete) => {
                    written.push(KeyRange::new(&delete.key, &delete.range_end));
                }
                Operation::RequestTxn(_) => {}
                Operation::NextRevision(_) => return unsupported("it has several steps"),
            }
        }
        // The conditional write only detects conflicts on its own key, so a branch that writes must not depend on any
        // other key.
        reads.extend(request.compare.iter().map(|compare| (&compare.key, true)));
        let is_only_key = |range: &KeyRange| {
            reads
                .iter()
                .all(|(key, is_plain)| *is_plain && **key == range.start && range.end.is_empty())
        };
        if written.len() > 1 || !written.iter().all(is_only_key) {
            return unsupported("it may write only one key, and compare and read only that key");
        }
    }
    Ok(())
}

impl AuthorizedCall {
    pub(super) async fn run_mounted_txn(&self, request: TxnRequest, deadline: Instant) -> Result<TxnResponse, Status> {
        if !is_update_of_endpoints(&request, self.node.mounts())? {
            return self.run_on_one_key(request, deadline).await;
        }
        let mut total = TxnResponse::default();
        for operation in request.success {
            let part = TxnRequest {
                success: vec![operation],
                ..Default::default()
            };
            let result = self.run_on_one_key(part, deadline).await;
            // After the first write, a definite error would tell the client that nothing was written.
            let part = result.map_err(|status| if total.succeeded { error::timed_out() } else { status })?;
            total.responses.extend(part.responses);
            (total.header, total.succeeded) = (part.header, true);
        }
        Ok(total)
    }

    async fn run_on_one_key(&self, mut request: TxnRequest, deadline: Instant) -> Result<TxnResponse, Status> {
        if transactions(&request).skip(1).any(|nested| !nested.compare.is_empty()) {
            return unsupported("it has nested comparisons; move them to the outer transaction");
        }
        let (success, failure) = (flatten(&mut request.success, &[]), flatten(&mut request.failure, &[]));
        validate(&request)?;
        while Instant::now() < deadline {
            match self.attempt(&request, deadline).await {
                Ok(mut response) => {
                    let shapes = if response.succeeded { success } else { failure };
                    response.responses = nest(&shapes, &mut response.responses.into_iter(), response.header);
                    return Ok(response);
                }
                Err(AttemptError::Failed(status)) => return Err(status),
                Err(AttemptError::Conflict) => {}
            }
        }
        Err(error::timed_out())
    }

    async fn attempt(&self, request: &TxnRequest, deadline: Instant) -> Result<TxnResponse, AttemptError> {
        let state = self.linearizable_state(deadline).await?;
        let mut succeeded = true;
        for compare in &request.compare {
            succeeded &= evaluate(compare, self.read_key(&state, &compare.key).await?);
        }
        let (mut revision, mut responses) = (state.revision(), Vec::new());
        let branch = if succeeded { &request.success } else { &request.failure };
        let is_conditional = !request.compare.is_empty();
        let mut charges = Vec::new();
        for operation in branch.iter().filter_map(|operation| operation.request.as_ref()) {
            charges.extend(responses.last().map(|part| self.charge_response_op(part)));
            let response = match operation {
                Operation::RequestRange(request) => {
                    OpResponse::ResponseRange(self.read_in_txn(&state, revision, request.clone(), deadline).await?)
                }
                Operation::RequestPut(request) => {
                    let response;
                    (revision, response) = self.write_put(&state, request, is_conditional, deadline).await?;
                    OpResponse::ResponsePut(response)
                }
                Operation::RequestDeleteRange(request) => {
                    let response;
                    (revision, response) = self.write_delete(&state, request, deadline).await?;
                    OpResponse::ResponseDeleteRange(response)
                }
                Operation::NextRevision(_) => unreachable!("the transaction has been validated"),
                Operation::RequestTxn(_) => unreachable!("the transaction has been flattened"),
            };
            responses.push(ResponseOp {
                response: Some(response),
            });
            let is_read = matches!(operation, Operation::RequestRange(_));
            if is_read && responses.iter().map(ResponseOp::encoded_len).sum::<usize>() > RESPONSE_MAX_BYTES {
                return Err(error::response_too_large(RESPONSE_MAX_BYTES).into());
            }
        }
        let header = self.header(revision);
        Ok(TxnResponse {
            header,
            succeeded,
            responses,
            zookeeper: Vec::new(),
        })
    }

    /// Reads at the revision that the transaction has reached, so that later writes by other clients aren't visible.
    async fn read_in_txn(
        &self,
        start: &State,
        reached: Revision,
        mut request: RangeRequest,
        deadline: Instant,
    ) -> Result<RangeResponse, Status> {
        if request.revision <= 0 {
            request.revision = reached.as_i64();
        }
        let state = if reached > start.revision() {
            let applied = timeout_at(deadline, self.node.hub().wait_for_revision(reached)).await;
            applied.map_err(|_| error::timed_out())?;
            self.node.state()
        } else {
            start.clone()
        };
        // If the read fails after the transaction has applied a write, report a timeout. A definite error would tell
        // the client that nothing was written.
        let result = self.read_range(state, request).await;
        result.map_err(|status| {
            if reached > start.revision() {
                error::timed_out()
            } else {
                status
            }
        })
    }
}

/// Evaluates a comparison. If the key is missing, its version, revisions and lease id are treated as 0, and any value
/// comparison fails.
fn evaluate(compare: &Compare, current: Option<KeyValue>) -> bool {
    if compare.target() == CompareTarget::Value && current.is_none() {
        return false;
    }
    let kv = current.unwrap_or_default();
    let ordering = match compare.target() {
        CompareTarget::Version => kv.version.cmp(&compare.version),
        CompareTarget::Create => kv.create_revision.cmp(&compare.create_revision),
        CompareTarget::Mod => kv.mod_revision.cmp(&compare.mod_revision),
        CompareTarget::Value => kv.value[..].cmp(&compare.value),
        CompareTarget::Lease => kv.lease.cmp(&compare.lease),
        CompareTarget::LockDelay => Ordering::Equal,
    };
    match compare.result() {
        CompareResult::Equal => ordering == Ordering::Equal,
        CompareResult::Greater => ordering == Ordering::Greater,
        CompareResult::Less => ordering == Ordering::Less,
        CompareResult::NotEqual => ordering != Ordering::Equal,
    }
}
