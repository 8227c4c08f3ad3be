//! The records that a command sees: those of its database, with the changes of earlier commands in its transaction.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    agent::backend::{Access, Snapshot},
    model::{Instance, InstanceKey, Role, Selector, Text},
    mount::{Adapter, Mount, PathRecords},
};

/// Holds the number of the database in which a record was written. All databases show the records without it.
pub(super) const DATABASE_ANNOTATION: &str = "redis.db";

/// A Redis key in a mount.
#[derive(Clone, Copy)]
pub(super) struct Key<'a> {
    pub(super) mount: &'a Mount,
    pub(super) name: &'a str,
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

pub(super) fn database_of(record: &Instance) -> Option<&str> {
    record.spec.annotations.get(DATABASE_ANNOTATION).map(Text::as_str)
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
        let all = unchanged.chain(self.changes.values().flatten());
        all.filter(|record| database_of(record).is_none_or(|database| database == self.database))
    }

    /// Returns the records in a key, by path.
    pub(super) fn entries(&self, Key { mount, name }: Key<'_>) -> BTreeMap<String, PathRecords> {
        let mut entries = mount.entries(self.select(mount.selector_below(name).as_ref()));
        entries.retain(|path, _| key_of(mount, path) == name);
        entries
    }

    pub(super) fn at(&self, mount: &Mount, path: &str) -> PathRecords {
        mount.entry(path, self.select(mount.selector_below(path).as_ref()))
    }

    /// Returns the records in a key, including those that aren't serving.
    pub(super) fn in_key(&self, key: Key<'_>) -> Vec<Arc<Instance>> {
        self.entries(key).values().flat_map(PathRecords::all).cloned().collect()
    }

    pub(super) fn value_at(&self, mount: &Mount, path: &str) -> Option<String> {
        self.at(mount, path).visible().map(|record| mount.value_of(record))
    }

    /// Returns true if the key has a serving record.
    pub(super) fn exists(&self, Key { mount, name }: Key<'_>) -> bool {
        let selector = mount.selector_below(name);
        let serving = self.select(selector.as_ref()).filter(|record| record.is_serving());
        serving
            .filter_map(|record| mount.path_of(&record.spec))
            .any(|path| key_of(mount, &path) == name)
    }
}
