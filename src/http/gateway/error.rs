//! Errors in the two forms of etcd 3.5's gateway: one for unary calls, and one for streams.

use axum::response::Response;
use serde_json::json;
use tonic::{Code, Status};

use crate::http::{error::Error, json::to_json_line};

/// The kind of credential that came with a request.
#[derive(Clone, Copy)]
pub(super) enum Credential {
    None,
    Token,
    Certificate,
}

impl Credential {
    /// Gives a denial etcd's message, by which clients decide whether to log in again.
    pub(super) fn translate(self, error: Error) -> Error {
        let status = match (error.status().code(), self) {
            (Code::Unauthenticated, Self::None) => Status::invalid_argument("etcdserver: user name is empty"),
            (Code::Unauthenticated, Self::Token) => Status::unauthenticated("etcdserver: invalid auth token"),
            (Code::PermissionDenied, _) => Status::permission_denied("etcdserver: permission denied"),
            _ => return error,
        };
        status.into()
    }
}

pub(super) fn error_response(error: Error) -> Response {
    let status = error.status();
    let body = json!({ "error": status.message(), "code": i32::from(status.code()), "message": status.message() });
    error.with_body(to_json_line(&body))
}

/// Returns the response for a stream that has failed before its first message.
pub(super) fn stream_error_response(error: Error) -> Response {
    let line = stream_error_line(&error);
    error.with_body(line)
}

pub(super) fn stream_error_line(error: &Error) -> Vec<u8> {
    let details = json!({
        "grpc_code": i32::from(error.status().code()),
        "http_code": error.http_status().as_u16(),
        "message": error.status().message(),
        "http_status": error.http_status().canonical_reason(),
    });
    to_json_line(&json!({ "error": details }))
}
