//! etcd's errors. Clients match on the error messages, so the messages must equal those in etcd's `rpctypes`.

use tonic::Status;

use crate::{
    node::NodeError,
    registry::{InvalidFieldReason, Rejection},
    wire::{ApiError, etcd_errors},
};

/// Converts tonic's error for an oversized message, which only its text identifies. Leaves other errors unchanged.
pub(super) fn from_decoder(status: Status) -> Status {
    match status
        .message()
        .strip_prefix("Error, decoded message length too large: ")
    {
        Some(sizes) => Status::resource_exhausted(format!("grpc: received message larger than max ({sizes})")),
        None => status,
    }
}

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
        NodeError::ShuttingDown => Status::unavailable(etcd_errors::SERVER_STOPPED),
        NodeError::Overloaded { .. } => too_many_requests(),
        NodeError::DiskFull => no_space(),
        NodeError::RevisionInFuture { .. } => future_revision(),
        NodeError::Rejected { rejection, .. } => from_rejection(&rejection),
        NodeError::PageExpired | NodeError::TooManyWatches { .. } | NodeError::Quarantined(_) => {
            ApiError::from(error).into_status()
        }
    }
}

pub(super) fn from_rejection(rejection: &Rejection) -> Status {
    match rejection {
        Rejection::LeaseNotFound(_) => lease_not_found(),
        Rejection::LeaseExists { .. } => lease_exists(),
        Rejection::InvalidField { reason, .. } => match reason {
            InvalidFieldReason::KeyNotFound => invalid("key not found"),
            InvalidFieldReason::KeyQuotaExceeded(_) => no_space(),
            InvalidFieldReason::EntryBusy => too_many_requests(),
            _ => Status::invalid_argument(rejection.to_string()),
        },
        Rejection::TooManyInstances { .. } | Rejection::NamespaceFull { .. } | Rejection::TooManyLeases { .. } => {
            Status::resource_exhausted(rejection.to_string())
        }
        Rejection::InstanceNotFound(_)
        | Rejection::RevisionMismatch { .. }
        | Rejection::Fenced { .. }
        | Rejection::NeedsForce(_) => Status::aborted(rejection.to_string()),
    }
}

pub(super) fn too_many_requests() -> Status {
    Status::resource_exhausted(etcd_errors::TOO_MANY_REQUESTS)
}

fn no_space() -> Status {
    Status::resource_exhausted(etcd_errors::NO_SPACE)
}

pub(super) fn future_revision() -> Status {
    Status::out_of_range("etcdserver: mvcc: required revision is a future revision")
}

pub(super) fn no_leader() -> Status {
    Status::unavailable(etcd_errors::NO_LEADER)
}

pub(super) fn timed_out() -> Status {
    Status::unavailable(etcd_errors::TIMED_OUT)
}

pub(super) fn compacted() -> Status {
    Status::out_of_range(etcd_errors::COMPACTED)
}

pub(super) fn lease_not_found() -> Status {
    Status::not_found(etcd_errors::LEASE_NOT_FOUND)
}

pub(super) fn lease_exists() -> Status {
    Status::failed_precondition("etcdserver: lease already exists")
}

pub(super) fn invalid(message: &str) -> Status {
    Status::invalid_argument(format!("{}{message}", etcd_errors::PREFIX))
}

pub(super) fn too_many_operations() -> Status {
    Status::invalid_argument(etcd_errors::TOO_MANY_OPERATIONS)
}

pub(super) fn response_too_large(limit: usize) -> Status {
    Status::resource_exhausted(format!(
        "the response exceeds {limit} bytes: read a smaller range, or set a limit"
    ))
}
