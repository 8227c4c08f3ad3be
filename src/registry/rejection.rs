//! The reasons why the state machine rejects commands.
//!
//! Rejections are stored to deduplicate retries, so they are part of the replicated state. They hold structured data
//! rather than message strings, so that rewording an error in a new release can't make nodes diverge.

use super::requests::REQUEST_RETENTION;
use crate::model::{
    Incarnation, InstanceKey, LeaseId, Revision, Ttl,
    limits::{METADATA_MAX, RECORD_MAX_BYTES, TAGS_MAX},
};

/// The reason why the state machine rejected a command. Rejections are deterministic, and a rejected command has no
/// effect.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Rejection {
    #[error("instance {0} not found")]
    InstanceNotFound(InstanceKey),
    #[error("lease {0} not found: it never existed, was revoked, or has expired")]
    LeaseNotFound(LeaseId),
    #[error("lease {lease_id} already exists with a TTL of {} ms", ttl.as_ms())]
    LeaseExists { lease_id: LeaseId, ttl: Ttl },
    #[error("revision mismatch: {key} has mod_revision {current}")]
    RevisionMismatch {
        key: InstanceKey,
        /// The record's `mod_revision`, or 0 if there is no record.
        current: Revision,
    },
    /// A later incarnation has registered the instance, or the caller's incarnation has been deregistered.
    #[error("stale incarnation: {key} was already registered or deregistered by incarnation {current} or later")]
    Fenced {
        key: InstanceKey,
        /// The record's incarnation or, if the record was removed, the highest incarnation that its fence rejects.
        current: Incarnation,
    },
    #[error("too many instances: {} may have at most {limit}", limit_scope(*lease_id))]
    TooManyInstances {
        /// The lease that is at its limit, or `None` for the cluster-wide limit.
        lease_id: Option<LeaseId>,
        limit: u64,
    },
    #[error("too many leases: the cluster may have at most {limit}")]
    TooManyLeases { limit: u64 },
    /// A field has a value that is invalid in the current state.
    #[error("{path}: {problem}")]
    InvalidField { path: String, problem: FieldProblem },
}

impl Rejection {
    pub(super) fn invalid(path: impl Into<String>, problem: FieldProblem) -> Self {
        let path = path.into();
        Self::InvalidField { path, problem }
    }
}

/// The reason why a field has an invalid value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FieldProblem {
    #[error(
        "was used for another call less than {} s ago; use a new request id for each call",
        REQUEST_RETENTION.as_secs()
    )]
    RequestIdReused,
    #[error(
        "must be between {} and {}, or 0 to use the next free id",
        LeaseId::FIRST_CALLER_CHOSEN,
        i64::MAX
    )]
    LeaseIdReserved,
    #[error("must be a shared lease, but lease {0} belongs to a single instance")]
    LeaseNotShared(LeaseId),
    #[error("must be lease_id or permanent; batches do not support own_lease")]
    BatchWithOwnLease,
    #[error("must be unique, but an earlier instance of the batch has the same key")]
    DuplicateKey,
    #[error("would result in {0} tags; at most {TAGS_MAX} are allowed")]
    TooManyTags(u64),
    #[error("would result in {0} metadata entries; at most {METADATA_MAX} are allowed")]
    TooManyMetadataEntries(u64),
    #[error("would result in a record of {0} bytes; at most {RECORD_MAX_BYTES} are allowed")]
    RecordTooLarge(u64),
    #[error("must be at least {0} (the current usage)")]
    BelowCurrentUsage(u64),
    #[error("must be at most {0} (the format_max setting)")]
    AboveFormatMax(u64),
    #[error("must be 0 or at least {0} (the active format); formats cannot be downgraded")]
    BelowFormatInUse(u64),
}

fn limit_scope(lease_id: Option<LeaseId>) -> String {
    lease_id.map_or_else(|| "the cluster".to_owned(), |id| format!("lease {id}"))
}
