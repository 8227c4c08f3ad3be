//! Sends a single attempt of a call, converting the request to protobuf and the response back to the history's types.

use std::{future::Future, time::Duration};

use roster_core::wire::{
    time::{duration_from_proto, duration_to_proto},
    v1::{
        self, batch_register_request::Hold as BatchHold, leases_client::LeasesClient,
        register_request::Hold as RegisterHold, registry_client::RegistryClient, renew_result::Outcome,
    },
};
use tonic::{Response, Status, transport::Channel};

use super::{
    classify::{DEADLINE, classify_read, classify_write},
    reads::read,
    session::LogicalCall,
    test_data::{key_to_wire, record_from_wire},
};
use crate::history::{CallResult, LeaseMode, RenewOutcome, RenewResult, Reply, Request};

/// The client keeps waiting for a response this long past the request's deadline.
pub(super) const GRACE_PERIOD: Duration = Duration::from_millis(100);
/// The sentinel revision for a malformed response, e.g. a missing header or pages from different revisions. No state
/// has this revision, so the checkers reject the response.
pub(super) const INVALID_REVISION: i64 = -1;

/// The result of an attempt.
pub(super) struct AttemptResult {
    pub(super) answer: CallResult,
    /// The cluster id in the response's header.
    pub(super) cluster_id: Option<String>,
}

/// The header and the body of a response.
pub(super) struct ApiResponse {
    header: v1::Header,
    reply: Reply,
}

/// Sends a request once and waits for the response until the deadline.
pub(super) async fn send(channel: Channel, call: &LogicalCall, timeout: Duration) -> AttemptResult {
    let is_read = call.request.is_read();
    match tokio::time::timeout(timeout + GRACE_PERIOD, call_rpc(channel, call, timeout)).await {
        Ok(Ok(ApiResponse { header, reply })) => AttemptResult {
            answer: CallResult::Done {
                revision: header.revision,
                term: header.term,
                reply,
            },
            cluster_id: Some(header.cluster_id).filter(|id| !id.is_empty()),
        },
        Ok(Err(status)) => AttemptResult {
            answer: if is_read {
                classify_read(&status)
            } else {
                classify_write(&status)
            },
            cluster_id: None,
        },
        Err(_elapsed) => {
            let reason = DEADLINE.to_owned();
            AttemptResult {
                answer: if is_read {
                    CallResult::Failed { reason }
                } else {
                    CallResult::Unknown { reason }
                },
                cluster_id: None,
            }
        }
    }
}

#[allow(clippy::too_many_lines, reason = "one arm for each method of the API")]
async fn call_rpc(channel: Channel, call: &LogicalCall, timeout: Duration) -> Result<ApiResponse, Status> {
    let mut registry = RegistryClient::new(channel.clone());
    let mut leases = LeasesClient::new(channel);
    let request_id = call.request_id.clone().unwrap_or_default();
    match &call.request {
        Request::Register { .. } => {
            let request = with_timeout(register_to_wire(call), timeout);
            let response = into_message(registry.register(request)).await?;
            Ok(response_with_record(response.header, response.instance))
        }
        Request::BatchRegister { .. } => {
            let request = with_timeout(batch_to_wire(call), timeout);
            let response = into_message(registry.batch_register(request)).await?;
            let changed = response.changed;
            Ok(api_response(response.header, Reply::Batch { changed }))
        }
        Request::Update {
            key,
            incarnation,
            mark,
            expected,
        } => {
            let update = v1::UpdateRequest {
                request_id,
                expected_mod_revision: *expected,
                ..call.fields.update(key, *incarnation, mark)
            };
            let response = into_message(registry.update(with_timeout(update, timeout))).await?;
            Ok(response_with_record(response.header, response.instance))
        }
        Request::Deregister {
            key,
            incarnation,
            expected,
        } => {
            let deregister = v1::DeregisterRequest {
                key: Some(key_to_wire(key)),
                expected_mod_revision: *expected,
                incarnation: *incarnation,
                lease_id: 0,
                request_id,
                // Clients see no difference, but the replay compares the history with its model.
                failure: if incarnation % 2 == 1 { "exit status 1" } else { "" }.into(),
                overdue: incarnation % 4 == 3,
            };
            let response = into_message(registry.deregister(with_timeout(deregister, timeout))).await?;
            let existed = response.existed;
            Ok(api_response(response.header, Reply::Removed { existed }))
        }
        Request::Grant { lease, ttl_ms } => {
            let grant = v1::GrantLeaseRequest {
                lease_id: *lease,
                ttl: Some(duration_to_proto(Duration::from_millis(*ttl_ms))),
                request_id,
            };
            let response = into_message(leases.grant_lease(with_timeout(grant, timeout))).await?;
            let granted = response.lease.unwrap_or_default();
            let ttl = granted.ttl.and_then(duration_from_proto).unwrap_or_default();
            let reply = Reply::Lease {
                lease: granted.lease_id,
                ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
            };
            Ok(api_response(response.header, reply))
        }
        Request::Revoke { lease } => {
            let revoke = v1::RevokeLeaseRequest {
                lease_id: *lease,
                request_id,
            };
            let response = into_message(leases.revoke_lease(with_timeout(revoke, timeout))).await?;
            let existed = response.existed;
            Ok(api_response(response.header, Reply::Removed { existed }))
        }
        Request::Renew { leases: ids, .. } => {
            let renew = v1::RenewRequest {
                seq: 0,
                lease_ids: ids.clone(),
            };
            let response = into_message(leases.renew(with_timeout(renew, timeout))).await?;
            let results = renew_results_from_wire(response.header.as_ref(), &response.results);
            Ok(api_response(response.header, Reply::Renewed(results)))
        }
        Request::Get { .. } | Request::List { .. } | Request::Overview { .. } => {
            read(registry, leases, call, timeout).await
        }
    }
}

fn register_to_wire(call: &LogicalCall) -> v1::RegisterRequest {
    let Request::Register {
        key,
        incarnation,
        hold,
        mark,
        expected,
    } = &call.request
    else {
        return v1::RegisterRequest::default();
    };
    let hold = match *hold {
        LeaseMode::Own { ttl_ms } => RegisterHold::OwnLease(v1::OwnLease {
            ttl: Some(duration_to_proto(Duration::from_millis(ttl_ms))),
        }),
        LeaseMode::Lease(id) => RegisterHold::LeaseId(id),
        LeaseMode::Permanent => RegisterHold::Permanent(true),
    };
    v1::RegisterRequest {
        instance: Some(call.fields.instance(key, *incarnation, mark)),
        hold: Some(hold),
        expected_mod_revision: *expected,
        request_id: call.request_id.clone().unwrap_or_default(),
    }
}

fn batch_to_wire(call: &LogicalCall) -> v1::BatchRegisterRequest {
    let Request::BatchRegister {
        keys,
        incarnation,
        hold,
        mark,
    } = &call.request
    else {
        return v1::BatchRegisterRequest::default();
    };
    let instance = |key: &String| call.fields.instance(key, *incarnation, mark);
    v1::BatchRegisterRequest {
        instances: keys.iter().map(instance).collect(),
        hold: match *hold {
            LeaseMode::Lease(id) => Some(BatchHold::LeaseId(id)),
            LeaseMode::Permanent => Some(BatchHold::Permanent(true)),
            // Batches can't use dedicated leases, so the server rejects this request.
            LeaseMode::Own { .. } => None,
        },
        request_id: call.request_id.clone().unwrap_or_default(),
    }
}

/// Converts the results of a renewal.
pub(super) fn renew_results_from_wire(header: Option<&v1::Header>, results: &[v1::RenewResult]) -> Vec<RenewResult> {
    let convert = |result: &v1::RenewResult| RenewResult {
        lease: result.lease_id,
        outcome: match result.outcome() {
            Outcome::Renewed => RenewOutcome::Renewed,
            Outcome::NotFound => RenewOutcome::NotFound,
            Outcome::Unconfirmed | Outcome::Unspecified => RenewOutcome::Unconfirmed,
        },
        instances: u32::try_from(result.instances).unwrap_or(0),
        stale: header.map(|header| header.stale),
    };
    results.iter().map(convert).collect()
}

fn response_with_record(header: Option<v1::Header>, instance: Option<v1::Instance>) -> ApiResponse {
    api_response(header, Reply::Record(record_from_wire(instance.unwrap_or_default())))
}

/// Creates a response, using [`INVALID_REVISION`] if the header is missing.
pub(super) fn api_response(header: Option<v1::Header>, reply: Reply) -> ApiResponse {
    let header = header.unwrap_or_else(|| v1::Header {
        revision: INVALID_REVISION,
        ..v1::Header::default()
    });
    ApiResponse { header, reply }
}

/// Wraps a message in a request with a gRPC timeout.
pub(super) fn with_timeout<Q>(message: Q, timeout: Duration) -> tonic::Request<Q> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout);
    request
}

/// Awaits a response and discards its gRPC metadata.
pub(super) async fn into_message<R>(response: impl Future<Output = Result<Response<R>, Status>>) -> Result<R, Status> {
    response.await.map(Response::into_inner)
}
