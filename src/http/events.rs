//! Streams watches as server-sent events on the list endpoints. Each event carries one watch message.

use std::{convert::Infallible, slice};

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderName, header};
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};

use super::{
    call::Call,
    error::{Error, Result},
    grpc,
    json::to_json_line,
    params,
};
use crate::{
    fair_queue::for_client,
    quota::Quota,
    wire::{
        ApiError, Reason,
        json::Json,
        text::{PositionArg, format_position},
        v1::{self, watch_request::Start},
    },
};

pub(super) const MEDIA_TYPE: &str = "text/event-stream";
const RESUME_HEADER: &str = "Last-Event-ID";
/// The header that keeps nginx from buffering a response.
pub(super) const PROXY_BUFFERING_HEADER: HeaderName = HeaderName::from_static("x-accel-buffering");

pub(super) async fn watch_instances(call: Call) -> Result<Response> {
    // Prefer the header: a reconnecting browser sends its latest position there, but reuses the original URL.
    let position = match call.header(RESUME_HEADER)?.filter(|id| !id.is_empty()) {
        Some(id) => Some(parse_position(id).map_err(|error| Error::invalid(RESUME_HEADER, error))?),
        None => call.query.parse_one(params::AFTER, parse_position)?,
    };
    let request = v1::WatchRequest {
        selector: call.selector()?,
        start: position.map(Start::After),
        progress_interval: call.query.duration(params::PROGRESS_INTERVAL)?,
        max_age: call.query.duration(params::MAX_AGE)?,
    };
    respond(&call, &request).await
}

pub(super) async fn watch_services(call: Call) -> Result<Response> {
    let request = v1::WatchServicesRequest {
        namespace: call.query.text(params::NAMESPACE),
        all_namespaces: call.query.flag(params::ALL_NAMESPACES)?,
        progress_interval: call.query.duration(params::PROGRESS_INTERVAL)?,
        max_age: call.query.duration(params::MAX_AGE)?,
    };
    respond(&call, &request).await
}

fn parse_position(text: &str) -> Result<v1::Position, String> {
    match text.parse() {
        Ok(PositionArg {
            cluster_id: Some(cluster_id),
            revision,
        }) => Ok(v1::Position { cluster_id, revision }),
        _ => Err("must be CLUSTER:REVISION, as in the id of an event".into()),
    }
}

/// Counts a stream towards the node's limit until the result is dropped.
pub(super) fn acquire_stream_permit(streams: &Quota) -> Result<impl Send + use<>> {
    streams.try_acquire().ok_or_else(|| {
        let limit = streams.limit();
        let message = format!("this node has reached its limit of {limit} event streams; try another node");
        ApiError::new(Reason::TooManyWatches, message).into_status().into()
    })
}

async fn respond(call: &Call, request: &impl Message) -> Result<Response> {
    let permit = acquire_stream_permit(&call.event_streams)?;
    let messages = grpc::open_stream(&call.api, call.action.rpc, slice::from_ref(request)).await?;
    let permit = (permit, call.api.reserve_event_stream(call.event_streams.limit())?);
    let descriptor = grpc::method(call.action.rpc).output();
    let client_key = call.api.connection().client_key();
    let events = stream::unfold(Some((messages, permit)), move |state| {
        let descriptor = descriptor.clone();
        for_client(client_key, async move {
            let (mut messages, permit) = state?;
            match next_event(&mut messages, descriptor).await.transpose()? {
                Ok(event) => Some((event, Some((messages, permit)))),
                Err(error) => Some((event("event: failed\n", &error.to_object()).into(), None)),
            }
        })
    });
    let headers = [(header::CONTENT_TYPE, MEDIA_TYPE), (PROXY_BUFFERING_HEADER, "no")];
    Ok((headers, Body::from_stream(events.map(Ok::<_, Infallible>))).into_response())
}

async fn next_event(messages: &mut grpc::Messages, descriptor: MessageDescriptor) -> Result<Option<Bytes>> {
    let Some(encoded) = messages.message().await? else {
        return Ok(None);
    };
    let conversion = grpc::convert(encoded.len(), || {
        let message = grpc::decode(descriptor, encoded);
        let id = position(&message).map(|position| format!("id: {}\n", format_position(&position)));
        event(&id.unwrap_or_default(), &Json::from(message))
    });
    Ok(Some(conversion.await?.into()))
}

/// Returns the resume position in a watch message, or `None` if the field is unset. In an update that spans several
/// messages, only the last message carries a position.
fn position(message: &DynamicMessage) -> Option<v1::Position> {
    let field = message
        .get_field_by_name("position")
        .filter(|_| message.has_field_by_name("position"))?;
    field.as_message()?.transcode_to().ok()
}

fn event(first_line: &str, data: &impl serde::Serialize) -> Vec<u8> {
    [first_line.as_bytes(), b"data: ", &to_json_line(data), b"\n"].concat()
}
