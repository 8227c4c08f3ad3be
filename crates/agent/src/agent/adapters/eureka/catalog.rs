//! Indexes a namespace by Eureka's names, and answers lists and deltas.
//!
//! A client applies a delta to its copy, counts the instances by status, and reads everything if the counts differ from
//! the hash code. A delta must therefore contain each instance that has recently been written. It may lack a removal,
//! which leaves the client with too many instances. A new catalog treats all instances as recently written.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
    time::{Duration, Instant},
};

use imbl::ordmap::DiffItem;

use super::{
    encoding::Encoding,
    instance_info::{InstanceStatus, Name, SECURE_VIP, VIP},
    output::{self, Element, Format, Item},
    record,
};
use crate::{
    agent::{
        backend::{Access, ServiceInstances, Snapshot},
        error::Result,
        policy::Policy,
    },
    model::{Instance, Namespace, Role},
};

/// The time for which a change stays in the delta. This is Eureka's default.
const RETENTION: Duration = Duration::from_secs(180);
const REMOVALS_MAX: usize = 10_000;
const CACHED_RESPONSE_MAX_BYTES: usize = 32 << 20;

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Query {
    All,
    Delta,
    Application(String),
    Instance(String),
    Vip(String),
    SecureVip(String),
}

impl Query {
    /// Returns true if all clients repeat the query, and get the same response.
    pub(super) fn is_shared(&self) -> bool {
        matches!(self, Self::All | Self::Delta)
    }
}

struct Entry {
    element: Element,
    status: InstanceStatus,
    vips: String,
    secure_vips: String,
}

impl Entry {
    fn new(record: &Arc<Instance>) -> Self {
        let mut info = record::visible(record);
        Self {
            element: Element::new(Arc::clone(record)),
            status: info.status,
            vips: info.texts.remove(VIP).unwrap_or_default(),
            secure_vips: info.texts.remove(SECURE_VIP).unwrap_or_default(),
        }
    }

    /// Returns the queries that find this entry by something other than its application.
    fn lookups(&self, name: &Name) -> impl Iterator<Item = Query> + use<'_> {
        let vips = self.vips.split(',').map(|vip| Query::Vip(vip.into()));
        let secure_vips = self.secure_vips.split(',').map(|vip| Query::SecureVip(vip.into()));
        vips.chain(secure_vips).chain([Query::Instance(name.id.clone())])
    }
}

#[derive(Default)]
pub(super) struct Catalog {
    snapshot: Arc<Snapshot>,
    /// A revision at which the namespace had this content. Some clients skip a delta whose version they have seen, so
    /// it must mean the same on all agents.
    version: u64,
    entries: BTreeMap<Name, Entry>,
    /// The entries by the hashes of their [lookups](Entry::lookups). A name is only `None` in the bound of a range.
    index: BTreeSet<(u64, Option<Arc<Name>>)>,
    hasher: RandomState,
    status_counts: BTreeMap<InstanceStatus, usize>,
    written: BTreeMap<Name, Instant>,
    removed: BTreeMap<Name, (Instant, Element)>,
    /// The responses to the queries that all clients repeat.
    cache: BTreeMap<(Query, Format, Encoding), Vec<u8>>,
    /// True if the cached responses and the elements' texts leave out foreign VIPs.
    restricts_vips: bool,
}

impl Catalog {
    pub(super) fn advance(&mut self, snapshot: Arc<Snapshot>, namespace: &Namespace, now: Instant) {
        // A new cluster may be at the revision that clients have seen with other content.
        let is_reused = snapshot.cluster_id != self.snapshot.cluster_id && snapshot.revision.0 == self.version;
        let version = if is_reused { 0 } else { snapshot.revision.0 };
        for name in changed_names(&self.snapshot, &snapshot, namespace) {
            let previous = self.remove(&name);
            if let Some(record) = record::find(&snapshot, namespace, &name) {
                self.removed.remove(&name);
                self.written.insert(name.clone(), now);
                self.insert(name, Entry::new(record));
            } else if let Some(entry) = previous {
                self.written.remove(&name);
                if self.removed.len() < REMOVALS_MAX {
                    self.removed.insert(name, (now, entry.element.into_deleted()));
                }
            }
            self.version = version;
            self.cache.clear();
        }
        self.snapshot = snapshot;
    }

    fn insert(&mut self, name: Name, entry: Entry) {
        self.index.extend(self.index_keys(&name, &entry));
        *self.status_counts.entry(entry.status).or_default() += 1;
        self.entries.insert(name, entry);
    }

    fn remove(&mut self, name: &Name) -> Option<Entry> {
        let entry = self.entries.remove(name)?;
        for key in self.index_keys(name, &entry) {
            self.index.remove(&key);
        }
        self.status_counts.entry(entry.status).and_modify(|count| *count -= 1);
        Some(entry)
    }

    fn index_keys(&self, name: &Name, entry: &Entry) -> Vec<(u64, Option<Arc<Name>>)> {
        let shared = Some(Arc::new(name.clone()));
        entry
            .lookups(name)
            .map(|query| (self.hasher.hash_one(query), shared.clone()))
            .collect()
    }

    /// Returns at least the entries that a lookup finds, ordered by name.
    fn candidates(&self, query: &Query) -> impl Iterator<Item = (&Name, &Entry)> + Clone {
        let hash = self.hasher.hash_one(query);
        let keys = self.index.range((hash, None)..).take_while(move |key| key.0 == hash);
        keys.filter_map(|(_, name)| self.entries.get_key_value(name.as_deref()?))
    }

    pub(super) fn expire_changes(&mut self, now: Instant) {
        let count = self.written.len() + self.removed.len();
        self.written.retain(|_, time| now < *time + RETENTION);
        self.removed.retain(|_, (time, _)| now < *time + RETENTION);
        if self.written.len() + self.removed.len() < count {
            self.cache.retain(|(query, ..), _| *query != Query::Delta);
        }
    }

    /// Returns the response, or `None` if the application or instance doesn't exist. `access` doesn't filter the two
    /// queries whose responses are cached.
    pub(super) fn answer(
        &mut self,
        query: &Query,
        format: Format,
        encoding: Encoding,
        policy: &Policy,
        access: &Access,
    ) -> Result<Option<Vec<u8>>> {
        self.follow_policy(policy);
        let key = (query.clone(), format, encoding);
        if let Some(response) = self.cache.get(&key) {
            return Ok(Some(response.clone()));
        }
        let rendered = self.render(query, format, policy, access);
        let has_policy_changed = self.follow_policy(policy);
        let Some(text) = rendered? else {
            return Ok(None);
        };
        let response = encoding.encode(text);
        if !has_policy_changed && query.is_shared() && response.len() <= CACHED_RESPONSE_MAX_BYTES {
            self.cache.insert(key, response.clone());
        }
        Ok(Some(response))
    }

    /// Drops all texts and returns true if the policy has changed.
    fn follow_policy(&mut self, policy: &Policy) -> bool {
        let has_changed = self.restricts_vips != policy.restricts_vips();
        if has_changed {
            self.restricts_vips = !self.restricts_vips;
            self.cache.clear();
            self.entries.values_mut().for_each(|entry| entry.element.clear());
            self.removed.values_mut().for_each(|(_, element)| element.clear());
        }
        has_changed
    }

    fn render(&self, query: &Query, format: Format, policy: &Policy, access: &Access) -> Result<Option<String>> {
        let may_read = |entry: &Entry| access.allows_instance(Role::Read, entry.element.record.key());
        let has_vip = |entry: &Entry, list: &str, vip: &str| {
            list.split(',').any(|other| other == vip)
                && policy.allows_vip(vip, entry.element.record.key())
                && may_read(entry)
        };
        let response = match query {
            Query::All => self.list(format, policy, self.entries.iter())?,
            Query::Delta => self.delta(format, policy)?,
            Query::Vip(vip) => self.list(
                format,
                policy,
                self.candidates(query).filter(|(_, it)| has_vip(it, &it.vips, vip)),
            )?,
            Query::SecureVip(vip) => self.list(
                format,
                policy,
                self.candidates(query)
                    .filter(|(_, it)| has_vip(it, &it.secure_vips, vip)),
            )?,
            Query::Application(app) => return self.application(format, policy, access, app),
            Query::Instance(id) => {
                let found = self
                    .candidates(query)
                    .find(|(name, entry)| name.id == *id && may_read(entry));
                return Ok(found.map(|(_, entry)| output::instance(format, policy, &entry.element.record)));
            }
        };
        Ok(Some(response))
    }

    fn application(&self, format: Format, policy: &Policy, access: &Access, app: &str) -> Result<Option<String>> {
        let start = Name::new(app, "");
        let items = Vec::from_iter(
            self.entries
                .range(&start..)
                .map(item)
                .take_while(|it| it.app == start.app)
                .filter(|it| access.allows_instance(Role::Read, it.element.record.key())),
        );
        (!items.is_empty())
            .then(|| output::application(format, policy, &start.app, &items))
            .transpose()
    }

    fn list<'a>(
        &self,
        format: Format,
        policy: &Policy,
        entries: impl Iterator<Item = (&'a Name, &'a Entry)> + Clone,
    ) -> Result<String> {
        let mut counts = BTreeMap::new();
        for (_, entry) in entries.clone() {
            *counts.entry(entry.status).or_default() += 1;
        }
        output::applications(
            format,
            policy,
            self.version,
            &hash_code(&counts),
            &Vec::from_iter(entries.map(item)),
        )
    }

    fn delta(&self, format: Format, policy: &Policy) -> Result<String> {
        let written = self.written.keys().filter_map(|name| self.entries.get_key_value(name));
        let removed = self.removed.iter().map(|(name, (_, element))| Item {
            app: &name.app,
            element,
        });
        // Removals come last, because Java's client adopts an unknown application with all that the delta lists in it.
        // But eureka-js-client matches instances by their address, so it would remove a successor at the same one.
        let addresses = BTreeSet::from_iter(written.clone().map(|(_, entry)| address(&entry.element)));
        let (replaced, removed): (Vec<_>, Vec<_>) = removed.partition(|it| addresses.contains(&address(it.element)));
        let mut items = Vec::from_iter(replaced.into_iter().chain(written.map(item)).chain(removed));
        items.sort_by_key(|item| item.app);
        output::applications(format, policy, self.version, &hash_code(&self.status_counts), &items)
    }
}

fn item<'a>((name, entry): (&'a Name, &'a Entry)) -> Item<'a> {
    Item {
        app: &name.app,
        element: &entry.element,
    }
}

fn address(element: &Element) -> (&str, Option<u16>) {
    let spec = &element.record.spec;
    (spec.host(), spec.ports.first().map(|port| port.number))
}

/// Formats the numbers of instances by status, as in `DOWN_1_UP_5_`.
fn hash_code(counts: &BTreeMap<InstanceStatus, usize>) -> String {
    counts
        .iter()
        .filter(|(_, count)| **count > 0)
        .map(|(status, count)| format!("{}_{count}_", status.name()))
        .collect()
}

fn changed_names(old: &Snapshot, new: &Snapshot, namespace: &Namespace) -> BTreeSet<Name> {
    let empty = ServiceInstances::default();
    let mut names = BTreeSet::new();
    for service in old.services.diff(&new.services) {
        let (key, versions) = key_and_versions(&service);
        if key.0 == *namespace {
            let [before, after] = versions.map(|service| &service.unwrap_or(&empty).instances);
            let records = before.diff(after).flat_map(|instance| key_and_versions(&instance).1);
            names.extend(records.flatten().map(|record| record::visible(record).name));
        }
    }
    names
}

fn key_and_versions<'a, K, V>(difference: &DiffItem<'a, 'a, K, V>) -> (&'a K, [Option<&'a V>; 2]) {
    match *difference {
        DiffItem::Add(key, new) => (key, [None, Some(new)]),
        DiffItem::Update { old, new } => (old.0, [Some(old.1), Some(new.1)]),
        DiffItem::Remove(key, old) => (key, [Some(old), None]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{agent::policy::OPEN, wire::v1};

    fn change(catalog: &mut Catalog, id: &str, exists: bool, now: Instant) {
        let key = Some(v1::InstanceKey {
            namespace: String::new(),
            service: "web".into(),
            id: id.into(),
        });
        let instance = exists.then(|| v1::Instance {
            key: key.clone(),
            address: "h".into(),
            ..Default::default()
        });
        let change = v1::Change {
            instance,
            removed: key,
            ..Default::default()
        };
        let mut snapshot = Snapshot::clone(&catalog.snapshot);
        snapshot.apply(&[change], snapshot.revision.next());
        catalog.advance(snapshot.into(), &Namespace::default(), now);
    }

    /// Returns the responses to all kinds of lists, in both formats.
    fn lists(catalog: &mut Catalog, policy: &Policy) -> Vec<Vec<u8>> {
        let queries = [
            Query::All,
            Query::Delta,
            Query::Application("web".into()),
            Query::Vip("web".into()),
        ];
        let mut responses = Vec::new();
        for query in &queries {
            for format in [Format::Json, Format::Xml] {
                let response = catalog.answer(query, format, Encoding::Identity, policy, &Access::OF_AGENT);
                responses.push(response.unwrap().unwrap());
            }
        }
        responses
    }

    fn renderings_for_lists(catalog: &mut Catalog, policy: &Policy) -> usize {
        output::RENDERINGS.set(0);
        lists(catalog, policy);
        output::RENDERINGS.get()
    }

    #[test]
    fn lists_only_render_changed_instances() {
        let mut catalog = Catalog::default();
        for id in ["a", "b", "c"] {
            change(&mut catalog, id, true, Instant::now());
        }
        assert_eq!(renderings_for_lists(&mut catalog, &OPEN), 6);
        assert_eq!(renderings_for_lists(&mut catalog, &OPEN), 0);
        for (id, exists) in [("d", true), ("a", false), ("e", true)] {
            change(&mut catalog, id, exists, Instant::now());
            assert_eq!(renderings_for_lists(&mut catalog, &OPEN), 2, "{id}");
        }
    }

    #[test]
    fn earlier_reads_do_not_change_a_list() {
        let mut read = Catalog::default();
        let mut unread = Catalog::default();
        for (id, exists) in [
            ("a", true),
            ("b", true),
            ("c", true),
            ("b", false),
            ("c", false),
            ("b", true),
        ] {
            change(&mut read, id, exists, Instant::now());
            change(&mut unread, id, exists, Instant::now());
            lists(&mut read, &OPEN);
        }
        assert_eq!(lists(&mut read, &OPEN), lists(&mut unread, &OPEN));
    }

    #[test]
    fn restricting_vips_renders_all_instances_again() {
        let mut catalog = Catalog::default();
        for (id, exists) in [("a", true), ("b", true), ("b", false)] {
            change(&mut catalog, id, exists, Instant::now());
        }
        lists(&mut catalog, &OPEN);
        let closed = Policy::parse(Some("read"), &[], &[]).unwrap();
        assert_eq!(renderings_for_lists(&mut catalog, &closed), 4);
    }

    #[test]
    fn lookup_only_visits_its_results() {
        let mut catalog = Catalog::default();
        for (id, exists) in [("a", true), ("b", true), ("c", true), ("c", false)] {
            change(&mut catalog, id, exists, Instant::now());
        }
        let queries = [
            Query::Vip("web".into()),
            Query::Vip("db".into()),
            Query::Instance("a".into()),
        ];
        assert_eq!(queries.map(|query| catalog.candidates(&query).count()), [2, 0, 1]);
        change(&mut catalog, "a", false, Instant::now());
        change(&mut catalog, "b", false, Instant::now());
        assert!(catalog.index.is_empty());
    }

    #[test]
    fn changes_leave_the_delta_after_the_retention() {
        let mut catalog = Catalog::default();
        let start = Instant::now();
        change(&mut catalog, "a", true, start);
        change(&mut catalog, "b", true, start);
        change(&mut catalog, "b", false, start + RETENTION / 2);
        for (periods, expected) in [(0, [1, 1]), (1, [0, 1]), (2, [0, 0])] {
            catalog.expire_changes(start + RETENTION * periods);
            let delta = catalog
                .answer(&Query::Delta, Format::Xml, Encoding::Identity, &OPEN, &Access::OF_AGENT)
                .unwrap()
                .unwrap();
            let delta = String::from_utf8(delta).unwrap();
            assert_eq!(
                ["ADDED", "DELETED"].map(|action| delta.matches(action).count()),
                expected
            );
            assert!(delta.contains(">UP_1_<"));
        }
    }
}
