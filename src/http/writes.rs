//! The write handlers for the HTTP API's REST endpoints.

use axum::response::Response;
use sha2::{Digest as _, Sha256};

use super::{
    body_lease,
    call::{Call, REQUEST_ID_HEADER},
    error::{Error, Result},
    grpc,
    json::{json_response, to_json_line},
    params,
};
use crate::{
    model::Namespace,
    wire::{
        ApiError, Reason, WriteOutcome,
        json::Json,
        text::parse_lease_id,
        v1::{self, register_request::Hold, renew_result::Outcome},
    },
};

/// The maximum number of Register calls for one request. The first call sets no incarnation, the second uses the
/// incarnation from the `FENCED` error, and the third uses the next higher incarnation.
const REGISTER_ATTEMPTS_MAX: usize = 3;

/// Registers an instance. A client that doesn't set an incarnation expects to replace any existing record. If such a
/// request fails with `FENCED`, the handler retries with the incarnation reported in the error. If the retry is also
/// fenced, the reported incarnation belongs to a tombstone, so the handler increments it and tries again.
///
/// Each attempt depends only on the outcomes of earlier attempts, and the cluster caches those outcomes. If the client
/// retries with the same request id, the handler therefore repeats the same attempts, and the cluster deduplicates
/// them.
pub(super) async fn register(call: Call) -> Result<Response> {
    let mut instance: v1::Instance = call.body().await?;
    instance.key = validated_key(&call, instance.key)?;
    let mut attempts_left = if instance.incarnation == 0 {
        REGISTER_ATTEMPTS_MAX
    } else {
        1
    };
    let hold = body_lease::resolve(&call, &instance, parse_lease_mode(&call)?).await?;
    let mut request = v1::RegisterRequest {
        instance: Some(instance),
        hold: Some(hold),
        expected_mod_revision: call.query.integer(params::EXPECT)?,
        request_id: call.request_id()?,
    };
    loop {
        let result = call.respond(&request).await;
        attempts_left -= 1;
        let Some(fenced_by) = result
            .as_ref()
            .err()
            .and_then(|error| error.detail()?.fencing_incarnation())
            .filter(|_| attempts_left > 0)
        else {
            return result;
        };
        let instance = request.instance.get_or_insert_default();
        instance.incarnation = fenced_by.max(instance.incarnation.saturating_add(1));
        if !request.request_id.is_empty() {
            request.request_id = format!("{:x}", Sha256::digest(&request.request_id));
        }
    }
}

/// Returns the instance key from the URL. The body may contain the same key, so that a client can read a record, edit
/// it and PUT it back.
fn validated_key(call: &Call, in_body: Option<v1::InstanceKey>) -> Result<Option<v1::InstanceKey>> {
    let (key, in_body) = (call.key(), in_body.unwrap_or_default());
    let default = Namespace::default();
    let namespace = if key.namespace.is_empty() {
        default.as_str()
    } else {
        &key.namespace
    };
    let parts = [
        (&in_body.namespace, namespace),
        (&in_body.service, &key.service),
        (&in_body.id, &key.id),
    ];
    if parts
        .iter()
        .any(|(in_body, in_url)| !in_body.is_empty() && in_body != in_url)
    {
        return Err(Error::invalid("key", "must match the URL, or be left out"));
    }
    Ok(Some(key))
}

/// Returns the lease that the URL names, if any.
fn parse_lease_mode(call: &Call) -> Result<Option<Hold>> {
    let ttl = call.query.duration(params::TTL)?;
    let lease_id = call.query.parse_one(params::LEASE, parse_lease_id)?;
    match (ttl, lease_id, call.query.flag(params::PERMANENT)?) {
        (None, None, false) => Ok(None),
        (ttl, None, false) => Ok(Some(Hold::OwnLease(v1::OwnLease { ttl }))),
        (None, Some(lease_id), false) => Ok(Some(Hold::LeaseId(lease_id))),
        (None, None, true) => Ok(Some(Hold::Permanent(true))),
        _ => Err(Error::invalid(
            "query",
            "must have at most one of ttl, lease and permanent",
        )),
    }
}

pub(super) async fn update(call: Call) -> Result<Response> {
    let mut request: v1::UpdateRequest = call.body().await?;
    request.key = validated_key(&call, request.key)?;
    if let Some(id) = call.header(REQUEST_ID_HEADER)?
        && !std::mem::replace(&mut request.request_id, id.into()).is_empty()
    {
        return Err(Error::invalid(
            "requestId",
            format!("cannot be used with {REQUEST_ID_HEADER}"),
        ));
    }
    if let Some(revision) = call.query.integer(params::EXPECT)?
        && request.expected_mod_revision.replace(revision).is_some()
    {
        return Err(Error::invalid(
            "expectedModRevision",
            "cannot be used with the expect parameter",
        ));
    }
    call.respond(&request).await
}

pub(super) async fn deregister(call: Call) -> Result<Response> {
    let request = v1::DeregisterRequest {
        key: Some(call.key()),
        expected_mod_revision: call.query.integer(params::EXPECT)?,
        incarnation: call.query.integer(params::INCARNATION)?.unwrap_or_default(),
        lease_id: call.query.parse_one(params::LEASE, parse_lease_id)?.unwrap_or_default(),
        request_id: call.request_id()?,
        failure: call.query.text(params::FAILURE),
        overdue: call.query.flag(params::OVERDUE)?,
    };
    call.respond(&request).await
}

pub(super) async fn grant_lease(call: Call) -> Result<Response> {
    let request = v1::GrantLeaseRequest {
        lease_id: call
            .query
            .parse_one(params::NEW_LEASE_ID, parse_lease_id)?
            .unwrap_or_default(),
        ttl: call.query.duration(params::TTL)?,
        request_id: call.request_id()?,
    };
    call.respond(&request).await
}

/// Renews one lease. Unlike the Renew RPC, returns an error unless the lease was renewed, so that a client only has
/// to check the HTTP status.
pub(super) async fn renew_lease(call: Call) -> Result<Response> {
    let lease_id = call.lease_id()?;
    let request = v1::RenewRequest {
        seq: 0,
        lease_ids: vec![lease_id],
    };
    let response: v1::RenewResponse = grpc::call(&call.api, call.action.rpc, &request).await?;
    match response.results.first().map(v1::RenewResult::outcome) {
        Some(Outcome::Renewed) => Ok(json_response(to_json_line(&Json::new(&response)))),
        Some(Outcome::NotFound) => Err(Error::rejected(ApiError {
            resource: Some(("lease".into(), lease_id.to_string())),
            ..ApiError::new(
                Reason::LeaseNotFound,
                format!("lease {lease_id} not found; register again"),
            )
        })),
        Some(Outcome::Unconfirmed | Outcome::Unspecified) | None => {
            let mut error = ApiError::new(
                Reason::NoQuorum,
                "the renewal was not confirmed in time; try another node",
            );
            error.outcome = Some(WriteOutcome::Unknown);
            Err(error.into_status().into())
        }
    }
}

pub(super) async fn revoke_lease(call: Call) -> Result<Response> {
    let request = v1::RevokeLeaseRequest {
        lease_id: call.lease_id()?,
        request_id: call.request_id()?,
    };
    call.respond(&request).await
}
