//! The watches of a connection.

use std::collections::{BTreeMap, BTreeSet, btree_map::Entry};

use super::{
    reply::{ErrorCode, limit_exceeded},
    store::StoredChange,
    tree::Tree,
    wire::{RestoredWatch, WatchKind},
};
use crate::{
    agent::{
        backend::{PathChange, Reader, Snapshot, Topic, Transition},
        limits::memory::{Reservation, reserve_watch},
    },
    model::zookeeper::{
        Event,
        path::{self, PATH_MAX_BYTES, self_and_ancestors},
    },
    mount::Adapter,
};

const NO_ZXID: i64 = -1;
const WATCHED_PATHS_MAX: usize = 500_000;
/// A session that has missed more revisions has outlived its cluster: a restore skips ten times as many
/// (docs/design/storage.md).
const MISSED_REVISIONS_MAX: i64 = 100_000_000;

pub(super) fn out_of_memory() -> ErrorCode {
    limit_exceeded("the memory for the watches of this agent's clients is used up")
}

/// The changes that reach a connection.
pub(super) struct Changes {
    pub(super) instances: Reader<Transition>,
    pub(super) stored: Option<Reader<StoredChange>>,
}

impl Changes {
    pub(super) fn subscribe(&mut self, topic: Topic) {
        self.instances.subscribe(topic);
        if let Some(stored) = &mut self.stored {
            stored.subscribe(topic);
        }
    }

    pub(super) fn unsubscribe(&mut self, topic: Topic) {
        self.instances.unsubscribe(topic);
        if let Some(stored) = &mut self.stored {
            stored.unsubscribe(topic);
        }
    }
}

pub(super) struct Watches {
    /// Has the subtrees of all watched paths.
    pub(super) changes: Changes,
    kinds: BTreeMap<String, (Vec<WatchKind>, Reservation)>,
    /// The events that have fired, but haven't been sent, with their zxids.
    pub(super) events: Vec<(Event, String, i64)>,
    /// The zxid of the change whose watches are firing.
    zxid: i64,
}

impl Watches {
    pub(super) fn new(changes: Changes) -> Self {
        Self {
            changes,
            kinds: BTreeMap::new(),
            events: Vec::new(),
            zxid: NO_ZXID,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.kinds.is_empty()
    }

    pub(super) fn add(&mut self, kind: WatchKind, path: &str) -> Result<(), ErrorCode> {
        if path.len() > PATH_MAX_BYTES {
            return Err(limit_exceeded(format_args!(
                "a watched path may have {PATH_MAX_BYTES} bytes"
            )));
        }
        if self.kinds.len() >= WATCHED_PATHS_MAX && !self.kinds.contains_key(path) {
            return Err(limit_exceeded(format_args!(
                "a connection may watch {WATCHED_PATHS_MAX} paths"
            )));
        }
        let count = self.kinds.len();
        let (kinds, _) = match self.kinds.entry(path.into()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert((Vec::new(), reserve_watch(path, count).ok_or_else(out_of_memory)?)),
        };
        if !kinds.contains(&kind) {
            kinds.push(kind);
            self.changes.subscribe(Topic::subtree(path));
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
            self.changes.unsubscribe(Topic::subtree(path));
        }
        existed
    }

    pub(super) fn has(&self, kind: WatchKind, path: &str) -> bool {
        self.kinds.get(path).is_some_and(|(kinds, _)| kinds.contains(&kind))
    }

    /// Restores a watch after a reconnect, or fires it if its node has changed since `zxid`.
    pub(super) fn restore(&mut self, tree: Tree<'_>, zxid: i64, watch: RestoredWatch) -> Result<(), ErrorCode> {
        let RestoredWatch { kind, path, existed } = watch;
        let node = if kind == WatchKind::Children {
            tree.parent_node(&path)
        } else {
            tree.node(&path)
        };
        // A restore turns a node back to a version with an older zxid.
        let is_restored = tree.snapshot.revision.as_i64().saturating_sub(zxid) > MISSED_REVISIONS_MAX;
        let event = match (kind, node.map(|node| node.stat)) {
            (WatchKind::Data, Some(_)) if !existed => Event::Created,
            (WatchKind::Data | WatchKind::Children, None) if existed => Event::Deleted,
            (WatchKind::Data, Some(stat)) if is_restored || stat.modified_zxid > zxid => Event::DataChanged,
            (WatchKind::Children, Some(stat)) if is_restored || stat.children_zxid > zxid => Event::ChildrenChanged,
            _ => return self.add(kind, &path),
        };
        self.events.push((event, path, NO_ZXID));
        Ok(())
    }

    fn is_watched(&self, path: &str) -> bool {
        self_and_ancestors(path).any(|path| self.kinds.contains_key(path))
    }

    /// Fires the watches of a node, and then those of its parent.
    fn fire(&mut self, event: Event, path: &str) {
        let once: &[_] = match event {
            Event::Created | Event::DataChanged => &[WatchKind::Data],
            Event::Deleted => &[WatchKind::Data, WatchKind::Children],
            Event::ChildrenChanged => &[WatchKind::Children],
        };
        let is_covered = event != Event::ChildrenChanged
            && self_and_ancestors(path).any(|path| self.has(WatchKind::Recursive, path));
        if self.remove(once, path) || is_covered || self.has(WatchKind::Persistent, path) {
            self.events.push((event, path.into(), self.zxid));
        }
        if matches!(event, Event::Created | Event::Deleted) {
            self.fire(Event::ChildrenChanged, path::split(path).0);
        }
    }

    /// Fires the watches for the last revision of the stored nodes.
    pub(super) fn fire_for_stored(&mut self, tree: Tree<'_>) {
        self.zxid = tree.stored.revision;
        for (event, path) in tree.stored.events.iter() {
            if self.is_watched(path) && (*event == Event::DataChanged || !tree.is_implied(path)) {
                self.fire(*event, path);
            }
        }
    }

    /// Fires the watches for the changes from `older` to `tree`.
    pub(super) fn fire_for_instances(&mut self, tree: Tree<'_>, older: &Snapshot) {
        self.zxid = tree.snapshot.revision.as_i64();
        let is_watched = |path: &str| self.is_watched(path);
        let find_changes = |is_wanted: &dyn Fn(&str) -> bool| {
            let mounts = tree.mounts.for_adapter(Adapter::Zookeeper);
            Vec::from_iter(mounts.flat_map(|mount| tree.snapshot.path_changes(older, mount, is_wanted)))
        };
        let mut changes = if older.sequence + 1 == tree.snapshot.sequence {
            let shared = tree.snapshot.node_changes.get_or_init(|| find_changes(&|_| true));
            shared
                .iter()
                .filter(|change| is_watched(&change.path))
                .cloned()
                .collect()
        } else {
            find_changes(&is_watched)
        };
        let older = Tree {
            snapshot: older,
            ..tree
        };
        adjust_for_own_drains(&mut changes, older, tree);
        let ancestors = changes
            .iter()
            .flat_map(|change| self_and_ancestors(&change.path).skip(1));
        let ancestors = BTreeSet::from_iter(ancestors).into_iter();
        let changed = ancestors.filter(|path| older.exists(path) != tree.exists(path));
        let (created, deleted): (Vec<_>, Vec<_>) = changed.partition(|path| tree.exists(path));
        // A parent appears before its children, and disappears after them.
        for path in created {
            self.fire(Event::Created, path);
        }
        for change in changes.iter().filter(|change| tree.stored.get(&change.path).is_none()) {
            for event in events_of(change) {
                self.fire(*event, &change.path);
            }
        }
        for path in deleted.into_iter().rev() {
            self.fire(Event::Deleted, path);
        }
    }
}

/// Replaces the changes that others see at the session's drained nodes with those that the session sees.
fn adjust_for_own_drains(changes: &mut Vec<PathChange>, older: Tree<'_>, newer: Tree<'_>) {
    let drained = [older, newer].map(|tree| tree.snapshot.paths.drained(tree.session));
    let mut paths = BTreeSet::new();
    for drained in drained.into_iter().flatten() {
        paths.extend(drained.paths());
    }
    changes.retain(|change| !paths.contains(change.path.as_str()));
    for path in paths {
        let [before, after] = [older, newer].map(|tree| Some(tree.instance(path)?.1.clone()));
        if before != after {
            let path = path.into();
            changes.push(PathChange { path, before, after });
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
