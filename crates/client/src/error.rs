//! The errors of calls, and what they reveal about the effect of a write.

use std::{error::Error as _, time::Duration};

use roster_api::error::{ApiError, Reason, WriteOutcome};
use tonic::{Code, ConnectError, Status, TimeoutExpired};

/// A failed call.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The node returned an error with a Roster reason.
    #[error("{}: {}", detail.reason.name(), detail.message)]
    Api {
        /// The node, `host:port`.
        endpoint: String,
        /// The error's reason, message and details.
        detail: Box<ApiError>,
    },
    /// The server returned an error without a known reason. It may not be a Roster node, or may run a newer release.
    #[error("{endpoint} returned {}: {message}", code_name(*code))]
    Grpc {
        /// The server, `host:port`.
        endpoint: String,
        /// The gRPC code of the error.
        code: Code,
        /// The message of the error.
        message: String,
        /// For a write: whether it may have been applied.
        outcome: Option<WriteOutcome>,
    },
    /// The connection failed, so nothing was sent.
    #[error("cannot connect to {endpoint}: {problem}")]
    Unreachable {
        /// The node, `host:port`.
        endpoint: String,
        /// The reason, usually from the operating system.
        problem: String,
        /// For a write: whether an earlier attempt may have been applied.
        outcome: Option<WriteOutcome>,
    },
    /// The connection or a stream on it was lost before the response arrived.
    #[error("connection to {endpoint} lost: {problem}")]
    ConnectionLost {
        /// The node, `host:port`.
        endpoint: String,
        /// The reason.
        problem: String,
        /// For a write: whether it may have been applied.
        outcome: Option<WriteOutcome>,
    },
    /// No response arrived in time.
    #[error("no response from {endpoint} within {}", humantime::format_duration(rounded(*waited)))]
    Timeout {
        /// The last node that was tried, `host:port`.
        endpoint: String,
        /// The time that the client waited.
        waited: Duration,
        /// For a write: whether it may have been applied.
        outcome: Option<WriteOutcome>,
    },
    /// The response lacks something that the API guarantees.
    #[error("incomplete response from {endpoint}: {missing} is missing")]
    Incomplete {
        /// The node, `host:port`.
        endpoint: String,
        /// The missing part.
        missing: &'static str,
    },
    /// The pages of a list expired in every attempt to read it completely.
    #[error("cannot read the whole list: its pages expired in {attempts} attempts")]
    PagesExpired {
        /// The number of attempts.
        attempts: u32,
    },
}

/// Rounds down to whole milliseconds for messages.
fn rounded(duration: Duration) -> Duration {
    Duration::from_millis(u64::try_from(duration.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the name of a gRPC code as in the gRPC documentation, such as `NOT_FOUND`.
#[must_use]
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

impl Error {
    pub(crate) fn unreachable(endpoint: String, problem: String) -> Self {
        Self::Unreachable {
            endpoint,
            problem,
            outcome: None,
        }
    }

    /// Returns the error for a stream that the node closed without a status.
    pub(crate) fn ended(endpoint: String) -> Self {
        Self::ConnectionLost {
            endpoint,
            problem: "the node closed the stream".into(),
            outcome: None,
        }
    }

    /// Converts a status from `endpoint` or from tonic itself. `waited` is the duration of the attempt.
    #[must_use]
    pub fn from_status(status: &Status, endpoint: String, waited: Duration) -> Self {
        if let Some(detail) = ApiError::from_status(status) {
            return Self::Api {
                endpoint,
                detail: Box::new(detail),
            };
        }
        if find_source::<TimeoutExpired>(status).is_some() {
            return Self::Timeout {
                endpoint,
                waited,
                outcome: None,
            };
        }
        if let Some(connect) = find_source::<ConnectError>(status) {
            return Self::unreachable(endpoint, root_cause(connect));
        }
        // Errors that arise on this side have a source. A status from the server has none.
        match status.source() {
            Some(source) => Self::ConnectionLost {
                endpoint,
                problem: root_cause(source),
                outcome: None,
            },
            None if status.code() == Code::DeadlineExceeded => Self::Timeout {
                endpoint,
                waited,
                outcome: None,
            },
            None => Self::Grpc {
                endpoint,
                code: status.code(),
                message: status.message().into(),
                outcome: None,
            },
        }
    }

    /// Converts the status in a watch's `CANCELED` message.
    pub(crate) fn from_message(status: &tonic_types::Status, endpoint: String) -> Self {
        match ApiError::from_proto(status) {
            Some(detail) => Self::Api {
                endpoint,
                detail: Box::new(detail),
            },
            None => Self::Grpc {
                endpoint,
                code: Code::from(status.code),
                message: status.message.clone(),
                outcome: None,
            },
        }
    }

    /// Returns the gRPC code of the error.
    #[must_use]
    pub fn code(&self) -> Code {
        match self {
            Self::Api { detail, .. } => detail.reason.code(),
            Self::Grpc { code, .. } => *code,
            Self::Unreachable { .. } | Self::ConnectionLost { .. } => Code::Unavailable,
            Self::Timeout { .. } => Code::DeadlineExceeded,
            Self::Incomplete { .. } => Code::Internal,
            Self::PagesExpired { .. } => Code::Aborted,
        }
    }

    /// Returns the Roster reason, if a node gave one.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        self.detail().map(|detail| detail.reason)
    }

    /// Returns the reason, message and details that a node returned, if any.
    #[must_use]
    pub fn detail(&self) -> Option<&ApiError> {
        match self {
            Self::Api { detail, .. } => Some(detail),
            _ => None,
        }
    }

    /// Returns the outcome of a failed write, or `None` for other errors.
    #[must_use]
    pub fn outcome(&self) -> Option<WriteOutcome> {
        match self {
            Self::Api { detail, .. } => detail.outcome,
            Self::Grpc { outcome, .. }
            | Self::Unreachable { outcome, .. }
            | Self::ConnectionLost { outcome, .. }
            | Self::Timeout { outcome, .. } => *outcome,
            Self::Incomplete { .. } | Self::PagesExpired { .. } => None,
        }
    }

    /// Returns the node that the error is about, `host:port`.
    #[must_use]
    pub fn endpoint(&self) -> Option<&str> {
        match self {
            Self::Api { endpoint, .. }
            | Self::Grpc { endpoint, .. }
            | Self::Unreachable { endpoint, .. }
            | Self::ConnectionLost { endpoint, .. }
            | Self::Timeout { endpoint, .. }
            | Self::Incomplete { endpoint, .. } => Some(endpoint),
            Self::PagesExpired { .. } => None,
        }
    }

    /// Returns whether the cluster is unavailable: no connection, no leader or no quorum. The same call may succeed
    /// later.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.code() == Code::Unavailable
    }

    /// Returns whether the same call may succeed at another node.
    pub(crate) fn may_succeed_elsewhere(&self) -> bool {
        match self {
            Self::Unreachable { .. } | Self::ConnectionLost { .. } | Self::Timeout { .. } => true,
            Self::Api { detail, .. } => {
                detail.reason.code() == Code::Unavailable
                    || matches!(
                        detail.reason,
                        Reason::Overloaded | Reason::TooManyWatches | Reason::OutcomeUnknown
                    )
            }
            Self::Grpc { code, .. } => *code == Code::Unavailable,
            Self::Incomplete { .. } | Self::PagesExpired { .. } => false,
        }
    }

    /// Returns whether *this* attempt of a write certainly wasn't applied.
    pub(crate) fn is_not_applied(&self) -> bool {
        match self {
            // Nothing was sent.
            Self::Unreachable { .. } => true,
            Self::Api { detail, .. } => match detail.outcome {
                Some(WriteOutcome::NotApplied) => true,
                Some(WriteOutcome::Unknown) => false,
                // Without an outcome, the node has rejected the request itself.
                None => !matches!(detail.reason.code(), Code::Unavailable | Code::DeadlineExceeded),
            },
            Self::Grpc { code, .. } => matches!(
                code,
                Code::Unimplemented | Code::InvalidArgument | Code::Unauthenticated | Code::PermissionDenied
            ),
            Self::ConnectionLost { .. }
            | Self::Timeout { .. }
            | Self::Incomplete { .. }
            | Self::PagesExpired { .. } => false,
        }
    }

    /// Returns whether the state machine rejected a write.
    pub(crate) fn is_rejection(&self) -> bool {
        self.reason().is_some_and(Reason::is_rejection)
    }

    /// Adds what is known about the outcome of a write.
    pub(crate) fn with_outcome(mut self, known: WriteOutcome) -> Self {
        match &mut self {
            Self::Api { detail, .. } => detail.outcome = Some(known),
            Self::Grpc { outcome, .. }
            | Self::Unreachable { outcome, .. }
            | Self::ConnectionLost { outcome, .. }
            | Self::Timeout { outcome, .. } => *outcome = Some(known),
            Self::Incomplete { .. } | Self::PagesExpired { .. } => {}
        }
        self
    }
}

/// Returns the first error of type `E` among the sources of a status.
fn find_source<E: std::error::Error + 'static>(status: &Status) -> Option<&E> {
    let mut source = status.source();
    while let Some(error) = source {
        if let Some(found) = error.downcast_ref::<E>() {
            return Some(found);
        }
        source = error.source();
    }
    None
}

/// Returns the message of the last error in the chain, which is the most specific one.
fn root_cause(error: &(dyn std::error::Error + 'static)) -> String {
    let mut last = error;
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detail(reason: Reason, outcome: Option<WriteOutcome>) -> Error {
        Error::Api {
            endpoint: "n1:7400".into(),
            detail: Box::new(ApiError {
                outcome,
                ..ApiError::new(reason, "test error")
            }),
        }
    }

    #[test]
    fn error_detail_survives_conversion_to_status() {
        let status = ApiError {
            outcome: Some(WriteOutcome::NotApplied),
            leader: Some("n2".into()),
            ..ApiError::new(Reason::NoQuorum, "no quorum for 2 s")
        }
        .into_status();
        let error = Error::from_status(&status, "n1:7400".into(), Duration::ZERO);
        assert_eq!(error.reason(), Some(Reason::NoQuorum));
        assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));
        assert!(error.is_unavailable() && error.may_succeed_elsewhere() && error.is_not_applied());
        assert_eq!(error.to_string(), "NO_QUORUM: no quorum for 2 s");
    }

    #[test]
    fn status_without_reason_has_unknown_outcome() {
        let error = Error::from_status(&Status::internal("oops"), "n1:7400".into(), Duration::ZERO);
        assert!(matches!(
            error,
            Error::Grpc {
                code: Code::Internal,
                ..
            }
        ));
        assert!(!error.may_succeed_elsewhere() && !error.is_not_applied());
    }

    #[test]
    fn rejected_request_is_not_retried() {
        for reason in [Reason::InvalidField, Reason::Fenced, Reason::InstanceNotFound] {
            let error = detail(reason, None);
            assert!(!error.may_succeed_elsewhere(), "{error}");
            assert!(error.is_not_applied(), "{error}");
        }
    }

    #[test]
    fn unavailable_without_outcome_may_be_applied() {
        assert!(!detail(Reason::LeaderChanged, None).is_not_applied());
        assert!(detail(Reason::LeaderChanged, Some(WriteOutcome::NotApplied)).is_not_applied());
    }
}
