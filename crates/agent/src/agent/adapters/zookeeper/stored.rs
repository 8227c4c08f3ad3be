//! The nodes that are stored as keys, at one revision (docs/design/agent.md).

use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};
use serde::{Deserialize, Serialize};

use super::{
    long_paths::LongKeys,
    path::{self, ROOT},
    reply::{Event, Stat, to_version},
};
use crate::{mount::etcd::lease_from_etcd, wire::etcd::KeyValue};

/// The prefix of all the following keys.
pub(super) const KEYS: &str = "/zookeeper/";
/// Followed by a node's path, the key of its data.
pub(super) const DATA_KEYS: &str = "/zookeeper/nodes";
/// Followed by a node's path, the key of its [`Stats`].
pub(super) const STATS_KEYS: &str = "/zookeeper/stats";
/// Followed by a session's id, the key that names its current connection.
pub(super) const SESSION_KEYS: &str = "/zookeeper/sessions/";
/// The events of the last `multi` that changed a node twice. Its other keys only show the net effect.
pub(super) const EVENTS_KEY: &str = "/zookeeper/events";
/// The path of a node on which an agent's write keeps losing against those of other agents.
pub(super) const CONTENTION_KEY: &str = "/zookeeper/contention";
/// Stands for the revision of a write that isn't committed yet.
pub(super) const PENDING: i64 = -1;
/// Stands for the revision of an earlier step of the same transaction. It is never stored.
pub(super) const EARLIER_STEP: i64 = -2;

/// The state that a ZooKeeper node has, and a key lacks. Its JSON form is stored.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Stats {
    pub(super) czxid: i64,
    pub(super) pzxid: i64,
    pub(super) ctime: u64,
    pub(super) mtime: u64,
    pub(super) version: i32,
    pub(super) aversion: i32,
    /// The number of children that have ever been created, which is the next sequence number.
    pub(super) created: i32,
    /// The number of children at the time of the write. The end of a session removes children without a write.
    pub(super) children: usize,
    pub(super) container: bool,
    /// True if the data is null, and not merely empty.
    pub(super) null: bool,
}

#[derive(Clone, Debug, Default)]
pub(super) struct StoredNode {
    pub(super) data: Bytes,
    pub(super) stats: Stats,
    /// The lease's id in etcd's API, or 0.
    pub(super) lease: i64,
    /// The `mod_revision` of the data's key, or 0 if the node doesn't exist.
    pub(super) data_revision: i64,
    pub(super) stats_revision: i64,
    pub(super) children: OrdSet<Arc<str>>,
    /// The lowest sequence number that a new child may have. An import counts children apart from the agents.
    pub(super) sequence_floor: i32,
}

impl StoredNode {
    pub(super) fn stat(&self) -> Stat {
        let (stats, count) = (self.stats, i32::try_from(self.children.len()).unwrap_or(i32::MAX));
        Stat {
            created_zxid: stats.czxid,
            modified_zxid: self.data_revision,
            created_at_ms: stats.ctime,
            modified_at_ms: stats.mtime,
            version: self.version(),
            // Each child has counted once for its creation, and once more if it is gone.
            children_version: stats.created.max(count).wrapping_mul(2).wrapping_sub(count),
            acl_version: stats.aversion,
            ephemeral_owner: lease_from_etcd(self.lease).unwrap_or_default().as_i64(),
            data_length: self.data.len(),
            child_count: self.children.len(),
            children_zxid: stats.pzxid,
        }
    }

    /// Returns the version, which also grows if the data's key is written through another protocol.
    pub(super) fn version(&self) -> i32 {
        let unrecorded = match self.stats_revision {
            PENDING | EARLIER_STEP => 0,
            revision => self.data_revision.saturating_sub(revision.max(self.stats.czxid)),
        };
        self.stats.version.wrapping_add(to_version(unrecorded.max(0)))
    }
}

/// Clones share their contents.
#[derive(Clone, Debug, Default)]
pub(super) struct StoredNodes {
    pub(super) revision: i64,
    /// Grows by 1 with each revision that has events, and by more if events were missed.
    pub(super) sequence: u64,
    /// The events that led from the previous `sequence` to this one.
    pub(super) events: Arc<[(Event, String)]>,
    /// Also has an entry for a missing node that has stats or children.
    pub(super) entries: OrdMap<Arc<str>, Arc<StoredNode>>,
    /// The values of the sessions' keys.
    pub(super) sessions: OrdMap<String, Bytes>,
    long_keys: LongKeys,
}

impl StoredNodes {
    /// Builds the nodes from all keys, in ascending order.
    pub(super) fn load(keys: &[KeyValue], revision: i64) -> Self {
        let mut nodes = Self {
            revision,
            ..Self::default()
        };
        for key in keys {
            nodes.apply_key(key);
        }
        for (path, node) in &nodes.entries.clone() {
            // Nothing tells when an ephemeral child went, and too low a revision would make a restored watch miss that.
            if node.stats.children != node.children.len() {
                nodes.entry(path).stats.pzxid = revision;
            }
        }
        nodes
    }

    pub(super) fn get(&self, path: &str) -> Option<&StoredNode> {
        let node = self.entries.get(path)?;
        (node.data_revision != 0 || path == ROOT).then_some(node)
    }

    pub(super) fn entry(&mut self, path: &str) -> &mut StoredNode {
        Arc::make_mut(self.entries.entry(path.into()).or_default())
    }

    /// Adds a node without data.
    pub(super) fn insert(&mut self, path: &str, revision: i64) -> &mut StoredNode {
        if path != ROOT {
            let (parent, name) = path::split(path);
            self.entry(parent).children.insert(name.into());
        }
        let node = self.entry(path);
        (node.data_revision, node.stats.czxid, node.stats.pzxid) = (revision, revision, revision);
        node
    }

    pub(super) fn remove(&mut self, path: &str) {
        let (parent, name) = path::split(path);
        self.entry(parent).children.remove(name);
        let node = self.entry(path);
        (node.data, node.data_revision) = (Bytes::new(), 0);
        self.drop_if_unused(path);
    }

    fn drop_if_unused(&mut self, path: &str) {
        let node = self.entry(path);
        if node.data_revision == 0 && node.stats_revision == 0 && node.children.is_empty() {
            self.entries.remove(path);
        }
    }

    /// Applies the changed keys of one revision. A deleted key has the version 0.
    pub(super) fn apply(&mut self, keys: &[KeyValue]) {
        let derived = Vec::from_iter(keys.iter().filter_map(|key| self.apply_key(key)));
        let listed = keys.iter().find(|key| key.key == EVENTS_KEY.as_bytes());
        let events = listed
            .and_then(|key| serde_json::from_slice(&key.value).ok())
            .unwrap_or(derived);
        if !events.is_empty() {
            (self.events, self.sequence) = (events.into(), self.sequence + 1);
        }
    }

    fn apply_key(&mut self, key: &KeyValue) -> Option<(Event, String)> {
        self.revision = self.revision.max(key.mod_revision);
        let expanded = self.long_keys.expand(key);
        let key = expanded.as_ref().unwrap_or(key);
        let name = str::from_utf8(&key.key).ok()?;
        let path_after = |prefix| name.strip_prefix(prefix).filter(|path| path::is_valid(path));
        if let Some(path) = path_after(DATA_KEYS) {
            return Some((self.apply_data(path, key), path.into()));
        } else if let Some(path) = path_after(STATS_KEYS) {
            self.apply_stats(path, key);
        } else if key.version == 0 {
            self.sessions.remove(name);
        } else if name.starts_with(SESSION_KEYS) {
            self.sessions.insert(name.into(), Bytes::copy_from_slice(&key.value));
        }
        None
    }

    fn apply_data(&mut self, path: &str, key: &KeyValue) -> Event {
        let (event, revision) = if key.version == 0 {
            self.remove(path);
            (Event::Deleted, key.mod_revision)
        } else {
            let is_new = path != ROOT && self.get(path).is_none();
            let node = if is_new {
                self.insert(path, key.create_revision)
            } else {
                self.entry(path)
            };
            // A slice would keep the whole response in memory.
            node.data = Bytes::copy_from_slice(&key.value);
            (node.lease, node.data_revision) = (key.lease, key.mod_revision);
            if !is_new {
                return Event::DataChanged;
            }
            (Event::Created, key.create_revision)
        };
        let (parent, _) = path::split(path);
        let stats = &mut self.entry(parent).stats;
        stats.pzxid = stats.pzxid.max(revision);
        self.drop_if_unused(parent);
        event
    }

    fn apply_stats(&mut self, path: &str, key: &KeyValue) {
        let stats: Stats = serde_json::from_slice(&key.value).unwrap_or_default();
        let resolve = |zxid| if zxid == PENDING { key.mod_revision } else { zxid };
        let node = self.entry(path);
        node.stats = Stats {
            czxid: resolve(stats.czxid).max(node.stats.czxid),
            pzxid: resolve(stats.pzxid).max(node.stats.pzxid),
            ..stats
        };
        node.stats_revision = if key.version == 0 { 0 } else { key.mod_revision };
        // Only an import leaves out the zxids.
        if key.version != 0 && stats.pzxid == 0 {
            node.sequence_floor = node.children.iter().map(|name| sequence_after(name)).fold(0, i32::max);
            let (parent, name) = path::split(path);
            let floor = &mut self.entry(parent).sequence_floor;
            *floor = sequence_after(name).max(*floor);
        }
        self.drop_if_unused(path);
    }
}

/// Returns the sequence number that follows the one at the end of `name`, or 0 if there is none.
fn sequence_after(name: &str) -> i32 {
    let digits = name.len().checked_sub(10).and_then(|start| name.get(start..));
    digits
        .and_then(|digits| digits.parse::<i32>().ok()?.checked_add(1))
        .unwrap_or(0)
}
