//! Decides which requests concern the instances of a mount that shares its paths with stored keys.

use tokio::time::Instant;
use tonic::Status;

use super::{AuthorizedCall, additions::has_addition, has_few_instances, nested::operations};
use crate::{
    model::{KeyRange, Role},
    wire::etcd::{RangeRequest, TxnRequest, range_request::SortTarget, request_op::Request as Operation},
};

/// Locks, elections and queues order their keys by revision, and must not wait for an instance.
pub(super) fn reads_shared_mounts(request: &RangeRequest) -> bool {
    let is_by_revision = matches!(request.sort_target(), SortTarget::Create | SortTarget::Mod)
        || request.max_create_revision != 0
        || request.max_mod_revision != 0;
    !request.skip_presets && !is_by_revision
}

impl AuthorizedCall {
    /// Returns true if a transaction registers an instance in a shared mount, or only concerns the key of one. It is
    /// then authorized. In any other transaction, such a mount's paths only have stored keys.
    pub(super) async fn is_on_shared_instance(
        &self,
        request: &TxnRequest,
        ranges: &[(Role, KeyRange)],
        deadline: Instant,
    ) -> Result<bool, Status> {
        let mounts = self.node.mounts().clone();
        let Some((role, key)) = ranges.iter().max_by_key(|(role, _)| *role) else {
            return Ok(false);
        };
        let is_only_key = key.is_single_key() && ranges.iter().all(|(_, range)| range == key);
        if !is_only_key || !key.only_overlaps_shared_mounts(&mounts) || has_addition(request) {
            return Ok(false);
        }
        let registers = |operation: Option<&Operation>| match operation {
            Some(Operation::RequestPut(put)) => mounts.is_shared_registration(&put.key, &put.value, put.lease),
            _ => false,
        };
        let is_registration = request.compare.is_empty() && operations(request).any(registers);
        let (state, selector) = (self.linearizable_state(deadline).await?, key.selector(&mounts));
        if state.keys().get(&key.start).is_some() {
            return Ok(false);
        }
        let (is_small, key) = (has_few_instances(&state, &selector), key.clone());
        let has_record = move || (key.entries(&mounts, &state, &[]).values()).any(|(_, found)| !found.all().is_empty());
        let is_instance = is_registration || self.run_inline_or_scan(is_small, has_record).await?;
        if is_instance {
            self.caller.authorize_selector(*role, &selector)?;
        }
        Ok(is_instance)
    }
}
