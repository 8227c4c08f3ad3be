//! The REST handlers for the history of services, and for the timeline.

use std::time::SystemTime;

use axum::response::Response;

use super::{call::Call, error::Result, keys::parse_key, params};
use crate::wire::{past_time::parse_past_time, text::parse_digits, v1};

pub(super) async fn explain_service(call: Call) -> Result<Response> {
    let (v1::InstanceKey { namespace, service, .. }, read) = (call.key(), call.read_options()?);
    call.respond(&v1::ExplainServiceRequest {
        namespace,
        service,
        read,
    })
    .await
}

pub(super) async fn list_watchers(call: Call) -> Result<Response> {
    let v1::InstanceKey { namespace, service, .. } = call.key();
    call.respond(&v1::ListWatchersRequest { namespace, service }).await
}

pub(super) async fn list_lost(call: Call) -> Result<Response> {
    let request = v1::ListLostServicesRequest {
        namespace: call.query.text(params::NAMESPACE),
        all_namespaces: call.query.flag(params::ALL_NAMESPACES)?,
        read: call.read_options()?,
        page_size: call.page_size()?,
        page_token: call.query.text(params::PAGE_TOKEN),
        only_readable: call.query.flag(params::ONLY_READABLE)?,
    };
    call.respond(&request).await
}

pub(super) async fn dismiss(call: Call) -> Result<Response> {
    let (v1::InstanceKey { namespace, service, .. }, request_id) = (call.key(), call.request_id()?);
    call.respond(&v1::DismissLostServiceRequest {
        namespace,
        service,
        request_id,
    })
    .await
}

pub(super) async fn list_timeline(call: Call) -> Result<Response> {
    let parse_since = |text: &str| parse_past_time(text, SystemTime::now());
    let parse_cursor = |text: &str| parse_digits(text).ok_or_else(|| "must be the cursor of a response".to_owned());
    let request = v1::ListTimelineRequest {
        since: call.query.parse_one(params::SINCE, parse_since)?,
        author: call.query.text(params::AUTHOR),
        namespace: call.query.text(params::TIMELINE_NAMESPACE),
        service: call.query.text(params::TIMELINE_SERVICE),
        id: call.query.text(params::CHANGED_ID),
        after: call.query.parse_one(params::TIMELINE_AFTER, parse_cursor)?.unwrap_or(0),
        prefix: call.query.parse_one(params::KEY_PREFIX, parse_key)?,
        read: call.read_options()?,
        page_size: call.page_size()?,
        page_token: call.query.text(params::PAGE_TOKEN),
    };
    call.respond(&request).await
}
