//! Converts ZooKeeper's nodes to the keys and instances from which an agent serves them.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::json;

use super::{client::Node, wire::Stat};
use crate::{
    cli::{
        failure::Failure,
        import::source::{Change, Content, Snapshot},
    },
    model::{
        InstanceKey, InstanceSpec,
        zookeeper::{stored_key, stored_value},
    },
    mount::{Adapter, Mounts},
    wire::instance::spec_to_proto,
};

pub(super) const DATA_PREFIX: &str = "/zookeeper/nodes";
/// A node's stats must not be written before its data. They aren't, because keys are copied in ascending order.
pub(super) const STATS_PREFIX: &str = "/zookeeper/stats";
/// The annotation that lets a program create a node although its copy exists.
pub(in crate::cli::import) const IMPORTED: &str = "zookeeper.imported";
const EXAMPLES_MAX: usize = 5;

struct StoredNode {
    stat: Stat,
    is_null: bool,
    stored_children: usize,
}

/// Counts nodes for a message, and names the first few.
#[derive(Default)]
struct Examples {
    count: usize,
    texts: Vec<String>,
}

impl Examples {
    fn add(&mut self, text: String) {
        self.count += 1;
        self.texts.extend((self.count <= EXAMPLES_MAX).then_some(text));
    }

    fn describe(&self, subject: &str) -> Option<String> {
        (self.count > 0).then(|| format!("{subject}: {}, such as {}", self.count, self.texts.join(", ")))
    }
}

/// A snapshot under construction.
#[derive(Default)]
pub(super) struct Tree {
    snapshot: Snapshot,
    max_bytes: usize,
    stored: BTreeMap<String, StoredNode>,
    instance_keys: BTreeSet<InstanceKey>,
    ephemeral: Examples,
    protected: Examples,
    unparsed: Examples,
}

impl Tree {
    pub(super) fn new(max_bytes: usize) -> Self {
        Self {
            max_bytes,
            ..Self::default()
        }
    }

    /// Adds a node, whose parent must have been added.
    pub(super) fn add(&mut self, node: Node, mounts: &Mounts) -> Result<(), Failure> {
        // The server's own zxid also grows with each session, including those of the import.
        self.snapshot.revision = self.snapshot.revision.max(last_change(&node.stat));
        if let Some(id) = node.copy_of() {
            self.snapshot.copies.insert(node.path, id);
            return Ok(());
        }
        let spec = self.parse_instance(&node, mounts);
        if spec.is_none() && node.stat.is_ephemeral {
            self.ephemeral.add(format!("{:?}", node.path));
            return Ok(());
        }
        if !node.acl.is_open() {
            self.protected.add(format!("{:?}", node.path));
        }
        if let Some(spec) = spec {
            self.add_instance(node, &spec);
            return Ok(());
        }
        let parent = &node.path[..node.path.rfind('/').unwrap_or(0).max(1)];
        if let Some(parent) = self.stored.get_mut(parent) {
            parent.stored_children += 1;
        }
        let is_null = node.data.is_none();
        let data = change(DATA_PREFIX, &node.path, node.stat.mzxid, node.data.unwrap_or_default());
        self.stored.insert(
            node.path,
            StoredNode {
                stat: node.stat,
                is_null,
                stored_children: 0,
            },
        );
        self.snapshot.push(data, self.max_bytes)
    }

    fn parse_instance(&mut self, node: &Node, mounts: &Mounts) -> Option<InstanceSpec> {
        let mount = mounts
            .for_adapter(Adapter::Zookeeper)
            .find(|mount| mount.resembles(&node.path))
            .filter(|_| node.children.is_empty())?;
        let spec = mount.parse_record(&node.path, node.data.as_deref().unwrap_or_default());
        spec.map_err(|reason| self.unparsed.add(format!("{:?} ({reason})", node.path)))
            .ok()
    }

    fn add_instance(&mut self, node: Node, spec: &InstanceSpec) {
        let mut instance = spec_to_proto(spec);
        instance.annotations.insert(IMPORTED.into(), "1".into());
        if !self.instance_keys.insert(spec.key.clone()) {
            let reason = format!("another node also describes the instance {}", spec.key);
            self.snapshot.invalid_instances.insert(node.path, reason);
        } else if node.stat.is_ephemeral {
            self.snapshot.instances.push(instance);
        } else {
            self.snapshot.permanent_instances.push(instance);
        }
    }

    pub(super) fn finish(self, drop_acls: bool) -> Result<Snapshot, Failure> {
        let protected = self.protected.describe("nodes whose ACL Roster doesn't enforce");
        if let Some(protected) = protected.as_ref().filter(|_| !drop_acls) {
            return Err(Failure::Other(format!(
                "{protected}; pass --drop-acls to copy them without it, which opens them to all clients unless the agents are \
                 closed, or leave them out with --exclude"
            )));
        }
        let mut snapshot = self.snapshot;
        for (path, node) in self.stored {
            let stat = node.stat;
            let stats = json!({
                "ctime": stat.ctime, "mtime": stat.mtime, "version": stat.version, "aversion": stat.aversion,
                // `cversion` counts both the creations and the deletions of children.
                "created": stat.cversion.wrapping_add(stat.child_count).cast_unsigned() / 2,
                "children": node.stored_children, "null": node.is_null,
            });
            snapshot.push(
                change(STATS_PREFIX, &path, last_change(&stat), stats.to_string().into()),
                self.max_bytes,
            )?;
        }
        snapshot.keys.sort_by(|a, b| a.key.cmp(&b.key));
        snapshot.copy_annotation = Some(IMPORTED);
        let ephemeral = self.ephemeral.describe("sessions don't move; ephemeral nodes left out");
        let unparsed = self
            .unparsed
            .describe("nodes that aren't instances because they don't fit their mount");
        snapshot
            .warnings
            .extend([protected, ephemeral, unparsed].into_iter().flatten());
        Ok(snapshot)
    }
}

fn last_change(stat: &Stat) -> i64 {
    stat.mzxid.max(stat.pzxid)
}

fn change(prefix: &str, path: &str, revision: i64, value: Bytes) -> Change {
    let key = format!("{prefix}{path}");
    Change {
        key: stored_key(&key).into(),
        revision,
        content: Some(Content {
            value: stored_value(&key, value),
            lease: 0,
            origin: None,
            attributes: None,
        }),
    }
}
