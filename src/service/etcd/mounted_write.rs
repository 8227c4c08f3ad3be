//! Puts and deletes in mounts, as conditional writes of records.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use roster_client::{new_incarnation, request_id};
use tokio::time::Instant;
use tonic::Status;

use super::{
    AuthorizedCall, count_to_i64, error, has_few_instances,
    range::{Row, build_response},
    run_inline_or_scan,
};
use crate::{
    model::{KeyRange, LeaseMode, Revision, limits::BATCH_SIZE_MAX},
    mount::{
        Adapter, Mounts,
        etcd::{lease_from_etcd, without_value},
        requests,
    },
    node::NodeError,
    registry::{Outcome, Rejection, State},
    wire::{
        command::WriteRequest,
        etcd::{DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse, RangeRequest},
        internal::BatchDeregister,
        v1::DeregisterRequest,
    },
};

/// The reason why an attempt has ended without a response.
pub(super) enum Abort {
    /// A record has changed since it was read.
    Conflict,
    Failed(Status),
}

impl From<Status> for Abort {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

impl From<NodeError> for Abort {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Rejected {
                rejection:
                    Rejection::RevisionMismatch { .. } | Rejection::Fenced { .. } | Rejection::InstanceNotFound(_),
                ..
            } => Self::Conflict,
            error => Self::Failed(error::from_node(error)),
        }
    }
}

impl AuthorizedCall {
    /// Returns the revision after the write, and the response.
    pub(super) async fn write_put(
        &self,
        state: &State,
        request: &PutRequest,
        is_conditional: bool,
        deadline: Instant,
    ) -> Result<(Revision, PutResponse), Abort> {
        let key = str::from_utf8(&request.key).map_err(|_| Status::invalid_argument("the key is not UTF-8"))?;
        let mounts = self.node.mounts();
        let mount = mounts.find(Adapter::Etcd, key).map_err(Status::invalid_argument)?;
        if is_conditional && !mount.path_determines_id() {
            // Concurrent writes could be guarded by different records, and all succeed.
            let reason = "its mount takes the instance's id from the value: put {id} into the path";
            return Err(Status::failed_precondition(format!("cannot swap {key:?}: {reason}")).into());
        }
        let previous = match is_conditional || request.prev_kv || request.ignore_value || request.ignore_lease {
            true => self.read_key(state, &request.key).await?,
            false => None,
        };
        let kept = || previous.as_ref().ok_or_else(|| error::invalid("key not found"));
        let value = if request.ignore_value {
            &kept()?.value[..]
        } else {
            &request.value
        };
        let lease_id = if request.ignore_lease {
            kept()?.lease
        } else {
            request.lease
        };
        let lease = match lease_from_etcd(lease_id) {
            Some(lease_id) => LeaseMode::Shared { lease_id },
            None if lease_id == 0 => LeaseMode::Permanent,
            None => return Err(error::lease_not_found().into()),
        };
        let spec = mount.parse_record(key, value).map_err(Status::invalid_argument)?;
        let current = state.instance(&spec.key).map(Arc::as_ref);
        let is_shown = |kv: &KeyValue| {
            current.is_some_and(|it| {
                without_value(key, it)
                    == KeyValue {
                        value: Bytes::new(),
                        ..kv.clone()
                    }
            })
        };
        if is_conditional && !previous.as_ref().is_none_or(is_shown) {
            // The write would be guarded by another record than the one that was compared.
            let reason = "it shows an instance that was registered under another id: use a put without a comparison";
            return Err(Status::failed_precondition(format!("cannot swap {key:?}: {reason}")).into());
        }
        let put = |incarnation| {
            let mut request = requests::put(&spec, lease, current, incarnation);
            request.request_id = request_id();
            self.write(WriteRequest::Register(request), deadline)
        };
        let (revision, _) = match put(new_incarnation()).await? {
            // The last owner of a removed record had a clock that was ahead of this one.
            Err(NodeError::Rejected {
                rejection: Rejection::Fenced { current, .. },
                ..
            }) => put(current.as_i64().saturating_add(1)).await?,
            result => result,
        }?;
        let (header, prev_kv) = (self.header(revision), previous.filter(|_| request.prev_kv));
        Ok((revision, PutResponse { header, prev_kv }))
    }

    /// Removes all records of a range in one revision. Returns the revision after the write, and the response.
    pub(super) async fn write_delete(
        &self,
        state: &State,
        request: &DeleteRangeRequest,
        deadline: Instant,
    ) -> Result<(Revision, DeleteRangeResponse), Abort> {
        let range = KeyRange::new(&request.key, &request.range_end);
        let selector = range.selector(self.node.mounts());
        let (mounts, scanned) = (self.node.mounts().clone(), state.clone());
        let with_values = request.prev_kv;
        let find = move || find_deleted(&range, &mounts, &scanned, with_values);
        let (instances, previous) = run_inline_or_scan(has_few_instances(state, &selector), find).await??;
        let mut revision = state.revision();
        if !instances.is_empty() {
            let request = WriteRequest::BatchDeregister(BatchDeregister { instances });
            revision = match self.write(request, deadline).await?? {
                // Another client has deleted all of them.
                (_, Outcome::Deregistered { existed: false }) => return Err(Abort::Conflict),
                (revision, _) => revision,
            };
        }
        let response = DeleteRangeResponse {
            header: self.header(revision),
            deleted: count_to_i64(previous.len()),
            prev_kvs: if request.prev_kv { previous } else { Vec::new() },
        };
        Ok((revision, response))
    }
}

/// Returns the requests that remove the records in a range, and the key-value pairs that clients see there.
fn find_deleted(
    range: &KeyRange,
    mounts: &Mounts,
    state: &State,
    with_values: bool,
) -> Result<(Vec<DeregisterRequest>, Vec<KeyValue>), Status> {
    let entries = range.entries(mounts, state, &[]);
    // A record may have keys in several mounts.
    let mut records = BTreeMap::new();
    for (key, (mount, found)) in &entries {
        // Some record of a large range is always changing. That only matters if the change could move it out.
        let needs_guard = range.is_single_key() || !range.confines(mount, key);
        for record in found.all() {
            let mut request = requests::delete(record);
            request.expected_mod_revision.take_if(|_| !needs_guard);
            records.insert(record.key(), request);
        }
    }
    if records.len() > BATCH_SIZE_MAX {
        return Err(Status::invalid_argument(format!(
            "a delete may remove at most {BATCH_SIZE_MAX} instances"
        )));
    }
    let request = RangeRequest {
        keys_only: !with_values,
        ..Default::default()
    };
    let previous = build_response(&request, Row::all_mounted(&entries).collect())?.kvs;
    Ok((records.into_values().collect(), previous))
}
