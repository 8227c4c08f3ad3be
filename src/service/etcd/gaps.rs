//! The history that imports haven't copied, or that was erased. To the readers of its keys, and only to them, it looks compacted
//! (docs/design/other-registries.md).
//!
//! Each gap is a stored key under the built-in mount, which hides it from clients.

use prost::Message as _;
use tokio::time::Instant;
use tonic::Status;

use super::AuthorizedCall;
use crate::{
    model::{KeyRange, Revision},
    wire::etcd::{HistoryGap, PutRequest, RequestOp, TxnRequest, TxnResponse, request_op::Request as Operation},
};

const PREFIX: &str = "/roster/.gaps/";

impl AuthorizedCall {
    pub(super) async fn record_gap(
        &self,
        gap: HistoryGap,
        mut request: TxnRequest,
        deadline: Instant,
    ) -> Result<TxnResponse, Status> {
        if !(request.compare.is_empty() && request.success.is_empty() && request.failure.is_empty()) {
            return Err(Status::invalid_argument("a history_gap only goes with a min_revision"));
        }
        let put = PutRequest {
            key: format!("{PREFIX}{:016x}", gap.id).into(),
            value: gap.encode_to_vec(),
            ..Default::default()
        };
        request.success.push(RequestOp {
            request: Some(Operation::RequestPut(put)),
        });
        self.run_stored_txn(request, deadline).await
    }

    /// Returns the revision up to which changes of `range` are missing, if an import or an erasure after `revision` has
    /// covered it.
    pub(super) fn gap_after(&self, revision: Revision, range: &KeyRange) -> Option<Revision> {
        let (state, all) = (self.node.state(), KeyRange::with_prefix(PREFIX.as_bytes()));
        let later = state.keys().range(&all).filter(|stored| stored.mod_revision > revision);
        let gaps = later.filter_map(|stored| HistoryGap::decode(&stored.value[..]).ok());
        gaps.flat_map(|gap| gap.ranges)
            .filter(|it| range.contains(&it.key) || KeyRange::new(&it.key, &it.range_end).contains(&range.start))
            .map(|it| Revision::from_i64(it.revision))
            .chain(state.key_versions().erased_before(range).filter(|it| *it > revision))
            .max()
    }
}
