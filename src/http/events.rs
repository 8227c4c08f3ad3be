//! Streams watches as server-sent events on the list endpoints and on `/v1/watches`. Each event carries one watch message.

use std::convert::Infallible;

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderName, header};
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor};
use tonic::Status;

use super::{
    call::Call,
    error::{Error, Result},
    grpc,
    json::to_json_line,
    params, transcode,
};
use crate::{
    budget::Budget,
    fair_queue::for_client,
    model::limits::WATCHES_PER_STREAM_MAX,
    wire::{
        ApiError, Reason,
        json::{ErrorObject, Json},
        raw,
        text::{PositionArg, format_position},
        v1::{self, watch_request::Start},
    },
};

pub(super) const MEDIA_TYPE: &str = "text/event-stream";
const RESUME_HEADER: &str = "Last-Event-ID";
/// The header that keeps nginx from buffering a response.
pub(super) const PROXY_BUFFERING_HEADER: HeaderName = HeaderName::from_static("x-accel-buffering");

/// A request for each watch, and one that shares their progress.
const WATCH_MANY_REQUESTS_MAX: usize = WATCHES_PER_STREAM_MAX + 1;

/// Converts an encoded message of a stream to an event.
type ToEvent = fn(MessageDescriptor, Bytes) -> Vec<u8>;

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
    respond(&call, &[request], to_event).await
}

pub(super) async fn watch_services(call: Call) -> Result<Response> {
    let request = v1::WatchServicesRequest {
        namespace: call.query.text(params::NAMESPACE),
        all_namespaces: call.query.flag(params::ALL_NAMESPACES)?,
        progress_interval: call.query.duration(params::PROGRESS_INTERVAL)?,
        max_age: call.query.duration(params::MAX_AGE)?,
        only_readable: call.query.flag(params::ONLY_READABLE)?,
    };
    respond(&call, &[request], to_event).await
}

pub(super) async fn watch_many(call: Call) -> Result<Response> {
    let v1::WatchManyRequests { requests } = call.body().await?;
    if !(1..=WATCH_MANY_REQUESTS_MAX).contains(&requests.len()) {
        let description = format!("must have 1 to {WATCH_MANY_REQUESTS_MAX} elements");
        return Err(Error::invalid("requests", description));
    }
    respond(&call, &requests, to_event_of_many).await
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
pub(super) fn acquire_stream_permit(streams: &Budget) -> Result<impl Send + use<>> {
    streams.try_acquire(None, 1).map_err(|_| {
        let limit = streams.capacity();
        let message = format!("this node has reached its limit of {limit} event streams; try another node");
        ApiError::new(Reason::TooManyWatches, message).into_status().into()
    })
}

async fn respond(call: &Call, requests: &[impl Message], to_event: ToEvent) -> Result<Response> {
    let permit = acquire_stream_permit(&call.event_streams)?;
    let messages = grpc::open_stream(&call.api, call.action.rpc, requests).await?;
    let permit = (permit, call.api.reserve_event_stream(call.event_streams.capacity())?);
    let descriptor = grpc::method(call.action.rpc).output();
    let client_key = call.api.connection().client_key();
    let events = stream::unfold(Some((messages, permit)), move |state| {
        let descriptor = descriptor.clone();
        for_client(client_key, async move {
            let (mut messages, permit) = state?;
            match next_event(&mut messages, descriptor, to_event).await.transpose()? {
                Ok(event) => Some((event, Some((messages, permit)))),
                Err(error) => Some((event("event: failed\n", &error.to_object()).into(), None)),
            }
        })
    });
    let headers = [(header::CONTENT_TYPE, MEDIA_TYPE), (PROXY_BUFFERING_HEADER, "no")];
    Ok((headers, Body::from_stream(events.map(Ok::<_, Infallible>))).into_response())
}

async fn next_event(
    messages: &mut grpc::Messages,
    descriptor: MessageDescriptor,
    to_event: ToEvent,
) -> Result<Option<Bytes>> {
    let Some(encoded) = messages.message().await? else {
        return Ok(None);
    };
    let conversion = grpc::convert(encoded.len(), move || to_event(descriptor, encoded));
    Ok(Some(conversion.await?.into()))
}

/// Converts the message of a single watch. The event's id is the position from which a browser resumes.
fn to_event(descriptor: MessageDescriptor, encoded: Bytes) -> Vec<u8> {
    let message = grpc::decode(descriptor, encoded);
    let id = position(&message).map(|position| format!("id: {}\n", format_position(&position)));
    event(&id.unwrap_or_default(), &Json::from(message))
}

/// Converts a message of a stream with several watches. The event has no id, because each watch has its own position.
fn to_event_of_many(descriptor: MessageDescriptor, encoded: Bytes) -> Vec<u8> {
    let response = raw::WatchResponse::decode(encoded.clone()).expect("the node's own response is valid");
    if let Some(status) = response.status {
        let error = ApiError::from_proto(&status).map_or_else(|| Status::ok(status.message), ApiError::into_status);
        let canceled = Canceled {
            watch_id: response.watch_id,
            error: Error::from(error).to_object(),
        };
        return event("event: canceled\n", &canceled);
    }
    match transcode::to_json(&descriptor, &encoded) {
        Some(json) => [b"data: ", json.as_slice(), b"\n\n"].concat(),
        None => event("", &Json::from(grpc::decode(descriptor, encoded))),
    }
}

/// The end of one watch.
#[derive(serde::Serialize)]
#[serde(rename_all = "camelCase")]
struct Canceled {
    watch_id: i64,
    #[serde(flatten)]
    error: ErrorObject,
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
