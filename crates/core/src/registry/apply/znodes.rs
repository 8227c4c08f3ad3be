//! ZooKeeper's rules for nodes. They run on a draft, which turns into the key writes of one revision.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::json;

use crate::{
    model::{
        KeyRange, LeaseId, Revision,
        zookeeper::{
            Code, DATA_KEYS, EVENTS_KEY, Event, Implied, Kind, NodeOperation, NodeResult, OWN_REVISION, STATS_KEYS,
            Stat, Stats,
            path::{self, ROOT},
            stored_key, stored_value,
        },
    },
    registry::{KeyWrite, Keys, PutKey},
};

#[derive(Default)]
struct Node {
    is_stored: bool,
    is_edited: bool,
    stats: Stats,
    stats_revision: i64,
    data_revision: i64,
    data_length: usize,
    new_data: Option<Bytes>,
    lease_id: Option<LeaseId>,
    children: usize,
}

impl Node {
    fn load(keys: &Keys, path: &str) -> Self {
        let mut node = Self {
            is_stored: path == ROOT,
            children: keys.child_counts.of(path),
            ..Self::default()
        };
        if let Some((key, value)) = keys.of_node(STATS_KEYS, path) {
            node.stats_revision = key.mod_revision.as_i64();
            node.stats = Stats::parse(value, node.stats_revision);
        }
        if let Some((key, data)) = keys.of_node(DATA_KEYS, path) {
            (node.is_stored, node.lease_id) = (true, key.lease_id);
            (node.data_revision, node.data_length) = (key.mod_revision.as_i64(), data.len());
            // An import leaves out the zxids.
            let created_at = if path == ROOT { 0 } else { key.create_revision.as_i64() };
            node.stats.czxid = node.stats.czxid.max(created_at);
            node.stats.pzxid = node.stats.pzxid.max(created_at);
        }
        node.stats.version = node.stats.current_version(node.data_revision, node.stats_revision);
        node
    }

    fn set_children(&mut self, count: usize) {
        (self.children, self.stats.children, self.stats.pzxid) = (count, count, OWN_REVISION);
    }
}

pub(super) struct Draft<'a> {
    keys: &'a Keys,
    /// The lease of ephemeral nodes.
    session: Option<LeaseId>,
    revision: i64,
    wall_ms: u64,
    nodes: BTreeMap<String, Node>,
    events: Vec<(Event, String)>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(keys: &'a Keys, session: Option<LeaseId>, revision: Revision, wall_ms: u64) -> Self {
        Self {
            keys,
            session,
            revision: revision.as_i64(),
            wall_ms,
            nodes: BTreeMap::new(),
            events: Vec::new(),
        }
    }

    /// The draft must be discarded after a failure.
    pub(super) fn run(&mut self, operation: &NodeOperation) -> Result<NodeResult, Code> {
        let (path, mut result) = (operation.path.as_str(), NodeResult::default());
        match operation.kind() {
            Kind::Create => return self.create(operation),
            Kind::Delete => self.delete(operation)?,
            _ if !path::is_valid(path) => return Err(Code::BadArguments),
            Kind::Check => self.check(path, operation.node(), operation.version)?,
            Kind::SetData => {
                self.check(path, operation.node(), operation.version)?;
                self.store_directory(path);
                let stats = &mut self.set_data(path, operation.data.as_deref()).stats;
                stats.version = stats.version.wrapping_add(1);
                self.events.push((Event::DataChanged, path.into()));
                result.stat = Some(self.stat(path));
            }
            Kind::SetAcl => {
                self.check(path, operation.node(), None)?;
                self.store_directory(path);
                let stats = &mut self.edit(path).stats;
                check_version(operation.version, stats.aversion)?;
                stats.aversion = stats.aversion.wrapping_add(1);
                result.stat = Some(self.stat(path));
            }
            Kind::StoreDirectory => {
                // Its first child is an instance, which the count would miss.
                if self.store_directory(path) && operation.container {
                    let stats = &mut self.edit(path).stats;
                    (stats.container, stats.created) = (true, 1);
                }
            }
        }
        Ok(result)
    }

    fn node(&mut self, path: &str) -> &mut Node {
        let keys = self.keys;
        self.nodes.entry(path.into()).or_insert_with(|| Node::load(keys, path))
    }

    fn edit(&mut self, path: &str) -> &mut Node {
        let node = self.node(path);
        node.is_edited = true;
        node
    }

    fn stat(&mut self, path: &str) -> Stat {
        let revision = self.revision;
        let node = self.node(path);
        let stats = node.stats.written_at(revision);
        stats.stat(node.data_revision, node.lease_id, node.data_length, node.children)
    }

    /// Fails unless the node exists with this version, and isn't an instance, which a write of keys can't cover.
    fn check(&mut self, path: &str, implied: Implied, version: Option<i32>) -> Result<(), Code> {
        let node = self.node(path);
        match implied {
            _ if node.is_stored => check_version(version, node.stats.version),
            Implied::Nothing => Err(Code::NoNode),
            Implied::EmptyDirectory | Implied::Directory => check_version(version, 0),
            Implied::Instance => Err(Code::Unimplemented),
        }
    }

    fn create(&mut self, operation: &NodeOperation) -> Result<NodeResult, Code> {
        let (mut path, mut result) = (operation.path.clone(), NodeResult::default());
        let parent = path::split(&operation.path).0;
        self.check(parent, operation.parent(), None)?;
        if operation.sequential {
            let node = self.node(parent);
            let created = if node.is_stored { node.stats.created } else { 0 };
            result.number = created.max(operation.sequence_floor);
            path = path::numbered(&path, result.number);
        }
        if !path::is_valid(&path) {
            return Err(Code::BadArguments);
        }
        if self.node(&path).is_stored || operation.node() != Implied::Nothing {
            return Err(Code::NodeExists);
        }
        self.store_directory(parent);
        if self.node(parent).lease_id.is_some() {
            return Err(Code::NoChildrenForEphemerals);
        }
        if operation.sequential {
            self.edit(parent).stats.created = result.number;
        }
        let lease_id = self.session.filter(|_| operation.ephemeral);
        let node = self.insert(&path, operation.data.as_deref());
        (node.lease_id, node.stats.container) = (lease_id, operation.container);
        result.stat = Some(self.stat(&path));
        Ok(result)
    }

    /// Stores a node and its ancestors as persistent nodes. Returns false if it is stored already.
    fn store_directory(&mut self, path: &str) -> bool {
        let missing = Vec::from_iter(path::self_and_ancestors(path).take_while(|it| !self.node(it).is_stored));
        for directory in missing.iter().rev() {
            self.insert(directory, Some(&[]));
        }
        !missing.is_empty()
    }

    fn insert(&mut self, path: &str, data: Option<&[u8]>) -> &mut Node {
        let parent = self.edit(path::split(path).0);
        parent.stats.created = parent.stats.created.wrapping_add(1);
        parent.set_children(parent.children + 1);
        let stats = Stats {
            czxid: OWN_REVISION,
            ctime: self.wall_ms,
            ..Stats::default()
        };
        let node = self.edit(path);
        (node.is_stored, node.lease_id, node.stats) = (true, None, stats);
        node.set_children(node.children);
        self.events.push((Event::Created, path.into()));
        self.set_data(path, data)
    }

    fn set_data(&mut self, path: &str, data: Option<&[u8]>) -> &mut Node {
        let (revision, wall_ms) = (self.revision, self.wall_ms);
        let node = self.edit(path);
        (node.stats.mtime, node.stats.null) = (wall_ms, data.is_none());
        let data = Bytes::copy_from_slice(data.unwrap_or_default());
        (node.data_revision, node.data_length) = (revision, data.len());
        node.new_data = Some(data);
        node
    }

    fn delete(&mut self, operation: &NodeOperation) -> Result<(), Code> {
        let path = operation.path.as_str();
        if path == ROOT || !path.contains('/') || path.contains('\0') {
            return Err(Code::BadArguments);
        }
        self.check(path, operation.node(), operation.version)?;
        let node = self.node(path);
        if operation.stats_revision != 0 && operation.stats_revision != node.stats_revision {
            return Err(Code::BadVersion);
        }
        if node.children > 0 || operation.node() == Implied::Directory {
            return Err(Code::NotEmpty);
        }
        if node.is_stored {
            (node.is_stored, node.is_edited) = (false, true);
            let parent = self.edit(path::split(path).0);
            parent.set_children(parent.children.saturating_sub(1));
            self.events.push((Event::Deleted, path.into()));
        }
        Ok(())
    }

    pub(super) fn only_deletes(&self) -> bool {
        !self.events.is_empty() && self.events.iter().all(|(event, _)| *event == Event::Deleted)
    }

    pub(super) fn into_writes(self) -> Vec<KeyWrite> {
        // If no node has two events, the order of the keys gives all of them.
        let mut with_events = BTreeSet::new();
        let paths = self.events.iter().map(|(_, path)| path);
        let in_order = Vec::from_iter(paths.filter(|path| with_events.insert(*path)));
        let edited = self
            .nodes
            .iter()
            .filter(|(_, node)| node.is_edited)
            .map(|(path, _)| path);
        let mut writes = Vec::new();
        for path in edited.filter(|path| !with_events.contains(path)).chain(in_order) {
            let node = &self.nodes[path];
            let [data_key, stats_key] = [DATA_KEYS, STATS_KEYS].map(|prefix| format!("{prefix}{path}"));
            if node.is_stored {
                let stats = serde_json::to_vec(&node.stats).expect("the stats only have numbers and booleans");
                writes.extend(node.new_data.clone().map(|data| put(&data_key, data, node.lease_id)));
                writes.push(put(&stats_key, Bytes::copy_from_slice(&stats), node.lease_id));
            } else {
                writes.extend([delete(&data_key), delete(&stats_key)]);
            }
        }
        if self.events.len() > with_events.len() {
            writes.push(put(EVENTS_KEY, json!(self.events).to_string().into(), None));
        }
        writes
    }
}

fn check_version(expected: Option<i32>, actual: i32) -> Result<(), Code> {
    if expected.is_none_or(|expected| expected == actual) {
        Ok(())
    } else {
        Err(Code::BadVersion)
    }
}

pub(super) fn put(key: &str, value: Bytes, lease_id: Option<LeaseId>) -> KeyWrite {
    KeyWrite::Put(PutKey {
        key: stored_key(key).as_bytes().into(),
        value: Some(stored_value(key, value)),
        lease_id: Some(lease_id),
        ..PutKey::default()
    })
}

fn delete(key: &str) -> KeyWrite {
    KeyWrite::Delete(KeyRange::new(stored_key(key).as_bytes(), &[]))
}
