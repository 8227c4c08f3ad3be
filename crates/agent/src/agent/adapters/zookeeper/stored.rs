//! The nodes that are stored as keys, at one revision (docs/design/agent.md).

use std::sync::Arc;

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};

use crate::{
    model::zookeeper::{
        DATA_KEYS, EVENTS_KEY, Event, SESSION_KEYS, STATS_KEYS, Stat, Stats, expand,
        path::{self, NUMBER_DIGITS, ROOT},
    },
    mount::etcd::lease_from_etcd,
    wire::etcd::KeyValue,
};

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
        let lease = lease_from_etcd(self.lease);
        Stat {
            version: self.stats.current_version(self.data_revision, self.stats_revision),
            ..self
                .stats
                .stat(self.data_revision, lease, self.data.len(), self.children.len())
        }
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
    /// The whole form of each cut key that exists, because the event of a deletion has no value.
    long_keys: OrdMap<Vec<u8>, String>,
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

    fn entry(&mut self, path: &str) -> &mut StoredNode {
        Arc::make_mut(self.entries.entry(path.into()).or_default())
    }

    /// Adds a node without data.
    fn insert(&mut self, path: &str, revision: i64) -> &mut StoredNode {
        if path != ROOT {
            let (parent, name) = path::split(path);
            self.entry(parent).children.insert(name.into());
        }
        let node = self.entry(path);
        (node.data_revision, node.stats.czxid, node.stats.pzxid) = (revision, revision, revision);
        node
    }

    fn remove(&mut self, path: &str) {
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
        let expanded = self.expand_long_key(key);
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

    /// Returns the change with its whole key and its plain value, or `None` if the key wasn't cut.
    fn expand_long_key(&mut self, stored: &KeyValue) -> Option<KeyValue> {
        let (key, value) = if stored.version == 0 {
            (self.long_keys.remove(&stored.key[..])?, Bytes::new())
        } else {
            let (key, value) = expand(&stored.key, &stored.value)?;
            self.long_keys.insert(stored.key.clone(), key.clone());
            (key, Bytes::copy_from_slice(value))
        };
        Some(KeyValue {
            key: key.into(),
            value,
            ..stored.clone()
        })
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
        let stats = Stats::parse(&key.value, key.mod_revision);
        let node = self.entry(path);
        node.stats = Stats {
            czxid: stats.czxid.max(node.stats.czxid),
            pzxid: stats.pzxid.max(node.stats.pzxid),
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
pub(super) fn sequence_after(name: &str) -> i32 {
    let digits = name
        .len()
        .checked_sub(NUMBER_DIGITS)
        .and_then(|start| name.get(start..));
    digits
        .and_then(|digits| digits.parse::<i32>().ok()?.checked_add(1))
        .unwrap_or(0)
}
