//! The keys that hold ZooKeeper's stored nodes, and the operations on those nodes (docs/design/agent.md). The state
//! machine writes these keys and agents read them, so their layout is a part of the log's format.

mod long_paths;
pub mod path;

pub use roster_api::etcd::rpc::{
    ZookeeperOperation as NodeOperation, ZookeeperResult as NodeResult, ZookeeperStat as Stat,
    zookeeper_operation::{Implied, Kind},
    zookeeper_result::Code,
};
use serde::{Deserialize, Serialize};

pub use self::long_paths::{expand, stored_key, stored_value};
use self::path::PATH_MAX_BYTES;
use super::{LeaseId, limits::VALUE_MAX_BYTES};

/// The prefix of all the following keys.
pub const KEYS: &str = "/zookeeper/";
/// Followed by a node's path, the key of its data.
pub const DATA_KEYS: &str = "/zookeeper/nodes";
/// Followed by a node's path, the key of its [`Stats`].
pub const STATS_KEYS: &str = "/zookeeper/stats";
/// Followed by a session's id, the key that names its current connection.
pub const SESSION_KEYS: &str = "/zookeeper/sessions/";
/// The events of the last `multi` that changed a node twice. Its other keys only show the net effect.
pub const EVENTS_KEY: &str = "/zookeeper/events";
/// In stored stats, stands for the revision at which they were written.
pub const OWN_REVISION: i64 = -1;

/// Limits the work of one request, and lets its events fit into a value even if JSON escapes each character.
const PATHS_MAX_BYTES: usize = VALUE_MAX_BYTES / 2;
const PATH_OVERHEAD_BYTES: usize = 128;
/// Larger stats are invalid. Any protocol can write them, and each operation would parse them again.
const STATS_MAX_BYTES: usize = 1 << 10;

pub fn session_key(session: LeaseId) -> String {
    format!("{SESSION_KEYS}{:x}", session.0)
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    Created = 1,
    Deleted = 2,
    DataChanged = 3,
    ChildrenChanged = 4,
}

/// The state that a ZooKeeper node has, and a key lacks. Its JSON form is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Stats {
    pub czxid: i64,
    pub pzxid: i64,
    pub ctime: u64,
    pub mtime: u64,
    pub version: i32,
    pub aversion: i32,
    /// The number of children that have ever been created, which is the next sequence number.
    pub created: i32,
    /// The number of children at `pzxid`. The end of a session removes children without a write.
    pub children: usize,
    pub container: bool,
    /// True if the data is null, and not merely empty.
    pub null: bool,
}

impl Stats {
    /// Parses the value that was written at `revision`. An invalid one has the defaults.
    pub fn parse(value: &[u8], revision: i64) -> Self {
        let parsed = (value.len() <= STATS_MAX_BYTES).then(|| serde_json::from_slice::<Self>(value).ok());
        parsed.flatten().unwrap_or_default().written_at(revision)
    }

    /// Puts `revision` in the place of [`OWN_REVISION`].
    #[must_use]
    pub fn written_at(self, revision: i64) -> Self {
        let [czxid, pzxid] = [self.czxid, self.pzxid].map(|zxid| if zxid == OWN_REVISION { revision } else { zxid });
        Self { czxid, pzxid, ..self }
    }

    /// Returns the version, which also grows if the data's key is written through another protocol.
    pub fn current_version(&self, data_revision: i64, stats_revision: i64) -> i32 {
        let unrecorded = data_revision.saturating_sub(stats_revision.max(self.czxid));
        self.version.wrapping_add(to_version(unrecorded.max(0)))
    }

    pub fn stat(&self, data_revision: i64, lease: Option<LeaseId>, data_length: usize, children: usize) -> Stat {
        let child_count = to_count(children);
        Stat {
            created_zxid: self.czxid,
            modified_zxid: data_revision,
            created_at_ms: self.ctime,
            modified_at_ms: self.mtime,
            version: self.version,
            // Each child has counted once for its creation, and once more if it is gone.
            children_version: self.created.max(child_count).wrapping_mul(2).wrapping_sub(child_count),
            acl_version: self.aversion,
            ephemeral_owner: lease.unwrap_or_default().as_i64(),
            data_length: to_count(data_length),
            child_count,
            children_zxid: self.pzxid,
        }
    }
}

/// Converts a revision count to a ZooKeeper version by truncating it to 31 bits.
pub fn to_version(revisions: i64) -> i32 {
    i32::try_from(revisions & i64::from(i32::MAX)).unwrap_or_default()
}

pub fn to_count(count: usize) -> i32 {
    count.try_into().unwrap_or(i32::MAX)
}

/// Returns the nodes that an operation may write: its own, the parent, and the ancestors that it may have to store.
pub fn involved_paths(operation: &NodeOperation) -> impl Iterator<Item = &str> {
    let is_implied = operation.node() != Implied::Nothing || operation.parent() != Implied::Nothing;
    let stores_ancestors = is_implied || operation.kind() == Kind::StoreDirectory;
    path::self_and_ancestors(&operation.path).take(if stores_ancestors { usize::MAX } else { 2 })
}

/// Returns the reason why the operations don't fit into one request, if there is one.
pub fn size_violation(operations: &[NodeOperation]) -> Option<String> {
    let length = |it: &NodeOperation| it.path.len() + usize::from(it.sequential) * path::NUMBER_DIGITS;
    if operations.iter().any(|it| length(it) > PATH_MAX_BYTES) {
        return Some(format!("a path may have {PATH_MAX_BYTES} bytes"));
    }
    let paths = operations.iter().flat_map(involved_paths);
    let bytes: usize = paths.map(|path| path.len() + PATH_OVERHEAD_BYTES).sum();
    (bytes > PATHS_MAX_BYTES).then(|| "the paths of this write and of its parents are too long in total".into())
}
