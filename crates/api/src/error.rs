//! API errors: reasons, gRPC codes and details.
//!
//! ```text
//! google.rpc.Status { code, message, details }
//!   ErrorInfo     { reason, domain: "roster", metadata: outcome, leader, revision, … }
//!   RetryInfo     the delay before a retry, if retrying is useful
//!   BadRequest    the paths of the invalid fields, for INVALID_FIELD
//!   QuotaFailure  the limit that was reached
//!   ResourceInfo  the instance or lease that is missing or conflicts
//! ```
//!
//! Every error has an `ErrorInfo`. [`ApiError::from_status`] is the inverse of [`ApiError::into_status`]. It decodes
//! the structured details and never parses the message text.

use std::{
    collections::{BTreeMap, HashMap},
    time::Duration,
};

use prost::Message as _;
use tonic::Code;
use tonic_types::{
    BadRequest, ErrorDetail, ErrorInfo, FieldViolation, QuotaFailure, ResourceInfo, RetryInfo, RpcStatusExt as _,
    StatusExt as _, pb,
};

use crate::time::duration_from_proto;

/// The `ErrorInfo.domain` of Roster's errors.
pub const DOMAIN: &str = "roster";
/// Error messages are truncated to this length, because they are sent in an HTTP/2 trailer.
const MESSAGE_MAX_BYTES: usize = 1 << 10;
const OUTCOME_KEY: &str = "outcome";
const LEADER_KEY: &str = "leader";
const REVISION_KEY: &str = "revision";

macro_rules! reasons {
    ($($(#[$doc:meta])* $reason:ident = $name:literal, $code:ident, $retry_ms:expr, $is_rejection:literal;)*) => {
        /// The reason why a call failed. Clients should match on the reason, not on the message.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason {
            $($(#[$doc])* $reason,)*
        }

        impl Reason {
            /// All reasons.
            pub const ALL: &'static [Self] = &[$(Self::$reason),*];

            /// Returns the name of the reason in the API.
            #[must_use]
            pub fn name(self) -> &'static str {
                match self { $(Self::$reason => $name,)* }
            }

            /// Returns the gRPC code of the reason.
            #[must_use]
            pub fn code(self) -> Code {
                match self { $(Self::$reason => Code::$code,)* }
            }

            /// Returns the recommended delay before a retry, if retrying is useful.
            pub fn retry_after(self) -> Option<Duration> {
                let ms: Option<u64> = match self { $(Self::$reason => $retry_ms,)* };
                ms.map(Duration::from_millis)
            }

            /// Returns true if the state machine rejected the write. Unlike other errors, a rejection means that no
            /// earlier attempt of the write was applied either (within the deduplication window).
            #[must_use]
            pub fn is_rejection(self) -> bool {
                match self { $(Self::$reason => $is_rejection,)* }
            }
        }
    };
}

// Columns: API name, gRPC code, retry delay in milliseconds, and the value of `Reason::is_rejection`.
reasons! {
    /// No leader is known.
    NoLeader = "NO_LEADER", Unavailable, Some(200), false;
    /// A quorum is not reachable.
    NoQuorum = "NO_QUORUM", Unavailable, Some(500), false;
    /// The leader changed during the call.
    LeaderChanged = "LEADER_CHANGED", Unavailable, Some(100), false;
    /// The node is shutting down. Retry on another node.
    ShuttingDown = "SHUTTING_DOWN", Unavailable, Some(100), false;
    /// The node is starting or catching up, and can't serve requests yet.
    NotReady = "NOT_READY", Unavailable, Some(500), false;
    /// The node's state is older than the request allows.
    TooStale = "TOO_STALE", Unavailable, Some(500), false;
    /// A field of the request is invalid.
    InvalidField = "INVALID_FIELD", InvalidArgument, None, true;
    /// The instance doesn't exist.
    InstanceNotFound = "INSTANCE_NOT_FOUND", NotFound, None, true;
    /// The lease expired, was revoked, was removed with its instance, or never existed.
    LeaseNotFound = "LEASE_NOT_FOUND", NotFound, None, true;
    /// The member doesn't exist.
    MemberNotFound = "MEMBER_NOT_FOUND", NotFound, None, false;
    /// The lease already exists with a different TTL.
    LeaseExists = "LEASE_EXISTS", AlreadyExists, None, true;
    /// The `mod_revision` of the record doesn't match the expected revision.
    RevisionMismatch = "REVISION_MISMATCH", Aborted, None, true;
    /// The page token's revision is no longer available. Restart the list from the first page.
    PageExpired = "PAGE_EXPIRED", Aborted, None, false;
    /// The caller's incarnation is stale: it was deregistered, or a later incarnation has registered the instance.
    Fenced = "FENCED", FailedPrecondition, None, true;
    /// The last voter can't be removed.
    LastVoter = "LAST_VOTER", FailedPrecondition, None, false;
    /// Too few of the remaining voters are running and up to date to form a quorum after the removal.
    QuorumAtRisk = "QUORUM_AT_RISK", FailedPrecondition, None, false;
    /// The cluster would have too many members or voters.
    TooManyMembers = "TOO_MANY_MEMBERS", FailedPrecondition, None, false;
    /// Another membership change is in progress.
    MembershipInProgress = "MEMBERSHIP_IN_PROGRESS", FailedPrecondition, None, false;
    /// The member's log is behind, or the member doesn't respond.
    NotCaughtUp = "NOT_CAUGHT_UP", FailedPrecondition, None, false;
    /// Not all nodes run a version that supports the request.
    FormatNotActive = "FORMAT_NOT_ACTIVE", FailedPrecondition, None, false;
    /// The cluster hasn't reached the requested revision.
    RevisionInFuture = "REVISION_IN_FUTURE", OutOfRange, None, false;
    /// The cluster, the namespace or the lease has reached the maximum number of instances.
    TooManyInstances = "TOO_MANY_INSTANCES", ResourceExhausted, Some(5_000), true;
    /// The cluster has reached the maximum number of leases.
    TooManyLeases = "TOO_MANY_LEASES", ResourceExhausted, Some(5_000), true;
    /// The stream or the node has reached the maximum number of watches.
    TooManyWatches = "TOO_MANY_WATCHES", ResourceExhausted, Some(5_000), false;
    /// The caller's token has used up its share of a cluster-wide limit.
    ShareExceeded = "SHARE_EXCEEDED", ResourceExhausted, Some(5_000), false;
    /// The node has too many pending requests.
    Overloaded = "OVERLOADED", ResourceExhausted, Some(500), false;
    /// Fewer than a quorum of the nodes have free disk space.
    DiskFull = "DISK_FULL", ResourceExhausted, Some(5_000), false;
    /// The deadline passed, but the write may still take effect.
    OutcomeUnknown = "OUTCOME_UNKNOWN", DeadlineExceeded, None, false;
    /// The token is missing, unknown or revoked.
    TokenInvalid = "TOKEN_INVALID", Unauthenticated, None, false;
    /// The token doesn't permit the call.
    NotAllowed = "NOT_ALLOWED", PermissionDenied, None, false;
}

impl Reason {
    /// Parses the result of [`Self::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|reason| reason.name() == name)
    }
}

/// Returns the name of a gRPC code as in the gRPC documentation, such as `NOT_FOUND`.
#[must_use]
pub fn code_name(code: Code) -> &'static str {
    match code {
        Code::Ok => "OK",
        Code::Cancelled => "CANCELLED",
        Code::Unknown => "UNKNOWN",
        Code::InvalidArgument => "INVALID_ARGUMENT",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::NotFound => "NOT_FOUND",
        Code::AlreadyExists => "ALREADY_EXISTS",
        Code::PermissionDenied => "PERMISSION_DENIED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::FailedPrecondition => "FAILED_PRECONDITION",
        Code::Aborted => "ABORTED",
        Code::OutOfRange => "OUT_OF_RANGE",
        Code::Unimplemented => "UNIMPLEMENTED",
        Code::Internal => "INTERNAL",
        Code::Unavailable => "UNAVAILABLE",
        Code::DataLoss => "DATA_LOSS",
        Code::Unauthenticated => "UNAUTHENTICATED",
    }
}

/// Indicates whether a failed write may have been applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum WriteOutcome {
    /// This attempt had no effect and never will.
    NotApplied,
    /// The write may have taken effect, or may still do so.
    Unknown,
}

impl WriteOutcome {
    /// Returns the string that represents this outcome in API errors.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NotApplied => "not_applied",
            Self::Unknown => "unknown",
        }
    }

    /// Parses the result of [`Self::name`].
    pub fn from_name(name: &str) -> Option<Self> {
        [Self::NotApplied, Self::Unknown]
            .into_iter()
            .find(|outcome| outcome.name() == name)
    }
}

/// An API error with all of its details.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ApiError {
    /// The machine-readable reason.
    pub reason: Reason,
    /// The human-readable message.
    pub message: String,
    /// For a write, indicates whether it may have been applied.
    pub outcome: Option<WriteOutcome>,
    /// The name of the leader, if it is known and relevant.
    pub leader: Option<String>,
    /// The revision of the registry or the record, if it is known and relevant.
    pub revision: Option<u64>,
    /// Other metadata. `outcome`, `leader` and `revision` have their own fields above.
    pub metadata: BTreeMap<String, String>,
    /// The path and error description for each invalid field.
    pub violations: Vec<(String, String)>,
    /// The recommended delay before a retry.
    pub retry_after: Option<Duration>,
    /// The subject and description of the exceeded quota.
    pub quota: Option<(String, String)>,
    /// The type and name of the missing or conflicting resource.
    pub resource: Option<(String, String)>,
}

impl ApiError {
    /// Creates an error, using the default retry delay for `reason`.
    #[must_use]
    pub fn new(reason: Reason, message: impl Into<String>) -> Self {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(MESSAGE_MAX_BYTES));
        Self {
            reason,
            message,
            outcome: None,
            leader: None,
            revision: None,
            metadata: BTreeMap::new(),
            violations: Vec::new(),
            retry_after: reason.retry_after(),
            quota: None,
            resource: None,
        }
    }

    /// Returns the incarnation that caused a `FENCED` error.
    #[must_use]
    pub fn fencing_incarnation(&self) -> Option<i64> {
        let incarnation = self
            .metadata
            .get("incarnation")
            .filter(|_| self.reason == Reason::Fenced)?;
        incarnation.parse().ok()
    }

    /// Converts the error to a gRPC status.
    #[must_use]
    pub fn into_status(self) -> tonic::Status {
        let mut metadata = HashMap::from_iter(self.metadata);
        metadata.extend(self.outcome.map(|outcome| (OUTCOME_KEY.into(), outcome.name().into())));
        metadata.extend(self.leader.map(|leader| (LEADER_KEY.into(), leader)));
        metadata.extend(self.revision.map(|number| (REVISION_KEY.into(), number.to_string())));
        let mut details: Vec<ErrorDetail> = vec![ErrorInfo::new(self.reason.name(), DOMAIN, metadata).into()];
        details.extend(self.retry_after.map(|delay| RetryInfo::new(Some(delay)).into()));
        if !self.violations.is_empty() {
            let violation = |(field, description)| FieldViolation::new(field, description);
            details.push(BadRequest::new(Vec::from_iter(self.violations.into_iter().map(violation))).into());
        }
        if let Some((subject, description)) = self.quota {
            details.push(QuotaFailure::with_violation(subject, description).into());
        }
        if let Some((resource_type, name)) = self.resource {
            details.push(ResourceInfo::new(resource_type, name, "", "").into());
        }
        tonic::Status::with_error_details_vec(self.reason.code(), self.message, details)
    }

    /// Decodes the error from a gRPC status. Returns `None` if the status isn't from Roster, or if its reason is
    /// unknown.
    #[must_use]
    pub fn from_status(status: &tonic::Status) -> Option<Self> {
        let mut details = pb::Status::decode(status.details()).ok()?;
        status.message().clone_into(&mut details.message);
        Self::from_proto(&details)
    }

    /// Converts the error to a `google.rpc.Status`, as used in a watch's CANCELED message.
    #[must_use]
    pub fn into_proto(self) -> pb::Status {
        pb::Status::decode(self.into_status().details()).expect("the details are an encoded google.rpc.Status")
    }

    /// Decodes the error from a `google.rpc.Status`. Returns `None` in the same cases as [`Self::from_status`].
    #[must_use]
    pub fn from_proto(status: &pb::Status) -> Option<Self> {
        let info = status.get_details_error_info().filter(|info| info.domain == DOMAIN)?;
        let mut metadata = BTreeMap::from_iter(info.metadata);
        let outcome = metadata.remove(OUTCOME_KEY);
        let bad_request = status.get_details_bad_request();
        let violations = bad_request.into_iter().flat_map(|detail| detail.field_violations);
        let quota = status.get_details_quota_failure();
        let quota = quota.and_then(|detail| detail.violations.into_iter().next());
        let resource = status.get_details_resource_info();
        Some(Self {
            reason: Reason::from_name(&info.reason)?,
            message: status.message.clone(),
            outcome: outcome.and_then(|name| WriteOutcome::from_name(&name)),
            leader: metadata.remove(LEADER_KEY),
            revision: metadata.remove(REVISION_KEY).and_then(|number| number.parse().ok()),
            metadata,
            violations: violations.map(|field| (field.field, field.description)).collect(),
            retry_after: retry_delay(status),
            quota: quota.map(|violation| (violation.subject, violation.description)),
            resource: resource.map(|resource| (resource.resource_type, resource.resource_name)),
        })
    }
}

/// Decodes the retry delay by hand, because tonic-types would turn a negative delay into zero instead of ignoring it.
fn retry_delay(status: &pb::Status) -> Option<Duration> {
    let detail = status.details.iter().find(|any| any.type_url == RetryInfo::TYPE_URL)?;
    duration_from_proto(pb::RetryInfo::decode(detail.value.as_slice()).ok()?.retry_delay?)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected reasons for each gRPC code.
    const REASONS_BY_CODE: &[(Code, &[&str])] = &[
        (
            Code::Unavailable,
            &[
                "NO_LEADER",
                "NO_QUORUM",
                "LEADER_CHANGED",
                "SHUTTING_DOWN",
                "NOT_READY",
                "TOO_STALE",
            ],
        ),
        (Code::InvalidArgument, &["INVALID_FIELD"]),
        (
            Code::NotFound,
            &["INSTANCE_NOT_FOUND", "LEASE_NOT_FOUND", "MEMBER_NOT_FOUND"],
        ),
        (Code::AlreadyExists, &["LEASE_EXISTS"]),
        (Code::Aborted, &["REVISION_MISMATCH", "PAGE_EXPIRED"]),
        (
            Code::FailedPrecondition,
            &[
                "FENCED",
                "LAST_VOTER",
                "QUORUM_AT_RISK",
                "TOO_MANY_MEMBERS",
                "MEMBERSHIP_IN_PROGRESS",
                "NOT_CAUGHT_UP",
                "FORMAT_NOT_ACTIVE",
            ],
        ),
        (Code::OutOfRange, &["REVISION_IN_FUTURE"]),
        (
            Code::ResourceExhausted,
            &[
                "TOO_MANY_INSTANCES",
                "TOO_MANY_LEASES",
                "TOO_MANY_WATCHES",
                "SHARE_EXCEEDED",
                "OVERLOADED",
                "DISK_FULL",
            ],
        ),
        (Code::DeadlineExceeded, &["OUTCOME_UNKNOWN"]),
        (Code::Unauthenticated, &["TOKEN_INVALID"]),
        (Code::PermissionDenied, &["NOT_ALLOWED"]),
    ];

    #[test]
    fn each_reason_has_its_grpc_code() {
        let expected: Vec<_> = REASONS_BY_CODE
            .iter()
            .flat_map(|(code, names)| names.iter().map(|name| (*name, *code)))
            .collect();
        let actual: Vec<_> = Reason::ALL
            .iter()
            .map(|reason| (reason.name(), reason.code()))
            .collect();
        assert_eq!(actual, expected);
        for reason in Reason::ALL {
            assert_eq!(Reason::from_name(reason.name()), Some(*reason));
            let is_retryable = matches!(reason.code(), Code::Unavailable | Code::ResourceExhausted);
            assert_eq!(reason.retry_after().is_some(), is_retryable, "{}", reason.name());
        }
    }

    #[test]
    fn non_roster_errors_are_not_decoded() {
        assert_eq!(
            ApiError::from_status(&tonic::Status::unavailable("tcp connect error")),
            None
        );
        assert_eq!(
            ApiError::from_status(&tonic::Status::with_details(Code::Aborted, "", vec![0xff; 9].into())),
            None
        );
        let mut status = ApiError::new(Reason::Fenced, "").into_proto();
        for any in &mut status.details {
            let info = pb::ErrorInfo {
                reason: "FENCED".into(),
                domain: "elsewhere".into(),
                ..Default::default()
            };
            any.value = info.encode_to_vec();
        }
        assert_eq!(ApiError::from_proto(&status), None);
    }

    #[test]
    fn long_messages_are_truncated_at_char_boundary() {
        let error = ApiError::new(Reason::Fenced, "ä".repeat(10_000));
        assert_eq!(error.message.len(), MESSAGE_MAX_BYTES);
    }
}
