//! The REST handlers for the drain endpoints.

use axum::response::Response;

use super::{call::Call, error::Result, params};
use crate::wire::v1;

pub(super) async fn drain(call: Call) -> Result<Response> {
    let (key, request_id) = (Some(call.key()), call.request_id()?);
    call.respond(&v1::DrainRequest { key, request_id }).await
}

pub(super) async fn undrain(call: Call) -> Result<Response> {
    let (key, request_id) = (Some(call.key()), call.request_id()?);
    call.respond(&v1::UndrainRequest { key, request_id }).await
}

pub(super) async fn list(call: Call) -> Result<Response> {
    let request = v1::ListDrainsRequest {
        namespace: call.query.text(params::NAMESPACE),
        all_namespaces: call.query.flag(params::ALL_NAMESPACES)?,
        read: call.read_options()?,
        page_size: call.page_size()?,
        page_token: call.query.text(params::PAGE_TOKEN),
        service: call.query.text(params::DRAINED_SERVICE),
    };
    call.respond(&request).await
}

pub(super) async fn count_watchers(call: Call) -> Result<Response> {
    let request = v1::CountWatchersRequest {
        key: Some(call.key()),
        revision: call.query.integer(params::SEEN_REVISION)?.unwrap_or_default(),
    };
    call.respond(&request).await
}
