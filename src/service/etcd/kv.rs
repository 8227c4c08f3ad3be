//! etcd's KV service.
//!
//! Each write is a transaction on one key. The node reads the current state, evaluates the comparisons, and sends a
//! write that expects the revision of the record that it saw. If the record has changed by then, it starts again.

use std::cmp::Ordering;

use prost::Message as _;
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{EtcdService, error, range::RESPONSE_MAX_BYTES, write::Abort};
use crate::{
    model::Revision,
    mount::etcd::KeyRange,
    registry::State,
    service::{
        call::{RpcResult, deadline},
        registry::unexpected_outcome,
    },
    wire::{
        etcd::{
            Compare, DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse, RangeRequest,
            RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
            compare::{CompareResult, CompareTarget},
            kv_server::Kv,
            request_op::Request as Operation,
            response_op::Response as OpResponse,
        },
        request::{Consistency, ReadOptions},
    },
};

/// The maximum number of comparisons, and of operations in each branch of a transaction.
const OPERATIONS_MAX: usize = 8;

#[tonic::async_trait]
impl Kv for EtcdService {
    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        let (deadline, request) = (deadline(request.metadata()), request.into_inner());
        let options = ReadOptions {
            consistency: if request.serializable {
                Consistency::Stale { max_age: None }
            } else {
                Consistency::Linearizable
            },
            min_revision: Some(Revision::from_i64(request.revision)),
        };
        let (state, _) = self.node.read(options, deadline).await.map_err(error::from_node)?;
        self.read_range(state, request).await.map(Response::new)
    }

    async fn put(&self, request: Request<PutRequest>) -> RpcResult<PutResponse> {
        match self.run_as_txn(request.map(Operation::RequestPut)).await? {
            Some(OpResponse::ResponsePut(response)) => Ok(Response::new(response)),
            _ => Err(unexpected_outcome()),
        }
    }

    async fn delete_range(&self, request: Request<DeleteRangeRequest>) -> RpcResult<DeleteRangeResponse> {
        match self.run_as_txn(request.map(Operation::RequestDeleteRange)).await? {
            Some(OpResponse::ResponseDeleteRange(response)) => Ok(Response::new(response)),
            _ => Err(unexpected_outcome()),
        }
    }

    async fn txn(&self, request: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        let (deadline, request) = (deadline(request.metadata()), request.into_inner());
        validate(&request)?;
        while Instant::now() < deadline {
            match self.attempt(&request, deadline).await {
                Ok(response) => return Ok(Response::new(response)),
                Err(Abort::Failed(status)) => return Err(status),
                Err(Abort::Conflict) => {}
            }
        }
        Err(error::timed_out())
    }
}

/// Checks that one conditional write can carry out a transaction.
fn validate(request: &TxnRequest) -> Result<(), Status> {
    let unsupported = |reason: &str| {
        Err(Status::unimplemented(format!(
            "this transaction is not supported: {reason}"
        )))
    };
    let lengths = [request.compare.len(), request.success.len(), request.failure.len()];
    if lengths.iter().any(|length| *length > OPERATIONS_MAX) {
        return Err(error::invalid("too many operations in txn request"));
    }
    if request.compare.iter().any(|compare| !compare.range_end.is_empty()) {
        return unsupported("it compares a range");
    }
    for branch in [&request.success, &request.failure] {
        let (mut written, mut reads) = (Vec::new(), Vec::new());
        for operation in branch {
            match &operation.request {
                Some(Operation::RequestRange(read)) => {
                    reads.push((&read.key, read.range_end.is_empty() && read.revision <= 0));
                }
                Some(Operation::RequestPut(put)) => written.push(KeyRange::new(&put.key, &[])),
                Some(Operation::RequestDeleteRange(delete)) => {
                    written.push(KeyRange::new(&delete.key, &delete.range_end));
                }
                None => return unsupported("it contains a transaction"),
            }
        }
        // The write only fails if its own key has changed, so nothing else may be read.
        reads.extend(request.compare.iter().map(|compare| (&compare.key, true)));
        let is_only_key = |range: &KeyRange| {
            reads
                .iter()
                .all(|(key, is_plain)| *is_plain && **key == range.start && range.end.is_empty())
        };
        if written.len() > 1 || !written.iter().all(is_only_key) {
            return unsupported("it may write only one key, and compare and read only that key");
        }
        if written.iter().any(|range| range.start.is_empty()) {
            return Err(error::invalid("key is not provided"));
        }
    }
    Ok(())
}

impl EtcdService {
    async fn run_as_txn(&self, request: Request<Operation>) -> Result<Option<OpResponse>, Status> {
        let request = request.map(|operation| TxnRequest {
            success: vec![RequestOp {
                request: Some(operation),
            }],
            ..Default::default()
        });
        let mut response = self.txn(request).await?.into_inner();
        Ok(response.responses.pop().and_then(|response| response.response))
    }

    async fn attempt(&self, request: &TxnRequest, deadline: Instant) -> Result<TxnResponse, Abort> {
        let state = self.read(deadline).await?;
        let mut succeeded = true;
        for compare in &request.compare {
            succeeded &= evaluate(compare, self.read_key(&state, &compare.key).await?);
        }
        let (mut revision, mut responses) = (state.revision(), Vec::new());
        let branch = if succeeded { &request.success } else { &request.failure };
        let is_conditional = !request.compare.is_empty();
        for operation in branch.iter().filter_map(|operation| operation.request.as_ref()) {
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
        })
    }

    /// Reads at the revision that a transaction has reached, as if nothing had happened since.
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
            self.read(deadline).await?
        } else {
            start.clone()
        };
        // After a write, a definite error would be wrong.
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

/// Evaluates a comparison. For a missing key, all numbers are 0, and no comparison of the value holds.
fn evaluate(compare: &Compare, current: Option<KeyValue>) -> bool {
    if compare.target() == CompareTarget::Value && current.is_none() {
        return false;
    }
    let kv = current.unwrap_or_default();
    let ordering = match compare.target() {
        CompareTarget::Version => kv.version.cmp(&compare.version),
        CompareTarget::Create => kv.create_revision.cmp(&compare.create_revision),
        CompareTarget::Mod => kv.mod_revision.cmp(&compare.mod_revision),
        CompareTarget::Value => kv.value.cmp(&compare.value),
        CompareTarget::Lease => kv.lease.cmp(&compare.lease),
    };
    match compare.result() {
        CompareResult::Equal => ordering == Ordering::Equal,
        CompareResult::Greater => ordering == Ordering::Greater,
        CompareResult::Less => ordering == Ordering::Less,
        CompareResult::NotEqual => ordering != Ordering::Equal,
    }
}
