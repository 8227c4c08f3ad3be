//! Serves unary calls at their gRPC paths, such as `POST /roster.v1.Registry/List`, in the
//! [Connect protocol](https://connectrpc.com/docs/protocol).

use std::time::Duration;

use axum::{
    body::Body,
    response::{IntoResponse as _, Response},
};
use http::{Method, header, request::Parts};
use roster_api::BACKGROUND_KEY;
use tonic::{Request, Status};

use super::{
    body::read_body,
    browser,
    call::REQUEST_ID_HEADER,
    error::{Error, Result},
    grpc,
    json::json_response,
    media_types::media_type,
};
use crate::{service::Api, wire::text::parse_digits};

pub(super) const PATH_PREFIX: &str = "/roster.v1.";
const PROTOBUF: &str = "application/proto";
const TIMEOUT_HEADER: &str = "Connect-Timeout-Ms";
const TIMEOUT_MAX_MS: u64 = 9_999_999_999;

pub(super) async fn serve(api: Api, head: Parts, body: Body) -> Result<Response> {
    let name = &head.uri.path()[PATH_PREFIX.len()..];
    let method = grpc::find_method(name).ok_or_else(Error::unknown_path)?;
    if head.method != Method::POST {
        return Err(Error::method_not_allowed(&[Method::POST]));
    }
    let is_json = media_type(&head.headers) != PROTOBUF;
    if is_json {
        browser::require_json(&head)?;
    }
    if method.is_server_streaming() {
        let message = "streaming calls need gRPC; to watch over HTTP, request a list with `Accept: text/event-stream`";
        return Err(Status::unimplemented(message).into());
    }
    if head.uri.query().is_some() {
        return Err(Error::invalid(
            "query",
            "not allowed for this URL; put all fields into the body",
        ));
    }
    if head.headers.contains_key(REQUEST_ID_HEADER) {
        return Err(Error::invalid(
            REQUEST_ID_HEADER,
            "not allowed for this URL; set requestId in the body",
        ));
    }
    let timeout = timeout(&head)?;
    let mut request = read_body(&api, &head, body).await?;
    if is_json {
        request = grpc::from_json(method.input(), request).await?;
    }
    let mut request = Request::new(request);
    if let Some(timeout) = timeout {
        request.set_timeout(timeout);
    }
    if let Some(value) = head.headers.get(BACKGROUND_KEY) {
        request.metadata_mut().as_mut().insert(BACKGROUND_KEY, value.clone());
    }
    let response = grpc::call_with(&api, name, request).await?;
    if is_json {
        return grpc::to_json(method.output(), response).await.map(json_response);
    }
    Ok(([(header::CONTENT_TYPE, PROTOBUF)], response).into_response())
}

fn timeout(head: &Parts) -> Result<Option<Duration>> {
    let Some(value) = head.headers.get(TIMEOUT_HEADER) else {
        return Ok(None);
    };
    match value.to_str().ok().and_then(parse_digits) {
        Some(ms @ 1..=TIMEOUT_MAX_MS) => Ok(Some(Duration::from_millis(ms))),
        _ => Err(Error::invalid(
            TIMEOUT_HEADER,
            "must be a positive number with at most 10 digits",
        )),
    }
}
