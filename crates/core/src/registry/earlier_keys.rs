//! Reconstructs the versioned keys with a prefix at an earlier revision, or says why that is impossible
//! (docs/design/keys.md).

use std::{iter, sync::Arc};

use super::{
    KeyVersion, Moment, State,
    key_versions::{VERSIONS_PER_KEY_MAX, Versions},
};
use crate::model::{KeyRange, Revision, StoredKey};

/// An earlier point.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeysPoint {
    Revision(Revision),
    WallMs(u64),
}

/// The reason why the keys at a point are unknown.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MissingVersions {
    /// Not all keys with the prefix keep versions.
    NotVersioned,
    /// The versions are only complete from this point on.
    Before(Moment),
    /// This key has changed too often since, or its versions were erased.
    OfKey(Arc<[u8]>),
}

/// A key at an earlier revision, and now. `None` stands for a key that doesn't exist.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EarlierKey {
    pub key: Arc<[u8]>,
    pub earlier: Option<Arc<KeyVersion>>,
    pub current: Option<Arc<KeyVersion>>,
}

impl EarlierKey {
    pub fn has_changed(&self) -> bool {
        let (Some(earlier), Some(current)) = (&self.earlier, &self.current) else {
            return self.earlier.is_some() != self.current.is_some();
        };
        earlier.value != current.value || earlier.flags.is_some_and(|flags| Some(flags) != current.flags)
    }
}

/// A key with its recorded versions and its current value, at least one of which exists.
type KnownKey<'a> = (&'a Arc<[u8]>, Option<&'a Versions>, Option<&'a StoredKey>);

impl State {
    /// Returns the revision of a point, if the versions of the keys with `prefix` reach back to it.
    pub fn revision_of_keys(&self, prefix: &[u8], point: KeysPoint) -> Result<Revision, MissingVersions> {
        let prefix_since = self
            .key_versions
            .prefix_since(prefix, &self.settings.versioned_prefixes());
        let since = prefix_since.ok_or(MissingVersions::NotVersioned)?;
        let since = since.max(self.key_versions.since);
        match point {
            KeysPoint::Revision(revision) if revision >= since.revision => Ok(revision),
            KeysPoint::WallMs(wall_ms) if wall_ms >= since.wall_ms => {
                let keys = self.key_versions.starting_at(prefix);
                let versions = keys
                    .take_while(|(key, _)| key.starts_with(prefix))
                    .flat_map(|(_, it)| it.iter());
                let later = versions.filter(|it| it.wall_ms > Some(wall_ms) && it.revision > since.revision);
                Ok(later
                    .map(|it| Revision(it.revision.0 - 1))
                    .min()
                    .unwrap_or(self.revision))
            }
            KeysPoint::Revision(_) | KeysPoint::WallMs(_) => Err(MissingVersions::Before(since)),
        }
    }

    /// Returns the keys of a range, in order. `revision` must be from [`Self::revision_of_keys`]. Leaves out the keys that
    /// had a lease at that revision or were created with one since, because their puts aren't recorded.
    pub fn keys_at<'a>(
        &'a self,
        range: &'a KeyRange,
        revision: Revision,
    ) -> impl Iterator<Item = Result<EarlierKey, MissingVersions>> + 'a {
        self.known_keys(range)
            .filter_map(move |it| self.key_at(it, revision).transpose())
    }

    fn known_keys<'a>(&'a self, range: &'a KeyRange) -> impl Iterator<Item = KnownKey<'a>> {
        let recorded = self.key_versions.starting_at(&range.start);
        let mut recorded = recorded.take_while(|(key, _)| range.contains(key)).peekable();
        let mut stored = self.keys.range(range).peekable();
        iter::from_fn(move || {
            let candidates = [
                recorded.peek().map(|(key, _)| *key),
                stored.peek().copied().map(|it| &it.key),
            ];
            let key = candidates.into_iter().flatten().min()?;
            let versions = recorded.next_if(|(it, _)| *it == key).map(|(_, it)| it.as_ref());
            Some((key, versions, stored.next_if(|it| it.key == *key).map(Arc::as_ref)))
        })
    }

    fn key_at(
        &self,
        (key, versions, stored): KnownKey<'_>,
        revision: Revision,
    ) -> Result<Option<EarlierKey>, MissingVersions> {
        let current = stored.map(|it| KeyVersion::unrecorded(it, self.format.number));
        let recorded = versions.and_then(|all| all.iter().rfind(|it| it.revision <= revision));
        let earlier = match (stored, recorded) {
            (Some(stored), _) if stored.mod_revision <= revision => current.clone(),
            (_, Some(version)) => Some(Arc::clone(version)).filter(|it| it.value.is_some()),
            (_, None) if versions.is_some_and(|all| all.len() == VERSIONS_PER_KEY_MAX || all[0].follows_erasure) => {
                return Err(MissingVersions::OfKey(Arc::clone(key)));
            }
            (_, None) => None,
        };
        // The `create_revision` alone doesn't show that a key existed, because an import sets it.
        let next = versions.and_then(|all| all.iter().find(|it| it.revision > revision));
        let follows_lease = next.is_some_and(|it| it.follows_lease);
        let is_left_out = match &earlier {
            Some(version) => version.lease_id.is_some(),
            None => stored.is_none_or(|it| it.lease_id.is_some() || (follows_lease && it.create_revision <= revision)),
        };
        let key = Arc::clone(key);
        Ok((!is_left_out).then_some(EarlierKey { key, earlier, current }))
    }
}
