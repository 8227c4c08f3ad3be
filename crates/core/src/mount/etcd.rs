//! Converts records to etcd key-value pairs, and record changes to etcd watch events.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use bytes::Bytes;

use super::{Adapter, Mount, Mounts, PathRecords, is_visible, template::Placeholder};
use crate::{
    model::{Instance, InstanceKey, KeyRange, LeaseId, Revision, Scope, Selector},
    registry::{Change, State},
    wire::etcd::{Event, KeyValue, event::EventType},
};

/// Methods for the part of a key range that overlaps mounts.
impl KeyRange {
    /// Returns true if the range lies entirely within a mount, and therefore can't contain stored keys.
    pub fn is_inside_mount(&self, mounts: &Mounts) -> bool {
        if self.is_single_key() {
            return mounts.is_mounted_key(&self.start);
        }
        mounts
            .for_adapter(Adapter::Etcd)
            .any(|mount| mount.reserves(self.prefix()))
    }

    /// Returns true if any key in the range could represent an instance in a mount that isn't shared.
    pub fn overlaps_mount(&self, mounts: &Mounts) -> bool {
        if self.is_single_key() {
            return mounts.is_mounted_key(&self.start);
        }
        self.mounts(mounts).any(|(mount, _)| !mount.is_shared())
    }

    /// Returns true if no update to the record at `key` can move the record out of this range. `key` must be in the
    /// range.
    pub fn confines(&self, mount: &Mount, key: &str) -> bool {
        let fixed = mount.immutable_prefix(key);
        fixed == key || (self.contains(fixed.as_bytes()) && !self.end.starts_with(fixed.as_bytes()))
    }

    /// Returns a predicate that tests whether any mount maps a record to a key in this range.
    pub fn key_filter<'a>(&'a self, mounts: &'a Mounts) -> impl Fn(&Instance) -> bool + 'a {
        let mounts: Vec<_> = self.mounts(mounts).map(|(mount, _)| mount).collect();
        move |record| {
            let mut keys = mounts.iter().filter_map(|mount| mount.path_of(&record.spec));
            keys.any(|key| self.contains(key.as_bytes()))
        }
    }

    /// Returns a common prefix of all keys in the range.
    fn prefix(&self) -> &str {
        let common = self.start.iter().zip(&self.end).take_while(|(a, b)| a == b).count();
        let length = match (self.start.get(common), &self.end[common..]) {
            _ if self.end.is_empty() => self.start.len(),
            _ if self.end == Self::UNBOUNDED => 0,
            // In a prefix range, `end` is the prefix with its last byte incremented.
            (Some(byte), [end]) if byte.checked_add(1) == Some(*end) => common + 1,
            _ => common,
        };
        self.start[..length]
            .utf8_chunks()
            .next()
            .map_or("", |chunk| chunk.valid())
    }

    /// Returns the mounts that may have keys in this range, each with a selector that covers these keys.
    pub fn mounts<'a>(&self, mounts: &'a Mounts) -> impl Iterator<Item = (&'a Mount, Selector)> {
        let is_within_bounds = |mount: &&Mount| {
            let prefix = mount.literal_prefix().as_bytes();
            let is_elsewhere = mount.is_shared() && self.is_inside_mount(mounts);
            !is_elsewhere && (self.start.starts_with(prefix) || self.contains(prefix))
        };
        let candidates = mounts.for_adapter(Adapter::Etcd).filter(is_within_bounds);
        candidates.filter_map(|mount| Some((mount, mount.selector_for_prefix(self.prefix())?)))
    }

    /// Returns one selector that covers all keys of the range.
    pub fn selector(&self, mounts: &Mounts) -> Selector {
        let selectors = self.mounts(mounts).map(|(_, selector)| selector);
        let union = selectors.reduce(|a, b| if a == b { a } else { Selector::new(None, Scope::All) });
        union.unwrap_or_else(|| Selector::new(None, Scope::Services(BTreeSet::new())))
    }

    /// Returns the keys in the range as of an earlier revision. `later` holds the changes made after that revision, up
    /// to the revision of `state`.
    pub fn entries<'a>(
        &self,
        mounts: &'a Mounts,
        state: &State,
        later: &[Change],
    ) -> BTreeMap<String, (&'a Mount, PathRecords)> {
        let mut keys = BTreeMap::new();
        for (mount, selector) in self.mounts(mounts) {
            let records = rewind(state.select(&selector, None), later);
            let entries = match str::from_utf8(&self.start) {
                Ok(key) if self.end.is_empty() => [(key.into(), mount.entry(key, records))].into(),
                _ => mount.entries(records),
            };
            let entries = entries.into_iter().filter(|(key, _)| self.contains(key.as_bytes()));
            keys.extend(entries.map(|(key, entry)| (key, (mount, entry))));
        }
        keys
    }

    /// Returns the events for `all_changes[..count]` in revision order. `state` must reflect every change in
    /// `all_changes`. Each item is a closure that renders its event, so events that the caller skips are never
    /// rendered.
    pub fn events<'a>(
        &self,
        mounts: &'a Mounts,
        state: &State,
        all_changes: &[Change],
        count: usize,
        with_previous: bool,
    ) -> impl Iterator<Item = impl FnOnce() -> Event + use<'a>> + use<'a> {
        let changes = &all_changes[..count];
        let mut events = Vec::new();
        for (mount, selector) in self.mounts(mounts) {
            let key_of = |record: &Instance| mount.path_of(&record.spec).filter(|key| self.contains(key.as_bytes()));
            // Other records may map to the same key as a changed record. The key isn't deleted while any of them
            // remains.
            let changed = changes
                .iter()
                .flat_map(|change| [&change.before, &change.after])
                .flatten();
            let fields = mount.path_fingerprint();
            let (services, changed): (BTreeSet<_>, BTreeSet<_>) = changed
                .map(|record| (record.key().service_key(), fields(&record.spec)))
                .unzip();
            let records = services
                .iter()
                .flat_map(|(namespace, service)| state.service_instances(namespace, service));
            // If the key doesn't name the service, the records of all services may share it.
            let of_all = (!mount.path_has(Placeholder::Service)).then(|| state.select(&selector, None));
            let records = records.chain(of_all.into_iter().flatten());
            let mut entries: BTreeMap<String, ServingRecords<'_>> = BTreeMap::new();
            for record in rewind(records, all_changes).filter(|record| changed.contains(&fields(&record.spec))) {
                if let Some(key) = key_of(record) {
                    entries.entry(key).or_default().update(record, true);
                }
            }
            for changes in changes.chunk_by(|a, b| a.revision == b.revision) {
                let mut previous = BTreeMap::new();
                for change in changes {
                    for (record, exists) in [(&change.before, false), (&change.after, true)] {
                        let Some((key, record)) = record.as_ref().and_then(|it| Some((key_of(it)?, it))) else {
                            continue;
                        };
                        let entry = entries.entry(key.clone()).or_default();
                        previous.entry(key).or_insert_with(|| entry.visible());
                        entry.update(record, exists);
                    }
                }
                events.extend(previous.into_iter().filter_map(|(key, before)| {
                    let after = entries[&key].visible();
                    (before != after).then(|| (changes[0].revision, mount, key, before, after))
                }));
            }
        }
        events.sort_by_key(|(revision, ..)| *revision);
        events.into_iter().map(move |(revision, mount, key, before, after)| {
            move || Event {
                prev_kv: before
                    .as_ref()
                    .filter(|_| with_previous)
                    .map(|it| key_value(mount, &key, it)),
                ..event(mount, &key, revision, before.as_ref(), after.as_ref())
            }
        })
    }
}

impl Mount {
    /// Returns the key that a serving record had before `change`, if the record was removed, stopped serving or moved.
    pub fn vacated_key(&self, change: &Change) -> Option<String> {
        let before = &change.before.as_ref().filter(|record| is_visible(record))?.spec;
        let Some(after) = change.after.as_ref().filter(|record| is_visible(record)) else {
            return self.path_of(before);
        };
        // Most updates keep the key, so avoid rendering it.
        let fields = self.path_fingerprint();
        if fields(before) == fields(&after.spec) && before.ports == after.spec.ports {
            return None;
        }
        let new_key = self.path_of(&after.spec);
        self.path_of(before).filter(|key| Some(key) != new_key.as_ref())
    }
}

/// The serving records that share a key, ranked as in [`PathRecords::visible`]. All instances of a service may have the
/// same key, so the records are kept sorted to avoid a scan for each change.
#[derive(Default)]
struct ServingRecords<'a>(BTreeMap<([Revision; 2], &'a InstanceKey), &'a Arc<Instance>>);

impl<'a> ServingRecords<'a> {
    fn update(&mut self, record: &'a Arc<Instance>, exists: bool) {
        let rank = (record.recency(), record.key());
        if exists && is_visible(record) {
            self.0.insert(rank, record);
        } else {
            self.0.remove(&rank);
        }
    }

    fn visible(&self) -> Option<Arc<Instance>> {
        self.0.last_key_value().map(|(_, record)| Arc::clone(record))
    }
}

/// Returns the records as they were before `changes`.
fn rewind<'a>(
    records: impl Iterator<Item = &'a Arc<Instance>>,
    changes: &'a [Change],
) -> impl Iterator<Item = &'a Arc<Instance>> {
    // Iterate in reverse, so that the map keeps each record's earliest `before`.
    let originals = changes
        .iter()
        .rev()
        .map(|change| (change.key(), change.before.as_ref()));
    let originals: BTreeMap<&InstanceKey, _> = originals.collect();
    let restored: Vec<_> = originals.values().flatten().copied().collect();
    records
        .filter(move |record| !originals.contains_key(record.key()))
        .chain(restored)
}

fn event(
    mount: &Mount,
    key: &str,
    revision: Revision,
    before: Option<&Arc<Instance>>,
    after: Option<&Arc<Instance>>,
) -> Event {
    let kv = KeyValue {
        key: key.into(),
        // Clients resume a watch after the last `mod_revision` that they saw, so report the revision of the change,
        // even if the change made an older record visible at this key.
        mod_revision: revision.as_i64(),
        ..after.map(|record| key_value(mount, key, record)).unwrap_or_default()
    };
    Event {
        r#type: if after.is_some() {
            EventType::Put
        } else {
            EventType::Delete
        }
        .into(),
        kv: Some(match (before, after) {
            // Clients recognize a newly created key by its `create_revision` and `version`. Set both fields, so that a
            // hidden record that becomes visible also appears as a new key.
            (None, Some(_)) => KeyValue {
                create_revision: kv.mod_revision,
                version: 1,
                ..kv
            },
            _ => kv,
        }),
        prev_kv: None,
    }
}

pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

pub fn key_value(mount: &Mount, key: &str, record: &Instance) -> KeyValue {
    KeyValue {
        value: mount.value_of(record).into(),
        ..without_value(key, record)
    }
}

pub fn without_value(key: &str, record: &Instance) -> KeyValue {
    let (create_revision, mod_revision) = (record.create_revision.as_i64(), record.mod_revision.as_i64());
    KeyValue {
        key: key.into(),
        create_revision,
        mod_revision,
        // Records have no version, so derive one. It starts at 1 and grows with each change, possibly by more than 1.
        version: mod_revision - create_revision + 1,
        value: Bytes::new(),
        lease: record.lease_id().map_or(0, lease_to_etcd),
        attributes: None,
    }
}

/// Converts a lease id to the id that etcd's clients see. In Roster, caller-chosen ids start at 2^62, whereas etcd's
/// clients choose small ids. Flipping bit 62 swaps the two ranges.
pub fn lease_to_etcd(id: LeaseId) -> i64 {
    LeaseId(id.0 ^ LeaseId::FIRST_CALLER_CHOSEN.0).as_i64()
}

pub fn lease_from_etcd(id: i64) -> Option<LeaseId> {
    let id = u64::try_from(id).ok().filter(|id| *id > 0)? ^ LeaseId::FIRST_CALLER_CHOSEN.0;
    (id > 0).then_some(LeaseId(id))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn prefix_is_found_in_ranges_and_pages() {
        for (start, end, prefix) in [
            ("/a/b", "", "/a/b"),
            ("/a/", "/a0", "/a/"),
            ("/a/x\0", "/a0", "/a/"),
            ("/ab", "/ad", "/a"),
            ("\0", "\0", ""),
        ] {
            assert_eq!(KeyRange::new(start.as_bytes(), end.as_bytes()).prefix(), prefix);
        }
    }

    #[test]
    fn mounts_reserve_their_prefixes() {
        let go_zero = toml::from_str("adapter = 'etcd'\npath = '{service}/{id}'\nvalue = '{host}:{port}'").unwrap();
        let mounts = Mounts::new(vec![go_zero]).unwrap();
        for (start, end, is_inside) in [
            ("/roster/anything", "", true),
            ("/roster/", "/roster0", true),
            ("/roster", "/rostes", false),
            ("user.rpc/", "user.rpc0", true),
            ("user.rpc/1/2", "", true),
            ("user.rpc", "", false),
            ("/lock/1", "", false),
        ] {
            let range = KeyRange::new(start.as_bytes(), end.as_bytes());
            assert_eq!(range.is_inside_mount(&mounts), is_inside, "{start}");
        }
        let overlaps = |start: &[u8]| {
            KeyRange::new(start, KeyRange::UNBOUNDED)
                .overlaps_mount(&Mounts::new(Vec::new()).expect("the built-in mount is valid"))
        };
        assert_eq!([b"/a", b"/z"].map(|start| overlaps(start)), [true, false]);
    }

    #[test]
    fn only_ranges_of_whole_services_confine_an_address() {
        let mounts = Mounts::new(crate::mount::MountConfig::agent_defaults()).unwrap();
        let key = "/services/web/10.0.0.1:80";
        let mount = mounts.find(Adapter::Etcd, key).unwrap();
        for (start, end, expected) in [
            ("/services/web/", "/services/web0", true),
            ("/", "\0", true),
            ("/services/web/10.0.0.1:", "/services/web/10.0.0.1;", false),
            ("/services/", "/services/web/2", false),
            (key, "", false),
        ] {
            assert_eq!(
                KeyRange::new(start.as_bytes(), end.as_bytes()).confines(mount, key),
                expected,
                "{start}"
            );
        }
    }

    proptest! {
        #[test]
        fn every_key_of_a_range_has_its_prefix(start in "[\0a-c]{1,3}", end in "[\0a-c]{0,3}", key in "[\0a-c]{1,4}") {
            let range = KeyRange::new(start.as_bytes(), end.as_bytes());
            prop_assert!(!range.contains(key.as_bytes()) || key.starts_with(range.prefix()));
        }
    }
}
