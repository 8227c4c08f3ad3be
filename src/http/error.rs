//! The errors of the HTTP API, with their HTTP statuses and JSON forms.

use std::fmt::Display;

use axum::response::Response;
use base64::{Engine as _, prelude::BASE64_STANDARD_NO_PAD};
use http::{HeaderValue, Method, StatusCode, header};
use prost::Message as _;
use roster_api::error::code_name;
use serde_json::json;
use tonic::{Code, Status};

use super::json::{json_response, to_json_line};
use crate::wire::{ApiError, FieldErrors, Path, WriteOutcome, json::ErrorObject};

pub(super) type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug)]
pub(super) struct Error {
    status: Status,
    http_status: StatusCode,
    /// The value of the `Allow` header, for a request with the wrong method.
    allow: Option<HeaderValue>,
}

impl From<Status> for Error {
    fn from(status: Status) -> Self {
        Self {
            http_status: http_status(status.code()),
            status,
            allow: None,
        }
    }
}

impl Error {
    /// Returns the error for a request that never reached the gRPC service.
    pub(super) fn rejected(mut error: ApiError) -> Self {
        error.outcome = Some(WriteOutcome::NotApplied);
        error.into_status().into()
    }

    /// Returns the error for an invalid parameter, header or JSON field.
    pub(super) fn invalid(field: &str, description: impl Display) -> Self {
        Self::rejected(FieldErrors::single(&Path::Root.field(field), description).into())
    }

    pub(super) fn unknown_path() -> Self {
        Self::invalid("path", "no such URL; GET / lists the URLs").with_status(StatusCode::NOT_FOUND)
    }

    pub(super) fn method_not_allowed(allowed: &[Method]) -> Self {
        let allowed = allowed.iter().map(Method::as_str).collect::<Vec<_>>().join(", ");
        let error = Self::invalid("method", format!("not allowed for this URL; use {allowed}"));
        Self {
            allow: allowed.parse().ok(),
            ..error.with_status(StatusCode::METHOD_NOT_ALLOWED)
        }
    }

    pub(super) fn with_status(self, http_status: StatusCode) -> Self {
        Self { http_status, ..self }
    }

    pub(super) fn is_denial(&self) -> bool {
        matches!(self.status.code(), Code::Unauthenticated | Code::PermissionDenied)
    }

    pub(super) fn status(&self) -> &Status {
        &self.status
    }

    pub(super) fn http_status(&self) -> StatusCode {
        self.http_status
    }

    pub(super) fn into_status(self) -> Status {
        self.status
    }

    pub(super) fn detail(&self) -> Option<ApiError> {
        ApiError::from_status(&self.status)
    }

    /// Converts the error to the JSON object that the CLI prints with `-o json`.
    pub(super) fn to_object(&self) -> ErrorObject {
        let detail = self.detail();
        let outcome = detail.as_ref().and_then(|detail| detail.outcome);
        ErrorObject::new(
            self.status.code(),
            self.status.message().into(),
            outcome,
            detail.as_ref(),
            None,
        )
    }

    pub(super) fn into_response(self) -> Response {
        let body = to_json_line(&self.to_object());
        self.with_body(body)
    }

    /// Converts the error to a Connect protocol error response. `reason` and `outcome` are non-standard fields for
    /// clients that can't decode the Protobuf messages in `details`.
    pub(super) fn into_connect_response(self) -> Response {
        let to_json = |any: &prost_types::Any| {
            let type_name = any.type_url.rsplit('/').next();
            json!({ "type": type_name, "value": BASE64_STANDARD_NO_PAD.encode(&any.value) })
        };
        let details = tonic_types::Status::decode(self.status.details())
            .unwrap_or_default()
            .details;
        let detail = self.detail();
        let body = to_json_line(&json!({
            "code": code_name(self.status.code()).to_ascii_lowercase().replace("cancelled", "canceled"),
            "message": self.status.message(),
            "reason": detail.as_ref().map(|detail| detail.reason.name()),
            "outcome": detail.and_then(|detail| detail.outcome).map(WriteOutcome::name),
            "details": details.iter().map(to_json).collect::<Vec<_>>(),
        }));
        self.with_body(body)
    }

    pub(super) fn with_body(self, body: Vec<u8>) -> Response {
        let mut response = json_response(body);
        *response.status_mut() = self.http_status;
        if let Some(delay) = self.detail().and_then(|detail| detail.retry_after) {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, delay.as_secs().max(1).into());
        }
        if self.http_status == StatusCode::UNAUTHORIZED {
            let scheme = HeaderValue::from_static("Bearer");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, scheme);
        }
        response
            .headers_mut()
            .extend(self.allow.map(|allow| (header::ALLOW, allow)));
        response
    }
}

/// Returns the HTTP status that the Connect protocol specifies for a gRPC code.
fn http_status(code: Code) -> StatusCode {
    match code {
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::Ok | Code::Cancelled | Code::Unknown | Code::Internal | Code::DataLoss => {
            StatusCode::INTERNAL_SERVER_ERROR
        }
    }
}
