//! The reasons why the state machine rejects commands.
//!
//! Rejections are stored to deduplicate retries, so they are part of the replicated state. They hold structured data
//! rather than message strings, so that rewording an error in a new release can't make nodes diverge.

use super::{EXAMINED_KEYS_MAX, limits::DEDUP_RETENTION};
use crate::model::{
    Incarnation, InstanceKey, LeaseId, Namespace, Revision, Ttl,
    limits::{METADATA_ENTRIES_MAX, RECORD_MAX_BYTES, SETTING_SCOPES_MAX, TAGS_MAX, TOKENS_MAX},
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
    /// The caller's incarnation is stale: it was deregistered, or a newer incarnation has registered the instance.
    #[error("{key} was taken over by a later process, or deregistered (incarnation {current})")]
    Fenced {
        key: InstanceKey,
        /// The record's incarnation. If the record was removed, writes with this incarnation or a lower one are
        /// rejected.
        current: Incarnation,
    },
    #[error("too many {}: the limit is {limit}", describe_scope(*lease_id))]
    TooManyInstances {
        /// The lease that is at its limit, or `None` for the cluster-wide limit.
        lease_id: Option<LeaseId>,
        limit: u64,
    },
    #[error("too many instances in namespace {namespace}: its quota is {limit}")]
    NamespaceFull { namespace: Namespace, limit: u64 },
    #[error("too many leases in the cluster: the limit is {limit}")]
    TooManyLeases { limit: u64 },
    /// A field has a value that is invalid in the current state.
    #[error("{path}: {reason}")]
    InvalidField { path: String, reason: InvalidFieldReason },
    #[error("force: {0}")]
    NeedsForce(Box<ForceReason>),
}

/// The reason why a rule is only set with `force`.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForceReason {
    /// `services` has the first of `count` names.
    #[error(
        "is needed, because no serving instance would be left of {}{}",
        services.join(", "),
        if *count > services.len() as u64 { format!(" and others, {count} in all") } else { String::new() }
    )]
    Empties { services: Vec<String>, count: u64 },
    #[error("is needed, because no instance has the version {}", .0.join(" or "))]
    UnknownVersions(Vec<String>),
    #[error("is needed, because the rule covers no instance")]
    CoversNothing,
}

impl Rejection {
    pub(super) fn invalid_field(path: impl Into<String>, reason: InvalidFieldReason) -> Self {
        let path = path.into();
        Self::InvalidField { path, reason }
    }
}

/// The reason why a field has an invalid value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidFieldReason {
    #[error(
        "was already used in the last {} s for a request with different contents; use a new id for each request",
        DEDUP_RETENTION.as_secs()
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
    #[error("must be unique, but an earlier instance in the batch has the same key")]
    DuplicateKey,
    #[error("would result in {0} tags; at most {TAGS_MAX} are allowed")]
    TooManyTags(u64),
    #[error("would result in {0} metadata entries; at most {METADATA_ENTRIES_MAX} are allowed")]
    TooManyMetadataEntries(u64),
    #[error("would result in a record of {0} bytes; at most {RECORD_MAX_BYTES} are allowed")]
    RecordTooLarge(u64),
    #[error("must be at least {0} (the current usage)")]
    BelowCurrentUsage(u64),
    #[error("must not exceed the format_max setting ({0})")]
    AboveFormatMax(u64),
    #[error("must be 0 (auto) or at least {0}, the log format version in use; downgrades are not supported")]
    BelowFormatInUse(u64),
    #[error("must exist if ignore_value or ignore_lease is set")]
    KeyNotFound,
    #[error("would release the key's Consul lock; write without a lease to keep the lock, or delete the key first")]
    KeyLocked,
    #[error("would make the stored keys larger than the max_total_key_bytes setting ({0})")]
    KeyQuotaExceeded(u64),
    #[error("would compare or delete more than {EXAMINED_KEYS_MAX} keys; use smaller ranges")]
    TooManyKeysExamined,
    #[error("covers more keys than are allowed while the cluster is busy; try again")]
    EntryBusy,
    #[error("must have a create_revision and a version that the key can have reached by revision {0}")]
    ImpossibleOrigin(u64),
    #[error("already belongs to a token; revoke that token first, or use a different value")]
    TokenExists,
    #[error("would exceed the token limit; at most {TOKENS_MAX} are allowed")]
    TooManyTokens,
    #[error("cannot be reduced until an admin token exists; create one with `roster auth token create NAME --admin`")]
    NoAdminToken,
    #[error("belongs to no token")]
    TokenNotFound,
    #[error("differ from those of the token, which somebody else has changed")]
    OtherGrants,
    #[error("would result in {0} elements; at most {SETTING_SCOPES_MAX} are allowed")]
    TooManyScopes(u64),
    #[error("would exceed the limit of {0} rules")]
    TooManyRules(u64),
    #[error("is outdated, because somebody else has changed the rule")]
    OtherRule,
    #[error("must be at most {0} bytes while the registered instances use too much memory; remove large instances")]
    RecordQuotaExceeded(u64),
}

fn describe_scope(lease_id: Option<LeaseId>) -> String {
    match lease_id {
        Some(id) => format!("instances and keys for lease {id}"),
        None => "instances for the cluster".to_owned(),
    }
}
