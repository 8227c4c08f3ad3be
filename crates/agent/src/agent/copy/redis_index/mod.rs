//! Finds the records that a Redis command concerns, without formatting all instances of their service.
//!
//! The index has all records, including those that aren't serving. It stores hashes instead of paths and members, which
//! keeps it small. Callers must therefore check each result.

pub(in crate::agent) mod annotations;
pub(in crate::agent) mod lease_groups;

use std::{hash::BuildHasher as _, net::IpAddr};

use foldhash::quality::RandomState;
use imbl::OrdSet;

use self::{annotations::is_tied, lease_groups::LeaseGroups};
use crate::{
    model::{Instance, InstanceKey},
    mount::Mounts,
};

/// A set of records that the index can find.
#[derive(Clone, Copy, Hash)]
pub(in crate::agent) enum Lookup<'a> {
    /// The records at a path of a hash, a string or an object.
    Path(&'a str),
    /// The records of one member of a set or a sorted set.
    Member { key: &'a str, member: &'a str },
    /// The records in a sorted set that have a stored score.
    Scored(&'a str),
    /// The records that are tied to a host, in any spelling of its IP address.
    TiedTo(&'a str),
}

/// An index of the records in Redis's mounts. `RedisIndex::default()` stays empty.
#[derive(Clone, Debug, Default)]
pub(in crate::agent) struct RedisIndex {
    mounts: Option<Mounts>,
    /// Pairs of a lookup's hash and a key. The key is only `None` in the bound of a range.
    entries: OrdSet<(u64, Option<InstanceKey>)>,
    hasher: RandomState,
    pub(in crate::agent) lease_groups: LeaseGroups,
}

impl RedisIndex {
    pub(in crate::agent) fn new(mounts: Mounts) -> Self {
        Self {
            mounts: Some(mounts),
            ..Self::default()
        }
    }

    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.lease_groups = LeaseGroups::default();
    }

    pub(super) fn update(&mut self, record: &Instance, exists: bool) {
        let Some(mounts) = &self.mounts else {
            return;
        };
        let hashes = self.hashes(mounts, record);
        for hash in hashes {
            let entry = (hash, Some(record.key().clone()));
            if exists {
                self.entries.insert(entry);
            } else {
                self.entries.remove(&entry);
            }
        }
        self.lease_groups.update(record, exists);
    }

    /// Returns at least the keys of a lookup's records, in ascending order.
    pub(in crate::agent) fn candidates(&self, lookup: Lookup<'_>) -> impl Iterator<Item = &InstanceKey> + use<'_> {
        let hash = self.hash(lookup);
        let entries = self
            .entries
            .range((hash, None)..)
            .take_while(move |entry| entry.0 == hash);
        entries.filter_map(|entry| entry.1.as_ref())
    }

    /// Returns the hashes of the lookups that find a record. They don't depend on the time, because neither a path nor
    /// a member can have a timestamp.
    fn hashes(&self, mounts: &Mounts, record: &Instance) -> Vec<u64> {
        let mut hashes = Vec::new();
        if is_tied(record) {
            hashes.push(self.hash(Lookup::TiedTo(record.spec.host())));
        }
        for mount in mounts.for_redis() {
            let Some(path) = mount.path_of(&record.spec) else {
                continue;
            };
            if !mount.adapter().has_members() {
                hashes.push(self.hash(Lookup::Path(&path)));
                continue;
            }
            hashes.push(self.hash(Lookup::Member {
                key: &path,
                member: &mount.value_of(record),
            }));
            if record.spec.annotations.get(mount.adapter_annotation()).is_some() {
                hashes.push(self.hash(Lookup::Scored(&path)));
            }
        }
        hashes
    }

    fn hash(&self, lookup: Lookup<'_>) -> u64 {
        if let Lookup::TiedTo(host) = lookup
            && let Ok(address) = host.parse::<IpAddr>()
        {
            return self.hasher.hash_one(address.to_canonical());
        }
        self.hasher.hash_one(lookup)
    }
}
