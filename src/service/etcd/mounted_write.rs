//! Translates puts and deletes of mounted keys into conditional writes of instance records.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use roster_client::{new_incarnation, request_id};
use tokio::time::Instant;
use tonic::Status;

use super::{
    AuthorizedCall, count_to_i64, error, has_few_instances,
    range::{Row, build_response},
};
use crate::{
    model::{InstanceSpec, KeyRange, LeaseMode, Revision, Status as InstanceStatus, limits::BATCH_SIZE_MAX},
    mount::{
        Adapter, Mount, Mounts,
        etcd::{lease_from_etcd, without_value},
        requests,
    },
    node::NodeError,
    registry::{Outcome, Rejection, State},
    throttle::Throttle,
    wire::{
        command::WriteRequest,
        etcd::{DeleteRangeRequest, DeleteRangeResponse, KeyValue, PutRequest, PutResponse, RangeRequest},
        internal::BatchDeregister,
        v1::DeregisterRequest,
    },
};

/// The reason why a write attempt was aborted.
pub(super) enum AttemptError {
    /// A record has changed since it was read.
    Conflict,
    Failed(Status),
}

impl From<Status> for AttemptError {
    fn from(status: Status) -> Self {
        Self::Failed(status)
    }
}

impl From<NodeError> for AttemptError {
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
    /// Executes a put on a mounted key. Returns the resulting revision and the response.
    pub(super) async fn write_put(
        &self,
        state: &State,
        request: &PutRequest,
        is_conditional: bool,
        deadline: Instant,
    ) -> Result<(Revision, PutResponse), AttemptError> {
        let key = str::from_utf8(&request.key).map_err(|_| Status::invalid_argument("the key is not UTF-8"))?;
        let mounts = self.node.mounts();
        let mount = mounts.find(Adapter::Etcd, key).map_err(Status::invalid_argument)?;
        if is_conditional && !mount.path_determines_id() {
            // Concurrent puts to this key could map to different instances. Each would check only its own record's
            // revision, so all could succeed.
            let reason = "its mount derives the instance id from the value; add {id} to the mount's path";
            return Err(Status::failed_precondition(format!("cannot compare-and-swap {key:?}: {reason}")).into());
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
        let spec = parse_record(mount, key, value).map_err(Status::invalid_argument)?;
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
            // The comparison was evaluated against the record that is visible at this key, but the put targets a
            // different record, so the write would be conditional on the wrong record's revision.
            let reason = "it belongs to another instance: use a put without a comparison";
            return Err(Status::failed_precondition(format!("cannot compare-and-swap {key:?}: {reason}")).into());
        }
        let put = |incarnation| {
            let mut request = requests::put(&spec, lease, current, incarnation);
            request.request_id = request_id();
            self.write(WriteRequest::Register(request), deadline)
        };
        let (revision, _) = match put(new_incarnation()).await? {
            // Incarnations are timestamps, so this rejection means that the record was removed and its last owner's
            // clock was ahead of this node's clock. Retry with a higher incarnation.
            Err(NodeError::Rejected {
                rejection: Rejection::Fenced { current, .. },
                ..
            }) => put(current.as_i64().saturating_add(1)).await?,
            result => result,
        }?;
        let (header, prev_kv) = (self.header(revision), previous.filter(|_| request.prev_kv));
        Ok((revision, PutResponse { header, prev_kv }))
    }

    /// Deletes all records in a key range, in a single revision. Returns the resulting revision and the response.
    pub(super) async fn write_delete(
        &self,
        state: &State,
        request: &DeleteRangeRequest,
        deadline: Instant,
    ) -> Result<(Revision, DeleteRangeResponse), AttemptError> {
        let range = KeyRange::new(&request.key, &request.range_end);
        let selector = range.selector(self.node.mounts());
        let (mounts, scanned) = (self.node.mounts().clone(), state.clone());
        let with_values = request.prev_kv;
        let find = move || plan_deletion(&range, &mounts, &scanned, with_values);
        let (instances, previous) = self
            .run_inline_or_scan(has_few_instances(state, &selector), find)
            .await??;
        let mut revision = state.revision();
        if !instances.is_empty() {
            let request = WriteRequest::BatchDeregister(BatchDeregister { instances });
            revision = match self.write(request, deadline).await?? {
                // Another client has deleted all of these records since they were read.
                (_, Outcome::Deregistered { existed: false }) => return Err(AttemptError::Conflict),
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

pub(super) fn parse_record(mount: &Mount, key: &str, value: &[u8]) -> Result<InstanceSpec, String> {
    static LOG: Throttle = Throttle::new(Duration::from_secs(10));
    mount.parse_record(key, value).or_else(|reason| {
        let Some(spec) = mount.parse_irregular(key, value) else {
            return Err(reason);
        };
        if spec.status != InstanceStatus::Up && LOG.allow() {
            tracing::warn!(?reason, "a key in a mount is stored, but is no instance");
        }
        Ok(spec)
    })
}

/// Returns the Deregister requests for the records in `range`, along with the key-value pairs that are visible to
/// clients in that range.
fn plan_deletion(
    range: &KeyRange,
    mounts: &Mounts,
    state: &State,
    with_values: bool,
) -> Result<(Vec<DeregisterRequest>, Vec<KeyValue>), Status> {
    let entries = range.entries(mounts, state, &[]);
    // A record may have keys in several mounts.
    let mut records = BTreeMap::new();
    for (key, (mount, found)) in &entries {
        // In a large range, some record is always changing, so checking every record's `mod_revision` would cause
        // endless conflicts. A range delete therefore checks the revision only if a concurrent update could move the
        // record out of the range.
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
