//! etcd's KV service. Each write runs as a transaction, either on stored keys or on mounts.

use std::sync::atomic::Ordering;

use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::{
    AuthorizedCall, EtcdApi,
    additions::validate_steps,
    error,
    nested::{operations, transactions},
    shared_mounts::reads_shared_mounts,
};
use crate::{
    model::{
        KeyRange, Revision, Role,
        limits::{TXN_ELEMENTS_MAX, TXN_OPERATIONS_MAX, VALUE_MAX_BYTES},
    },
    registry::Outcome,
    service::{
        call::{RpcResult, deadline},
        limits::connection::Charge,
        shared::{paging::SMALL_PAGE_MAX_BYTES, writes::unexpected_outcome},
    },
    wire::{
        command::WriteRequest,
        etcd::{
            CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest,
            PutResponse, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
            compare::{CompareResult, CompareTarget},
            kv_server::Kv,
            request_op::Request as Operation,
            response_op::Response as OpResponse,
        },
        etcd_errors,
        request::{Consistency, ReadOptions},
    },
};

/// The per-transaction limit on wide ranges, which are ranges that may contain both stored keys and instances. Each
/// wide range requires a scan.
const WIDE_RANGES_MAX: usize = 8;

#[tonic::async_trait]
impl Kv for EtcdApi {
    async fn range(&self, request: Request<RangeRequest>) -> RpcResult<RangeResponse> {
        let range = KeyRange::new(&request.get_ref().key, &request.get_ref().range_end);
        let with_shared = reads_shared_mounts(request.get_ref());
        let call = self.authorize(&request, |caller| caller.authorize_range_read(&range, with_shared))?;
        let (deadline, request) = (deadline(request.metadata()), request.into_inner());
        let options = ReadOptions {
            consistency: if request.serializable {
                Consistency::Stale { max_age: None }
            } else {
                Consistency::Linearizable
            },
            min_revision: Some(Revision::from_i64(request.revision)),
        };
        let (state, _) = call.node.read(options, deadline).await.map_err(error::from_node)?;
        if !request.serializable {
            call.caller.limits().resume_read().await;
        }
        let response = call.read_range(state, request).await?;
        call.admit_response(memory_usage(response.kvs.iter())).await;
        Ok(Response::new(response))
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

    async fn txn(&self, mut request: Request<TxnRequest>) -> RpcResult<TxnResponse> {
        if request.get_ref().zookeeper.is_some() {
            let (call, deadline) = (self.authorize_any(&request, Role::Write)?, deadline(request.metadata()));
            let write = Box::pin(call.write_zookeeper(request.into_inner(), deadline));
            return write.await.map(Response::new);
        }
        if let Some(gap) = request.get_mut().history_gap.take() {
            let (call, deadline) = (self.authorize_any(&request, Role::Admin)?, deadline(request.metadata()));
            return Box::pin(call.record_gap(gap, request.into_inner(), deadline))
                .await
                .map(Response::new);
        }
        let call = self.authorize_any(&request, Role::Read)?;
        let (deadline, request) = (deadline(request.metadata()), request.into_inner());
        let ranges = validate(&request)?;
        if call.is_on_shared_instance(&request, &ranges, deadline).await? {
            return call.run_mounted_txn(request, deadline).await.map(Response::new);
        }
        for (role, range) in &ranges {
            call.caller.authorize_range(*role, range)?;
        }
        let ranges = ranges.into_iter().map(|(_, range)| range).collect();
        let response = match call.classify_txn(ranges, has_delete(&request), deadline).await? {
            TxnTarget::Mounts => call.run_mounted_txn(request, deadline).await?,
            TxnTarget::StoredKeys => call.run_stored_txn(request, deadline).await?,
        };
        let usage = memory_usage(response.responses.iter().flat_map(key_values));
        call.admit_response(usage).await;
        Ok(Response::new(response))
    }

    /// Hides older revisions from clients. Frees no memory, because the histories are
    /// compacted automatically.
    async fn compact(&self, request: Request<CompactionRequest>) -> RpcResult<CompactionResponse> {
        let all_keys = KeyRange::with_prefix(b"");
        let call = self.authorize(&request, |caller| caller.authorize_range(Role::Write, &all_keys))?;
        let deadline = deadline(request.metadata());
        let state = call.linearizable_state(deadline).await?;
        let current = state.revision();
        let requested = Revision::from_i64(request.get_ref().revision);
        if requested > current {
            return Err(error::future_revision());
        }
        if requested.0 > 0 {
            let result = call.write(WriteRequest::Compact(requested.0), deadline).await?;
            if result.map_err(error::from_node)?.1 != (Outcome::Compacted { changed: true }) {
                return Err(error::compacted());
            }
        }
        if self.compact_revision.fetch_max(requested.0, Ordering::Relaxed) >= requested.0.max(1) {
            return Err(error::compacted());
        }
        let header = call.header(current);
        Ok(Response::new(CompactionResponse { header }))
    }
}

/// Validates a transaction, using etcd's errors where they exist. Returns the ranges of all comparisons and operations,
/// each with the role that it requires.
fn validate(request: &TxnRequest) -> Result<Vec<(Role, KeyRange)>, Status> {
    let lengths = || transactions(request).flat_map(|txn| [txn.compare.len(), txn.success.len(), txn.failure.len()]);
    if lengths().any(|length| length > TXN_OPERATIONS_MAX) || lengths().sum::<usize>() > TXN_ELEMENTS_MAX {
        return Err(error::too_many_operations());
    }
    let compares = || transactions(request).flat_map(|txn| &txn.compare);
    for compare in compares() {
        let unknown = |field| Status::invalid_argument(format!("invalid compare.{field}: unknown value"));
        CompareResult::try_from(compare.result).map_err(|_| unknown("result"))?;
        CompareTarget::try_from(compare.target).map_err(|_| unknown("target"))?;
    }
    let mut ranges: Vec<_> = compares()
        .map(|it| (Role::Read, KeyRange::new(&it.key, &it.range_end)))
        .collect();
    for operation in operations(request) {
        ranges.push(match operation {
            Some(Operation::RequestPut(put)) if put.value.len() > VALUE_MAX_BYTES => {
                return Err(error::invalid("request is too large"));
            }
            Some(Operation::RequestPut(put)) if put.ignore_value && !put.value.is_empty() => {
                return Err(error::invalid("value is provided"));
            }
            Some(Operation::RequestPut(put)) if put.ignore_lease && put.lease != 0 => {
                return Err(error::invalid("lease is provided"));
            }
            Some(Operation::RequestPut(put)) => (Role::Write, KeyRange::new(&put.key, &[])),
            Some(Operation::RequestRange(read)) => (Role::Read, KeyRange::new(&read.key, &read.range_end)),
            Some(Operation::RequestDeleteRange(delete)) => (Role::Write, KeyRange::new(&delete.key, &delete.range_end)),
            Some(Operation::RequestTxn(nested))
                if nested.min_revision != 0 || !nested.request_id.is_empty() || nested.history_gap.is_some() =>
            {
                return Err(Status::invalid_argument(
                    "a nested transaction must not have a min_revision, a request_id or a history_gap",
                ));
            }
            Some(Operation::RequestTxn(nested)) if nested.zookeeper.is_some() => {
                return Err(Status::invalid_argument("a nested transaction must not have zookeeper"));
            }
            Some(Operation::RequestTxn(_) | Operation::NextRevision(_)) => continue,
            None => {
                return Err(Status::invalid_argument(etcd_errors::UNKNOWN_OPERATION));
            }
        });
    }
    if ranges.iter().any(|(_, range)| range.start.is_empty()) {
        return Err(error::invalid("key is not provided"));
    }
    validate_steps(request)?;
    Ok(ranges)
}

fn key_values(operation: &ResponseOp) -> Box<dyn Iterator<Item = &KeyValue> + '_> {
    let kvs = match &operation.response {
        Some(OpResponse::ResponseRange(range)) => &range.kvs,
        Some(OpResponse::ResponsePut(put)) => put.prev_kv.as_slice(),
        Some(OpResponse::ResponseDeleteRange(delete)) => &delete.prev_kvs,
        Some(OpResponse::ResponseTxn(txn)) => return Box::new(txn.responses.iter().flat_map(key_values)),
        None => &[],
    };
    Box::new(kvs.iter())
}

/// Returns the memory usage of `kvs` as `(copied_bytes, shared_bytes)`. Values whose buffers are shared with the state
/// count as shared, and everything else counts as copied.
fn memory_usage<'a>(kvs: impl Iterator<Item = &'a KeyValue>) -> (usize, usize) {
    let (mut copied_bytes, mut shared_bytes) = (0, 0);
    for kv in kvs {
        copied_bytes += size_of::<KeyValue>() + kv.key.len();
        if kv.value.is_unique() {
            copied_bytes += kv.value.len();
        } else {
            shared_bytes += kv.value.len();
        }
    }
    (copied_bytes, shared_bytes)
}

fn has_delete(request: &TxnRequest) -> bool {
    operations(request).any(|operation| matches!(operation, Some(Operation::RequestDeleteRange(_))))
}

impl EtcdApi {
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
}

enum TxnTarget {
    Mounts,
    StoredKeys,
}

impl AuthorizedCall {
    /// Waits for admission if the response is large. Encoding a response copies the values of its stored keys, so
    /// without admission control, a burst of small requests could allocate an unbounded amount of memory.
    async fn admit_response(&self, (copied_bytes, shared_bytes): (usize, usize)) {
        if copied_bytes + shared_bytes > SMALL_PAGE_MAX_BYTES {
            let _charge = self.caller.connection().charge(copied_bytes);
            drop(self.caller.limits().admit_large_page().await);
        }
    }

    /// Counts one `ResponseOp` towards the connection's memory usage while the rest of the response is built.
    pub(super) fn charge_response_op(&self, part: &ResponseOp) -> Charge {
        let (copied_bytes, _) = memory_usage(key_values(part));
        self.caller.connection().charge(copied_bytes)
    }

    /// Classifies a transaction by its ranges, and fails if they cover both stored and mounted keys. A range that
    /// extends beyond a mount is classified by the keys that it currently contains, which requires a linearizable read.
    async fn classify_txn(
        &self,
        ranges: Vec<KeyRange>,
        has_delete: bool,
        deadline: Instant,
    ) -> Result<TxnTarget, Status> {
        let mounts = self.node.mounts();
        let (inside, outside): (Vec<_>, Vec<_>) = ranges.into_iter().partition(|range| range.is_inside_mount(mounts));
        let (wide, stored): (Vec<_>, Vec<_>) = outside.into_iter().partition(|range| range.overlaps_mount(mounts));
        let (mut uses_mounts, mut uses_stored) = (!inside.is_empty(), !stored.is_empty());
        if wide.len() > WIDE_RANGES_MAX {
            let message =
                format!("too many ranges overlap a mount: the limit is {WIDE_RANGES_MAX}; use longer prefixes");
            return Err(Status::invalid_argument(message));
        }
        if !wide.is_empty() {
            let (state, mounts) = (self.linearizable_state(deadline).await?, mounts.clone());
            let find = move || {
                let has_records = |range: &KeyRange| !range.entries(&mounts, &state, &[]).is_empty();
                let has_keys = |range| {
                    state
                        .keys()
                        .range(range)
                        .any(|stored| !mounts.is_mounted_key(&stored.key))
                };
                (wide.iter().any(has_records), wide.iter().any(has_keys))
            };
            let (has_records, has_keys) = self.caller.limits().queues.scan(find).await?;
            // A user who deletes the prefix `/` to remove stored keys doesn't intend to deregister all instances too.
            if has_records && has_delete {
                return Err(Status::invalid_argument(
                    "cannot delete a range that contains service instances and extends outside their mount: use a \
                     longer prefix",
                ));
            }
            uses_mounts |= has_records;
            uses_stored |= has_keys;
        }
        match (uses_mounts, uses_stored) {
            (true, true) => Err(Status::invalid_argument(
                "the request covers both stored keys and the keys of a mount: use separate requests, or a longer prefix",
            )),
            (true, false) => Ok(TxnTarget::Mounts),
            (false, _) => Ok(TxnTarget::StoredKeys),
        }
    }
}
