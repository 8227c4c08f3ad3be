//! The last versions of the stored keys under the prefixes of a setting (ADR 55).

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};

use super::KeyChange;
use crate::model::{Author, LeaseId, Revision, StoredKey};

pub(super) const VERSIONS_PER_KEY_MAX: usize = 20;
pub(super) const ALL_VERSIONS_MAX_BYTES: usize = 64 << 20;
/// The estimated memory overhead of a version, including its author and its share of the maps.
pub(super) const VERSION_OVERHEAD_BYTES: usize = 512;

/// A value that a key has had, or its deletion.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyVersion {
    pub key: Arc<[u8]>,
    pub revision: Revision,
    /// `None` if the write itself wasn't recorded.
    pub wall_ms: Option<u64>,
    pub author: Author,
    /// `None` for a deletion.
    pub value: Option<Bytes>,
    /// See [`StoredKey::version`]. 0 for a deletion.
    pub version: u64,
    pub lease_id: Option<LeaseId>,
}

impl KeyVersion {
    fn unrecorded(stored: &StoredKey) -> Arc<Self> {
        Arc::new(Self {
            key: Arc::clone(&stored.key),
            revision: stored.mod_revision,
            wall_ms: None,
            author: Author::default(),
            value: Some(stored.value.clone()),
            version: stored.version,
            lease_id: None,
        })
    }

    fn size_bytes(&self) -> usize {
        VERSION_OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

/// The versions of one key, oldest first.
type Versions = VecDeque<Arc<KeyVersion>>;

/// Clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct KeyVersions {
    by_key: OrdMap<Arc<[u8]>, Arc<Versions>>,
    /// Each key, by the [`age`] of its oldest version.
    by_age: OrdSet<(Revision, Arc<[u8]>)>,
    size_bytes: usize,
}

/// A version ages from the moment in which it is replaced. Otherwise, a value that has served for a year would be the
/// first to go after a bad write.
fn age(versions: &Versions) -> Option<Revision> {
    versions.get(1).or(versions.front()).map(|version| version.revision)
}

impl KeyVersions {
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Returns all versions, ordered by key and revision.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<KeyVersion>> {
        self.by_key.values().flat_map(|versions| versions.iter())
    }

    pub(super) fn of_key(&self, key: &[u8], current: Option<&StoredKey>) -> Versions {
        let mut versions = self.by_key.get(key).map(|it| Versions::clone(it)).unwrap_or_default();
        add_unrecorded(&mut versions, current);
        versions
    }

    /// Records a change from or to a value without a lease, and the deletion of a key that has had such a value.
    pub(super) fn record(&mut self, change: &KeyChange, wall_ms: u64, author: &Author) {
        let [before, after] = [&change.before, &change.after].map(Option::as_deref);
        let newest = self.by_key.get(change.key()).and_then(|it| it.back());
        let ends_recorded_value = after.is_none() && newest.is_some_and(|it| it.value.is_some());
        if !ends_recorded_value && before.into_iter().chain(after).all(|it| it.lease_id.is_some()) {
            return;
        }
        self.edit(change.key(), |versions| {
            add_unrecorded(versions, before);
            // A transaction may write a key twice, and only the result is ever visible.
            versions.retain(|it| it.revision != change.revision);
            push(
                versions,
                Arc::new(KeyVersion {
                    key: Arc::clone(change.key()),
                    revision: change.revision,
                    wall_ms: Some(wall_ms),
                    author: author.clone(),
                    value: after.map(|it| it.value.clone()),
                    version: after.map_or(0, |it| it.version),
                    lease_id: after.and_then(|it| it.lease_id),
                }),
            );
        });
        while self.size_bytes > ALL_VERSIONS_MAX_BYTES
            && let Some((_, key)) = self.by_age.get_min().cloned()
        {
            self.edit(&key, |versions| drop(versions.pop_front()));
        }
    }

    /// Adds a version of a snapshot. Returns false if it is out of order, or exceeds a limit.
    pub(super) fn restore(&mut self, version: &Arc<KeyVersion>) -> bool {
        let is_next = match self.by_key.get_max() {
            Some((key, versions)) if *key == version.key => {
                versions.len() < VERSIONS_PER_KEY_MAX
                    && versions.back().is_some_and(|it| it.revision < version.revision)
            }
            last => last.is_none_or(|(key, _)| *key < version.key),
        };
        self.edit(&version.key, |versions| push(versions, Arc::clone(version)));
        is_next && self.size_bytes <= ALL_VERSIONS_MAX_BYTES
    }

    pub(super) fn retain(&mut self, is_versioned: impl Fn(&[u8]) -> bool) {
        for key in Vec::from_iter(self.by_key.keys().filter(|key| !is_versioned(key)).cloned()) {
            self.edit(&key, Versions::clear);
        }
    }

    /// Changes the versions of a key, and updates the index and the size.
    fn edit(&mut self, key: &Arc<[u8]>, change: impl FnOnce(&mut Versions)) {
        let size = |versions: &Versions| versions.iter().map(|it| it.size_bytes()).sum::<usize>();
        let versions = Arc::make_mut(self.by_key.entry(Arc::clone(key)).or_default());
        if let Some(age) = age(versions) {
            self.by_age.remove(&(age, Arc::clone(key)));
        }
        self.size_bytes -= size(versions);
        change(versions);
        self.size_bytes += size(versions);
        match age(versions) {
            Some(age) => drop(self.by_age.insert((age, Arc::clone(key)))),
            None => drop(self.by_key.remove(key)),
        }
    }
}

fn push(versions: &mut Versions, version: Arc<KeyVersion>) {
    if versions.len() == VERSIONS_PER_KEY_MAX {
        versions.pop_front();
    }
    versions.push_back(version);
}

/// Adds a key's current value if that is older than the setting, or its version was evicted.
fn add_unrecorded(versions: &mut Versions, current: Option<&StoredKey>) {
    if let Some(stored) = current.filter(|it| it.lease_id.is_none())
        && versions.back().is_none_or(|it| it.revision < stored.mod_revision)
    {
        push(versions, KeyVersion::unrecorded(stored));
    }
}
