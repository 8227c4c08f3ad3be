//! An index for looking up the record at a path, or the path's children, without scanning all instances of the service.

use std::{iter, ptr, sync::Arc};

use imbl::OrdMap;

use crate::{
    model::{Instance, InstanceKey, LeaseId, Revision, annotations::STORED_NODE},
    mount::{Adapter, Mount, Mounts},
};

/// An index of the visible records by path. It can cover ZooKeeper mounts, and Redis hashes that publish messages.
/// Lookups in other mounts find nothing, and `PathIndex::default()` covers no mounts.
#[derive(Clone, Debug, Default)]
pub(in crate::agent) struct PathIndex {
    mounts: Option<Mounts>,
    adapters: Arc<[Adapter]>,
    pub(in crate::agent) shown: Paths,
    /// The ZooKeeper nodes that a drain hides from all sessions but their own.
    drained: OrdMap<LeaseId, Paths>,
}

/// Records by mount and path.
#[derive(Clone, Debug, Default)]
pub(in crate::agent) struct Paths {
    records: OrdMap<Key, Arc<Instance>>,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Key {
    /// The memory address of the mount. It identifies the mount, because clones of [`Mounts`] share one allocation.
    mount: usize,
    path: Arc<str>,
    /// The record's rank among the records at the same path. Clients see the highest-ranked record, as in
    /// [`crate::mount::PathRecords::visible`]. The rank is `None` only in keys that are used as range bounds.
    rank: Option<([Revision; 2], InstanceKey)>,
}

impl Key {
    /// Returns a key that sorts before all records at `path`.
    fn before(mount: &Mount, path: &str) -> Self {
        Self {
            mount: ptr::from_ref(mount).addr(),
            path: path.into(),
            rank: None,
        }
    }

    /// Returns a key that sorts after all records at `path`, and before all longer paths.
    fn after(mount: &Mount, path: &str) -> Self {
        Self::before(mount, &format!("{path}\0"))
    }

    /// Returns a key that sorts after all paths below `path`.
    fn after_descendants(mount: &Mount, path: &str) -> Self {
        // `0` is the next ASCII character after `/`.
        Self::before(mount, &format!("{path}0"))
    }
}

impl PathIndex {
    pub(in crate::agent) fn new(mounts: Mounts, adapters: impl IntoIterator<Item = Adapter>) -> Self {
        Self {
            mounts: Some(mounts),
            adapters: adapters.into_iter().collect(),
            ..Self::default()
        }
    }

    pub(super) fn mounts(&self, adapter: Adapter) -> impl Iterator<Item = &Mount> {
        self.mounts.iter().flat_map(move |mounts| mounts.for_adapter(adapter))
    }

    pub(in crate::agent) fn clear(&mut self) {
        self.shown.records.clear();
        self.drained.clear();
    }

    pub(in crate::agent) fn update(&mut self, record: &Arc<Instance>, exists: bool) {
        let Some(mounts) = self.mounts.as_ref() else {
            return;
        };
        let stored_at = record.spec.annotations.get(STORED_NODE);
        let mounts = self.adapters.iter().flat_map(|adapter| mounts.for_adapter(*adapter));
        for mount in mounts.filter(|mount| mount.adapter() == Adapter::Zookeeper || mount.publishes()) {
            let is_node = mount.adapter() == Adapter::Zookeeper;
            // The annotation has the data of a node that describes no instance any more.
            let has_other_data = || is_node && record.spec.annotations.get(mount.adapter_annotation()).is_some();
            let is_shown = mount.shows(record) || (!record.marks.drained && has_other_data());
            let owner = record
                .lease_id()
                .filter(|_| is_node && !is_shown && record.marks.drained);
            if !is_shown && owner.is_none() {
                continue;
            }
            let paths = match owner {
                Some(owner) => self.drained.entry(owner).or_default(),
                None => &mut self.shown,
            };
            for path in mount
                .all_paths_of(&record.spec)
                .filter(|path| stored_at.is_none_or(|it| it != path))
            {
                let key = Key {
                    rank: Some((record.recency(), record.key().clone())),
                    ..Key::before(mount, &path)
                };
                if exists {
                    paths.records.insert(key, Arc::clone(record));
                } else {
                    paths.records.remove(&key);
                }
            }
            if let Some(owner) = owner.filter(|_| paths.records.is_empty()) {
                self.drained.remove(&owner);
            }
        }
    }

    pub(in crate::agent) fn drained(&self, session: Option<LeaseId>) -> Option<&Paths> {
        self.drained.get(&session?)
    }

    /// Returns the records that a ZooKeeper session sees, in their order of precedence.
    pub(in crate::agent) fn seen_by(&self, session: Option<LeaseId>) -> impl Iterator<Item = &Paths> {
        iter::once(&self.shown).chain(self.drained(session))
    }
}

impl Paths {
    /// Counts the records in a ZooKeeper mount.
    pub(in crate::agent) fn count(&self, mount: &Mount) -> usize {
        self.records
            .range(Key::before(mount, "")..Key::after_descendants(mount, ""))
            .count()
    }

    pub(in crate::agent) fn paths(&self) -> impl Iterator<Item = &str> {
        self.records.keys().map(|key| &*key.path)
    }

    /// Returns the record that clients see at `path`.
    pub(in crate::agent) fn visible(&self, mount: &Mount, path: &str) -> Option<&Arc<Instance>> {
        let mut records = self.records.range(Key::before(mount, path)..Key::after(mount, path));
        records.next_back().map(|(_, record)| record)
    }

    /// Returns the names of the children of `parent` that have a record at or below them. Visits at most two records
    /// per child.
    pub(in crate::agent) fn children<'a>(&'a self, mount: &Mount, parent: &str) -> impl Iterator<Item = &'a str> {
        let seek = move |start: Key| self.records.range(start..Key::after_descendants(mount, parent));
        let (mut records, mut previous) = (seek(Key::before(mount, &format!("{parent}/"))), None);
        iter::from_fn(move || {
            loop {
                let path: &'a str = &records.next()?.0.path;
                let rest = &path[parent.len() + 1..];
                let child = rest.split('/').next()?;
                if previous.replace(child) != Some(child) {
                    return Some(child);
                }
                records = seek(if child == rest {
                    Key::after(mount, path)
                } else {
                    Key::after_descendants(mount, &format!("{parent}/{child}"))
                });
            }
        })
    }
}
