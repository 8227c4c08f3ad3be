//! The etcd error messages that Roster both sends and recognizes. etcd's errors can only be identified by message.

use tonic::Status;

use crate::error::{ApiError, Reason, WriteOutcome};

/// The prefix of etcd's server error messages.
pub const PREFIX: &str = "etcdserver: ";

pub const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
pub const NO_LEADER: &str = "etcdserver: no leader";
pub const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
pub const SERVER_STOPPED: &str = "etcdserver: server stopped";
pub const TIMED_OUT: &str = "etcdserver: request timed out";
pub const TOO_MANY_OPERATIONS: &str = "etcdserver: too many operations in txn request";
pub const TOO_MANY_REQUESTS: &str = "etcdserver: too many requests";
/// Roster's own message for an operation of a transaction that is empty, or that only a later release knows.
pub const UNKNOWN_OPERATION: &str = "an operation has no request";

/// The etcd errors that guarantee that a write wasn't applied, each with Roster's equivalent reason.
const DEFINITE_ERRORS: [(&str, Reason); 4] = [
    (SERVER_STOPPED, Reason::ShuttingDown),
    (NO_LEADER, Reason::NoLeader),
    (TOO_MANY_REQUESTS, Reason::Overloaded),
    (LEASE_NOT_FOUND, Reason::LeaseNotFound),
];

/// Converts the etcd errors in `DEFINITE_ERRORS` to Roster errors that are marked as not applied, so that the client
/// library knows whether it may retry.
pub async fn mark_definite_errors<R>(call: impl Future<Output = Result<R, Status>>) -> Result<R, Status> {
    call.await.map_err(|status| {
        let Some(&(text, reason)) = DEFINITE_ERRORS.iter().find(|(known, _)| status.message() == *known) else {
            return status;
        };
        let mut error = ApiError::new(reason, text.trim_start_matches(PREFIX));
        error.outcome = Some(WriteOutcome::NotApplied);
        error.into_status()
    })
}
