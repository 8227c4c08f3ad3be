//! Command errors, with their exit codes, messages and JSON objects.

use std::io;

use roster_api::{
    error::{Reason, WriteOutcome},
    transport::HANDSHAKE_FAILED,
};
use roster_client::{Error, ErrorKind};
use tonic::Code;

use super::etcd;
use crate::wire::json::ErrorObject;

/// An error that terminates a command.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The arguments are invalid in a way that clap can't detect.
    #[error("{0}")]
    Usage(String),
    #[error("{}", format_call_error(.0))]
    Call(#[from] Error),
    /// Any other failure, such as a failed health check.
    #[error("{0}")]
    Other(String),
    #[error("{0}")]
    Unavailable(String),
    #[error("{0}")]
    OutcomeUnknown(String),
    /// Another process holds the lock.
    #[error("{0}")]
    LockBusy(String),
    /// The process has lost its lock or leadership, or its position in the queue of waiters.
    #[error("{0}")]
    LockLost(String),
    /// The child process couldn't be started. Holds the message and the exit code that a shell would use (126 or 127).
    #[error("{0}")]
    CannotStart(String, u8),
    /// SIGHUP has stopped a node. The exit code is the one that a shell reports for that signal.
    #[error("{0}")]
    Hangup(String),
    /// The output pipe is closed. The command exits silently with code 0.
    #[error("output pipe closed")]
    ClosedPipe,
    #[error("cannot write output: {0}")]
    Output(io::Error),
    #[error("cannot encode JSON: {0}")]
    Json(#[from] serde_json::Error),
}

impl Failure {
    /// Returns the exit code, as documented in `roster --help`.
    pub fn exit_code(&self) -> u8 {
        match self {
            Self::Hangup(_) => 129,
            Self::LockLost(_) => 6,
            Self::LockBusy(_) => 5,
            Self::OutcomeUnknown(_) => 4,
            Self::Call(error) if error.outcome() == Some(WriteOutcome::Unknown) => 4,
            Self::Call(error) if error.reason() == Some(Reason::OutcomeUnknown) => 4,
            Self::Call(error) if matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded) => 3,
            Self::Unavailable(_) => 3,
            Self::Usage(_) => 2,
            Self::Call(_) | Self::Other(_) | Self::Output(_) | Self::Json(_) => 1,
            Self::ClosedPipe => 0,
            Self::CannotStart(_, code) => *code,
        }
    }

    /// Returns true if a request definitely failed, for example because it was rejected. Returns false if the outcome
    /// is unknown, the call timed out or the cluster is unavailable. Only the `Call` and `Other` variants can be
    /// definite failures.
    pub(super) fn is_definite(&self) -> bool {
        match self {
            Self::Call(error) => {
                error.outcome() != Some(WriteOutcome::Unknown)
                    && error.reason() != Some(Reason::OutcomeUnknown)
                    && !matches!(error.code(), Code::Unavailable | Code::DeadlineExceeded)
            }
            Self::Other(_) => true,
            _ => false,
        }
    }

    /// Returns the message as one line. Control characters are replaced, because the text may come from a server.
    pub(super) fn message(&self) -> String {
        let line = self.to_string().replace(['\n', '\r', '\t'], " ");
        line.replace(super::table::is_control_char, "?")
    }

    pub(super) fn to_error_object(&self) -> ErrorObject {
        let code = match self {
            Self::Call(error) => return error_object(error),
            Self::Usage(_) => Code::InvalidArgument,
            Self::Unavailable(_) => Code::Unavailable,
            Self::OutcomeUnknown(_) => Code::DeadlineExceeded,
            Self::LockLost(_) | Self::Hangup(_) => Code::Aborted,
            Self::Other(_) | Self::LockBusy(_) | Self::CannotStart(..) => Code::FailedPrecondition,
            Self::Output(_) | Self::Json(_) | Self::ClosedPipe => Code::Internal,
        };
        let outcome = matches!(self, Self::OutcomeUnknown(_)).then_some(WriteOutcome::Unknown);
        ErrorObject::new(code, self.message(), outcome, None, None)
    }
}

/// Formats an RPC error, with advice for the user.
fn format_call_error(error: &Error) -> String {
    let mut line = error.to_string();
    for (field, description) in error.detail().into_iter().flat_map(|detail| &detail.violations) {
        // The message usually includes the first violation already, so avoid repeating it.
        if !line.contains(field.as_str()) || !line.contains(description.as_str()) {
            line.push_str(&format!("; {field} {description}"));
        }
    }
    if let Some(advice) = advice(error) {
        line.push_str(&format!("; {advice}"));
    }
    if error.outcome() == Some(WriteOutcome::Unknown) {
        line.push_str("; the write may have been applied: check before retrying");
    }
    line
}

fn advice(error: &Error) -> Option<&'static str> {
    match &error.kind {
        ErrorKind::Unreachable(cause) if cause.starts_with(HANDSHAKE_FAILED) => {
            Some("check the scheme and the host name in --endpoints, and --ca or ROSTER_CA")
        }
        ErrorKind::Unreachable(..) if error.endpoint.starts_with("unix:") => {
            Some("check that the node is running, and that this user can open its data directory")
        }
        ErrorKind::Grpc(Code::Unauthenticated, _) => Some("pass the cluster's CA with --ca or ROSTER_CA"),
        ErrorKind::Unreachable(..) => {
            Some("check that the cluster is running, and set its address with --endpoints or ROSTER_ENDPOINTS")
        }
        ErrorKind::Grpc(_, message) if let Some(advice) = etcd::advice(message) => Some(advice),
        // The etcd API rejects requests with these codes and without a `Reason`. Such an error doesn't mean that the
        // client is connected to the wrong port, so give no advice.
        ErrorKind::Grpc(
            Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange | Code::ResourceExhausted,
            _,
        )
        | ErrorKind::TokenWithoutTls => None,
        ErrorKind::Grpc(..) => Some("check that this is the client port of a Roster node"),
        ErrorKind::Timeout(..) => Some("try again, or increase --timeout"),
        ErrorKind::ConnectionLost(..) | ErrorKind::PagesExpired(..) => Some("try again"),
        ErrorKind::Incomplete(..) => Some("client and server may have incompatible versions"),
        ErrorKind::Api(detail) => match detail.reason {
            Reason::NoLeader | Reason::NoQuorum => {
                Some("`roster cluster status` shows which nodes are down; `roster list --stale` still works")
            }
            Reason::LeaderChanged | Reason::ShuttingDown | Reason::NotReady | Reason::Overloaded => Some("try again"),
            Reason::TooStale => Some("increase --max-age, or read without --stale"),
            Reason::InstanceNotFound => Some("`roster list` shows the registered instances"),
            Reason::LeaseNotFound => {
                Some("`roster lease list` shows active leases; if the lease expired, register again")
            }
            Reason::LeaseExists => Some("use a different lease id, or set --ttl to match the existing lease"),
            Reason::RevisionMismatch => Some("read the instance again, and retry with its current revision"),
            Reason::Fenced => Some(
                "the instance was registered by a newer process or was deregistered; to take it over, \
                 register with a higher --incarnation, such as $(date +%s%N)",
            ),
            Reason::RevisionInFuture => Some("check that the requested revision came from this cluster"),
            Reason::TooManyInstances | Reason::TooManyLeases => {
                Some("remove unused instances or leases, or increase the limit with `roster cluster settings`")
            }
            Reason::ShareExceeded => {
                Some("remove unused data, or ask an administrator to raise the limit with `roster cluster settings`")
            }
            Reason::DiskFull => Some("free up disk space on the nodes, or deregister instances"),
            Reason::TokenInvalid => {
                Some("pass a valid token with --token-file or ROSTER_TOKEN; on a node, you can use --data-dir instead")
            }
            Reason::NotAllowed => Some("narrow the request, or ask an administrator for another token"),
            Reason::MemberNotFound | Reason::MembershipInProgress | Reason::NotCaughtUp => {
                Some("`roster cluster members` shows the state of the members")
            }
            Reason::QuorumAtRisk => Some("repair or remove the other voters first; see `roster cluster members`"),
            Reason::TooManyMembers => Some("remove a member first"),
            Reason::InvalidField
            | Reason::FormatNotActive
            | Reason::PageExpired
            | Reason::LastVoter
            | Reason::TooManyWatches
            | Reason::OutcomeUnknown => None,
        },
    }
}

pub(super) fn error_object(error: &Error) -> ErrorObject {
    let message = error
        .detail()
        .map_or_else(|| error.to_string(), |detail| detail.message.clone());
    ErrorObject::new(
        error.code(),
        message,
        error.outcome(),
        error.detail(),
        Some(&error.endpoint),
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use roster_api::error::ApiError;

    use super::*;

    fn api_failure(reason: Reason, outcome: Option<WriteOutcome>) -> Failure {
        let detail = ApiError {
            outcome,
            ..ApiError::new(reason, "test error")
        };
        Failure::Call(Error::new("n1:7400", ErrorKind::Api(Box::new(detail))))
    }

    #[test]
    fn failures_have_documented_exit_codes() {
        use WriteOutcome::{NotApplied, Unknown};
        let timeout = Error::new("n1:7400", ErrorKind::Timeout(Duration::from_secs(1)));
        for (failure, code) in [
            (api_failure(Reason::InvalidField, Some(NotApplied)), 1),
            (api_failure(Reason::InstanceNotFound, None), 1),
            (api_failure(Reason::Fenced, Some(NotApplied)), 1),
            (Failure::Other("no".into()), 1),
            (Failure::Usage("what?".into()), 2),
            (api_failure(Reason::NoLeader, None), 3),
            (api_failure(Reason::NoQuorum, Some(NotApplied)), 3),
            (timeout.clone().into(), 3),
            (api_failure(Reason::LeaderChanged, Some(Unknown)), 4),
            (api_failure(Reason::OutcomeUnknown, None), 4),
            (timeout.with_outcome(Unknown).into(), 4),
            (Failure::ClosedPipe, 0),
        ] {
            assert_eq!(failure.exit_code(), code, "{failure:?}");
        }
    }

    #[test]
    fn error_is_one_line_without_control_characters() {
        let kind = ErrorKind::Grpc(Code::Internal, "two\nlines\x1b[31m".into());
        let failure = Failure::Call(Error::new("n1:7400", kind));
        let line = failure.message();
        assert!(!line.contains(char::is_control), "{line:?}");
        assert!(line.contains("n1:7400 returned INTERNAL: two lines"), "{line}");
    }

    #[test]
    fn json_error_has_code_reason_outcome_and_details() {
        let detail = ApiError {
            outcome: Some(WriteOutcome::NotApplied),
            violations: vec![("instance.address".into(), "must not be empty".into())],
            retry_after: None,
            ..ApiError::new(Reason::InvalidField, "1 field is invalid")
        };
        let failure = Failure::Call(Error::new("n1:7400", ErrorKind::Api(Box::new(detail))));
        let json = serde_json::to_value(failure.to_error_object()).unwrap();
        assert_eq!(json["code"], "INVALID_ARGUMENT");
        assert_eq!(json["reason"], "INVALID_FIELD");
        assert_eq!(json["message"], "1 field is invalid");
        assert_eq!(json["outcome"], "not_applied");
        assert_eq!(json["details"]["fieldViolations"][0]["field"], "instance.address");
        assert_eq!(json["details"]["leader"], serde_json::Value::Null);
    }

    #[test]
    fn error_line_has_invalid_fields_and_advice() {
        let detail = ApiError {
            violations: vec![("instance.address".into(), "must not be empty".into())],
            ..ApiError::new(Reason::InvalidField, "1 field is invalid")
        };
        let failure = Failure::Call(Error::new("n1:7400", ErrorKind::Api(Box::new(detail))));
        assert_eq!(
            failure.message(),
            "INVALID_FIELD: 1 field is invalid; instance.address must not be empty"
        );
        assert!(
            api_failure(Reason::NoQuorum, None)
                .message()
                .contains("roster cluster status")
        );
    }
}
