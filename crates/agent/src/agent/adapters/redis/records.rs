//! The records that a command sees: those of its database, with the changes of earlier commands in its transaction.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use crate::{
    agent::backend::{Access, LeaseGroup, Lookup, Snapshot, database_of},
    model::{Instance, InstanceKey, Role, Selector},
    mount::{Adapter, Mount, PathRecords},
};

#[cfg(test)]
thread_local! {
    /// The number of records that this thread's commands have visited.
    pub(super) static VISITS: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// A Redis key in a mount.
#[derive(Clone, Copy)]
pub(super) struct Key<'a> {
    pub(super) mount: &'a Mount,
    pub(super) name: &'a str,
}

impl Key<'_> {
    pub(super) fn selector(self) -> Option<Selector> {
        self.mount.selector_below(self.name)
    }

    pub(super) fn has_one_instance(self) -> bool {
        matches!(self.mount.adapter(), Adapter::RedisString | Adapter::RedisObject)
    }

    pub(super) fn contains(self, record: &Instance) -> bool {
        let path = self.mount.path_of(&record.spec);
        path.is_some_and(|path| key_of(self.mount, &path) == self.name)
    }

    /// Returns the path of a hash's field.
    pub(super) fn path_of(self, field: &str) -> String {
        format!("{}/{field}", self.name)
    }
}

#[derive(Clone)]
pub(super) struct Records {
    pub(super) base: Arc<Snapshot>,
    /// The caller only sees the records that it may read.
    pub(super) access: Access,
    pub(super) database: String,
    /// `None` stands for a removal.
    pub(super) changes: BTreeMap<InstanceKey, Option<Arc<Instance>>>,
}

/// Returns the key that holds the record at `path`.
pub(super) fn key_of<'a>(mount: &Mount, path: &'a str) -> &'a str {
    match path.rsplit_once('/') {
        Some((key, _)) if mount.adapter() == Adapter::RedisHash => key,
        _ => path,
    }
}

impl Records {
    /// Returns a record of any database.
    pub(super) fn get(&self, key: &InstanceKey) -> Option<&Arc<Instance>> {
        self.changes
            .get(key)
            .map_or_else(|| self.base.instance(key), Option::as_ref)
            .filter(|_| self.access.allows_instance(Role::Read, key))
    }

    pub(super) fn select<'a>(&'a self, selector: Option<&'a Selector>) -> impl Iterator<Item = &'a Arc<Instance>> {
        let stored = selector.into_iter().flat_map(|selector| self.base.select(selector));
        let may_read_all = selector.is_some_and(|selector| self.access.allows_all(Role::Read, selector));
        let readable =
            stored.filter(move |record| may_read_all || self.access.allows_instance(Role::Read, record.key()));
        let unchanged = readable.filter(|record| !self.changes.contains_key(record.key()));
        unchanged
            .filter(|record| self.is_in_database(record))
            .chain(self.changed())
    }

    /// Returns the records that the transaction has written, in any key.
    pub(super) fn changed(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.changes
            .values()
            .flatten()
            .filter(|record| self.is_in_database(record))
    }

    fn is_in_database(&self, record: &Instance) -> bool {
        #[cfg(test)]
        VISITS.set(VISITS.get() + 1);
        database_of(record).is_none_or(|database| database == self.database)
    }

    /// Returns those records with these keys that the transaction hasn't changed.
    fn unchanged<'a>(&'a self, keys: impl Iterator<Item = &'a InstanceKey>) -> impl Iterator<Item = &'a Arc<Instance>> {
        keys.filter(move |key| !self.changes.contains_key(*key))
            .filter_map(move |key| self.get(key))
            .filter(move |record| self.is_in_database(record))
    }

    /// Returns at least the unchanged records that both the selector and the lookup cover.
    pub(super) fn candidates<'a>(
        &'a self,
        selector: Option<Selector>,
        lookup: Lookup<'a>,
    ) -> impl Iterator<Item = &'a Arc<Instance>> {
        let keys = self.base.redis.candidates(lookup);
        self.unchanged(keys.filter(move |key| selector.as_ref().is_some_and(|it| it.covers(key))))
    }

    /// Returns the unchanged records of a group, in any key.
    pub(super) fn in_group<'a>(&'a self, group: &'a LeaseGroup) -> impl Iterator<Item = &'a Arc<Instance>> {
        self.unchanged(self.base.redis.lease_groups.keys(group))
    }

    /// Returns some of the records in a key, among which are all that the lookup covers.
    pub(super) fn find(&self, key: Key<'_>, lookup: Lookup<'_>) -> Vec<Arc<Instance>> {
        let records = self.candidates(key.selector(), lookup).chain(self.changed());
        records.filter(|record| key.contains(record)).cloned().collect()
    }

    /// Returns the records in a key, by path.
    pub(super) fn entries(&self, key: Key<'_>) -> BTreeMap<String, PathRecords> {
        let mut entries = key.mount.entries(self.select(key.selector().as_ref()));
        entries.retain(|path, _| key_of(key.mount, path) == key.name);
        entries
    }

    /// Like [`Self::entries`], for some fields of a hash.
    pub(super) fn entries_of(&self, key: Key<'_>, fields: &[impl AsRef<str>]) -> BTreeMap<String, PathRecords> {
        let paths = BTreeSet::from_iter(fields.iter().map(|field| key.path_of(field.as_ref())));
        let selector = key.selector();
        let mut records = Vec::new();
        for path in &paths {
            records.extend(self.candidates(selector.clone(), Lookup::Path(path)));
        }
        records.extend(self.changed());
        let mut entries = key.mount.entries(records);
        entries.retain(|path, _| paths.contains(path));
        entries
    }

    /// Returns the records at a path of a hash, a string or an object.
    pub(super) fn at(&self, mount: &Mount, path: &str) -> PathRecords {
        let stored = self.candidates(mount.selector_below(path), Lookup::Path(path));
        mount.entry(path, stored.chain(self.changed()))
    }

    /// Returns the records in a key, including those that aren't serving.
    pub(super) fn in_key(&self, key: Key<'_>) -> Vec<Arc<Instance>> {
        if key.has_one_instance() {
            return self.at(key.mount, key.name).all().to_vec();
        }
        self.entries(key).values().flat_map(PathRecords::all).cloned().collect()
    }

    pub(super) fn value_at(&self, mount: &Mount, path: &str) -> Option<String> {
        self.at(mount, path).visible().map(|record| mount.value_of(record))
    }

    /// Returns true if the key has a serving record.
    pub(super) fn exists(&self, key: Key<'_>) -> bool {
        if key.has_one_instance() {
            return self.in_key(key).iter().any(|record| record.is_serving());
        }
        let selector = key.selector();
        self.select(selector.as_ref())
            .any(|record| record.is_serving() && key.contains(record))
    }
}
