//! The handlers for read requests to REST endpoints (under `/v1/`).

use axum::response::Response;

use super::{
    call::Call,
    error::{Error, Result},
    params,
};
use crate::wire::v1;

pub(super) async fn list_namespaces(call: Call) -> Result<Response> {
    let request = v1::ListNamespacesRequest {
        read: call.read_options()?,
        page_size: call.page_size()?,
        page_token: call.query.text(params::PAGE_TOKEN),
        only_readable: call.query.flag(params::ONLY_READABLE)?,
    };
    call.respond(&request).await
}

pub(super) async fn list_services(call: Call) -> Result<Response> {
    let request = v1::ListServicesRequest {
        namespace: call.query.text(params::NAMESPACE),
        all_namespaces: call.query.flag(params::ALL_NAMESPACES)?,
        read: call.read_options()?,
        page_size: call.page_size()?,
        page_token: call.query.text(params::PAGE_TOKEN),
        only_readable: call.query.flag(params::ONLY_READABLE)?,
    };
    call.respond(&request).await
}

pub(super) async fn list_instances(call: Call) -> Result<Response> {
    let request = v1::ListRequest {
        selector: call.selector()?,
        read: call.read_options()?,
        page_size: call.page_size()?,
        page_token: call.query.text(params::PAGE_TOKEN),
    };
    call.respond(&request).await
}

pub(super) async fn instance(call: Call) -> Result<Response> {
    let request = v1::GetRequest {
        key: Some(call.key()),
        read: call.read_options()?,
    };
    call.respond(&request).await
}

pub(super) async fn changes(call: Call) -> Result<Response> {
    if call.query.get(params::CHANGED_SERVICE).is_none() {
        return Err(Error::invalid("service", "is required, as in /v1/changes?service=web"));
    }
    let request = v1::ExplainInstanceRequest {
        key: Some(v1::InstanceKey {
            namespace: call.query.text(params::NAMESPACE),
            service: call.query.text(params::CHANGED_SERVICE),
            id: call.query.text(params::CHANGED_ID),
        }),
        limit: call.query.integer(params::LIMIT)?.unwrap_or_default(),
    };
    call.respond(&request).await
}

pub(super) async fn list_leases(call: Call) -> Result<Response> {
    let request = v1::ListLeasesRequest {
        read: call.read_options()?,
        page_size: call.page_size()?,
        page_token: call.query.text(params::PAGE_TOKEN),
        late: call.query.flag(params::LATE)?,
    };
    call.respond(&request).await
}

pub(super) async fn lease(call: Call) -> Result<Response> {
    let request = v1::GetLeaseRequest {
        lease_id: call.lease_id()?,
        read: call.read_options()?,
        page_size: call.page_size()?,
        page_token: call.query.text(params::PAGE_TOKEN),
    };
    call.respond(&request).await
}

pub(super) async fn settings(call: Call) -> Result<Response> {
    call.respond(&v1::GetSettingsRequest {
        read: call.read_options()?,
    })
    .await
}

/// Handles a route whose gRPC request message has no fields.
pub(super) async fn empty_request(call: Call) -> Result<Response> {
    call.respond(&()).await
}
