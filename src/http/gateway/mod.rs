//! etcd's JSON gateway, which serves each method of etcd's API at a path such as `POST /v3/kv/range`
//! (docs/design/api.md).

mod error;
mod request;
mod response;
mod routes;

use std::convert::Infallible;

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use bytes::Bytes;
use futures_util::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Method, StatusCode, header, request::Parts};
use http_body::Body as _;
use prost_reflect::MethodDescriptor;
use tonic::Status;

use self::error::{Credential, error_response, stream_error_line, stream_error_response};
pub(super) use self::routes::is_gateway_path;
use super::{
    body::{UNAUTHENTICATED_BODY_MAX_BYTES, authenticate_before_large_body, read_body_up_to},
    browser,
    error::{Error, Result},
    events::{PROXY_BUFFERING_HEADER, acquire_stream_permit},
    grpc::{self, Messages},
    json::json_response,
};
use crate::{
    allowed_hosts::AllowedHosts,
    budget::Budget,
    fair_queue::for_client,
    model::limits::MESSAGE_MAX_BYTES,
    service::{Api, bearer_token, unsupported_etcd_call},
};

/// The maximum size of a request body. It has room for the largest message in base64.
const BODY_MAX_BYTES: usize = MESSAGE_MAX_BYTES / 2 * 3;
const TOKEN_HEADER: &str = "grpc-metadata-token";
/// The headers that reach the gRPC service, each with its metadata key.
const FORWARDED_HEADERS: [(&str, &str); 2] = [
    ("grpc-metadata-hasleader", "hasleader"),
    ("grpc-timeout", "grpc-timeout"),
];
/// The methods that may occupy a connection indefinitely, and therefore count as event streams.
const LONG_METHODS: [&str; 4] = ["Watch", "Lock", "Campaign", "Observe"];

pub(super) async fn serve(api: Api, hosts: &AllowedHosts, streams: &Budget, mut head: Parts, body: Body) -> Response {
    let method = match find_method(&head) {
        Ok(method) => method,
        Err(error) => return error_response(error),
    };
    // A login ignores the token, so a made-up one must not exempt it from the check of the host.
    let authorization = take_token(&mut head.headers).filter(|_| method.name() != "Authenticate");
    head.headers
        .extend(authorization.clone().map(|value| (header::AUTHORIZATION, value)));
    let credential = match authorization {
        Some(_) => Credential::Token,
        None if api.connection().certificate_name().is_some() => Credential::Certificate,
        None => Credential::None,
    };
    let api = api.with_authorization(authorization);
    let result = browser::check_host(&head, hosts, &api).await;
    if let Err(error) = result.and_then(|()| browser::require_json_from_browsers(&head)) {
        return error_response(error);
    }
    let result = call(&api, &method, streams, credential, &head, body).await;
    match result.map_err(|error| credential.translate(error)) {
        Ok(response) => response,
        Err(error) if method.is_server_streaming() => stream_error_response(error),
        Err(error) => error_response(error),
    }
}

fn find_method(head: &Parts) -> Result<MethodDescriptor> {
    let Some(name) = routes::method_name(head.uri.path()) else {
        let message = "no such URL: use version 3 of etcd's API, such as POST /v3/kv/range";
        return Err(Status::not_found(message).into());
    };
    if head
        .headers
        .get(header::UPGRADE)
        .is_some_and(|it| it.as_bytes().eq_ignore_ascii_case(b"websocket"))
    {
        return Err(Status::unimplemented("WebSockets are not supported: use POST, which streams its response").into());
    }
    if head.method != Method::POST {
        return Err(Error::method_not_allowed(&[Method::POST]));
    }
    routes::descriptor(name).ok_or_else(|| unsupported_etcd_call(name).into())
}

/// Removes the token from the headers, and returns it with the Bearer scheme. etcd's clients send it without a scheme.
fn take_token(headers: &mut HeaderMap) -> Option<HeaderValue> {
    let authorization = headers.remove(header::AUTHORIZATION);
    let value = headers.remove(TOKEN_HEADER).or(authorization)?;
    let token = bearer_token(&value).unwrap_or(value.as_bytes());
    HeaderValue::from_bytes(&[b"Bearer ", token].concat()).ok()
}

async fn call(
    api: &Api,
    method: &MethodDescriptor,
    streams: &Budget,
    credential: Credential,
    head: &Parts,
    body: Body,
) -> Result<Response> {
    let max_bytes = if method.name() == "Authenticate" {
        UNAUTHENTICATED_BODY_MAX_BYTES
    } else {
        authenticate_before_large_body(api, head, body.is_end_stream()).await?;
        BODY_MAX_BYTES
    };
    let requests = request::parse(method.clone(), read_body_up_to(max_bytes, api, head, body).await?).await?;
    let permits = if LONG_METHODS.contains(&method.name()) {
        Some((
            acquire_stream_permit(streams)?,
            api.reserve_event_stream(streams.capacity())?,
        ))
    } else {
        None
    };
    let name = format!("{}/{}", method.parent_service().full_name(), method.name());
    let mut messages = grpc::open_encoded_stream(api, &name, metadata(&head.headers), requests).await?;
    // Clients tell a failed renewal from a lost lease by the HTTP status, so that must wait for the first message.
    let Some(first) = next_line(&mut messages, method).await? else {
        return Ok(StatusCode::OK.into_response());
    };
    if !method.is_server_streaming() {
        return Ok(json_response(first));
    }
    let client_key = api.connection().client_key();
    let rest = stream::unfold(Some((messages, method.clone(), permits)), move |state| {
        for_client(client_key, async move {
            let (mut messages, method, permits) = state?;
            match next_line(&mut messages, &method).await.transpose()? {
                Ok(line) => Some((line, Some((messages, method, permits)))),
                Err(error) => Some((stream_error_line(&credential.translate(error)).into(), None)),
            }
        })
    });
    // Each line becomes one chunk. etcd3gw relies on that.
    let lines = stream::iter([first]).chain(rest).map(Ok::<_, Infallible>);
    let headers = [
        (header::CONTENT_TYPE, "application/json"),
        (PROXY_BUFFERING_HEADER, "no"),
    ];
    Ok((headers, Body::from_stream(lines)).into_response())
}

fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, key) in FORWARDED_HEADERS {
        if let Some(value) = headers.get(name) {
            metadata.insert(key, value.clone());
        }
    }
    metadata
}

async fn next_line(messages: &mut Messages, method: &MethodDescriptor) -> Result<Option<Bytes>> {
    let Some(encoded) = messages.message().await? else {
        return Ok(None);
    };
    let method = method.clone();
    let line = grpc::convert(encoded.len(), move || response::to_line(&method, &encoded)).await?;
    Ok(Some(line.into()))
}
