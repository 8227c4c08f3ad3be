//! Converts gRPC errors into errors that are counted by reason.

use std::time::Duration;

use roster_client::{Error, code_name};
use tonic::Status;

use crate::measure::CallError;

/// The reason is the one in the API's `ErrorInfo`. Without one, it is the gRPC code or the kind of connection error.
impl From<Status> for CallError {
    fn from(status: Status) -> Self {
        let error = Error::from_status(&status, "the node".into(), Duration::ZERO);
        let reason = match &error {
            Error::Api { detail, .. } => return Self::new(detail.reason.name(), &*detail.message),
            Error::Grpc { code, message, .. } => return Self::new(code_name(*code), message),
            Error::Unreachable { .. } => "UNREACHABLE",
            Error::ConnectionLost { .. } => "BROKEN",
            Error::Timeout { .. } => return Self::new("NO_ANSWER", "the call timed out"),
            Error::Incomplete { .. } | Error::PagesExpired { .. } => code_name(error.code()),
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
        let refused = ApiError::new(Reason::NoQuorum, "none").into_status();
        assert_eq!(CallError::from(refused), CallError::new("NO_QUORUM", "none"));
        assert_eq!(
            CallError::from(Status::internal("oops")),
            CallError::new("INTERNAL", "oops")
        );
        let broken = Status::from_error(Box::new(std::io::Error::other("reset by peer")));
        let trouble = CallError::from(broken);
        assert_eq!(trouble.reason, "BROKEN");
        assert!(trouble.message.contains("reset by peer"), "{}", trouble.message);
    }
}
