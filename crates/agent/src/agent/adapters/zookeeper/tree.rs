//! Presents the instances in the mounts and the stored nodes as one ZooKeeper tree. A stored node takes precedence.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    other_data,
    reply::ErrorCode,
    stored::StoredNodes,
    version,
    wire::{Action, Operation},
};
use crate::{
    agent::backend::Snapshot,
    model::{
        Instance, LeaseId,
        zookeeper::{
            Implied, Stat,
            path::{self, ROOT},
            to_count, to_version,
        },
    },
    mount::{Adapter, Mount, Mounts},
};

#[derive(Default)]
pub(super) struct Node {
    pub(super) data: Option<Bytes>,
    pub(super) stat: Stat,
}

#[derive(Clone, Copy)]
pub(super) struct Tree<'a> {
    pub(super) mounts: &'a Mounts,
    pub(super) snapshot: &'a Snapshot,
    pub(super) stored: &'a StoredNodes,
    /// False without `--keys`.
    pub(super) stores_nodes: bool,
    /// The reader, which also sees its own drained nodes.
    pub(super) session: Option<LeaseId>,
}

/// Returns the mount in which `path` can be an instance.
pub(super) fn mount_at<'a>(mounts: &'a Mounts, path: &str) -> Option<&'a Mount> {
    mounts
        .for_adapter(Adapter::Zookeeper)
        .find(|mount| mount.matches_key(path))
}

/// Returns the mounts that can have instances below `path`.
pub(super) fn mounts_below<'a>(mounts: &'a Mounts, path: &str) -> impl Iterator<Item = &'a Mount> {
    let mounts = mounts.for_adapter(Adapter::Zookeeper);
    mounts.filter(|mount| !path.is_empty() && mount.is_ancestor_path(path::as_prefix(path)))
}

/// Returns true if an instance can be at or below `path`.
pub(super) fn is_in_mount(mounts: &Mounts, path: &str) -> bool {
    mount_at(mounts, path).is_some() || mounts_below(mounts, path).next().is_some()
}

/// Returns true if the mount's path starts with `path`, without any placeholder.
fn is_literal(mount: &Mount, path: &str) -> bool {
    let mut links = path::self_and_ancestors(path)
        .filter(|path| *path != ROOT)
        .map(path::split);
    links.all(|(parent, name)| mount.literal_child(path::as_prefix(parent)) == Some(name))
}

impl<'a> Tree<'a> {
    pub(super) fn instance(self, path: &str) -> Option<(&'a Mount, &'a Arc<Instance>)> {
        let mount = mount_at(self.mounts, path)?;
        let mut seen = self.snapshot.paths.seen_by(self.session);
        Some((mount, seen.find_map(|paths| paths.visible(mount, path))?))
    }

    fn mounted_children(self, mount: &Mount, parent: &str) -> impl Iterator<Item = &'a str> {
        let seen = self.snapshot.paths.seen_by(self.session);
        seen.flat_map(move |paths| paths.children(mount, parent))
    }

    /// Returns true if the node exists without being stored: as an instance, above one, or as the root of a mount.
    pub(super) fn is_implied(self, path: &str) -> bool {
        let is_in_use = |mount| is_literal(mount, path) || self.mounted_children(mount, path).next().is_some();
        path == ROOT || mounts_below(self.mounts, path).any(is_in_use) || self.instance(path).is_some()
    }

    pub(super) fn implied(self, path: &str) -> Implied {
        if !self.is_implied(path) {
            Implied::Nothing
        } else if self.instance(path).is_some() {
            Implied::Instance
        } else if self.implied_children(path).next().is_some() {
            Implied::Directory
        } else {
            Implied::EmptyDirectory
        }
    }

    /// Returns true if the node is among the children of its parent.
    pub(super) fn exists(self, path: &str) -> bool {
        self.stored.get(path).is_some() || self.is_implied(path)
    }

    /// Clients create the parents of an instance first. An agent that can't store them shows all that are possible.
    fn is_fixed_parent(self, path: &str) -> bool {
        !self.stores_nodes && mounts_below(self.mounts, path).next().is_some()
    }

    /// Returns the error for an operation that would create or delete a parent that always exists.
    pub(super) fn refuse_parent_write(self, Operation { path, action }: &Operation) -> Option<ErrorCode> {
        match action {
            _ if !self.is_fixed_parent(path) => None,
            Action::Create { mode, .. } if !mode.is_sequential => Some(ErrorCode::NodeExists),
            Action::Delete { .. } if self.unsorted_children(path).next().is_some() => Some(ErrorCode::NotEmpty),
            Action::Delete { .. } => Some(ErrorCode::Unimplemented),
            _ => None,
        }
    }

    pub(super) fn node(self, path: &str) -> Option<Node> {
        (self.is_fixed_parent(path) || self.exists(path)).then(|| self.describe(path))
    }

    /// Like [`Self::node`], but includes a service without instances, so that a watch of its children outlasts them.
    pub(super) fn parent_node(self, path: &str) -> Option<Node> {
        (mounts_below(self.mounts, path).next().is_some() || self.exists(path)).then(|| self.describe(path))
    }

    fn describe(self, path: &str) -> Node {
        let (data, mut stat) = match (self.stored.get(path), self.instance(path)) {
            (Some(node), _) if node.stats.null && node.data.is_empty() => (None, node.stat()),
            (Some(node), _) => (Some(node.data.clone()), node.stat()),
            (None, Some((mount, instance))) => return leaf(mount, instance),
            (None, None) => (Some(Bytes::new()), Stat::default()),
        };
        self.add_implied_children(path, &mut stat);
        Node { data, stat }
    }

    pub(super) fn add_implied_children(self, path: &str, stat: &mut Stat) {
        let prefix = path::as_prefix(path);
        for mount in mounts_below(self.mounts, path) {
            if let Some(selector) = mount
                .selector_below(prefix)
                .filter(|_| literal_child(mount, path).is_none())
            {
                let changed_at = self.snapshot.changed_at(&selector).as_i64();
                stat.children_zxid = stat.children_zxid.max(changed_at);
                stat.children_version = to_version(changed_at + i64::from(stat.children_version));
            }
            stat.child_count = to_count(self.children(path).len());
        }
    }

    pub(super) fn children(self, path: &str) -> Vec<&'a str> {
        let mut children = Vec::from_iter(self.unsorted_children(path));
        children.sort_unstable();
        children.dedup();
        children
    }

    /// Returns the names of the children. A name may occur several times.
    pub(super) fn unsorted_children(self, path: &str) -> impl Iterator<Item = &'a str> {
        let stored = self
            .stored
            .entries
            .get(path)
            .into_iter()
            .flat_map(|node| &node.children);
        stored.map(Arc::as_ref).chain(self.implied_children(path))
    }

    pub(super) fn implied_children(self, path: &str) -> impl Iterator<Item = &'a str> {
        mounts_below(self.mounts, path).flat_map(move |mount| {
            let used = self.mounted_children(mount, path::as_prefix(path));
            used.chain(literal_child(mount, path))
        })
    }

    /// Returns the paths of all nodes below `path`.
    pub(super) fn descendants(self, path: &str) -> impl Iterator<Item = String> {
        let mut pending = vec![path.to_owned()];
        let paths = std::iter::from_fn(move || {
            let path = pending.pop()?;
            let prefix = path::as_prefix(&path);
            pending.extend(self.children(&path).into_iter().map(|name| format!("{prefix}/{name}")));
            Some(path)
        });
        paths.skip(1)
    }
}

fn literal_child<'a>(mount: &'a Mount, path: &str) -> Option<&'a str> {
    mount
        .literal_child(path::as_prefix(path))
        .filter(|_| is_literal(mount, path))
}

pub(super) fn leaf(mount: &Mount, instance: &Instance) -> Node {
    let data = other_data::of(mount, &instance.spec).unwrap_or_else(|| mount.value_of(instance).into());
    let stat = Stat {
        created_zxid: instance.create_revision.as_i64(),
        modified_zxid: instance.mod_revision.as_i64(),
        created_at_ms: instance.registered_at_ms,
        modified_at_ms: instance.updated_at_ms,
        version: version::of(instance),
        ephemeral_owner: instance.lease_id().unwrap_or_default().as_i64(),
        data_length: to_count(data.len()),
        children_zxid: instance.create_revision.as_i64(),
        ..Stat::default()
    };
    Node {
        data: Some(data.into()),
        stat,
    }
}
