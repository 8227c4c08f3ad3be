//! Finds the record that a path shows, without visiting the other instances of its service.

use std::{
    hash::{BuildHasher as _, RandomState},
    ptr,
    sync::{Arc, LazyLock},
};

use imbl::OrdMap;

use crate::{
    model::{Instance, InstanceId, Revision},
    mount::{Adapter, Mount, Mounts},
};

/// The serving records by the hash of their path, and then in the order of [`crate::mount::PathRecords::visible`].
/// It only covers the mounts whose changes clients can follow.
#[derive(Clone, Debug, Default)]
pub(super) struct PathIndex {
    mounts: Option<Mounts>,
    /// The id is only `None` in the bounds of a search.
    records: OrdMap<(u64, Revision, Option<InstanceId>), Arc<Instance>>,
}

impl PathIndex {
    pub(super) fn new(mounts: Mounts) -> Self {
        Self {
            mounts: Some(mounts),
            records: OrdMap::new(),
        }
    }

    pub(super) fn clear(&mut self) {
        self.records.clear();
    }

    pub(super) fn update(&mut self, record: &Arc<Instance>, exists: bool) {
        let Some(mounts) = self.mounts.as_ref().filter(|_| record.is_serving()) else {
            return;
        };
        let publishing = mounts.of(Adapter::RedisHash).filter(|mount| mount.publishes());
        for mount in mounts.of(Adapter::Zookeeper).chain(publishing) {
            let Some(path) = mount.path_of(&record.spec) else {
                continue;
            };
            let key = (hash(mount, &path), record.mod_revision, Some(record.key().id.clone()));
            if exists {
                self.records.insert(key, Arc::clone(record));
            } else {
                self.records.remove(&key);
            }
        }
    }

    pub(super) fn visible(&self, mount: &Mount, path: &str) -> Option<&Arc<Instance>> {
        let hash = hash(mount, path);
        let candidates = self
            .records
            .range((hash, Revision(0), None)..(hash, Revision(u64::MAX), None));
        let mut newest_first = candidates.rev().map(|(_, record)| record);
        newest_first.find(|record| mount.path_of(&record.spec).is_some_and(|own| own == path))
    }
}

fn hash(mount: &Mount, path: &str) -> u64 {
    static HASHER: LazyLock<RandomState> = LazyLock::new(RandomState::new);
    HASHER.hash_one((ptr::from_ref(mount), path))
}
