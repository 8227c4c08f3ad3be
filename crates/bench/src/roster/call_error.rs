//! Converts gRPC statuses into [`CallError`]s.

use std::time::Duration;

use roster_client::{Error, ErrorKind, code_name};
use tonic::Status;

use crate::measure::CallError;

/// Converts a gRPC status to a call error. The error's reason comes from the status's `ErrorInfo` if present, and
/// otherwise from the gRPC code or the kind of connection error.
impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        let error = Error::new("the node", ErrorKind::from_status(&status, Duration::ZERO));
        let reason = match &error.kind {
            ErrorKind::Api(detail) => return Self::new(detail.reason.name(), &*detail.message),
            ErrorKind::Grpc(code, message) => return Self::new(code_name(*code), message),
            ErrorKind::Unreachable(_) => "UNREACHABLE",
            ErrorKind::ConnectionLost(_) => "BROKEN",
            ErrorKind::Timeout(_) => return Self::new("NO_ANSWER", "the call timed out"),
            ErrorKind::Incomplete(_) | ErrorKind::PagesExpired(_) | ErrorKind::TokenWithoutTls => {
                code_name(error.code())
            }
        };
        Self::new(reason, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use roster_api::error::{ApiError, Reason};

    #[test]
    fn error_without_reason_uses_grpc_code() {
        let status = ApiError::new(Reason::NoQuorum, "none").into_status();
        assert_eq!(CallError::from(status), CallError::new("NO_QUORUM", "none"));
        assert_eq!(
            CallError::from(Status::internal("oops")),
            CallError::new("INTERNAL", "oops")
        );
        let status = Status::from_error(Box::new(std::io::Error::other("reset by peer")));
        let error = CallError::from(status);
        assert_eq!(error.reason, "BROKEN");
        assert!(error.message.contains("reset by peer"), "{}", error.message);
    }
}
