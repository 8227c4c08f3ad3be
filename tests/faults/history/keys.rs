//! Key-value calls and watches, which clients send through etcd's API. Lease ids are recorded as they appear in
//! Roster's own API, not in etcd's.
//!
//! Key-value writes have no request id. To make each write identifiable in the log, clients give it unique contents and
//! never retry it. Calls to etcd's lease API are recorded as ordinary [`Call`](super::Call)s.

use serde::{Deserialize, Serialize};

use super::RunNanos;

/// A recorded call to the etcd KV API.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeyCall {
    pub client: u32,
    /// The node that was called.
    pub node: String,
    /// A timestamp taken just before the request was sent.
    pub sent: RunNanos,
    /// A timestamp taken just after the client read the response or gave up.
    pub ended: RunNanos,
    /// The request. A Range, Put or DeleteRange is recorded as a transaction with one operation.
    pub txn: Txn,
    /// True if puts and deletes request the previous key-value pairs (`prev_kv`).
    #[serde(default)]
    pub with_previous: bool,
    /// The call's role in the lock or queue protocol, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub purpose: Option<Purpose>,
    pub answer: KeyCallResult,
}

/// A transaction: runs `success` if all comparisons hold, and `failure` otherwise.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct Txn {
    pub compares: Vec<Compare>,
    pub success: Vec<Operation>,
    pub failure: Vec<Operation>,
}

impl Txn {
    /// Returns a transaction that runs one operation unconditionally.
    #[must_use]
    pub fn single(operation: Operation) -> Self {
        Self {
            success: vec![operation],
            ..Self::default()
        }
    }

    /// Returns the transaction in the form stored in the log, which omits read operations. Returns `None` if the
    /// transaction has no writes.
    #[must_use]
    pub fn without_reads(&self) -> Option<Self> {
        let is_write = |operation: &&Operation| !matches!(operation, Operation::Get { .. });
        let writes = |branch: &[Operation]| branch.iter().filter(is_write).cloned().collect::<Vec<_>>();
        let (success, failure) = (writes(&self.success), writes(&self.failure));
        (!success.is_empty() || !failure.is_empty()).then(|| Self {
            compares: self.compares.clone(),
            success,
            failure,
        })
    }
}

/// The keys from `start` (inclusive) to `end` (exclusive). If `end` is empty, the range contains only `start`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct KeyRange {
    pub start: String,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub end: String,
}

impl KeyRange {
    /// The `end` of a range that has no upper limit.
    pub const UNBOUNDED: &str = "\0";

    #[must_use]
    pub fn new(start: impl Into<String>, end: impl Into<String>) -> Self {
        let (start, end) = (start.into(), end.into());
        Self { start, end }
    }

    #[must_use]
    pub fn key(key: &str) -> Self {
        Self::new(key, "")
    }

    /// Returns the range of all keys with the prefix `{directory}/`.
    #[must_use]
    pub fn directory(directory: &str) -> Self {
        Self::new(format!("{directory}/"), format!("{directory}0"))
    }

    /// Returns the range of all keys that test clients store. It excludes the default mount, `/roster/`.
    #[must_use]
    pub fn all_stored_keys() -> Self {
        Self::new("a", Self::UNBOUNDED)
    }

    #[must_use]
    pub fn contains(&self, key: &str) -> bool {
        match self.end.as_str() {
            "" => key == self.start,
            end => key >= self.start.as_str() && (end == Self::UNBOUNDED || key < end),
        }
    }
}

/// A condition that must hold for every key in `range`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Compare {
    pub range: KeyRange,
    pub relation: Relation,
    pub target: CompareTarget,
}

/// The required relation between a key's field and the value in a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Relation {
    Equal,
    NotEqual,
    Greater,
    Less,
}

/// The field that a comparison examines, and the value to compare it with.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CompareTarget {
    Version(i64),
    CreateRevision(i64),
    ModRevision(i64),
    Value(String),
    Lease(i64),
}

/// One step of a transaction.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Operation {
    /// A linearizable read, or a read of a past revision if `revision` isn't 0.
    Get {
        range: KeyRange,
        #[serde(default)]
        revision: i64,
    },
    /// A put. `None` keeps the key's current value or lease, and lease 0 means no lease.
    Put {
        key: String,
        value: Option<String>,
        lease: Option<i64>,
    },
    Delete(KeyRange),
}

impl Operation {
    #[must_use]
    pub fn get(range: KeyRange) -> Self {
        Self::Get { range, revision: 0 }
    }

    #[must_use]
    pub fn put(key: &str, value: String, lease: i64) -> Self {
        Self::Put {
            key: key.to_owned(),
            value: Some(value),
            lease: Some(lease),
        }
    }
}

/// A call's role in the lock or queue protocol. A write has the described effect only if its comparisons hold.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Purpose {
    /// A write to the resource that a lock protects, with the writer's fencing token.
    FencedWrite { lock: String, token: i64 },
    /// A write that enqueues the item with this key.
    Enqueue(String),
    /// A worker's attempt to claim a queue item.
    Claim(String),
    /// The completion of an item.
    Complete(String),
    /// A read that covers the whole queue.
    ListQueue,
}

/// The result of a key-value call.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyCallResult {
    /// A success, with the revision in the response's header.
    Done { revision: i64, reply: TxnReply },
    /// A rejection by the state machine. It has no revision, because etcd's errors don't include one.
    Rejected(KeyRejection),
    /// A definite failure, with its reason. All failed reads are in this category.
    Failed(String),
    /// An ambiguous failure, with its reason. The write may still take effect.
    Unknown(String),
}

/// The reason why the state machine rejects a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum KeyRejection {
    /// A put names a lease that doesn't exist.
    LeaseNotFound,
    /// A put tries to attach a key to an instance's dedicated lease.
    LeaseNotShared,
    /// A put asks to keep the key's current value or lease, but the key doesn't exist.
    KeyNotFound,
}

/// The body of a successful response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxnReply {
    /// True if all comparisons held.
    pub succeeded: bool,
    /// One result for each operation of the branch that ran.
    pub results: Vec<OperationResult>,
}

impl TxnReply {
    /// Returns the key-value pairs from the results of all operations.
    pub fn pairs(&self) -> impl Iterator<Item = &KeyValue> {
        self.results.iter().flat_map(|result| &result.pairs)
    }
}

/// The result of one operation.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OperationResult {
    /// The number of keys read or deleted, or 0 for a put.
    pub count: usize,
    /// The key-value pairs that were read. For a write, holds the previous key-value pairs if they were requested.
    pub pairs: Vec<KeyValue>,
}

/// A key with its value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyValue {
    pub key: String,
    pub value: String,
    /// The lease id; 0 = none.
    #[serde(default)]
    pub lease: i64,
    pub create_revision: i64,
    pub mod_revision: i64,
    pub version: i64,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyChange {
    pub revision: i64,
    pub key: String,
    /// The key-value pair before the change, or `None` if the key is new.
    #[serde(default)]
    pub before: Option<KeyValue>,
    /// The pair after the change, or `None` if the key was deleted.
    #[serde(default)]
    pub after: Option<KeyValue>,
}

/// A watch on a key range, served by one node. The watch always requests the previous key-value pairs (`prev_kv`).
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeyWatch {
    pub client: u32,
    /// The node that serves the watch.
    pub node: String,
    pub range: KeyRange,
    /// The first revision whose changes the watch must deliver.
    pub start_revision: i64,
    /// True if the watch continues where a watch on another node ended.
    #[serde(default)]
    pub resumed: bool,
    /// The responses, in the order received.
    pub responses: Vec<KeyWatchResponse>,
}

/// A message with events, or a progress notification.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct KeyWatchResponse {
    /// A timestamp taken just after the message was read.
    pub at: RunNanos,
    /// The revision after which the client would resume the watch. It comes from the last event in the message, or from
    /// the progress notification.
    pub revision: i64,
    /// The events for stored keys. Events for keys that represent instances are omitted.
    #[serde(default)]
    pub changes: Vec<KeyChange>,
}

/// A period during which a client could safely assume that it held a lock.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LockHeldPeriod {
    pub client: u32,
    /// The key of the lock.
    pub lock: String,
    /// The fencing token, which is the `create_revision` of the key.
    pub token: i64,
    /// The TTL of the holder's lease in milliseconds.
    pub ttl_ms: u64,
    /// A timestamp taken just after the client learned that it holds the lock.
    pub from: RunNanos,
    /// The time at which the client began to release the lock, or one TTL after it sent its last acknowledged renewal,
    /// whichever is earlier.
    pub until: RunNanos,
}
