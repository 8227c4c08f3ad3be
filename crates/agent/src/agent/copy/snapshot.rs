//! The registry at one revision, as the agent sees it.

use std::{
    collections::BTreeSet,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use imbl::{OrdMap, OrdSet, ordmap::DiffItem};
use roster_client::Step;
use tokio::time::Instant;

use super::{node_index::NodeIndex, path_index::PathIndex, redis_index::RedisIndex};
use crate::{
    agent::consul_model::{Annotation, Entry},
    model::{Instance, InstanceId, InstanceKey, LeaseId, Namespace, Revision, Scope, Selector, ServiceKey},
    mount::{Mount, PathRecords},
    wire::{
        instance::{instance_from_proto, key_from_proto},
        v1,
    },
};

type Instances = OrdMap<InstanceId, Arc<Instance>>;

#[derive(Clone, Debug, Default)]
pub(in crate::agent) struct ServiceInstances {
    pub(in crate::agent) instances: Instances,
    /// The parsed annotations of those instances that have one.
    annotations: OrdMap<InstanceId, Arc<Annotation>>,
    /// An upper bound on the revision of the last change.
    changed_at: Revision,
    /// The [generation](Snapshot::generation) in which the service last changed.
    pub(in crate::agent) generation: u64,
}

impl ServiceInstances {
    pub(in crate::agent) fn consul_entries(&self) -> impl Iterator<Item = Entry<'_>> {
        // Both maps have the same order, so no lookups are needed.
        let mut annotations = self.annotations.iter().peekable();
        self.instances.iter().map(move |(id, instance)| {
            let annotation = annotations.next_if(|next| next.0 == id).map(|next| &**next.1);
            Entry { instance, annotation }
        })
    }

    fn consul_entry(&self, id: &InstanceId) -> Option<Entry<'_>> {
        Some(Entry {
            instance: self.instances.get(id)?,
            annotation: self.annotations.get(id).map(Arc::as_ref),
        })
    }

    /// Updates the annotations and `nodes` for a change that is about to be applied to the instances. Returns true
    /// if it changes more than the health.
    fn index_change(&mut self, key: &InstanceKey, change: &Change, nodes: &mut NodeIndex) -> bool {
        let instance = match change {
            Change::Put(instance) => Some(instance),
            Change::Remove(_) => None,
        };
        let annotation = instance.and_then(|instance| Annotation::read(&instance.spec));
        let after = instance.map(|instance| Entry {
            instance,
            annotation: annotation.as_ref(),
        });
        let before = self.consul_entry(&key.id);
        nodes.update(key, before, after);
        let changes_catalog = before
            .zip(after)
            .is_none_or(|(before, after)| !before.is_same_in_catalog(after));
        match annotation {
            Some(annotation) => self.annotations.insert(key.id.clone(), Arc::new(annotation)),
            None => self.annotations.remove(&key.id),
        };
        changes_catalog
    }
}

impl PartialEq for ServiceInstances {
    /// Compares the instance maps by pointer rather than by content, which keeps diffing two snapshots cheap.
    fn eq(&self, other: &Self) -> bool {
        self.instances.ptr_eq(&other.instances)
    }
}

/// The registry at one revision. Clones share their contents.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    pub(in crate::agent) cluster_id: String,
    pub(in crate::agent) revision: Revision,
    pub(in crate::agent) services: OrdMap<ServiceKey, ServiceInstances>,
    pub(in crate::agent) instance_count: usize,
    /// An index of the services for case-insensitive lookups, keyed by [`case_folded_key`].
    by_folded_name: OrdMap<(String, String), OrdSet<ServiceKey>>,
    /// An upper bound on the most recent revision at which any instance changed.
    pub(in crate::agent) changed_at: Revision,
    /// Like `changed_at`, without the changes that only concern health.
    pub(in crate::agent) catalog_changed_at: Revision,
    /// An upper bound on the most recent revision at which any service became empty.
    emptied_at: Revision,
    /// The last time at which the snapshot is known to have been current.
    pub(in crate::agent) current_at: Option<Instant>,
    /// True for a node's stale state, which may lack writes from before the agent's start. Readers get it, but the
    /// agent's own services must not be reconciled with it.
    pub(in crate::agent) is_provisional: bool,
    /// A counter that is incremented whenever the view changes. Unlike the revision, it keeps increasing when the agent
    /// switches to a different cluster.
    pub(in crate::agent) sequence: u64,
    /// A number that identifies the instances. Unlike a revision or a sequence number, it is unique among all views and
    /// histories of this process.
    pub(in crate::agent) generation: u64,
    /// The Redis messages for the change that produced this snapshot, shared by all subscribers.
    pub(in crate::agent) messages: Arc<OnceLock<Vec<GeneratedMessage>>>,
    /// The changes to ZooKeeper nodes since the previous snapshot. The list is computed once and shared by all
    /// sessions.
    pub(in crate::agent) node_changes: Arc<OnceLock<Vec<PathChange>>>,
    pub(in crate::agent) paths: PathIndex,
    pub(in crate::agent) nodes: NodeIndex,
    pub(in crate::agent) redis: RedisIndex,
    /// The leases whose records changed when the cluster was last restored from a backup.
    pub(in crate::agent) rolled_back_leases: OrdSet<LeaseId>,
}

/// A Redis message about an instance.
#[derive(Clone, Debug)]
pub(in crate::agent) struct GeneratedMessage {
    pub(in crate::agent) subject: InstanceKey,
    pub(in crate::agent) channel: String,
    pub(in crate::agent) text: String,
}

/// A change at one path, with the record that clients see at that path before and after the change.
#[derive(Clone, Debug)]
pub(in crate::agent) struct PathChange {
    pub(in crate::agent) path: String,
    pub(in crate::agent) before: Option<Arc<Instance>>,
    pub(in crate::agent) after: Option<Arc<Instance>>,
}

/// A decoded change to an instance. This form uses much less memory than the protobuf message.
pub(in crate::agent) enum Change {
    Put(Arc<Instance>),
    Remove(Box<InstanceKey>),
}

impl Change {
    pub(super) fn key(&self) -> &InstanceKey {
        match self {
            Self::Put(instance) => instance.key(),
            Self::Remove(key) => key,
        }
    }

    pub(in crate::agent) fn from_proto(change: v1::Change) -> Option<Self> {
        let key = change
            .instance
            .as_ref()
            .map_or(change.removed, |instance| instance.key.clone());
        let key = key_from_proto(key).ok()?;
        match change.instance.map(instance_from_proto) {
            Some(Ok(instance)) => return Some(Self::Put(Arc::new(instance))),
            Some(Err(error)) => {
                tracing::warn!(
                    target: "roster::agent::snapshot",
                    %key,
                    %error,
                    "hiding an instance that this version cannot read"
                );
            }
            None => {}
        }
        Some(Self::Remove(Box::new(key)))
    }
}

impl Snapshot {
    /// Creates an empty snapshot. [`Self::path_changes`] depends on `paths`.
    pub(in crate::agent) fn new(paths: PathIndex, nodes: NodeIndex) -> Self {
        Self {
            paths,
            nodes,
            ..Self::default()
        }
    }

    /// Returns the same instances at a later revision.
    pub(super) fn at_revision(&self, revision: Revision) -> Self {
        Self {
            revision,
            ..self.clone()
        }
    }

    pub(in crate::agent) fn instance(&self, key: &InstanceKey) -> Option<&Arc<Instance>> {
        self.services.get(&key.service_key())?.instances.get(&key.id)
    }

    pub(in crate::agent) fn service_instances(
        &self,
        key: &ServiceKey,
    ) -> impl Iterator<Item = &Arc<Instance>> + use<'_> {
        let service = self.services.get(key).into_iter();
        service.flat_map(|service| service.instances.values())
    }

    pub(in crate::agent) fn consul_entry(&self, key: &InstanceKey) -> Option<Entry<'_>> {
        self.services.get(&key.service_key())?.consul_entry(&key.id)
    }

    pub(in crate::agent) fn consul_entries(&self, key: &ServiceKey) -> impl Iterator<Item = Entry<'_>> + use<'_> {
        self.services
            .get(key)
            .into_iter()
            .flat_map(ServiceInstances::consul_entries)
    }

    /// Returns the entries on a Consul node, ignoring the case of its name.
    pub(in crate::agent) fn on_node<'a>(
        &'a self,
        namespace: &Namespace,
        name: &str,
    ) -> impl Iterator<Item = Entry<'a>> {
        let keys = self
            .nodes
            .candidates(namespace, name)
            .filter(move |key| key.namespace == *namespace);
        keys.filter_map(|key| self.consul_entry(key))
            .filter(move |entry| entry.node().name.eq_ignore_ascii_case(name))
    }

    /// Returns the services that have the given namespace and name, ignoring case.
    pub(in crate::agent) fn services_ignoring_case(
        &self,
        namespace: &str,
        service: &str,
    ) -> impl DoubleEndedIterator<Item = &ServiceKey> + use<'_> {
        self.by_folded_name
            .get(&case_folded_key(namespace, service))
            .into_iter()
            .flatten()
    }

    /// Returns true if the name of any service in `namespace` ends with a dot followed by `suffix`, ignoring case. For
    /// example, `helloworld.Greeter` matches the suffix `greeter`.
    pub(in crate::agent) fn has_service_with_suffix(&self, namespace: &str, suffix: &str) -> bool {
        let start = case_folded_key(namespace, &format!(".{suffix}"));
        let next = self.by_folded_name.range(start.clone()..).next();
        next.is_some_and(|(key, _)| key.0 == start.0 && key.1.starts_with(&start.1))
    }

    pub(in crate::agent) fn instances(&self) -> impl Iterator<Item = &Arc<Instance>> {
        self.services.values().flat_map(|service| service.instances.values())
    }

    pub(in crate::agent) fn select<'a>(
        &'a self,
        selector: &'a Selector,
    ) -> Box<dyn Iterator<Item = &'a Arc<Instance>> + 'a> {
        if let Some(key) = single_service(selector) {
            return Box::new(self.service_instances(&key));
        }
        if selector.covers_nothing() {
            return Box::new(std::iter::empty());
        }
        Box::new(self.services.values().flat_map(|service| {
            service
                .instances
                .values()
                .take_while(|instance| selector.covers(instance.key()))
        }))
    }

    /// Returns at least the services that have selected instances.
    pub(in crate::agent) fn select_services(&self, selector: &Selector) -> Vec<ServiceKey> {
        if let Some(key) = single_service(selector) {
            return vec![key];
        }
        let samples = self
            .services
            .values()
            .filter_map(|service| service.instances.values().next());
        let selected = samples.filter(|instance| selector.covers(instance.key()));
        selected.map(|instance| instance.key().service_key()).collect()
    }

    /// Returns an upper bound on the revision at which the selected instances last changed. The bound never decreases.
    pub(in crate::agent) fn changed_at(&self, selector: &Selector) -> Revision {
        single_service(selector).map_or(self.changed_at, |(namespace, name)| {
            self.service_changed_at(&namespace, name.as_str())
        })
    }

    /// Returns an upper bound on the revision at which a service last changed, ignoring the case of its name. The bound
    /// never decreases.
    pub(in crate::agent) fn service_changed_at(&self, namespace: &Namespace, name: &str) -> Revision {
        let keys = self.services_ignoring_case(namespace.as_str(), name);
        let revisions = keys.filter_map(|key| Some(self.services.get(key)?.changed_at));
        revisions.max().unwrap_or(self.emptied_at)
    }

    /// Returns an upper bound on the snapshot's age, or `None` if the age is unknown.
    pub(in crate::agent) fn age(&self) -> Option<Duration> {
        self.current_at.map(|time| time.elapsed())
    }

    /// Returns the records at `path`.
    pub(in crate::agent) fn entry(&self, mount: &Mount, path: &str) -> PathRecords {
        let selector = mount.selector_below(path);
        mount.entry(path, selector.iter().flat_map(|selector| self.select(selector)))
    }

    /// Returns the paths whose visible record has changed since `older`. Skips paths for which `is_wanted` is false.
    pub(in crate::agent) fn path_changes(
        &self,
        older: &Self,
        mount: &Mount,
        is_wanted: impl Fn(&str) -> bool,
    ) -> Vec<PathChange> {
        let (empty, mut paths) = (ServiceInstances::default(), BTreeSet::new());
        for difference in older.services.diff(&self.services) {
            let [old, new] = old_and_new(&difference).map(|service| &service.unwrap_or(&empty).instances);
            let changed = changed_instances(old, new).flat_map(|instance| mount.all_paths_of(&instance.spec));
            paths.extend(changed.filter(|path| is_wanted(path)));
        }
        let change_at = |path: String| {
            let [before, after] = [older, self].map(|snapshot| snapshot.paths.shown.visible(mount, &path).cloned());
            (before != after).then_some(PathChange { path, before, after })
        };
        paths.into_iter().filter_map(change_at).collect()
    }

    /// Returns the leases of the records that were added, changed or removed since `older`.
    pub(in crate::agent) fn changed_leases(&self, older: &Self) -> OrdSet<LeaseId> {
        let mut leases = OrdSet::new();
        for (one, other) in [(self, older), (older, self)] {
            for record in one.instances() {
                if other
                    .instance(record.key())
                    .is_none_or(|it| it.mod_revision != record.mod_revision)
                {
                    leases.extend(record.lease.map(|(lease_id, _)| lease_id));
                }
            }
        }
        leases
    }

    /// Applies the changes that lead to `revision`.
    pub fn apply<'a>(&mut self, changes: impl IntoIterator<Item = &'a v1::Change>, revision: Revision) {
        self.apply_changes(changes.into_iter().cloned().filter_map(Change::from_proto), revision);
    }

    fn apply_changes(&mut self, changes: impl IntoIterator<Item = Change>, revision: Revision) {
        static NEXT_GENERATION: AtomicU64 = AtomicU64::new(1);
        self.generation = NEXT_GENERATION.fetch_add(1, Ordering::Relaxed);
        for change in changes {
            let key = change.key();
            let service = self.services.entry(key.service_key()).or_default();
            let was_empty = service.instances.is_empty();
            service.changed_at = revision;
            service.generation = self.generation;
            if service.index_change(key, &change, &mut self.nodes) {
                self.catalog_changed_at = revision;
            }
            let before = match &change {
                Change::Put(instance) => service.instances.insert(key.id.clone(), Arc::clone(instance)),
                Change::Remove(_) => service.instances.remove(&key.id),
            };
            if let Some(before) = &before {
                self.paths.update(before, false);
                self.redis.update(before, false);
                self.instance_count -= 1;
            }
            if let Change::Put(after) = &change {
                self.paths.update(after, true);
                self.redis.update(after, true);
                self.instance_count += 1;
            }
            if service.instances.is_empty() {
                self.services.remove(&key.service_key());
                self.emptied_at = revision;
                self.update_case_folded_index(key, false);
            } else if was_empty {
                self.update_case_folded_index(key, true);
            }
        }
        (self.revision, self.changed_at) = (revision, revision);
        self.sequence += 1;
        (self.messages, self.node_changes) = Default::default();
    }

    fn update_case_folded_index(&mut self, key: &InstanceKey, has_instances: bool) {
        let name = case_folded_key(key.namespace.as_str(), key.service.as_str());
        let mut services = self.by_folded_name.remove(&name).unwrap_or_default();
        services.remove(&key.service_key());
        services.extend(has_instances.then(|| key.service_key()));
        if !has_instances && let Some(other) = services.get_min().and_then(|key| self.services.get_mut(key)) {
            // Readers that ignore case see the removal as a change of the remaining spellings.
            other.changed_at = self.emptied_at;
        }
        if !services.is_empty() {
            self.by_folded_name.insert(name, services);
        }
    }

    /// Applies one atomic batch of watch changes. The caller has already moved the changes out of `step.messages` and
    /// decoded them into `changes`.
    pub(in crate::agent) fn apply_step(&mut self, step: &Step, changes: Vec<Change>) {
        let Some(last) = step.messages.last() else { return };
        self.record_progress(last);
        if step.snapshot {
            self.services.clear();
            self.instance_count = 0;
            self.by_folded_name.clear();
            self.paths.clear();
            self.nodes.clear();
            self.redis.clear();
            (self.emptied_at, self.catalog_changed_at) = (self.revision, self.revision);
        }
        self.apply_changes(changes, self.revision);
    }

    pub(in crate::agent) fn record_progress(&mut self, message: &v1::WatchResponse) {
        if let Some(position) = &message.position {
            self.cluster_id.clone_from(&position.cluster_id);
            self.revision = Revision::from_i64(position.revision);
        }
    }
}

/// Returns the old and the new version of each instance that differs.
fn changed_instances<'a>(old: &'a Instances, new: &'a Instances) -> impl Iterator<Item = &'a Arc<Instance>> {
    old.diff(new).flat_map(|difference| old_and_new(&difference)).flatten()
}

/// Returns the namespace and service names in lower case. The service name is reversed, so that names with a common
/// suffix sort next to each other.
fn case_folded_key(namespace: &str, service: &str) -> (String, String) {
    let reversed = service.chars().rev().map(|character| character.to_ascii_lowercase());
    (namespace.to_ascii_lowercase(), reversed.collect())
}

fn single_service(selector: &Selector) -> Option<ServiceKey> {
    match (&selector.namespace, &selector.scope) {
        (Some(namespace), Scope::Services(names)) if names.len() == 1 => {
            Some((namespace.clone(), names.first()?.clone()))
        }
        _ => None,
    }
}

/// Returns the old and new values of a diff item.
fn old_and_new<'a, K, V>(difference: &DiffItem<'a, 'a, K, V>) -> [Option<&'a V>; 2] {
    match *difference {
        DiffItem::Add(_, new) => [None, Some(new)],
        DiffItem::Update { old, new } => [Some(old.1), Some(new.1)],
        DiffItem::Remove(_, old) => [Some(old), None],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mount::{Adapter, MountConfig, Mounts};

    /// Returns the snapshot that results from registering the instance `id` at the address `h:1`, or from removing it
    /// if `exists` is false.
    fn after_change(snapshot: &Snapshot, id: &str, exists: bool) -> Snapshot {
        after_change_in(snapshot, "shop.Web", id, exists)
    }

    fn after_change_in(snapshot: &Snapshot, service: &str, id: &str, exists: bool) -> Snapshot {
        let (mut next, revision) = (snapshot.clone(), snapshot.revision.next());
        let key = Some(v1::InstanceKey {
            namespace: String::new(),
            service: service.into(),
            id: id.into(),
        });
        let instance = exists.then(|| v1::Instance {
            key: key.clone(),
            address: "h".into(),
            ports: vec![v1::Port {
                number: 1,
                ..Default::default()
            }],
            mod_revision: revision.as_i64(),
            ..Default::default()
        });
        next.apply(
            &[v1::Change {
                instance,
                removed: key,
                ..Default::default()
            }],
            revision,
        );
        next
    }

    #[test]
    fn path_stays_while_another_record_shares_it() {
        let mounts = Mounts::new(MountConfig::agent_defaults()).unwrap();
        let mount = mounts.for_adapter(Adapter::Zookeeper).next().unwrap();
        let mut snapshot = Snapshot::new(
            PathIndex::new(mounts.clone(), [Adapter::Zookeeper]),
            NodeIndex::default(),
        );
        for (id, exists, expected) in [
            ("a", true, Some([None, Some("a")])),
            ("b", true, Some([Some("a"), Some("b")])),
            ("a", false, None),
            ("b", false, Some([Some("b"), None])),
        ] {
            let next = after_change(&snapshot, id, exists);
            let change = next.path_changes(&snapshot, mount, |_| true).pop();
            let sides = change.as_ref().map(|change| [&change.before, &change.after]);
            let ids = sides.map(|sides| sides.map(|side| side.as_ref().map(|it| it.key().id.as_str())));
            assert_eq!(ids, expected, "{id} {exists}");
            assert_eq!(next.instance_count, next.instances().count());
            snapshot = next;
        }
    }

    #[test]
    fn index_lists_each_child_once() {
        let mounts = Mounts::new(MountConfig::agent_defaults()).unwrap();
        let mount = mounts.find(Adapter::Zookeeper, "/services/a/h:1").unwrap();
        let mut snapshot = Snapshot::new(
            PathIndex::new(mounts.clone(), [Adapter::Zookeeper]),
            NodeIndex::default(),
        );
        // "-" sorts before the path separator "/", and "0" sorts after it.
        for service in ["a", "a-b", "a0", "b"] {
            for id in ["x", "y", "z"] {
                snapshot = after_change_in(&snapshot, service, id, true);
            }
        }
        let children = |parent| Vec::from_iter(snapshot.paths.shown.children(mount, parent));
        assert_eq!(children(""), ["services"]);
        assert_eq!(children("/services"), ["a-b", "a", "a0", "b"]);
        assert_eq!(children("/services/a"), ["h:1"]);
        assert!(children("/services/a/h:1").is_empty() && children("/service").is_empty());
    }

    #[test]
    fn suffixes_match_whole_labels_of_existing_services() {
        let snapshot = after_change(&Snapshot::default(), "a", true);
        assert!(snapshot.has_service_with_suffix("default", "web"));
        for (namespace, suffix) in [("default", "eb"), ("default", "shop.web"), ("a", "web")] {
            assert!(
                !snapshot.has_service_with_suffix(namespace, suffix),
                "{namespace} {suffix}"
            );
        }
        assert!(!after_change(&snapshot, "a", false).has_service_with_suffix("default", "web"));
    }
}
