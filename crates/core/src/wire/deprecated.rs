//! The names of release 9021821. See `docs/compatibility.md`.

#![allow(deprecated, reason = "implements a deprecated type")]

use std::{collections::BTreeMap, fmt, time::Duration};

use roster_api::renamed;

#[doc(hidden)]
pub use super::server_stubs as served;
use super::{ApiError, FieldErrors, Path, Reason, WriteOutcome};
use crate::model::Revision;

#[doc(hidden)]
pub mod span {
    use std::time::Duration;

    use roster_api::{renamed, time};

    pub use crate::wire::time::ttl_from_proto;

    renamed! {
        fn span_to_proto(duration: Duration) -> prost_types::Duration = time::duration_to_proto;
        fn span_from_proto(duration: prost_types::Duration) -> Option<Duration> = time::duration_from_proto;
        fn instant_to_proto(unix_ms: u64) -> prost_types::Timestamp = time::timestamp_to_proto;
        fn instant_from_proto(timestamp: prost_types::Timestamp) -> Option<u64> = time::timestamp_from_proto;
    }
}

impl FieldErrors {
    renamed! {
        fn one(path: &Path<'_>, description: impl fmt::Display) -> Self = Self::single;
    }
}

/// An [`ApiError`] whose revision is a [`Revision`].
#[deprecated = "use `ApiError`"]
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ErrorDetail {
    pub reason: Reason,
    pub message: String,
    pub outcome: Option<WriteOutcome>,
    pub leader: Option<String>,
    pub revision: Option<Revision>,
    pub metadata: BTreeMap<String, String>,
    pub violations: Vec<(String, String)>,
    pub retry_after: Option<Duration>,
    pub quota: Option<(String, String)>,
    pub resource: Option<(String, String)>,
}

impl ErrorDetail {
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        ApiError::new(reason, message).into()
    }

    pub fn into_status(self) -> tonic::Status {
        ApiError::from(self).into_status()
    }

    pub fn from_status(status: &tonic::Status) -> Option<Self> {
        ApiError::from_status(status).map(Self::from)
    }

    pub fn into_proto(self) -> tonic_types::Status {
        ApiError::from(self).into_proto()
    }

    pub fn from_proto(status: &tonic_types::Status) -> Option<Self> {
        ApiError::from_proto(status).map(Self::from)
    }
}

impl From<FieldErrors> for ErrorDetail {
    fn from(errors: FieldErrors) -> Self {
        ApiError::from(errors).into()
    }
}

impl From<ApiError> for ErrorDetail {
    fn from(error: ApiError) -> Self {
        Self {
            reason: error.reason,
            message: error.message,
            outcome: error.outcome,
            leader: error.leader,
            revision: error.revision.map(Revision),
            metadata: error.metadata,
            violations: error.violations,
            retry_after: error.retry_after,
            quota: error.quota,
            resource: error.resource,
        }
    }
}

impl From<ErrorDetail> for ApiError {
    fn from(error: ErrorDetail) -> Self {
        Self {
            reason: error.reason,
            message: error.message,
            outcome: error.outcome,
            leader: error.leader,
            revision: error.revision.map(|revision| revision.0),
            metadata: error.metadata,
            violations: error.violations,
            retry_after: error.retry_after,
            quota: error.quota,
            resource: error.resource,
        }
    }
}
