//! Presents a snapshot as a ZooKeeper tree, whose layout is defined by the mounts. Instances are the leaf nodes, and
//! their parent nodes always exist.

use super::wire::{Stat, Writer, to_version};
use crate::{
    agent::snapshot::Snapshot,
    model::Instance,
    mount::{Adapter, Mount, Mounts},
};

#[derive(Default)]
pub(super) struct Node<'a> {
    pub(super) data: String,
    pub(super) children: Vec<&'a str>,
    pub(super) stat: Stat,
}

impl Node<'_> {
    pub(super) fn write_stat(&self, writer: Writer) -> Writer {
        writer.stat(&self.stat, self.data.len(), self.children.len())
    }
}

#[derive(Clone, Copy)]
pub(super) struct Tree<'a> {
    pub(super) mounts: &'a Mounts,
    pub(super) snapshot: &'a Snapshot,
}

impl<'a> Tree<'a> {
    pub(super) fn node(self, path: &str) -> Option<Node<'a>> {
        match self
            .mounts
            .for_adapter(Adapter::Zookeeper)
            .find(|mount| mount.matches_key(path))
        {
            Some(mount) => Some(leaf(mount, self.snapshot.paths.visible(mount, path)?)),
            None => self.inner_node(path),
        }
    }

    /// Returns true if the non-leaf node at `path` appears when a client lists the children of its parent.
    pub(super) fn is_listed(self, path: &str) -> bool {
        let (parent, name) = path.rsplit_once('/').unwrap_or_default();
        self.mounts.for_adapter(Adapter::Zookeeper).any(|mount| {
            mount.literal_child(parent) == Some(name) || self.snapshot.paths.children(mount, path).next().is_some()
        })
    }

    /// Returns the znode at `path` if it is an ancestor of a mount's instance paths.
    pub(super) fn inner_node(self, path: &str) -> Option<Node<'a>> {
        let prefix = if path == "/" { "" } else { path };
        let mounts = self
            .mounts
            .for_adapter(Adapter::Zookeeper)
            .filter(|mount| mount.is_ancestor_path(prefix));
        let mounts: Vec<&Mount> = mounts.collect();
        if path != "/" && (path.is_empty() || mounts.is_empty()) {
            return None;
        }
        let (mut children, mut stat) = (Vec::new(), Stat::default());
        for mount in mounts {
            if let Some(child) = mount.literal_child(prefix) {
                children.push(child);
                continue;
            }
            children.extend(self.snapshot.paths.children(mount, prefix));
            let changed_at = mount
                .selector_below(prefix)
                .map(|selector| self.snapshot.changed_at(&selector));
            stat.children_zxid = stat.children_zxid.max(changed_at.unwrap_or_default().as_i64());
        }
        children.sort_unstable();
        children.dedup();
        let data = String::new();
        Some(Node { data, children, stat })
    }
}

fn leaf(mount: &Mount, instance: &Instance) -> Node<'static> {
    Node {
        data: mount.value_of(instance),
        children: Vec::new(),
        stat: Stat {
            created_zxid: instance.create_revision.as_i64(),
            modified_zxid: instance.mod_revision.as_i64(),
            created_at_ms: instance.registered_at_ms,
            modified_at_ms: instance.updated_at_ms,
            version: version(instance),
            ephemeral_owner: instance.lease_id().unwrap_or_default().as_i64(),
            children_zxid: 0,
        },
    }
}

/// Returns a node's version. It starts at 0 and grows with each change, possibly by more than 1.
pub(super) fn version(instance: &Instance) -> i32 {
    to_version(instance.mod_revision.as_i64() - instance.create_revision.as_i64())
}
