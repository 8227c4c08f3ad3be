//! The watches of a connection.

use std::{
    collections::{BTreeMap, btree_map::Entry},
    iter,
};

use super::{
    tree::Tree,
    wire::{ErrorCode, Event, RestoredWatch, WatchKind},
};
use crate::{
    agent::{
        memory::{Reservation, reserve_watch},
        snapshot::{PathChange, Snapshot},
    },
    mount::{Adapter, PATH_MAX_BYTES},
};

const WATCHED_PATHS_MAX: usize = 10_000;

#[derive(Default)]
pub(super) struct Watches {
    kinds: BTreeMap<String, (Vec<WatchKind>, Reservation)>,
    /// The events that have fired, but haven't been sent.
    pub(super) events: Vec<(Event, String)>,
}

impl Watches {
    pub(super) fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    pub(super) fn add(&mut self, kind: WatchKind, path: &str) -> Result<(), ErrorCode> {
        if path.len() > PATH_MAX_BYTES || (self.kinds.len() >= WATCHED_PATHS_MAX && !self.kinds.contains_key(path)) {
            return Err(ErrorCode::BadArguments);
        }
        let count = self.kinds.len();
        let (kinds, _) = match self.kinds.entry(path.into()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert((Vec::new(), reserve_watch(path, count).ok_or(ErrorCode::BadArguments)?))
            }
        };
        if !kinds.contains(&kind) {
            kinds.push(kind);
        }
        Ok(())
    }

    /// Removes the watches of the given kinds from `path`. Returns true if any were removed.
    pub(super) fn remove(&mut self, removed: &[WatchKind], path: &str) -> bool {
        let Some((kinds, _)) = self.kinds.get_mut(path) else {
            return false;
        };
        let existed = kinds.extract_if(.., |kind| removed.contains(kind)).count() > 0;
        if kinds.is_empty() {
            self.kinds.remove(path);
        }
        existed
    }

    fn has(&self, kind: WatchKind, path: &str) -> bool {
        self.kinds.get(path).is_some_and(|(kinds, _)| kinds.contains(&kind))
    }

    /// Restores a watch after a reconnect, or fires it if its node has changed since `zxid`.
    pub(super) fn restore(&mut self, tree: Tree<'_>, zxid: i64, watch: RestoredWatch) -> Result<(), ErrorCode> {
        let RestoredWatch { kind, path, existed } = watch;
        let event = match (kind, tree.node(&path).map(|node| node.stat)) {
            (WatchKind::Data, Some(_)) if !existed => Event::Created,
            (WatchKind::Data | WatchKind::Children, None) if existed => Event::Deleted,
            (WatchKind::Data, Some(stat)) if stat.modified_zxid > zxid => Event::DataChanged,
            (WatchKind::Children, Some(stat)) if stat.children_zxid > zxid => Event::ChildrenChanged,
            _ => return self.add(kind, &path),
        };
        self.events.push((event, path));
        Ok(())
    }

    /// Fires the watches for the changes from `older` to `tree`.
    pub(super) fn fire(&mut self, tree: Tree<'_>, older: &Snapshot) {
        let is_watched = |path: &str| self_and_ancestors(path).any(|path| self.kinds.contains_key(path));
        let find_changes = |is_wanted: &dyn Fn(&str) -> bool| {
            let mounts = tree.mounts.for_adapter(Adapter::Zookeeper);
            Vec::from_iter(mounts.flat_map(|mount| tree.snapshot.path_changes(older, mount, is_wanted)))
        };
        let changes = if older.sequence + 1 == tree.snapshot.sequence {
            let shared = tree.snapshot.node_changes.get_or_init(|| find_changes(&|_| true));
            shared
                .iter()
                .filter(|change| is_watched(&change.path))
                .cloned()
                .collect()
        } else {
            find_changes(&is_watched)
        };
        // For each created or deleted node, record every parent-child pair on the path from the root to that node,
        // grouped by parent. A child's flag is true if the child itself was created or deleted.
        let mut ancestors: BTreeMap<&str, BTreeMap<&str, bool>> = BTreeMap::new();
        for (event, path) in changes
            .iter()
            .flat_map(|change| events_of(change).iter().copied().zip(iter::repeat(&change.path)))
        {
            let once: &[_] = if event == Event::Deleted {
                &[WatchKind::Data, WatchKind::Children]
            } else {
                &[WatchKind::Data]
            };
            let is_covered = self_and_ancestors(path).any(|path| self.has(WatchKind::Recursive, path));
            if self.remove(once, path) || is_covered || self.has(WatchKind::Persistent, path) {
                self.events.push((event, path.clone()));
            }
            if event != Event::DataChanged {
                for (child, parent) in self_and_ancestors(path).zip(self_and_ancestors(path).skip(1)) {
                    ancestors
                        .entry(parent)
                        .or_default()
                        .insert(child, child == path.as_str());
                }
            }
        }
        let older = Tree {
            snapshot: older,
            ..tree
        };
        let has_changed = |(child, is_leaf): (&str, bool)| is_leaf || older.is_listed(child) != tree.is_listed(child);
        for (path, children) in ancestors {
            if (self.has(WatchKind::Children, path) || self.has(WatchKind::Persistent, path))
                && children.into_iter().any(has_changed)
            {
                self.remove(&[WatchKind::Children], path);
                self.events.push((Event::ChildrenChanged, path.into()));
            }
        }
    }
}

fn events_of(change: &PathChange) -> &'static [Event] {
    match (&change.before, &change.after) {
        (None, _) => &[Event::Created],
        (_, None) => &[Event::Deleted],
        // The instance was removed and registered again between the two snapshots.
        (Some(before), Some(after))
            if before.key() == after.key() && before.create_revision != after.create_revision =>
        {
            &[Event::Deleted, Event::Created]
        }
        _ => &[Event::DataChanged],
    }
}

/// Returns a path and its ancestors, up to the root.
fn self_and_ancestors(path: &str) -> impl Iterator<Item = &str> {
    let ancestors = path.rmatch_indices('/').map(|(slash, _)| &path[..slash.max(1)]);
    iter::once(path).chain(ancestors)
}
