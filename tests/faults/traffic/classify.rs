//! Classifies failed calls.
//!
//! A failed write is known to have had no effect in three cases: the state machine rejected it, the error's `outcome`
//! is `not_applied`, or the client couldn't connect. In all other cases it may have been applied.

use std::error::Error as _;

use roster_core::wire::{ApiError, Reason, WriteOutcome};
use tonic::{ConnectError, Status};

use crate::history::CallResult;

/// The failure reason if the client couldn't connect, so nothing was sent.
pub(super) const UNREACHABLE: &str = "UNREACHABLE";
/// The failure reason if no response arrived before the deadline.
pub(super) const DEADLINE: &str = "DEADLINE";
/// The failure reason if the client stopped waiting for the response.
pub(super) const GIVEN_UP: &str = "GIVEN_UP";

/// The reason recorded when an outcome is unknown because the client library hides its individual attempts.
pub(super) const HIDDEN_BY_LIBRARY: &str = "LIBRARY";

/// The rejections that depend on the state of the registry.
const REJECTION_REASONS: [Reason; 8] = [
    Reason::InstanceNotFound,
    Reason::LeaseNotFound,
    Reason::LeaseExists,
    Reason::RevisionMismatch,
    Reason::Fenced,
    Reason::TooManyInstances,
    Reason::TooManyLeases,
    Reason::InvalidField,
];

/// Classifies a failed write. A `REVISION_MISMATCH` carries the record's revision (0 if it doesn't exist), which the
/// caller needs in order to retry. All other rejections carry the registry's revision.
pub(super) fn classify_write(status: &Status) -> CallResult {
    let reason = reason(status);
    let Some(detail) = ApiError::from_status(status) else {
        return if reason == UNREACHABLE {
            CallResult::Failed { reason }
        } else {
            CallResult::Unknown { reason }
        };
    };
    if let Some(rejected) = as_rejection(&detail) {
        return rejected;
    }
    match detail.outcome {
        Some(WriteOutcome::NotApplied) => CallResult::Failed { reason },
        Some(WriteOutcome::Unknown) | None => CallResult::Unknown { reason },
    }
}

/// Classifies a failed read. Reads have no side effects, so the result is never `Unknown`.
pub(super) fn classify_read(status: &Status) -> CallResult {
    let rejected = ApiError::from_status(status).and_then(|detail| as_rejection(&detail));
    rejected.unwrap_or_else(|| CallResult::Failed { reason: reason(status) })
}

/// Classifies the error that the client library returned once it stopped retrying.
pub(super) fn classify_library_call(error: &roster_client::Error, is_read: bool) -> CallResult {
    if let Some(rejected) = error.detail().and_then(as_rejection) {
        return rejected;
    }
    let reason = match error.reason() {
        Some(reason) => reason.name().to_owned(),
        None => format!("{}: {error}", roster_client::code_name(error.code())),
    };
    if is_read || error.outcome() == Some(WriteOutcome::NotApplied) {
        CallResult::Failed { reason }
    } else {
        CallResult::Unknown { reason }
    }
}

fn as_rejection(detail: &ApiError) -> Option<CallResult> {
    let revision = i64::try_from(detail.revision?).ok()?;
    REJECTION_REASONS
        .contains(&detail.reason)
        .then(|| CallResult::Rejected {
            revision,
            reason: detail.reason.name().to_owned(),
        })
}

/// Returns the API's reason code, or the transport's error.
pub(super) fn reason(status: &Status) -> String {
    match ApiError::from_status(status) {
        Some(detail) => detail.reason.name().to_owned(),
        None if is_unreachable(status) => UNREACHABLE.to_owned(),
        None => format!("{:?}: {}", status.code(), root_cause(status)),
    }
}

/// Returns true if the client failed to connect, in which case nothing was sent.
fn is_unreachable(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.is::<ConnectError>() {
            return true;
        }
        source = error.source();
    }
    false
}

fn root_cause(status: &Status) -> String {
    let Some(mut last) = status.source() else {
        return status.message().to_owned();
    };
    while let Some(source) = last.source() {
        last = source;
    }
    last.to_string()
}

#[cfg(test)]
mod tests {

    use super::*;

    fn status(reason: Reason, outcome: Option<WriteOutcome>, revision: Option<u64>) -> Status {
        ApiError {
            outcome,
            revision,
            ..ApiError::new(reason, "test")
        }
        .into_status()
    }

    #[test]
    fn only_definite_failures_count_as_not_applied() {
        use WriteOutcome::{NotApplied, Unknown};
        let failed = |status| matches!(classify_write(&status), CallResult::Failed { .. });
        let unknown = |status| matches!(classify_write(&status), CallResult::Unknown { .. });
        assert!(failed(status(Reason::NoLeader, Some(NotApplied), None)));
        assert!(failed(status(Reason::InvalidField, Some(NotApplied), None)));
        assert!(unknown(status(Reason::NoQuorum, Some(Unknown), None)));
        assert!(unknown(status(Reason::LeaderChanged, None, None)));
        assert!(unknown(Status::unavailable("connection reset")));
        assert!(unknown(Status::invalid_argument("not a registry error")));
        assert!(unknown(Status::deadline_exceeded("timeout")));
    }

    #[test]
    fn rejection_carries_registry_revision() {
        let fenced = status(Reason::Fenced, Some(WriteOutcome::NotApplied), Some(7));
        let rejected = CallResult::Rejected {
            revision: 7,
            reason: "FENCED".into(),
        };
        assert_eq!(classify_write(&fenced), rejected);
        let missing = classify_read(&status(Reason::InstanceNotFound, None, Some(8)));
        assert!(matches!(missing, CallResult::Rejected { revision: 8, .. }));
        let no_quorum = classify_read(&status(Reason::NoQuorum, None, Some(8)));
        assert!(matches!(no_quorum, CallResult::Failed { .. }));
    }

    #[tokio::test]
    async fn refused_connection_counts_as_unreachable() {
        let address = crate::harness::loopback::free_address();
        let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap();
        let channel = roster_api::transport::Connector::default().channel(&endpoint);
        let mut leases = roster_core::wire::v1::leases_client::LeasesClient::new(channel);
        let refused = leases.revoke_lease(roster_core::wire::v1::RevokeLeaseRequest {
            lease_id: 1,
            ..Default::default()
        });
        let answer = classify_write(&refused.await.unwrap_err());
        assert_eq!(
            answer,
            CallResult::Failed {
                reason: UNREACHABLE.into()
            }
        );
    }
}
