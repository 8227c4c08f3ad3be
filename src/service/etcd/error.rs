//! etcd's errors. Clients compare their texts, so these are the ones in etcd's `rpctypes`.

use tonic::Status;

use crate::{node::NodeError, registry::Rejection, wire::ApiError};

pub(super) fn from_node(error: NodeError) -> Status {
    match error {
        NodeError::NoLeader | NodeError::NoQuorum { .. } => no_leader(),
        NodeError::LeaderChanged => {
            Status::unavailable("etcdserver: request timed out, possibly due to previous leader failure")
        }
        NodeError::OutcomeUnknown
        | NodeError::OutcomeEvicted
        | NodeError::QuorumLost
        | NodeError::Behind
        | NodeError::TooStale { .. } => timed_out(),
        NodeError::ShuttingDown => Status::unavailable("etcdserver: server stopped"),
        NodeError::Overloaded { .. } => Status::resource_exhausted("etcdserver: too many requests"),
        NodeError::DiskFull => Status::resource_exhausted("etcdserver: mvcc: database space exceeded"),
        NodeError::RevisionInFuture { .. } => {
            Status::out_of_range("etcdserver: mvcc: required revision is a future revision")
        }
        NodeError::Rejected {
            rejection: Rejection::LeaseNotFound(_),
            ..
        } => lease_not_found(),
        NodeError::Rejected {
            rejection: Rejection::LeaseExists { .. },
            ..
        } => lease_exists(),
        NodeError::Rejected { .. } | NodeError::PageExpired | NodeError::TooManyWatches { .. } => {
            ApiError::from(error).into_status()
        }
    }
}

pub(super) fn no_leader() -> Status {
    Status::unavailable("etcdserver: no leader")
}

pub(super) fn timed_out() -> Status {
    Status::unavailable("etcdserver: request timed out")
}

pub(super) fn compacted() -> Status {
    Status::out_of_range("etcdserver: mvcc: required revision has been compacted")
}

pub(super) fn lease_not_found() -> Status {
    Status::not_found("etcdserver: requested lease not found")
}

pub(super) fn lease_exists() -> Status {
    Status::failed_precondition("etcdserver: lease already exists")
}

pub(super) fn invalid(message: &str) -> Status {
    Status::invalid_argument(format!("etcdserver: {message}"))
}

pub(super) fn response_too_large(limit: usize) -> Status {
    Status::resource_exhausted(format!(
        "the response has more than {limit} bytes: read a smaller range, or set a limit"
    ))
}
