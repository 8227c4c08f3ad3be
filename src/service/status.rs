//! Maps the node's errors to gRPC statuses and their details, in one exhaustive table.

use tonic::{Code, Status};

use crate::{
    model::{InstanceKey, Revision},
    node::NodeError,
    registry::Rejection,
    wire::{ApiError, FieldErrors, Reason, WriteOutcome},
};

/// The kind of a call. Only the error of a write says whether the write may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallKind {
    /// A call that changes nothing.
    Read,
    /// A call that may have an effect.
    Write,
}

/// Converts a node error to a gRPC status.
pub(super) fn error_status(error: NodeError, kind: CallKind) -> Status {
    to_api_error(error, kind).into_status()
}

/// Returns the status for a request with invalid fields.
pub(super) fn invalid_fields(errors: FieldErrors, kind: CallKind) -> Status {
    let mut api_error = ApiError::from(errors);
    api_error.outcome = (kind == CallKind::Write).then_some(WriteOutcome::NotApplied);
    api_error.into_status()
}

/// Returns the status for an instance that doesn't exist at `revision`.
pub(super) fn instance_not_found(key: InstanceKey, revision: Revision) -> Status {
    not_found(Rejection::InstanceNotFound(key), revision)
}

/// Returns the status for a lease that doesn't exist at `revision`.
pub(super) fn lease_not_found(id: crate::model::LeaseId, revision: Revision) -> Status {
    not_found(Rejection::LeaseNotFound(id), revision)
}

/// Returns a not-found status with the revision of the read. The revision goes into the details, because errors have no
/// response header.
fn not_found(rejection: Rejection, revision: Revision) -> Status {
    let mut api_error = rejection_to_api_error(rejection);
    api_error.revision = Some(revision.0);
    api_error.into_status()
}

/// Returns the status for a stream whose next message can't be read. Transport errors pass through unchanged.
pub(super) fn stream_error(status: Status) -> Status {
    match status.code() {
        Code::OutOfRange | Code::Internal if status.details().is_empty() => malformed_request(status.message()),
        _ => status,
    }
}

/// Returns the status for a request that is incomplete, too long or not valid protobuf. Such a request has no effect.
pub(super) fn malformed_request(problem: &str) -> Status {
    let mut api_error = ApiError::new(Reason::InvalidField, format!("cannot read the request: {problem}"));
    api_error.violations.push(("request".into(), problem.into()));
    api_error.outcome = Some(WriteOutcome::NotApplied);
    api_error.into_status()
}

pub(super) fn to_api_error(error: NodeError, kind: CallKind) -> ApiError {
    let message = error.to_string();
    let mut outcome_unknown = false;
    let mut api_error = match error {
        NodeError::Rejected { rejection, revision } => {
            let mut api_error = rejection_to_api_error(rejection);
            // A revision mismatch already carries the record's revision, which is what the client needs.
            api_error.revision.get_or_insert(revision.0);
            api_error
        }
        NodeError::NoLeader => ApiError::new(Reason::NoLeader, message),
        NodeError::NoQuorum { leader } => {
            let mut api_error = ApiError::new(Reason::NoQuorum, message);
            api_error.leader = leader.map(|name| name.to_string());
            api_error
        }
        NodeError::Behind => ApiError::new(Reason::NotReady, message),
        NodeError::LeaderChanged => {
            outcome_unknown = true;
            ApiError::new(Reason::LeaderChanged, message)
        }
        NodeError::OutcomeUnknown | NodeError::OutcomeForgotten => {
            outcome_unknown = true;
            ApiError::new(Reason::OutcomeUnknown, message)
        }
        NodeError::QuorumLost => {
            outcome_unknown = true;
            ApiError::new(Reason::NoQuorum, message)
        }
        NodeError::TooStale { age, max_age } => {
            let mut api_error = ApiError::new(Reason::TooStale, message);
            api_error
                .metadata
                .extend(age.map(|age| ("age_ms".to_owned(), age.as_millis().to_string())));
            api_error
                .metadata
                .insert("max_age_ms".to_owned(), max_age.as_millis().to_string());
            api_error
        }
        NodeError::ShuttingDown => ApiError::new(Reason::ShuttingDown, message),
        NodeError::Overloaded { what } => {
            let quota = ("node".to_owned(), format!("queued {what}"));
            with_quota(ApiError::new(Reason::Overloaded, message), quota)
        }
        NodeError::RevisionInFuture { current, .. } => {
            let mut api_error = ApiError::new(Reason::RevisionInFuture, message);
            api_error.revision = Some(current.0);
            api_error
        }
        NodeError::PageExpired => ApiError::new(Reason::PageExpired, message),
        NodeError::TooManyWatches { limit } => {
            let quota = ("node".to_owned(), format!("{limit} watches"));
            with_quota(ApiError::new(Reason::TooManyWatches, message), quota)
        }
        NodeError::DiskFull => {
            let quota = ("cluster".to_owned(), "disk space on a majority of the nodes".to_owned());
            with_quota(ApiError::new(Reason::DiskFull, message), quota)
        }
    };
    api_error.outcome = match kind {
        CallKind::Read => None,
        CallKind::Write if outcome_unknown => Some(WriteOutcome::Unknown),
        CallKind::Write => Some(WriteOutcome::NotApplied),
    };
    api_error
}

fn rejection_to_api_error(rejection: Rejection) -> ApiError {
    let message = rejection.to_string();
    let instance_resource = |key: &InstanceKey| Some(("instance".to_owned(), key.to_string()));
    let lease_resource = |id: crate::model::LeaseId| Some(("lease".to_owned(), id.to_string()));
    match rejection {
        Rejection::InstanceNotFound(key) => ApiError {
            resource: instance_resource(&key),
            ..ApiError::new(Reason::InstanceNotFound, message)
        },
        Rejection::LeaseNotFound(id) => ApiError {
            resource: lease_resource(id),
            ..ApiError::new(Reason::LeaseNotFound, message)
        },
        Rejection::LeaseExists { lease_id, ttl } => ApiError {
            resource: lease_resource(lease_id),
            metadata: [("ttl_ms".to_owned(), ttl.as_ms().to_string())].into(),
            ..ApiError::new(Reason::LeaseExists, message)
        },
        Rejection::RevisionMismatch { key, current } => ApiError {
            resource: instance_resource(&key),
            revision: Some(current.0),
            ..ApiError::new(Reason::RevisionMismatch, message)
        },
        Rejection::Fenced { key, current } => ApiError {
            resource: instance_resource(&key),
            metadata: [("incarnation".to_owned(), current.to_string())].into(),
            ..ApiError::new(Reason::Fenced, message)
        },
        Rejection::TooManyInstances { lease_id, limit } => {
            let subject = lease_id.map_or_else(|| "cluster".to_owned(), |id| format!("lease {id}"));
            let quota = (subject, format!("{limit} instances"));
            with_quota(ApiError::new(Reason::TooManyInstances, message), quota)
        }
        Rejection::TooManyLeases { limit } => {
            let quota = ("cluster".to_owned(), format!("{limit} leases"));
            with_quota(ApiError::new(Reason::TooManyLeases, message), quota)
        }
        Rejection::InvalidField { path, problem } => ApiError {
            violations: vec![(path, problem.to_string())],
            ..ApiError::new(Reason::InvalidField, message)
        },
    }
}

fn with_quota(mut api_error: ApiError, quota: (String, String)) -> ApiError {
    api_error.quota = Some(quota);
    api_error
}

pub(super) fn invalid_read(errors: FieldErrors) -> Status {
    invalid_fields(errors, CallKind::Read)
}

pub(super) fn invalid_write(errors: FieldErrors) -> Status {
    invalid_fields(errors, CallKind::Write)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::model::{Incarnation, InstanceId, LeaseId, Namespace, NodeName, Revision, ServiceName, Ttl};
    use crate::registry::FieldProblem;

    fn key() -> InstanceKey {
        InstanceKey::new(
            Namespace::default(),
            ServiceName::parse("web").unwrap(),
            InstanceId::parse("a").unwrap(),
        )
    }

    fn write_error(error: NodeError) -> ApiError {
        let status = error_status(error, CallKind::Write);
        let api_error = ApiError::from_status(&status).unwrap();
        assert_eq!(status.code(), api_error.reason.code());
        assert!(!status.message().is_empty());
        api_error
    }

    fn rejection(rejection: Rejection) -> ApiError {
        let api_error = write_error(NodeError::Rejected {
            rejection,
            revision: Revision(9),
        });
        assert!(api_error.reason.is_rejection(), "{api_error:?}");
        api_error
    }

    #[test]
    fn only_write_errors_have_outcome() {
        let is_not_applied = |error| write_error(error).outcome == Some(WriteOutcome::NotApplied);
        assert!(is_not_applied(NodeError::NoLeader));
        assert!(is_not_applied(NodeError::NoQuorum { leader: None }));
        assert!(is_not_applied(NodeError::ShuttingDown));
        assert!(is_not_applied(NodeError::Overloaded { what: "writes" }));
        assert!(is_not_applied(NodeError::DiskFull));
        assert!(is_not_applied(NodeError::Rejected {
            rejection: Rejection::LeaseNotFound(LeaseId(1)),
            revision: Revision(1)
        }));
        assert_eq!(
            write_error(NodeError::LeaderChanged).outcome,
            Some(WriteOutcome::Unknown)
        );
        assert_eq!(
            write_error(NodeError::OutcomeUnknown).outcome,
            Some(WriteOutcome::Unknown)
        );
        assert_eq!(
            write_error(NodeError::OutcomeForgotten).outcome,
            Some(WriteOutcome::Unknown)
        );
        assert_eq!(to_api_error(NodeError::NoLeader, CallKind::Read).outcome, None);
    }

    #[test]
    fn not_found_error_has_revision() {
        for status in [
            instance_not_found(key(), Revision(7)),
            lease_not_found(LeaseId(3), Revision(7)),
        ] {
            let api_error = ApiError::from_status(&status).unwrap();
            assert_eq!((api_error.revision, api_error.outcome), (Some(7), None));
            assert!(api_error.resource.is_some());
        }
    }

    #[test]
    fn errors_have_their_details() {
        let leader = NodeName::parse("n2").unwrap();
        assert_eq!(
            write_error(NodeError::NoQuorum { leader: Some(leader) })
                .leader
                .as_deref(),
            Some("n2")
        );
        let stale = NodeError::TooStale {
            age: Some(Duration::from_secs(3)),
            max_age: Duration::from_secs(1),
        };
        assert_eq!(write_error(stale).metadata["age_ms"], "3000");
        let future = NodeError::RevisionInFuture {
            requested: Revision(7),
            current: Revision(5),
        };
        assert_eq!(
            (write_error(future.clone()).reason, write_error(future).revision),
            (Reason::RevisionInFuture, Some(5))
        );
        let mismatch = rejection(Rejection::RevisionMismatch {
            key: key(),
            current: Revision(4),
        });
        assert_eq!(
            (mismatch.reason, mismatch.revision),
            (Reason::RevisionMismatch, Some(4))
        );
        let fenced = rejection(Rejection::Fenced {
            key: key(),
            current: Incarnation(8),
        });
        assert_eq!((fenced.reason, fenced.revision), (Reason::Fenced, Some(9)));
        assert_eq!(fenced.metadata["incarnation"], "8");
        let missing = rejection(Rejection::InstanceNotFound(key()));
        assert_eq!(missing.resource, Some(("instance".into(), "default/web/a".into())));
        let exists = Rejection::LeaseExists {
            lease_id: LeaseId(3),
            ttl: Ttl::DEFAULT,
        };
        assert_eq!(rejection(exists).resource, Some(("lease".into(), "3".into())));
        let field = Rejection::InvalidField {
            path: "add_tags".into(),
            problem: FieldProblem::TooManyTags(65),
        };
        let problem = "would result in 65 tags; at most 64 are allowed";
        assert_eq!(rejection(field).violations, [("add_tags".into(), problem.into())]);
        for error in [
            NodeError::Overloaded { what: "reads" },
            NodeError::TooManyWatches { limit: 3 },
            NodeError::DiskFull,
            NodeError::Rejected {
                rejection: Rejection::TooManyLeases { limit: 3 },
                revision: Revision(1),
            },
            NodeError::Rejected {
                rejection: Rejection::TooManyInstances {
                    lease_id: Some(LeaseId(3)),
                    limit: 3,
                },
                revision: Revision(1),
            },
        ] {
            let api_error = write_error(error);
            assert_eq!(api_error.reason.code(), Code::ResourceExhausted);
            assert!(api_error.quota.is_some() && api_error.retry_after.is_some());
        }
    }
}
