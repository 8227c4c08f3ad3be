//! The tree of nodes that the mounts make of a snapshot. Instances are its leaves, and their parents always exist.

use std::collections::BTreeSet;

use super::wire::{Stat, Writer, to_version};
use crate::{
    agent::snapshot::Snapshot,
    model::Instance,
    mount::{Adapter, Mount, Mounts},
};

#[derive(Default)]
pub(super) struct Node {
    pub(super) data: String,
    pub(super) children: BTreeSet<String>,
    pub(super) stat: Stat,
}

impl Node {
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
    pub(super) fn node(self, path: &str) -> Option<Node> {
        match self.mounts.of(Adapter::Zookeeper).find(|mount| mount.matches_key(path)) {
            Some(mount) => Some(leaf(mount, self.snapshot.entry(mount, path).visible()?)),
            None => self.inner_node(path),
        }
    }

    /// Returns true if `path` is among the children of its parent. This doesn't visit the other children.
    pub(super) fn is_listed(self, path: &str) -> bool {
        let (parent, name) = path.rsplit_once('/').unwrap_or_default();
        self.mounts
            .of(Adapter::Zookeeper)
            .any(|mount| mount.constant_child(parent) == Some(name) || self.snapshot.has_visible_path(mount, path))
    }

    /// Returns the node at `path` if it is above the instances of a mount.
    pub(super) fn inner_node(self, path: &str) -> Option<Node> {
        let prefix = if path == "/" { "" } else { path };
        let mounts = self
            .mounts
            .of(Adapter::Zookeeper)
            .filter(|mount| mount.is_ancestor_path(prefix));
        let mounts: Vec<&Mount> = mounts.collect();
        if path != "/" && (path.is_empty() || mounts.is_empty()) {
            return None;
        }
        let (mut children, mut stat) = (BTreeSet::new(), Stat::default());
        for mount in mounts {
            if let Some(child) = mount.constant_child(prefix) {
                children.insert(child.into());
                continue;
            }
            let per_service = if mount.has_one_child_per_service(prefix) {
                1
            } else {
                usize::MAX
            };
            let paths = self.snapshot.visible_paths(mount, prefix, per_service).into_iter();
            children.extend(paths.filter_map(|path| Some(path[prefix.len() + 1..].split('/').next()?.into())));
            let changed_at = mount
                .selector_below(prefix)
                .map(|selector| self.snapshot.changed_at(&selector));
            stat.children_zxid = stat.children_zxid.max(changed_at.unwrap_or_default().as_i64());
        }
        let data = String::new();
        Some(Node { data, children, stat })
    }
}

fn leaf(mount: &Mount, instance: &Instance) -> Node {
    Node {
        data: mount.value_of(instance),
        children: BTreeSet::new(),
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

/// Returns a version that starts at 0 and grows with each change, though not by 1.
pub(super) fn version(instance: &Instance) -> i32 {
    to_version(instance.mod_revision.as_i64() - instance.create_revision.as_i64())
}
