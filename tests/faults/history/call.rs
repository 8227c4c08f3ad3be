//! A client's call: its request, its timing and its result.

use serde::{Deserialize, Serialize};

use super::{Key, Mark, RunNanos};

/// One attempt of a call. Each retry is recorded as a separate attempt.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Call {
    /// The id of the call. It is unique in the run, and all attempts of the call share it.
    pub id: u64,
    /// The attempt number, starting at 0.
    #[serde(default)]
    pub attempt: u32,
    /// The client id. A client has at most one call in flight, except on streams.
    pub client: u32,
    /// The node that was called, if the client knows it.
    #[serde(default)]
    pub node: Option<String>,
    /// A timestamp taken just before the request was sent.
    pub sent: RunNanos,
    /// A timestamp taken just after the client read the response or gave up.
    pub ended: RunNanos,
    /// The request id, which all attempts share. Ids that the client library generates aren't recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_id: Option<String>,
    /// The timeout sent with the request, in nanoseconds. If it is 0, no timeout was recorded, and the checkers skip
    /// the deadline check.
    #[serde(default)]
    pub deadline_ns: u64,
    /// The request.
    pub request: Request,
    /// A digest of the fields that a Register, BatchRegister or Update sets, or 0 if no digest was recorded.
    #[serde(default)]
    pub request_digest: u64,
    /// The result.
    pub answer: CallResult,
}

/// A request, reduced to the fields that the checkers need.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// A registration of one instance, which replaces its whole record.
    Register {
        /// The instance's key.
        key: Key,
        /// The incarnation, or 0 to disable fencing.
        incarnation: i64,
        /// The lease to attach the instance to, if any.
        hold: LeaseMode,
        /// A unique tag that identifies this write in the log.
        mark: Mark,
        /// The required `mod_revision` of the record, or 0 if the record must not exist.
        #[serde(default)]
        expected: Option<i64>,
    },
    /// A registration of several instances in one revision.
    BatchRegister {
        /// The keys of the instances.
        keys: Vec<Key>,
        /// The incarnation of each instance.
        incarnation: i64,
        /// The shared lease to attach the instances to, or [`LeaseMode::Permanent`].
        hold: LeaseMode,
        /// A unique value that identifies this write in the log. It is stored in every instance of the batch.
        mark: Mark,
    },
    /// A partial update of a record. Of the updated fields, only `mark` is recorded, because the checkers need no
    /// others.
    Update {
        /// The instance's key.
        key: Key,
        /// The caller's incarnation, or 0 to disable fencing.
        incarnation: i64,
        /// A unique tag that identifies this write in the log.
        mark: Mark,
        /// The required `mod_revision` of the record.
        #[serde(default)]
        expected: Option<i64>,
    },
    /// The removal of a record.
    Deregister {
        /// The instance's key.
        key: Key,
        /// The caller's incarnation, or 0 to disable fencing.
        incarnation: i64,
        /// The required `mod_revision` of the record.
        #[serde(default)]
        expected: Option<i64>,
    },
    /// The grant of a shared lease.
    Grant {
        /// The lease id, which the caller chose (2^62 or more).
        lease: i64,
        /// The TTL in milliseconds.
        ttl_ms: u64,
    },
    /// The revocation of a lease.
    Revoke {
        /// The lease id.
        lease: i64,
    },
    /// A renewal of leases, as a unary call or as one message of a KeepAlive stream.
    Renew {
        /// The lease ids.
        leases: Vec<i64>,
        /// True if the client sent the renewal on a KeepAlive stream.
        #[serde(default)]
        stream: bool,
    },
    /// A read of one record.
    Get {
        /// The record's key.
        key: Key,
        /// True if the read has consistency `STALE`.
        #[serde(default)]
        stale: bool,
        /// The maximum age of a stale read.
        #[serde(default)]
        max_age_ns: Option<u64>,
        /// The minimum revision of the response.
        #[serde(default)]
        min_revision: i64,
    },
    /// A listing of records, including all of its pages.
    List {
        /// The records to list.
        selector: Selector,
        /// True if the read has consistency `STALE`.
        #[serde(default)]
        stale: bool,
        /// The maximum age of a stale read.
        #[serde(default)]
        max_age_ns: Option<u64>,
        /// The minimum revision of the response.
        #[serde(default)]
        min_revision: i64,
    },
    /// A read of leases, services or namespaces. The client may stop before the last page.
    Overview {
        /// The RPC to call.
        #[serde(rename = "of")]
        kind: Overview,
        /// True if the read has consistency `STALE`.
        #[serde(default)]
        stale: bool,
        /// The maximum age of a stale read.
        #[serde(default)]
        max_age_ns: Option<u64>,
        /// The minimum revision of the response.
        #[serde(default)]
        min_revision: i64,
    },
}

impl Request {
    /// Returns true if the request is read-only.
    #[must_use]
    pub fn is_read(&self) -> bool {
        matches!(self, Self::Get { .. } | Self::List { .. } | Self::Overview { .. })
    }

    /// Returns true if this is a read with consistency `STALE`.
    #[must_use]
    pub fn is_stale_read(&self) -> bool {
        matches!(
            self,
            Self::Get { stale: true, .. } | Self::List { stale: true, .. } | Self::Overview { stale: true, .. }
        )
    }
}

/// The read RPCs that return leases, services or namespaces rather than instance records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Overview {
    /// `GetLease`: one lease, with the keys of its instances.
    Lease(i64),
    /// `ListLeases`.
    Leases,
    /// `ListServices`, for all namespaces.
    Services,
    /// `ListNamespaces`.
    Namespaces,
}

/// The lease that keeps an instance registered, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaseMode {
    /// A dedicated lease, which is created and removed with the instance.
    Own {
        /// The TTL in milliseconds.
        ttl_ms: u64,
    },
    /// A shared lease that was granted earlier.
    Lease(i64),
    /// No lease: the instance stays until it is deregistered.
    Permanent,
}

/// Selects records in the `default` namespace for a list or watch. A record must meet every condition that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Selector {
    /// The names of the services to select. An empty list selects all services.
    #[serde(default)]
    pub services: Vec<String>,
    /// A prefix of the service's name.
    #[serde(default)]
    pub prefix: Option<String>,
    /// If true, selects only instances that are `UP` and have a weight above 0.
    #[serde(default)]
    pub serving: bool,
    /// A tag that the instance must have.
    #[serde(default)]
    pub tag: Option<String>,
}

/// The result of a call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CallResult {
    /// A success.
    Done {
        /// The revision in the response's header.
        revision: i64,
        /// The term in the response's header.
        #[serde(default)]
        term: i64,
        /// The body of the response.
        reply: Reply,
    },
    /// A rejection by the state machine, such as `FENCED`. It reveals something about the state at `revision`, so it is
    /// checked like a read.
    Rejected {
        /// The revision in the error's metadata, or 0 if there is none.
        revision: i64,
        /// The API's reason code.
        reason: String,
    },
    /// A definite failure: the outcome is `not_applied`, or the call failed before anything was proposed. All failed
    /// reads are in this category.
    Failed {
        /// The API's reason code, or the transport's error.
        reason: String,
    },
    /// An ambiguous failure: the outcome is `unknown`, the connection broke, or the call timed out. The call may still
    /// have taken effect.
    Unknown {
        /// The API's reason code, or the transport's error.
        reason: String,
    },
}

/// The body of a successful response.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Reply {
    /// The record after a Register or an Update.
    Record(Record),
    /// The result of a BatchRegister.
    Batch {
        /// True if the batch created a new revision.
        changed: bool,
    },
    /// The result of a Deregister or a Revoke.
    #[serde(rename = "gone")]
    Removed {
        /// True if the instance or the lease existed.
        existed: bool,
    },
    /// The result of a Grant.
    Lease {
        /// The lease id.
        lease: i64,
        /// The TTL in milliseconds.
        ttl_ms: u64,
    },
    /// The results of a Renew, in the order of the requested leases.
    Renewed(Vec<RenewResult>),
    /// The result of a Get, a List, or a read of leases, services or namespaces.
    Read {
        /// True if the header marks the response as stale.
        #[serde(default)]
        stale: bool,
        /// An upper bound on the response's age, if the server sent one.
        #[serde(default)]
        age_ns: Option<u64>,
        /// The records, in the order received.
        records: Vec<Record>,
        /// The leases, services or namespaces that the read returned, in the order received.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        rows: Vec<Row>,
        /// True if the client stopped before the last page.
        #[serde(default)]
        partial: bool,
    },
}

/// A row in the response to a read of leases, services or namespaces.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Row {
    /// A lease.
    Lease {
        /// The lease id.
        lease: i64,
        /// True for a dedicated lease, false for a shared lease.
        own: bool,
        /// The TTL in milliseconds.
        ttl_ms: u64,
        /// The remaining lifetime in nanoseconds, measured on the cluster's replicated clock.
        remaining_ns: u64,
        /// The number of attached instances.
        instances: u32,
    },
    /// The key of an instance attached to the requested lease.
    #[serde(rename = "held")]
    Instance(Key),
    /// A service that has instances.
    Service {
        /// `namespace/service`.
        service: String,
        /// The instance counts for STARTING, UP, DRAINING and DOWN, in that order.
        by_status: [u32; 4],
        /// The highest `mod_revision` among the service's instances.
        mod_revision: i64,
    },
    /// A namespace that has instances.
    Namespace {
        /// The name of the namespace.
        namespace: String,
        /// The number of services that have instances.
        services: u32,
        /// The number of instances.
        instances: u32,
    },
}

/// The result of renewing one lease.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RenewResult {
    /// The lease id.
    pub lease: i64,
    /// The outcome of the renewal.
    pub outcome: RenewOutcome,
    /// The number of instances that the lease holds.
    #[serde(default)]
    pub instances: u32,
    /// The `stale` flag in the response header, or `None` if it wasn't recorded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stale: Option<bool>,
}

/// The outcome of renewing one lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RenewOutcome {
    /// A quorum has committed the renewal.
    Renewed,
    /// The lease doesn't exist.
    NotFound,
    /// The renewal may still take effect.
    Unconfirmed,
}

/// A record as a client received it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The instance's key.
    pub key: Key,
    /// The incarnation.
    pub incarnation: i64,
    /// The lease id; 0 = permanent.
    #[serde(default)]
    pub lease: i64,
    /// Identifies the write that last changed the record. Each write stores a unique value in the metadata.
    pub mark: Mark,
    /// The revision at which the record was created.
    pub create_revision: i64,
    /// The revision of the record's last change.
    pub mod_revision: i64,
    /// A digest of the whole instance. Hand-written histories set it to 0, which disables the comparison.
    #[serde(default)]
    pub digest: u64,
}
