//! Transactions on stored keys.
//!
//! The log contains only a transaction's comparisons and writes. After applying the transaction, this node serves the
//! transaction's reads and `prev_kv` from the history.

use std::mem;

use prost::Message as _;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use super::{
    AuthorizedCall, INLINE_KEYS_MAX,
    additions::{attributes_for_log, origin_for_log},
    error,
    nested::{Shape, flatten, nest, operations},
    range::{RESPONSE_MAX_BYTES, stored_key_value},
};
use crate::{
    model::Revision,
    mount::etcd::lease_from_etcd,
    registry::{Command, Outcome, Txn},
    service::shared::writes::unexpected_outcome,
    watch::KeyCursor,
    wire::{
        command::{Write, WriteRequest},
        etcd::{
            Compare, DeleteRangeResponse, KeyValue, PutResponse, RangeRequest, RequestOp, ResponseOp, TxnRequest,
            TxnResponse,
            compare::{CompareResult, CompareTarget},
            request_op::Request as Operation,
            response_op::Response as OpResponse,
        },
        internal::{self, Relation, compare::Target, key_write},
        request::{Consistency, ReadOptions},
        txn::{has_duplicate_key, range_to_proto},
    },
};

/// A sentinel that is greater than any actual version, revision or lease id.
const OUT_OF_RANGE: u64 = u64::MAX;

/// The result of a transaction's comparisons and writes.
struct TxnOutcome {
    revision: Revision,
    succeeded: bool,
    deleted: Vec<u32>,
    nested: Vec<bool>,
}

impl TxnOutcome {
    /// Returns the operations that ran, and their nesting.
    fn operations(&self, request: TxnRequest) -> (Vec<Operation>, Vec<Shape>) {
        let mut branch = if self.succeeded {
            request.success
        } else {
            request.failure
        };
        let shapes = flatten(&mut branch, &self.nested);
        (
            branch.into_iter().filter_map(|operation| operation.request).collect(),
            shapes,
        )
    }
}

impl AuthorizedCall {
    pub(super) async fn run_stored_txn(
        &self,
        mut request: TxnRequest,
        deadline: Instant,
    ) -> Result<TxnResponse, Status> {
        let write = take_write(&mut request)?;
        let Command::Txn(txn) = &write.request.command else {
            return Err(unexpected_outcome());
        };
        let outcome = if txn.is_read_only() {
            self.evaluate(txn.clone(), consistency(&request), deadline).await?
        } else {
            self.check_read_revisions(&request, txn, deadline).await?;
            let result = self.caller.write(write, deadline).await;
            match result.map_err(|it| it.into_status(error::from_node))? {
                (
                    revision,
                    Outcome::Txn {
                        succeeded,
                        deleted,
                        nested,
                    },
                ) => TxnOutcome {
                    revision,
                    succeeded,
                    deleted,
                    nested,
                },
                _ => return Err(unexpected_outcome()),
            }
        };
        let (branch, shapes) = outcome.operations(request);
        let has_put = branch
            .iter()
            .any(|operation| matches!(operation, Operation::RequestPut(_)));
        let has_changes = has_put || outcome.deleted.iter().any(|count| *count > 0);
        let responses = timeout_at(deadline, self.respond(branch, &outcome, has_changes)).await;
        let responses = responses.map_err(|_| error::timed_out())?.map_err(|status| {
            // If writes were applied, don't return an error that the client would take to mean that nothing was
            // written.
            if !has_changes || status.code() == tonic::Code::Unavailable {
                return status;
            }
            let (revision, reason) = (outcome.revision, status.message());
            Status::unknown(format!(
                "the writes were applied in revision {revision}, but a read failed: {reason}"
            ))
        })?;
        Ok(TxnResponse {
            header: self.header(outcome.revision),
            succeeded: outcome.succeeded,
            responses: nest(&shapes, &mut responses.into_iter(), self.header(outcome.revision)),
            zookeeper: Vec::new(),
        })
    }

    /// Fails if a read that the transaction would run requests a revision that this node can't serve. This check runs
    /// before the write, because a later error would leave the client unsure whether the write was applied.
    async fn check_read_revisions(&self, request: &TxnRequest, txn: &Txn, deadline: Instant) -> Result<(), Status> {
        if operations(request)
            .flatten()
            .all(|operation| self.check_read_revision(operation).is_ok())
        {
            return Ok(());
        }
        let outcome = Box::pin(self.evaluate(txn.clone(), Consistency::Linearizable, deadline)).await?;
        let (branch, _) = outcome.operations(request.clone());
        branch
            .iter()
            .try_for_each(|operation| self.check_read_revision(operation))
    }

    fn check_read_revision(&self, operation: &Operation) -> Result<(), Status> {
        let Operation::RequestRange(read @ RangeRequest { revision: 1.., .. }) = operation else {
            return Ok(());
        };
        self.requested_revision(read, self.node.revision())?;
        if Revision::from_i64(read.revision) < self.node.hub().key_history().compacted_revision() {
            return Err(error::compacted());
        }
        Ok(())
    }

    /// Evaluates the comparisons of a transaction, without a log entry.
    async fn evaluate(&self, txn: Txn, consistency: Consistency, deadline: Instant) -> Result<TxnOutcome, Status> {
        let options = ReadOptions {
            consistency,
            min_revision: None,
        };
        let (state, _) = self.node.read(options, deadline).await.map_err(error::from_node)?;
        let is_small = txn.all_compares().all(|compare| compare.range.is_single_key());
        let evaluate = move || match txn.path(state.keys()) {
            Ok(path) => Ok(TxnOutcome {
                revision: state.revision(),
                succeeded: path.succeeded,
                deleted: Vec::new(),
                nested: path.nested,
            }),
            Err(rejection) => Err(error::from_rejection(&rejection)),
        };
        self.run_inline_or_scan(is_small, evaluate).await?
    }

    /// Returns the responses of the branch that ran. Each read sees the writes that precede it in the branch.
    async fn respond(
        &self,
        branch: Vec<Operation>,
        outcome: &TxnOutcome,
        has_changes: bool,
    ) -> Result<Vec<ResponseOp>, Status> {
        let (revision, header) = (outcome.revision, self.header(outcome.revision));
        let mut cursor = if has_changes {
            KeyCursor { revision, index: 0 }
        } else {
            KeyCursor::after(revision)
        };
        let (mut responses, mut bytes, mut deleted) = (Vec::new(), 0, outcome.deleted.iter().copied());
        let mut charges = Vec::new();
        for operation in branch {
            charges.extend(responses.last().map(|part| self.charge_response_op(part)));
            let response = match operation {
                Operation::RequestPut(put) => {
                    deleted.next();
                    let prev_kv = self.advance_cursor(&mut cursor, 1, put.prev_kv).await?.pop();
                    OpResponse::ResponsePut(PutResponse { header, prev_kv })
                }
                Operation::RequestDeleteRange(delete) => {
                    let count = deleted.next().ok_or_else(unexpected_outcome)?;
                    OpResponse::ResponseDeleteRange(DeleteRangeResponse {
                        header,
                        deleted: count.into(),
                        prev_kvs: self.advance_cursor(&mut cursor, count as usize, delete.prev_kv).await?,
                    })
                }
                Operation::RequestRange(read) => {
                    self.node.hub().wait_for_revision(revision).await;
                    OpResponse::ResponseRange(self.read_stored_in_txn(read, revision, cursor).await?)
                }
                Operation::NextRevision(_) => {
                    responses.push(ResponseOp::default());
                    continue;
                }
                Operation::RequestTxn(_) => unreachable!("the transaction has been flattened"),
            };
            let response = ResponseOp {
                response: Some(response),
            };
            bytes += response.encoded_len();
            if bytes > RESPONSE_MAX_BYTES {
                return Err(error::response_too_large(RESPONSE_MAX_BYTES));
            }
            responses.push(response);
        }
        Ok(responses)
    }

    /// Advances the cursor past the `count` changes made by one write. If `with_previous` is set, returns the previous
    /// key-value pairs of the changed keys.
    async fn advance_cursor(
        &self,
        cursor: &mut KeyCursor,
        count: usize,
        with_previous: bool,
    ) -> Result<Vec<KeyValue>, Status> {
        let start = *cursor;
        cursor.index += count;
        if !with_previous || count == 0 {
            return Ok(Vec::new());
        }
        self.node.hub().wait_for_revision(start.revision).await;
        let history = self.node.hub().key_history();
        let read = move || {
            let changes = history.changes_from(start).map_err(|_| error::timed_out())?.take(count);
            Ok(changes
                .filter_map(|change| change.before.as_deref())
                .map(stored_key_value)
                .collect())
        };
        self.run_inline_or_scan(count <= INLINE_KEYS_MAX, read).await?
    }
}

/// Returns the consistency of a read-only transaction. It may be stale if it consists of serializable reads.
fn consistency(request: &TxnRequest) -> Consistency {
    let mut operations = operations(request).peekable();
    let is_serializable = |operation| {
        matches!(
            operation,
            Some(&Operation::RequestRange(RangeRequest { serializable: true, .. }))
        )
    };
    if operations.peek().is_some() && operations.all(is_serializable) {
        Consistency::Stale { max_age: None }
    } else {
        Consistency::Linearizable
    }
}

/// Moves the comparisons and writes out of `request`, and validates them. The fields needed to build the response stay
/// in `request`.
fn take_write(request: &mut TxnRequest) -> Result<Write, Status> {
    let no_id = || unreachable!("a transaction on stored keys never generates an instance id");
    Write::new(WriteRequest::Txn(take_txn(request)), no_id).map_err(|errors| {
        if has_duplicate_key(&errors) {
            return error::invalid("duplicate key given in txn request");
        }
        Status::invalid_argument(errors.to_string())
    })
}

fn take_txn(request: &mut TxnRequest) -> internal::Txn {
    internal::Txn {
        // Leave empty comparisons behind, because `flatten` must know which transactions had some.
        compares: request
            .compare
            .iter_mut()
            .map(mem::take)
            .map(compare_to_proto)
            .collect(),
        success: take_branch(&mut request.success),
        failure: take_branch(&mut request.failure),
        min_revision: request.min_revision.cast_unsigned(),
        request_id: mem::take(&mut request.request_id),
    }
}

fn take_branch(branch: &mut [RequestOp]) -> Vec<internal::KeyWrite> {
    let mut writes = Vec::with_capacity(branch.len());
    for operation in branch.iter_mut().filter_map(|operation| operation.request.as_mut()) {
        let write = match operation {
            Operation::RequestPut(put) => key_write::Write::Put(internal::PutKey {
                key: mem::take(&mut put.key),
                value: (!put.ignore_value).then(|| mem::take(&mut put.value)),
                lease_id: (!put.ignore_lease).then(|| lease_id_for_log(put.lease)),
                attributes: put.attributes.take().map(attributes_for_log),
                origin: put.origin.map(origin_for_log),
            }),
            Operation::RequestDeleteRange(delete) => key_write::Write::Delete(range_to_proto(
                mem::take(&mut delete.key),
                mem::take(&mut delete.range_end),
            )),
            // This transaction always succeeds, so its writes can take its place.
            Operation::RequestTxn(nested) if nested.compare.is_empty() => {
                writes.extend(take_branch(&mut nested.success));
                continue;
            }
            Operation::RequestTxn(nested) => key_write::Write::Nested(take_txn(nested)),
            Operation::NextRevision(_) => key_write::Write::NextRevision(internal::NextRevision {}),
            Operation::RequestRange(_) => continue,
        };
        writes.push(internal::KeyWrite { write: Some(write) });
    }
    writes
}

fn lease_id_for_log(id: i64) -> u64 {
    match lease_from_etcd(id) {
        Some(id) => id.0,
        None if id == 0 => 0,
        None => OUT_OF_RANGE,
    }
}

fn compare_to_proto(compare: Compare) -> internal::Compare {
    let result = compare.result();
    let unsigned = |number: i64| u64::try_from(number).unwrap_or(OUT_OF_RANGE);
    let (operand, target) = match compare.target() {
        CompareTarget::Version => (compare.version, Target::Version(unsigned(compare.version))),
        CompareTarget::Create => (
            compare.create_revision,
            Target::CreateRevision(unsigned(compare.create_revision)),
        ),
        CompareTarget::Mod => (
            compare.mod_revision,
            Target::ModRevision(unsigned(compare.mod_revision)),
        ),
        CompareTarget::Lease => (compare.lease, Target::LeaseId(lease_id_for_log(compare.lease))),
        CompareTarget::Value => (0, Target::Value(compare.value)),
        CompareTarget::LockDelay => (0, Target::LockDelayed(false)),
    };
    // The log stores unsigned operands, so a negative operand was replaced with `OUT_OF_RANGE`. A negative operand is
    // less than every actual value, whereas `OUT_OF_RANGE` is greater, so swap < and > to preserve the result.
    let relation = match (result, operand < 0) {
        (CompareResult::Equal, _) => Relation::Equal,
        (CompareResult::NotEqual, _) => Relation::NotEqual,
        (CompareResult::Greater, false) | (CompareResult::Less, true) => Relation::Greater,
        (CompareResult::Less, false) | (CompareResult::Greater, true) => Relation::Less,
    };
    internal::Compare {
        range: Some(range_to_proto(compare.key, compare.range_end)),
        relation: relation.into(),
        target: Some(target),
    }
}
