//! Maps node errors to gRPC statuses and error details.

use tonic::{Code, Status};

use crate::{
    model::{InstanceKey, LeaseId, Revision},
    node::NodeError,
    registry::Rejection,
    wire::{ApiError, FieldErrors, Reason, WriteOutcome},
};

/// Returns the status of a failed read.
pub(super) fn read_error(error: impl Into<ApiError>) -> Status {
    error.into().into_status()
}

/// Returns the status of a failed write. The status says whether the write may have been applied.
pub(super) fn write_error(error: NodeError) -> Status {
    let outcome = match error {
        NodeError::LeaderChanged | NodeError::OutcomeUnknown | NodeError::OutcomeEvicted | NodeError::QuorumLost => {
            WriteOutcome::Unknown
        }
        NodeError::Rejected { .. }
        | NodeError::NoLeader
        | NodeError::NoQuorum { .. }
        | NodeError::Behind
        | NodeError::TooStale { .. }
        | NodeError::ShuttingDown
        | NodeError::Overloaded { .. }
        | NodeError::RevisionInFuture { .. }
        | NodeError::PageExpired
        | NodeError::TooManyWatches { .. }
        | NodeError::Quarantined(_)
        | NodeError::DiskFull => WriteOutcome::NotApplied,
    };
    with_outcome(error.into(), outcome)
}

/// Returns the gRPC status for a write that was rejected because of invalid fields.
pub(super) fn invalid_write_error(errors: FieldErrors) -> Status {
    with_outcome(errors.into(), WriteOutcome::NotApplied)
}

pub(super) fn with_outcome(mut error: ApiError, outcome: WriteOutcome) -> Status {
    error.outcome = Some(outcome);
    error.into_status()
}

/// Returns the gRPC status for a read that found nothing. The revision is included in the error details, because errors
/// have no response header.
pub(super) fn not_found(rejection: Rejection, revision: Revision) -> Status {
    read_error(NodeError::Rejected { rejection, revision })
}

/// Returns the status for a stream whose next message can't be read. Transport errors pass through unchanged.
pub(super) fn map_stream_error(status: Status) -> Status {
    match status.code() {
        Code::OutOfRange | Code::Internal if status.details().is_empty() => malformed_request(status.message()),
        _ => status,
    }
}

/// Returns the status for a request that is incomplete, too long or not valid protobuf. Such a request has no effect.
pub(super) fn malformed_request(description: &str) -> Status {
    let mut api_error = ApiError::new(Reason::InvalidField, format!("cannot read the request: {description}"));
    api_error.violations.push(("request".into(), description.into()));
    with_outcome(api_error, WriteOutcome::NotApplied)
}

impl From<NodeError> for ApiError {
    fn from(error: NodeError) -> Self {
        let message = error.to_string();
        let new = |reason| Self::new(reason, message);
        match error {
            NodeError::Rejected { rejection, revision } => {
                let mut error = rejection_to_api_error(rejection);
                // Don't overwrite the revision in a revision mismatch error: the client needs the record's revision,
                // not the registry's.
                error.revision.get_or_insert(revision.0);
                error
            }
            NodeError::NoLeader => new(Reason::NoLeader),
            NodeError::NoQuorum { leader } => Self {
                leader: leader.map(|name| name.to_string()),
                ..new(Reason::NoQuorum)
            },
            NodeError::Behind | NodeError::Quarantined(_) => new(Reason::NotReady),
            NodeError::LeaderChanged => new(Reason::LeaderChanged),
            NodeError::OutcomeUnknown | NodeError::OutcomeEvicted => new(Reason::OutcomeUnknown),
            NodeError::QuorumLost => new(Reason::NoQuorum),
            NodeError::TooStale { age, max_age } => Self {
                metadata: [("age_ms", age), ("max_age_ms", Some(max_age))]
                    .into_iter()
                    .filter_map(|(key, age)| Some((key.to_owned(), age?.as_millis().to_string())))
                    .collect(),
                ..new(Reason::TooStale)
            },
            NodeError::ShuttingDown => new(Reason::ShuttingDown),
            NodeError::Overloaded { call_kind } => {
                with_quota(new(Reason::Overloaded), "node", format!("queued {call_kind}"))
            }
            NodeError::RevisionInFuture { current, .. } => Self {
                revision: Some(current.0),
                ..new(Reason::RevisionInFuture)
            },
            NodeError::PageExpired => new(Reason::PageExpired),
            NodeError::TooManyWatches { limit } => {
                with_quota(new(Reason::TooManyWatches), "node", format!("{limit} watches"))
            }
            NodeError::DiskFull => with_quota(
                new(Reason::DiskFull),
                "cluster",
                "free disk space on a majority of the nodes",
            ),
        }
    }
}

fn rejection_to_api_error(rejection: Rejection) -> ApiError {
    let message = rejection.to_string();
    let new = |reason| ApiError::new(reason, message);
    let instance_resource = |key: &InstanceKey| Some(("instance".to_owned(), key.to_string()));
    let lease_resource = |id: LeaseId| Some(("lease".to_owned(), id.to_string()));
    match rejection {
        Rejection::InstanceNotFound(key) => ApiError {
            resource: instance_resource(&key),
            ..new(Reason::InstanceNotFound)
        },
        Rejection::LeaseNotFound(id) => ApiError {
            resource: lease_resource(id),
            ..new(Reason::LeaseNotFound)
        },
        Rejection::LeaseExists { lease_id, ttl } => ApiError {
            resource: lease_resource(lease_id),
            metadata: [("ttl_ms".to_owned(), ttl.as_ms().to_string())].into(),
            ..new(Reason::LeaseExists)
        },
        Rejection::RevisionMismatch { key, current } => ApiError {
            resource: instance_resource(&key),
            revision: Some(current.0),
            ..new(Reason::RevisionMismatch)
        },
        Rejection::Fenced { key, current } => ApiError {
            resource: instance_resource(&key),
            metadata: [("incarnation".to_owned(), current.to_string())].into(),
            ..new(Reason::Fenced)
        },
        Rejection::TooManyInstances { lease_id, limit } => {
            let subject = lease_id.map_or_else(|| "cluster".to_owned(), |id| format!("lease {id}"));
            with_quota(new(Reason::TooManyInstances), &subject, format!("{limit} instances"))
        }
        Rejection::NamespaceFull { namespace, limit } => with_quota(
            new(Reason::TooManyInstances),
            &format!("namespace {namespace}"),
            format!("{limit} instances"),
        ),
        Rejection::TooManyLeases { limit } => {
            with_quota(new(Reason::TooManyLeases), "cluster", format!("{limit} leases"))
        }
        Rejection::NeedsForce(reason) => ApiError {
            violations: vec![("force".into(), reason.to_string())],
            ..new(Reason::InvalidField)
        },
        Rejection::InvalidField { path, reason } => ApiError {
            violations: vec![(path, reason.to_string())],
            ..new(Reason::InvalidField)
        },
    }
}

pub(super) fn with_quota(mut error: ApiError, subject: &str, limit: impl Into<String>) -> ApiError {
    error.quota = Some((subject.into(), limit.into()));
    error
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::model::{Incarnation, InstanceId, LeaseId, Namespace, NodeName, Revision, ServiceName, Ttl};
    use crate::registry::InvalidFieldReason;

    fn key() -> InstanceKey {
        InstanceKey::new(
            Namespace::default(),
            ServiceName::parse("web").unwrap(),
            InstanceId::parse("a").unwrap(),
        )
    }

    fn write_error(error: NodeError) -> ApiError {
        let status = super::write_error(error);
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
    fn only_write_errors_report_write_outcome() {
        let is_not_applied = |error| write_error(error).outcome == Some(WriteOutcome::NotApplied);
        assert!(is_not_applied(NodeError::NoLeader));
        assert!(is_not_applied(NodeError::NoQuorum { leader: None }));
        assert!(is_not_applied(NodeError::ShuttingDown));
        assert!(is_not_applied(NodeError::Overloaded { call_kind: "writes" }));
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
            write_error(NodeError::OutcomeEvicted).outcome,
            Some(WriteOutcome::Unknown)
        );
        assert_eq!(
            ApiError::from_status(&read_error(NodeError::NoLeader)).unwrap().outcome,
            None
        );
    }

    #[test]
    fn not_found_error_includes_revision() {
        for status in [
            not_found(Rejection::InstanceNotFound(key()), Revision(7)),
            not_found(Rejection::LeaseNotFound(LeaseId(3)), Revision(7)),
        ] {
            let api_error = ApiError::from_status(&status).unwrap();
            assert_eq!((api_error.revision, api_error.outcome), (Some(7), None));
            assert!(api_error.resource.is_some());
        }
    }

    #[test]
    fn errors_include_structured_details() {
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
            reason: InvalidFieldReason::TooManyTags(65),
        };
        let description = "would result in 65 tags; at most 64 are allowed";
        assert_eq!(rejection(field).violations, [("add_tags".into(), description.into())]);
        for error in [
            NodeError::Overloaded { call_kind: "reads" },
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
