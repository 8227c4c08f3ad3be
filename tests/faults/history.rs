//! The history of a run: every client call, watch step and fault, plus the nodes' committed logs. This is the only
//! input to the checkers.
//!
//! On disk, a history is one JSON [`Event`] per line, ordered by end time. If a run is interrupted, its history is
//! readable up to the last complete line.
//!
//! A call is matched to its command in the log by `request_id`, if the client sent one. Otherwise it is matched by the
//! contents of the request, which the test clients keep unique:
//!
//! - Register, BatchRegister and Update store a [`Mark`] in the instance's metadata, under [`MARK_KEY`]. Retries
//!   reuse the mark.
//! - Deregister is identified by key and incarnation. Clients issue at most one such call per incarnation.
//! - Grant and Revoke are identified by the lease id, which the client chooses.

mod call;
mod digest;
mod file;
pub mod keys;
mod membership;
mod request_digest;

use prost::Message as _;
use roster_core::wire::internal::log_record;
use serde::{Deserialize, Serialize};

pub use call::{
    Call, CallResult, LeaseMode, Overview, Record, RenewOutcome, RenewResult, Reply, Request, Row, Selector,
};
pub use digest::digest;
pub use file::{History, write_event};
pub use membership::{Configuration, Member, MembershipView, is_quorum};
pub use request_digest::{RequestField, command_digest, request_digest};

/// The name of the history file in a run's directory.
pub const HISTORY_FILE: &str = "history.jsonl";

/// The instance metadata key under which test clients store the [`Mark`] (unique tag) of each write.
pub const MARK_KEY: &str = "mark";

/// A unique tag, of the form `CLIENT-NUMBER`, that a test client attaches to a write so that the write can be found in
/// the log. A Register that is resent to renew a lease reuses the original tag.
pub type Mark = String;

/// A time in nanoseconds since the run began, on the recorder's monotonic clock. All clients of a run share this clock.
pub type RunNanos = u64;

/// Encodes bytes as lower-case hex, the format that histories use for hashes and log entries.
#[must_use]
pub fn hex(bytes: &[u8]) -> String {
    let digits = bytes.iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    digits.filter_map(|digit| char::from_digit(digit.into(), 16)).collect()
}

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Event {
    /// The description of the run, always the first line.
    Run(Run),
    /// One attempt of a call, which either completed or was abandoned by the client.
    Call(Call),
    /// A watch stream that has ended, or was still open when the run ended.
    Watch(WatchStream),
    /// A period during which the client library considered an instance's lease valid.
    #[serde(rename = "held")]
    LeaseHeld(LeaseHeldPeriod),
    /// A key-value call that either completed or was abandoned by the client.
    KeyCall(keys::KeyCall),
    /// A watch on a key range, recorded when the watch ends.
    KeyWatch(keys::KeyWatch),
    /// A period during which a client held a lock.
    LockHeld(keys::LockHeldPeriod),
    /// A fault that has ended, or was still active when the run ended.
    Fault(Fault),
    /// A sample of a node's status.
    Sample(Sample),
    /// An entry in a node's committed log.
    Log(NodeLogEntry),
    /// A node's content hash at one log index.
    StateHash(NodeHash),
    /// A change in how much of a node's log is durable. Only recorded with simulated disks.
    Durable(DurabilityUpdate),
    /// A new view of the membership, valid until the next view. A run with static membership might not record any
    /// views.
    View(MembershipView),
    /// The initial members of real servers, which keep them in a snapshot instead of the log.
    Founders(Configuration),
}

/// The description of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// The harness: `simulation`, `processes`, `compose`, or the name of a test.
    pub harness: String,
    /// The RNG seed.
    pub seed: u64,
    /// The initial number of nodes.
    pub nodes: u32,
    /// The command that reproduces the run.
    pub replay: String,
}

impl Run {
    /// The value of `harness` in simulated runs.
    pub const SIMULATION: &str = "simulation";
}

/// The key of an instance: `namespace/service/id`.
pub type Key = String;

/// A watch stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WatchStream {
    /// The id of the stream, unique in the run.
    pub id: u64,
    /// The id of the watcher that owns the stream. When a watcher reconnects, its new stream resumes where the previous
    /// one ended.
    pub watcher: u64,
    /// The node that serves the stream, if the client knows it.
    #[serde(default)]
    pub node: Option<String>,
    /// A timestamp taken just before the request was sent.
    pub opened: RunNanos,
    /// The instances to watch.
    pub selector: Selector,
    /// The start position.
    pub start: Start,
    /// The maximum staleness that the watcher accepts. `None` selects the default of 10 s, and 0 means unlimited.
    #[serde(default)]
    pub max_age_ns: Option<u64>,
    /// True if the client deliberately pauses reading. Delivery latency isn't checked for such streams.
    #[serde(default)]
    pub slow: bool,
    /// The updates that the stream delivered, in the order received.
    pub steps: Vec<Step>,
    /// The time and reason the stream ended, or `None` if it was still open at the end of the run.
    #[serde(default)]
    pub ended: Option<StreamEnd>,
}

/// The start position of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Start {
    /// A snapshot of all matching instances.
    Snapshot,
    /// Start with the first change after the given revision.
    After(i64),
    /// The first change after the node's current revision.
    Now,
}

/// The end of a watch stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct StreamEnd {
    /// The time the client saw the stream end.
    pub at: RunNanos,
    /// The API's reason code, or the transport's error.
    pub reason: String,
}

/// A group of watch messages that the client applies atomically. All messages but the last have the `more` flag set.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// A timestamp taken just after the last message was read.
    pub at: RunNanos,
    /// The kind of update.
    pub kind: StepKind,
    /// The watch's position: the watcher has received every change up to this revision.
    pub revision: i64,
    /// An upper bound on the staleness of the watcher's view, if the server sent one.
    #[serde(default)]
    pub age_ns: Option<u64>,
    /// The reason why the server reset the watch. Only set on snapshots that the client didn't request.
    #[serde(default)]
    pub reset: Option<String>,
    /// The changes, in the order received. A snapshot is represented as one put per record.
    #[serde(default)]
    pub changes: Vec<Change>,
}

/// The kind of update that a watcher received.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepKind {
    /// A snapshot of all matching instances, which replaces the watcher's view.
    Snapshot,
    /// Incremental changes to the view.
    Changes,
    /// A progress notification, which advances the resume position without changing the view.
    Progress,
}

/// One of the changes in a [`Step`], an atomic update that a watcher received.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Change {
    /// The revision that the server reported for this change or snapshot record.
    pub revision: i64,
    /// The instance's key.
    pub key: Key,
    /// The new record, or `None` for a removal.
    #[serde(default)]
    pub put: Option<Record>,
    /// The reason for a removal. `None` if changes were coalesced.
    #[serde(default)]
    pub reason: Option<String>,
}

/// A period during which every poll of the client library reported the instance as registered and its lease as held.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct LeaseHeldPeriod {
    /// The client.
    pub client: u32,
    /// The instance's key.
    pub key: Key,
    /// The instance's incarnation.
    pub incarnation: i64,
    /// The id of the instance's dedicated lease.
    pub lease: i64,
    /// The TTL in milliseconds.
    pub ttl_ms: u64,
    /// A timestamp taken just after the first poll in the period.
    pub from: RunNanos,
    /// A timestamp taken just before the last poll in the period. No client may see the lease expire before this time.
    pub until: RunNanos,
}

/// A fault and its duration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fault {
    /// The kind of fault: `kill`, `pause`, `partition`, `one_way`, `disk_frozen` …
    pub kind: String,
    /// The affected nodes.
    pub nodes: Vec<String>,
    /// True if the fault killed or paused the leader, or partitioned it into a minority.
    #[serde(default)]
    pub hit_leader: bool,
    /// True if a majority of the voters stayed connected and running.
    pub majority_left: bool,
    /// A timestamp taken just before the fault was injected.
    pub from: RunNanos,
    /// A timestamp taken just after the fault was healed, or `None` if it lasted until the end of the run.
    #[serde(default)]
    pub until: Option<RunNanos>,
    /// The effect on client connections to the affected nodes, beyond what `kind` implies.
    #[serde(default)]
    pub client_impact: ClientImpact,
    /// Human-readable details, ignored by the checkers.
    #[serde(default)]
    pub details: String,
}

impl Fault {
    /// Returns a fault that is recorded as neither hitting the leader nor causing a loss of quorum.
    #[must_use]
    pub fn minor(kind: &str, nodes: Vec<String>, from: RunNanos, until: RunNanos) -> Self {
        Self {
            kind: kind.to_owned(),
            nodes,
            hit_leader: false,
            majority_left: true,
            from,
            until: Some(until),
            client_impact: ClientImpact::None,
            details: String::new(),
        }
    }
}

/// The effect of a fault on client connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ClientImpact {
    /// The connections work as usual.
    #[default]
    None,
    /// Requests and responses may be delayed, for example by Docker's port forwarding.
    Delayed,
    /// Clients can't reach the nodes.
    Isolated,
}

/// The result of polling a node with GetNodeStatus. The term is 0 if the node didn't respond.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// The polled node.
    pub node: String,
    /// A timestamp taken just before the request was sent.
    pub sent: RunNanos,
    /// A timestamp taken just after the response was read.
    pub ended: RunNanos,
    /// The node's term.
    pub term: i64,
    /// The leader according to this node. Empty if the node has no leader or didn't respond.
    pub leader: String,
    /// The registry's revision on this node.
    pub revision: i64,
    /// The node's last log index.
    pub log_index: i64,
    /// The node's applied index.
    pub applied_index: i64,
    /// The number of times the node has been restarted.
    #[serde(default, rename = "life")]
    pub restart_count: u32,
}

/// A committed entry in a node's log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeLogEntry {
    /// The node.
    pub node: String,
    /// The log index. Indexes start at 1, or at 0 if the history includes the initial membership.
    pub index: u64,
    /// The entry's term.
    pub term: u64,
    /// The entry's payload.
    pub payload: Payload,
}

/// The payload of a log entry.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Payload {
    /// The blank entry that a leader appends at the start of its term.
    Blank,
    /// A membership change.
    Membership(Configuration),
    /// Renewals and commands for the registry.
    Entry(Entry),
}

impl From<log_record::Payload> for Payload {
    fn from(payload: log_record::Payload) -> Self {
        match payload {
            log_record::Payload::Blank(_) => Self::Blank,
            log_record::Payload::Membership(membership) => Self::Membership(membership.into()),
            log_record::Payload::Entry(entry) => Self::Entry(Entry {
                stamp_ns: entry.stamp_ns,
                encoded: Some(hex(&entry.encode_to_vec())),
                ..Entry::default()
            }),
        }
    }
}

/// The registry payload of a log entry. Recorded histories store the original protobuf as hex, while hand-written
/// histories list the renewals and [`Request`]s as JSON.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The entry's timestamp in nanoseconds, on the replicated clock used for lease expiry.
    pub stamp_ns: u64,
    /// The ids of the leases to renew.
    #[serde(default)]
    pub renewals: Vec<i64>,
    /// The commands, in the order they are applied.
    #[serde(default)]
    pub commands: Vec<Request>,
    /// The request id of each command. An empty or missing element means that the command has no id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub request_ids: Vec<String>,
    /// The key-value transactions. They are applied after the commands.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub txns: Vec<keys::Txn>,
    /// The hex-encoded protobuf. If set, `renewals`, `commands` and `txns` are empty.
    #[serde(default)]
    pub encoded: Option<String>,
}

/// A node's response to GetStateHash.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeHash {
    /// The node.
    pub node: String,
    /// The applied index at which the hash was computed.
    pub applied_index: u64,
    /// The registry's revision at `applied_index`.
    pub revision: i64,
    /// The hash, in hex.
    pub hash: String,
    /// The id of the cluster, which determines its first lease id. `None` if the ids start at 1, as in the simulation.
    #[serde(default)]
    pub cluster_id: Option<String>,
}

/// A change in how much of a node's log would survive a power cut. It is recorded before the node can act on the
/// change.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct DurabilityUpdate {
    /// The time of the change.
    pub at: RunNanos,
    /// The node.
    pub node: String,
    /// The last log index that would survive a power cut. It decreases when the end of the log is truncated.
    pub synced_index: u64,
    /// The new commit index, if the node is the leader and has just advanced it. The entry at this index must be from
    /// the leader's current term.
    #[serde(default)]
    pub committed_index: Option<u64>,
}
