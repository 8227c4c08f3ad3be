//! The errors of commands, with their exit codes, messages and JSON objects.

use std::{collections::BTreeMap, io};

use roster_client::{Error, code_name};
use serde::Serialize;
use tonic::Code;

use super::durations;
use crate::wire::error::{Reason, WriteOutcome};

/// The error with which a command ends.
#[derive(Debug)]
pub(super) enum Failure {
    /// The arguments are invalid in a way that clap can't detect.
    Usage(String),
    /// A call failed.
    Call(Error),
    /// Something else failed, or the result of a check was negative.
    Failed(String),
    /// The cluster is unavailable.
    Unavailable(String),
    /// The outcome is unknown.
    Unknown(String),
    /// A program couldn't be started. The exit code is the one that a shell would return.
    CannotStart(String, u8),
    /// The output pipe is closed. The command ends without a message and with exit code 0.
    ClosedPipe,
    /// The output can't be written for another reason.
    Output(io::Error),
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Call(error)
    }
}

impl Failure {
    pub(super) const FAILED: u8 = 1;
    pub(super) const USAGE: u8 = 2;
    pub(super) const UNAVAILABLE: u8 = 3;
    pub(super) const UNKNOWN: u8 = 4;

    /// Returns the exit code.
    pub(super) fn exit_code(&self) -> u8 {
        match self {
            Self::Usage(_) => Self::USAGE,
            Self::Failed(_) | Self::Output(_) => Self::FAILED,
            Self::Unavailable(_) => Self::UNAVAILABLE,
            Self::Unknown(_) => Self::UNKNOWN,
            Self::CannotStart(_, code) => *code,
            Self::ClosedPipe => 0,
            Self::Call(error) => {
                if error.outcome() == Some(WriteOutcome::Unknown) || error.reason() == Some(Reason::OutcomeUnknown) {
                    return Self::UNKNOWN;
                }
                match error.code() {
                    Code::Unavailable | Code::DeadlineExceeded => Self::UNAVAILABLE,
                    _ => Self::FAILED,
                }
            }
        }
    }

    /// Returns one line that says what failed and what to do.
    pub(super) fn line(&self) -> String {
        let text = match self {
            Self::Usage(text)
            | Self::Failed(text)
            | Self::Unavailable(text)
            | Self::Unknown(text)
            | Self::CannotStart(text, _) => text.clone(),
            Self::Output(error) => format!("cannot write the output: {error}"),
            Self::ClosedPipe => String::new(),
            Self::Call(error) => call_error(error),
        };
        // The text may come from a server. Make sure that it is one line and can't control the terminal.
        text.replace(['\n', '\r', '\t'], " ").replace(char::is_control, "?")
    }

    /// Returns the error as an object: `{code, reason, message, outcome, details}`.
    pub(super) fn object(&self) -> ErrorObject {
        match self {
            Self::Call(error) => ErrorObject::from_call(error),
            Self::Usage(_) => self.plain(Code::InvalidArgument, None),
            Self::Unavailable(_) => self.plain(Code::Unavailable, None),
            Self::Unknown(_) => self.plain(Code::DeadlineExceeded, Some(WriteOutcome::Unknown)),
            Self::Failed(_) | Self::CannotStart(..) => self.plain(Code::FailedPrecondition, None),
            Self::Output(_) | Self::ClosedPipe => self.plain(Code::Internal, None),
        }
    }

    fn plain(&self, code: Code, outcome: Option<WriteOutcome>) -> ErrorObject {
        ErrorObject {
            code: code_name(code),
            reason: None,
            message: self.line(),
            outcome: outcome.map(WriteOutcome::name),
            details: Details::default(),
        }
    }
}

/// Returns the error of a call with advice on what to do.
fn call_error(error: &Error) -> String {
    let mut line = error.to_string();
    if let Some(detail) = error.detail() {
        for (field, problem) in &detail.violations {
            // Most messages already contain the first field.
            if !line.contains(field.as_str()) || !line.contains(problem.as_str()) {
                line.push_str(&format!("; {field} {problem}"));
            }
        }
    }
    if let Some(advice) = advice(error) {
        line.push_str("; ");
        line.push_str(advice);
    }
    if error.outcome() == Some(WriteOutcome::Unknown) {
        line.push_str("; the write may have been applied: check before retrying");
    }
    line
}

fn advice(error: &Error) -> Option<&'static str> {
    match error {
        Error::Unreachable { .. } => {
            Some("check that the cluster is running, and set its address with --endpoints or ROSTER_ENDPOINTS")
        }
        Error::Grpc { .. } => Some("check that this is the client port of a Roster node"),
        Error::Timeout { .. } => Some("try again, or increase --timeout"),
        Error::ConnectionLost { .. } | Error::PagesExpired { .. } => Some("try again"),
        Error::Incomplete { .. } => Some("client and server may have incompatible versions"),
        Error::Api { detail, .. } => match detail.reason {
            Reason::NoLeader | Reason::NoQuorum => {
                Some("`roster cluster status` shows which nodes are down; reads still work with --stale")
            }
            Reason::LeaderChanged | Reason::ShuttingDown | Reason::NotReady | Reason::Overloaded => Some("try again"),
            Reason::TooStale => Some("increase --max-age, or read without --stale"),
            Reason::InstanceNotFound => Some("`roster list` shows the registered instances"),
            Reason::LeaseNotFound => Some("`roster lease list` shows the leases; if it has expired, register again"),
            Reason::LeaseExists => Some("use another id, or the TTL of the existing lease"),
            Reason::RevisionMismatch => Some("read the record again, and retry with its current revision"),
            Reason::Fenced => Some(
                "the instance was deregistered, or a later process has registered it; restart this process, or use \
                 `--incarnation $(date +%s%N)`",
            ),
            Reason::RevisionInFuture => Some("check that the position is from this cluster"),
            Reason::TooManyInstances | Reason::TooManyLeases => {
                Some("remove some, or increase the limit with `roster cluster settings`")
            }
            Reason::DiskFull => Some("free space on the nodes' disks, or deregister instances"),
            Reason::TokenInvalid | Reason::NotAllowed => Some("ask the administrator of the cluster"),
            Reason::MemberNotFound => Some("`roster cluster members` shows the members"),
            Reason::FormatNotActive => {
                Some("upgrade all nodes, then wait a minute; `roster cluster status -o wide` shows their versions")
            }
            Reason::InvalidField
            | Reason::PageExpired
            | Reason::LastVoter
            | Reason::MembershipInProgress
            | Reason::NotCaughtUp
            | Reason::TooManyWatches
            | Reason::OutcomeUnknown => None,
        },
    }
}

/// An error for scripts. Every field is present, and `null` if it has no value.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct ErrorObject {
    code: &'static str,
    reason: Option<&'static str>,
    message: String,
    outcome: Option<&'static str>,
    details: Details,
}

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
struct Details {
    endpoint: Option<String>,
    leader: Option<String>,
    /// A string, like all 64-bit numbers in the API's JSON.
    revision: Option<String>,
    metadata: BTreeMap<String, String>,
    field_violations: Vec<FieldViolation>,
    retry_after: Option<String>,
    quota: Option<Quota>,
    resource: Option<Resource>,
}

#[derive(Debug, Serialize)]
struct FieldViolation {
    field: String,
    description: String,
}

#[derive(Debug, Serialize)]
struct Quota {
    subject: String,
    description: String,
}

#[derive(Debug, Serialize)]
struct Resource {
    r#type: String,
    name: String,
}

impl ErrorObject {
    /// Returns the object for a failed call.
    pub(super) fn from_call(error: &Error) -> Self {
        let mut details = Details {
            endpoint: error.endpoint().map(str::to_owned),
            ..Details::default()
        };
        let mut message = error.to_string();
        if let Some(detail) = error.detail() {
            detail.message.clone_into(&mut message);
            details.leader.clone_from(&detail.leader);
            details.revision = detail.revision.map(|revision| revision.to_string());
            details.metadata.clone_from(&detail.metadata);
            details.field_violations = detail
                .violations
                .iter()
                .map(|(field, description)| FieldViolation {
                    field: field.clone(),
                    description: description.clone(),
                })
                .collect();
            details.retry_after = detail.retry_after.map(durations::json);
            details.quota = detail
                .quota
                .clone()
                .map(|(subject, description)| Quota { subject, description });
            details.resource = detail.resource.clone().map(|(r#type, name)| Resource { r#type, name });
        }
        Self {
            code: code_name(error.code()),
            reason: error.reason().map(Reason::name),
            message,
            outcome: error.outcome().map(WriteOutcome::name),
            details,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::wire::error::ApiError;

    fn refused(reason: Reason, outcome: Option<WriteOutcome>) -> Failure {
        Failure::Call(Error::Api {
            endpoint: "n1:7400".into(),
            detail: Box::new(ApiError {
                outcome,
                ..ApiError::new(reason, "test error")
            }),
        })
    }

    #[test]
    fn failures_have_documented_exit_codes() {
        use WriteOutcome::{NotApplied, Unknown};
        let no_answer = |outcome| {
            Failure::Call(Error::Timeout {
                endpoint: "n1:7400".into(),
                waited: Duration::from_secs(1),
                outcome,
            })
        };
        for (failure, code) in [
            (refused(Reason::InvalidField, Some(NotApplied)), 1),
            (refused(Reason::InstanceNotFound, None), 1),
            (refused(Reason::Fenced, Some(NotApplied)), 1),
            (Failure::Failed("no".into()), 1),
            (Failure::Usage("what?".into()), 2),
            (refused(Reason::NoLeader, None), 3),
            (refused(Reason::NoQuorum, Some(NotApplied)), 3),
            (no_answer(None), 3),
            (refused(Reason::LeaderChanged, Some(Unknown)), 4),
            (refused(Reason::OutcomeUnknown, None), 4),
            (no_answer(Some(Unknown)), 4),
            (Failure::ClosedPipe, 0),
        ] {
            assert_eq!(failure.exit_code(), code, "{failure:?}");
        }
    }

    #[test]
    fn error_is_one_line_without_control_characters() {
        let failure = Failure::Call(Error::Grpc {
            endpoint: "n1:7400".into(),
            code: Code::Internal,
            message: "two\nlines\x1b[31m".into(),
            outcome: None,
        });
        let line = failure.line();
        assert!(!line.contains(char::is_control), "{line:?}");
        assert!(line.contains("n1:7400 returned INTERNAL: two lines"), "{line}");
    }

    #[test]
    fn json_error_has_code_reason_outcome_and_details() {
        let failure = Failure::Call(Error::Api {
            endpoint: "n1:7400".into(),
            detail: Box::new(ApiError {
                outcome: Some(WriteOutcome::NotApplied),
                violations: vec![("instance.address".into(), "must not be empty".into())],
                retry_after: None,
                ..ApiError::new(Reason::InvalidField, "1 field is invalid")
            }),
        });
        let json = serde_json::to_value(failure.object()).expect("plain data");
        assert_eq!(json["code"], "INVALID_ARGUMENT");
        assert_eq!(json["reason"], "INVALID_FIELD");
        assert_eq!(json["message"], "1 field is invalid");
        assert_eq!(json["outcome"], "not_applied");
        assert_eq!(json["details"]["fieldViolations"][0]["field"], "instance.address");
        assert_eq!(json["details"]["leader"], serde_json::Value::Null);
    }

    #[test]
    fn error_line_has_invalid_fields_and_advice() {
        let failure = Failure::Call(Error::Api {
            endpoint: "n1:7400".into(),
            detail: Box::new(ApiError {
                violations: vec![("instance.address".into(), "must not be empty".into())],
                ..ApiError::new(Reason::InvalidField, "1 field is invalid")
            }),
        });
        assert_eq!(
            failure.line(),
            "INVALID_FIELD: 1 field is invalid; instance.address must not be empty"
        );
        assert!(refused(Reason::NoQuorum, None).line().contains("roster cluster status"));
    }
}
