//! Client errors and their classification as retryable or permanent.

use std::{error::Error as StdError, fmt, iter, time::Duration};

use roster_api::{
    error::{ApiError, Reason, WriteOutcome, code_name},
    etcd::errors::TIMED_OUT,
    time::format_duration,
};
use tonic::{Code, ConnectError, Status, TimeoutExpired};

use crate::token::TokenReplacement;

/// A failed call.
#[derive(Clone, Debug)]
pub struct Error {
    /// The `host:port` of the node that was called.
    pub endpoint: String,
    /// The cause of the failure.
    pub kind: ErrorKind,
    /// Indicates whether a failed write may have been applied. Unused for `ErrorKind::Api`, which stores the outcome in
    /// its `ApiError`.
    outcome: Option<WriteOutcome>,
    pub(crate) token_replacement: TokenReplacement,
    /// True for a timeout that came while the connection was still being opened.
    pub(crate) is_unsent: bool,
}

/// The cause of a failed call.
#[derive(Clone, Debug)]
pub enum ErrorKind {
    /// The node returned an error with one of Roster's reason codes.
    Api(Box<ApiError>),
    /// The server returned a status without a known reason. The server might not be a Roster node, or might run a newer
    /// release.
    Grpc(Code, String),
    /// Connecting failed, so nothing was sent.
    Unreachable(String),
    /// The connection or stream broke before the response arrived.
    ConnectionLost(String),
    /// No response arrived within this duration.
    Timeout(Duration),
    /// The response lacks a required field, in violation of the API contract. Holds a description of that field.
    Incomplete(&'static str),
    /// A paginated list was abandoned after its page token expired this many times.
    PagesExpired(u32),
    /// Nothing was sent, because the token would have left this host unencrypted, and the endpoint doesn't say
    /// `http://`.
    TokenWithoutTls,
}

impl StdError for Error {}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let endpoint = &self.endpoint;
        match &self.kind {
            ErrorKind::Api(detail) => write!(f, "{}: {}", detail.reason.name(), detail.message),
            ErrorKind::Grpc(code, message) => write!(f, "{endpoint} returned {}: {message}", code_name(*code)),
            ErrorKind::Unreachable(cause) => write!(f, "cannot connect to {endpoint}: {cause}"),
            ErrorKind::ConnectionLost(cause) => write!(f, "connection to {endpoint} lost: {cause}"),
            ErrorKind::Timeout(limit) => write!(f, "no response from {endpoint} within {}", format_duration(*limit)),
            ErrorKind::Incomplete(part) => write!(f, "incomplete response from {endpoint}: {part} is missing"),
            ErrorKind::PagesExpired(count) => write!(f, "cannot read the whole list: page token expired {count} times"),
            ErrorKind::TokenWithoutTls => write!(
                f,
                "refusing to send a token in plain text to {endpoint}: for TLS, set ROSTER_CA or write \
                 https://{endpoint}; on a trusted network without TLS, write http://{endpoint}"
            ),
        }
    }
}

impl ErrorKind {
    /// Classifies a status from a server or from tonic itself. `elapsed` is the duration of the attempt.
    #[must_use]
    pub fn from_status(status: &Status, elapsed: Duration) -> Self {
        if let Some(detail) = ApiError::from_status(status) {
            return Self::Api(Box::new(detail));
        }
        // Only errors that tonic generates locally have a `source`; a status sent by the server doesn't.
        let sources = || iter::successors(status.source(), |&error| error.source());
        match sources().last() {
            Some(_) if sources().any(<dyn StdError>::is::<TimeoutExpired>) => Self::Timeout(elapsed),
            Some(cause) if sources().any(<dyn StdError>::is::<ConnectError>) => Self::Unreachable(cause.to_string()),
            Some(cause) => Self::ConnectionLost(cause.to_string()),
            None if status.code() == Code::DeadlineExceeded => Self::Timeout(elapsed),
            // Servers and proxies built with tonic report an expired deadline with this message.
            None if status.message() == TimeoutExpired(()).to_string() => Self::Timeout(elapsed),
            None => Self::Grpc(status.code(), status.message().into()),
        }
    }
}

impl Error {
    /// Creates an error for a failed call to `endpoint`.
    #[must_use]
    pub fn new(endpoint: impl fmt::Display, kind: ErrorKind) -> Self {
        Self {
            endpoint: endpoint.to_string(),
            kind,
            outcome: None,
            token_replacement: TokenReplacement::Impossible,
            is_unsent: false,
        }
    }

    /// Sets the overall outcome of a write, which takes all of its attempts into account.
    #[must_use]
    pub fn with_outcome(mut self, outcome: WriteOutcome) -> Self {
        match &mut self.kind {
            ErrorKind::Api(detail) => detail.outcome = Some(outcome),
            _ => self.outcome = Some(outcome),
        }
        self
    }

    /// Returns the gRPC code of the error.
    #[must_use]
    pub fn code(&self) -> Code {
        match &self.kind {
            ErrorKind::Api(detail) => detail.reason.code(),
            ErrorKind::Grpc(code, _) => *code,
            ErrorKind::Unreachable(_) | ErrorKind::ConnectionLost(_) => Code::Unavailable,
            ErrorKind::Timeout(_) => Code::DeadlineExceeded,
            ErrorKind::Incomplete(_) => Code::Internal,
            ErrorKind::PagesExpired(_) => Code::Aborted,
            ErrorKind::TokenWithoutTls => Code::Unauthenticated,
        }
    }

    /// Returns the Roster-specific error reason, if the node provided one.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        self.detail().map(|detail| detail.reason)
    }

    /// Returns the reason, message and details that the node returned, if any.
    #[must_use]
    pub fn detail(&self) -> Option<&ApiError> {
        match &self.kind {
            ErrorKind::Api(detail) => Some(detail),
            _ => None,
        }
    }

    /// Returns the outcome of a failed write, or `None` for other errors.
    #[must_use]
    pub fn outcome(&self) -> Option<WriteOutcome> {
        self.detail().map_or(self.outcome, |detail| detail.outcome)
    }

    /// Returns true if the cluster is unavailable: no connection, no leader or no quorum.
    #[must_use]
    pub fn is_unavailable(&self) -> bool {
        self.code() == Code::Unavailable
    }

    /// Returns true if a node responded that it didn't finish the call in time. For a write, its commit may still follow.
    pub(crate) fn is_unfinished(&self) -> bool {
        match &self.kind {
            ErrorKind::Grpc(Code::Unavailable, message) => message == TIMED_OUT,
            _ => self.reason() == Some(Reason::OutcomeUnknown),
        }
    }

    pub(crate) fn is_overloaded(&self) -> bool {
        self.reason() == Some(Reason::Overloaded)
    }

    /// Returns true if an immediate retry on another node may succeed.
    pub(crate) fn is_retryable(&self) -> bool {
        matches!(self.code(), Code::Unavailable | Code::DeadlineExceeded)
            || matches!(self.reason(), Some(Reason::Overloaded | Reason::TooManyWatches))
            || self.token_replacement == TokenReplacement::Available
    }

    /// Returns true if retrying the request can never succeed. Registrations and watches stop on such errors.
    #[must_use]
    pub fn is_permanent(&self) -> bool {
        match self.code() {
            // `FORMAT_NOT_ACTIVE` is transient: it clears once the cluster has raised its log format.
            Code::FailedPrecondition => self.reason() != Some(Reason::FormatNotActive),
            Code::InvalidArgument | Code::OutOfRange => true,
            _ if self.may_get_new_token() => false,
            _ => self.is_method_denied() || matches!(self.kind, ErrorKind::Incomplete(_)),
        }
    }

    /// Returns true if the token was rejected, but a replacement may become available because the token is read from a
    /// file.
    pub(crate) fn may_get_new_token(&self) -> bool {
        self.token_replacement != TokenReplacement::Impossible
    }

    /// Returns true if the server doesn't implement the method, or doesn't allow this client to call it.
    pub(crate) fn is_method_denied(&self) -> bool {
        matches!(
            self.code(),
            Code::Unimplemented | Code::Unauthenticated | Code::PermissionDenied
        )
    }

    /// Returns true if this write attempt definitely wasn't applied.
    pub(crate) fn is_not_applied(&self) -> bool {
        match &self.kind {
            ErrorKind::Unreachable(_) => true,
            ErrorKind::Timeout(_) => self.is_unsent,
            ErrorKind::Api(detail) => match detail.outcome {
                Some(outcome) => outcome == WriteOutcome::NotApplied,
                // Nodes report an outcome for every failed write. If the outcome is missing, infer it from the status
                // code.
                None => !matches!(self.code(), Code::Unavailable | Code::DeadlineExceeded),
            },
            _ => self.is_method_denied() || self.code() == Code::InvalidArgument,
        }
    }

    /// Returns true if the state machine rejected a write.
    pub(crate) fn is_rejection(&self) -> bool {
        self.reason().is_some_and(Reason::is_rejection)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api_error(reason: Reason, outcome: Option<WriteOutcome>) -> Error {
        let detail = ApiError {
            outcome,
            ..ApiError::new(reason, "test error")
        };
        Error::new("n1:7400", ErrorKind::Api(Box::new(detail)))
    }

    #[test]
    fn error_detail_survives_conversion_to_status() {
        let status = ApiError {
            outcome: Some(WriteOutcome::NotApplied),
            leader: Some("n2".into()),
            ..ApiError::new(Reason::NoQuorum, "no quorum for 2 s")
        }
        .into_status();
        let error = Error::new("n1:7400", ErrorKind::from_status(&status, Duration::ZERO));
        assert_eq!(error.reason(), Some(Reason::NoQuorum));
        assert_eq!(error.outcome(), Some(WriteOutcome::NotApplied));
        assert!(error.is_unavailable() && error.is_retryable() && error.is_not_applied());
        assert_eq!(error.to_string(), "NO_QUORUM: no quorum for 2 s");
    }

    #[test]
    fn status_without_reason_has_unknown_outcome() {
        let error = Error::new(
            "n1:7400",
            ErrorKind::from_status(&Status::internal("oops"), Duration::ZERO),
        );
        assert!(matches!(error.kind, ErrorKind::Grpc(Code::Internal, _)));
        assert!(!error.is_retryable() && !error.is_not_applied());
    }

    #[test]
    fn rejected_request_is_not_retried() {
        for reason in [Reason::InvalidField, Reason::Fenced, Reason::InstanceNotFound] {
            let error = api_error(reason, None);
            assert!(!error.is_retryable(), "{error}");
            assert!(error.is_not_applied(), "{error}");
        }
    }

    #[test]
    fn unavailable_error_defaults_to_unknown_outcome() {
        assert!(!api_error(Reason::LeaderChanged, None).is_not_applied());
        assert!(api_error(Reason::LeaderChanged, Some(WriteOutcome::NotApplied)).is_not_applied());
    }

    #[test]
    fn format_not_active_error_is_transient() {
        assert!(!api_error(Reason::FormatNotActive, None).is_permanent());
        assert!(api_error(Reason::Fenced, None).is_permanent());
    }
}
