//! The last versions of the stored keys under the prefixes of a setting (docs/design/keys.md).

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use imbl::{OrdMap, OrdSet};

use super::{Format, KeyChange, Moment, timeline::FOLD_SPAN_MS};
use crate::model::{Author, KeyRange, LeaseId, Revision, StoredKey, Text};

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
    /// Consul's flags. `None` for a deletion, and before log format 4.
    pub flags: Option<u64>,
    /// The number of later puts that changed nothing, and the revision of the last one.
    pub rewrites: Option<(u64, Revision)>,
    /// True if the write has replaced a value with a lease, which may be unrecorded. False before log format 4.
    pub follows_lease: bool,
    /// True if the earlier versions were erased.
    pub follows_erasure: bool,
}

impl KeyVersion {
    /// Returns the revision of the last put of this value.
    pub fn last_revision(&self) -> Revision {
        self.rewrites.map_or(self.revision, |(_, revision)| revision)
    }

    pub(super) fn unrecorded(stored: &StoredKey, format: u32) -> Arc<Self> {
        Arc::new(Self {
            key: Arc::clone(&stored.key),
            revision: stored.mod_revision,
            wall_ms: None,
            author: Author::default(),
            value: Some(stored.value.clone()),
            version: stored.version,
            lease_id: stored.lease_id,
            flags: flags_of(stored, format),
            rewrites: None,
            follows_lease: false,
            follows_erasure: false,
        })
    }

    fn size_bytes(&self) -> usize {
        VERSION_OVERHEAD_BYTES + self.key.len() + self.value.as_ref().map_or(0, Bytes::len)
    }
}

fn flags_of(stored: &StoredKey, format: u32) -> Option<u64> {
    (format >= Format::FOURTH).then(|| stored.attributes.as_ref().map_or(0, |it| it.flags))
}

/// The versions of one key, oldest first.
pub(super) type Versions = VecDeque<Arc<KeyVersion>>;

/// Clones are cheap.
#[derive(Clone, Debug, Default)]
pub struct KeyVersions {
    by_key: OrdMap<Arc<[u8]>, Arc<Versions>>,
    /// Each key, by the [`age`] of its oldest version.
    by_age: OrdSet<(Revision, Arc<[u8]>)>,
    /// The keys whose oldest version follows an erasure, with the revision of that version.
    erased: OrdMap<Arc<[u8]>, Revision>,
    size_bytes: usize,
    /// Before this point, any version may be missing: because of the limit on their size, or an older log format.
    pub(super) since: Moment,
    /// The points at which prefixes were added to the setting. The others are older than log format 4.
    pub(super) prefixes_since: OrdMap<Text, Moment>,
}

/// A version ages from the moment in which it is replaced. Otherwise, a value that has served for a year would be the
/// first to go after a bad write. A key's only version is needed for all revisions before its last put.
fn age(versions: &Versions) -> Option<Revision> {
    let replaced_at = versions.get(1).map(|version| version.revision);
    replaced_at.or_else(|| versions.front().map(|version| version.last_revision()))
}

impl KeyVersions {
    pub fn size_bytes(&self) -> usize {
        self.size_bytes
    }

    /// Returns all versions, ordered by key and revision.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<KeyVersion>> {
        self.by_key.values().flat_map(|versions| versions.iter())
    }

    pub(super) fn of_key(&self, key: &[u8], current: Option<&StoredKey>, format: u32) -> Versions {
        let mut versions = self.by_key.get(key).map(|it| Versions::clone(it)).unwrap_or_default();
        add_unrecorded(&mut versions, current, format);
        versions
    }

    /// Returns the keys from `start` on, with their recorded versions.
    pub(super) fn starting_at(&self, start: &[u8]) -> impl Iterator<Item = (&Arc<[u8]>, &Arc<Versions>)> + use<'_> {
        self.by_key.range(Arc::<[u8]>::from(start)..)
    }

    /// Returns the revision of the version before a key's newest.
    pub(super) fn previous_revision(&self, key: &[u8]) -> Option<Revision> {
        Some(self.by_key.get(key)?.iter().nth_back(1)?.revision)
    }

    /// Returns true if all versions that a key can keep are from the last hour.
    pub(super) fn is_restless(&self, key: &[u8], wall_ms: u64) -> bool {
        let versions = self.by_key.get(key).filter(|it| it.len() == VERSIONS_PER_KEY_MAX);
        let oldest_ms = versions.and_then(|it| it[0].wall_ms);
        oldest_ms.is_some_and(|oldest_ms| wall_ms.abs_diff(oldest_ms) <= FOLD_SPAN_MS)
    }

    pub(super) fn start_at(&mut self, now: Moment) {
        self.since = now;
    }

    /// Returns the point since which the keys with `prefix` have kept versions, or `None` if `versioned` doesn't cover them.
    pub(super) fn prefix_since(&self, prefix: &[u8], versioned: &[Text]) -> Option<Moment> {
        let covering = versioned.iter().filter(|it| prefix.starts_with(it.as_bytes()));
        covering
            .map(|it| self.prefixes_since.get(it).copied().unwrap_or_default())
            .min()
    }

    pub(super) fn change_prefixes(&mut self, old: &[Text], new: &[Text], now: Moment) {
        let since = |prefix: &Text| self.prefix_since(prefix.as_bytes(), old).unwrap_or(now);
        self.prefixes_since = new.iter().map(|prefix| (prefix.clone(), since(prefix))).collect();
    }

    /// Records a change from or to a value without a lease, and the deletion of a key that has had such a value.
    /// Returns true if that has added a version.
    pub(super) fn record(&mut self, change: &KeyChange, wall_ms: u64, author: &Author, format: u32) -> bool {
        let [before, after] = [&change.before, &change.after].map(Option::as_deref);
        let newest = self.by_key.get(change.key()).and_then(|it| it.back());
        let ends_recorded_value = after.is_none() && newest.is_some_and(|it| it.value.is_some());
        if !ends_recorded_value && before.into_iter().chain(after).all(|it| it.lease_id.is_some()) {
            return false;
        }
        let content = |it: &StoredKey| (it.value.clone(), it.lease_id, flags_of(it, format));
        let is_rewrite = format >= Format::FOURTH && before.map(content) == after.map(content);
        self.edit(change.key(), |versions| {
            add_unrecorded(versions, before, format);
            if is_rewrite && let Some(newest) = versions.back_mut().map(Arc::make_mut) {
                let count = newest.rewrites.map_or(0, |(count, _)| count);
                newest.rewrites = Some((count.saturating_add(1), change.revision));
                return;
            }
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
                    flags: after.and_then(|it| flags_of(it, format)),
                    rewrites: None,
                    follows_lease: format >= Format::FOURTH && before.is_some_and(|it| it.lease_id.is_some()),
                    follows_erasure: false,
                }),
            );
        });
        while self.size_bytes > ALL_VERSIONS_MAX_BYTES
            && let Some((revision, key)) = self.by_age.get_min().cloned()
        {
            if format >= Format::FOURTH && revision > self.since.revision {
                let successor = self.by_key[&key].iter().find(|it| it.revision == revision);
                let wall_ms = successor.and_then(|it| it.wall_ms).unwrap_or(wall_ms);
                self.since = Moment { revision, wall_ms };
            }
            self.edit(&key, pop_oldest);
        }
        !is_rewrite
    }

    /// Keeps only the version that shows the key as it is now. Returns false if the key has no versions.
    pub(super) fn erase(&mut self, key: &[u8], current: Option<&StoredKey>, format: u32) -> bool {
        let Some(newest) = self.by_key.get(key).and_then(|it| it.back()) else {
            return false;
        };
        // Puts with a lease aren't recorded, so the newest version may have an old value too.
        let mut kept = match current.filter(|it| it.mod_revision > newest.last_revision()) {
            Some(stored) => KeyVersion::unrecorded(stored, format),
            None => Arc::clone(newest),
        };
        Arc::make_mut(&mut kept).follows_erasure = true;
        self.edit(&Arc::clone(&kept.key), |versions| *versions = [kept].into());
        true
    }

    /// Returns the latest revision before which the values of a key in `range` were erased.
    pub fn erased_before(&self, range: &KeyRange) -> Option<Revision> {
        let keys = self.erased.range(Arc::<[u8]>::from(&range.start[..])..);
        let keys = keys.take_while(|(key, _)| range.contains(key));
        keys.map(|(_, revision)| *revision).max()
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
        match versions.front().filter(|it| it.follows_erasure) {
            Some(oldest) => self.erased.insert(Arc::clone(key), oldest.revision),
            None => self.erased.remove(key),
        };
        match age(versions) {
            Some(age) => drop(self.by_age.insert((age, Arc::clone(key)))),
            None => drop(self.by_key.remove(key)),
        }
    }
}

fn push(versions: &mut Versions, version: Arc<KeyVersion>) {
    if versions.len() == VERSIONS_PER_KEY_MAX {
        pop_oldest(versions);
    }
    versions.push_back(version);
}

/// An erasure outlasts the version that marks it, because the nodes' histories may still have the erased values.
fn pop_oldest(versions: &mut Versions) {
    if versions.pop_front().is_some_and(|it| it.follows_erasure)
        && let Some(next) = versions.front_mut()
    {
        Arc::make_mut(next).follows_erasure = true;
    }
}

/// Adds a key's current value if that is older than the setting, or its version was evicted.
fn add_unrecorded(versions: &mut Versions, current: Option<&StoredKey>, format: u32) {
    if let Some(stored) = current.filter(|it| it.lease_id.is_none())
        && versions
            .back()
            .is_none_or(|it| it.last_revision() < stored.mod_revision)
    {
        push(versions, KeyVersion::unrecorded(stored, format));
    }
}
