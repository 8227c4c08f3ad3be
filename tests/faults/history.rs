//! The history of a run: every call of every client, every step of every watch, every fault, and the committed logs of
//! the nodes. The checkers use nothing else.
//!
//! On disk, a history has one JSON [`Event`] per line, in the order in which the events ended. The history of a run
//! that was interrupted can be read up to its last complete line.
//!
//! A call is matched with the log by its `request_id`, if the client sent one. Otherwise it is matched by its contents,
//! which no other call shares: each Register, BatchRegister and Update stores a [`Mark`] in the instance's metadata
//! (key [`MARK`]), and all attempts repeat it. A Deregister is identified by key and incarnation, because a recording
//! client deregisters each incarnation with only one call. A Grant chooses its own lease id, and only one call revokes
//! a lease.

mod call;
mod digest;
mod file;
mod request_digest;

use serde::{Deserialize, Serialize};

pub use call::{Answer, Call, Hold, Overview, Record, RenewOutcome, Renewed, Reply, Request, Row, Selector};
pub use digest::digest;
pub use file::{History, HistoryError, write_event};
pub use request_digest::{RequestField, command_digest, request_digest};

/// The file name of the history in the directory of a run.
pub const HISTORY_FILE: &str = "history.jsonl";

/// The metadata key that holds the mark of the call that last wrote a record.
pub const MARK: &str = "mark";

/// Identifies the contents of a write: `CLIENT-NUMBER`. A Register that is repeated to renew its lease keeps its mark.
pub type Mark = String;

/// A time in nanoseconds since the run began, on the recorder's monotonic clock. All clients of a run share this clock.
pub type RunNanos = u64;

/// Encodes bytes in lower-case hex, as a history stores hashes and log entries.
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
    /// An attempt of a call that was answered or given up.
    Call(Call),
    /// A watch stream that has ended, or was still open when the run ended.
    Watch(WatchStream),
    /// A period in which the client library reported an instance's lease as held.
    Held(HeldPeriod),
    /// A fault that has ended, or was still active when the run ended.
    Fault(Fault),
    /// A node's status at one time.
    Sample(Sample),
    /// A record of a node's committed log.
    Log(NodeLog),
    /// A node's content hash at one log index.
    StateHash(NodeHash),
    /// The part of a node's log that would survive a power cut. Only a simulated disk knows it.
    Durable(Durable),
}

/// The description of a run.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// The harness: `simulation`, `processes`, `compose`, or the name of a test.
    pub harness: String,
    /// The seed of all random choices.
    pub seed: u64,
    /// The number of nodes.
    pub nodes: u32,
    /// The command that repeats the run.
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
    /// The id of the watcher. Its streams share it, and each resumes where the previous one ended.
    pub watcher: u64,
    /// The node that serves the stream, if the client knows it.
    #[serde(default)]
    pub node: Option<String>,
    /// The time before the client could send the first byte.
    pub opened: RunNanos,
    /// The instances to watch.
    pub selector: Selector,
    /// The start position.
    pub start: Start,
    /// The maximum age of the view; None = the default of 10 s, 0 = unlimited.
    #[serde(default)]
    pub max_age_ns: Option<u64>,
    /// Whether the client sometimes stops reading. The delay of its steps then proves nothing.
    #[serde(default)]
    pub slow: bool,
    /// The steps, in the order received.
    pub steps: Vec<Step>,
    /// The end of the stream; None = it was open when the run ended.
    #[serde(default)]
    pub ended: Option<Ended>,
}

/// The start position of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Start {
    /// A snapshot of all matching instances.
    Snapshot,
    /// The first change after this revision.
    After(i64),
    /// The first change after the node's current revision.
    Now,
}

/// The end of a watch stream.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Ended {
    /// The time at which the client noticed it.
    pub at: RunNanos,
    /// The API's reason code, or the transport's error.
    pub reason: String,
}

/// A step of a watch: all messages up to the first one without `more`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Step {
    /// The time after the client read the last message.
    pub at: RunNanos,
    /// The kind of step.
    pub kind: StepKind,
    /// The position of the watch. The view contains every change up to this revision.
    pub revision: i64,
    /// The upper bound of the view's age, if the step has one.
    #[serde(default)]
    pub age_ns: Option<u64>,
    /// The reason of a reset, on a snapshot that the client didn't request.
    #[serde(default)]
    pub reset: Option<String>,
    /// The changes, in the order received. A snapshot has a put for each of its records.
    #[serde(default)]
    pub changes: Vec<Change>,
}

/// The kind of a watch step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepKind {
    /// A complete view, which replaces the previous one.
    Snapshot,
    /// Changes of the view.
    Changes,
    /// A new position without changes.
    Progress,
}

/// A change within a step.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Change {
    /// The revision of the change. For a record of a snapshot, the revision that the message contains.
    pub revision: i64,
    /// The instance's key.
    pub key: Key,
    /// The new record; None = it was removed.
    #[serde(default)]
    pub put: Option<Record>,
    /// The reason of a removal; None after coalescing.
    #[serde(default)]
    pub reason: Option<String>,
}

/// A period in which the client library reported, whenever it was asked, that an instance is registered and its lease
/// held.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct HeldPeriod {
    /// The client.
    pub client: u32,
    /// The instance's key.
    pub key: Key,
    /// The instance's incarnation.
    pub incarnation: i64,
    /// The instance's own lease.
    pub lease: i64,
    /// The TTL in milliseconds.
    pub ttl_ms: u64,
    /// The time after the first such report.
    pub from: RunNanos,
    /// The time before the last such report. A reader who saw the lease expired before this time contradicts the
    /// library.
    pub until: RunNanos,
}

/// A fault and its duration.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Fault {
    /// The kind of fault: `kill`, `pause`, `partition`, `one_way`, `disk_frozen` …
    pub kind: String,
    /// The nodes that the fault hit.
    pub nodes: Vec<String>,
    /// Whether the fault ended or paused the current leader, or left it in a minority.
    #[serde(default)]
    pub hit_leader: bool,
    /// Whether a majority of the voters stayed connected and running.
    pub majority_left: bool,
    /// The time before the fault began.
    pub from: RunNanos,
    /// The time after the fault ended; None = it was active when the run ended.
    #[serde(default)]
    pub until: Option<RunNanos>,
    /// The effect on the connections between clients and the nodes that were hit, beyond what `kind` implies.
    #[serde(default)]
    pub client_impact: ClientImpact,
    /// Details for people. The checkers ignore them.
    #[serde(default)]
    pub details: String,
}

/// The effect of a fault on the connections of clients.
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

/// A node's response to GetNodeStatus, or the fact that there was none.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Sample {
    /// The node that was asked.
    pub node: String,
    /// The time before the request was sent.
    pub sent: RunNanos,
    /// The time after the response was read.
    pub ended: RunNanos,
    /// The node's term.
    pub term: i64,
    /// The leader that the node knows; "" = none, or no response.
    pub leader: String,
    /// The registry's revision on this node.
    pub revision: i64,
    /// The index of the last record in the node's log.
    pub log_index: i64,
    /// The index of the last record that the node has applied.
    pub applied_index: i64,
    /// The number of earlier starts of the node's process.
    #[serde(default)]
    pub life: u32,
}

/// A committed record of a node's log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeLog {
    /// The node.
    pub node: String,
    /// The log index. It counts from 1, or from 0 if the initial membership is recorded.
    pub index: u64,
    /// The term in which the record was appended.
    pub term: u64,
    /// The contents of the record.
    pub payload: Payload,
}

/// The contents of a log record.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Payload {
    /// The blank record with which a leader starts its term.
    Blank,
    /// A membership change.
    Membership,
    /// An entry of the registry.
    Entry(Entry),
}

/// An entry of the registry: renewals and commands. Recorded histories contain it as the log does: in protobuf, encoded
/// as hex. Histories written by hand contain [`Request`]s instead.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Entry {
    /// The entry's stamp, in nanoseconds of lease time.
    pub stamp_ns: u64,
    /// The ids of the leases to renew.
    #[serde(default)]
    pub renewals: Vec<i64>,
    /// The commands, in the order in which they are applied.
    #[serde(default)]
    pub commands: Vec<Request>,
    /// The request ids of the commands, in the same order; "" or a missing item = none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub request_ids: Vec<String>,
    /// The encoded entry. `renewals` and `commands` are then empty.
    #[serde(default)]
    pub encoded: Option<String>,
}

/// A node's response to GetStateHash.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct NodeHash {
    /// The node.
    pub node: String,
    /// The index of the last record that the node had applied.
    pub applied_index: u64,
    /// The registry's revision in that state.
    pub revision: i64,
    /// The hash, in hex.
    pub hash: String,
}

/// The part of a node's log that would survive a power cut. Recorded at each change, before the node acts on it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Durable {
    /// The time of the change.
    pub at: RunNanos,
    /// The node.
    pub node: String,
    /// The last index that would survive a power cut. It decreases when the end of the log is truncated.
    pub synced_index: u64,
    /// The new commit index, when a leader advances it. The record at that index must be of the leader's own term.
    #[serde(default)]
    pub committed_index: Option<u64>,
}
