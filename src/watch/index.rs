//! Finds the watches that a change may affect.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use super::{
    backlog::Backlog,
    counters::Counters,
    filter::Filter,
    group::{Publication, WatcherGroup},
    record::Record,
};
use crate::model::{InstanceKey, Namespace, Scope, Selector, ServiceName};

/// Watcher groups by number, which is the order of their creation.
type Groups = BTreeMap<u64, Arc<WatcherGroup>>;

/// All open watches, in groups with the same selector. A change is offered only to groups that list its service, or
/// that select a prefix or all services, either in its namespace or in all namespaces.
#[derive(Debug, Default)]
pub(super) struct Index {
    groups: HashMap<Selector, Arc<WatcherGroup>>,
    /// The number to assign to the next group.
    groups_created: u64,
    /// The number of open watches.
    open: usize,
    by_namespace: HashMap<Namespace, Listeners>,
    all_namespaces: Listeners,
}

#[derive(Debug, Default)]
struct Listeners {
    by_service: HashMap<ServiceName, Groups>,
    /// The groups that select a prefix or all services.
    general: Groups,
}

impl Index {
    /// Returns the number of open watches.
    pub(super) fn len(&self) -> usize {
        self.open
    }

    /// Adds a watch to the group of its selector, and returns the group. The watch receives `missed` before all later
    /// changes.
    pub(super) fn insert(&mut self, watch: u64, filter: Filter, missed: Backlog) -> Arc<WatcherGroup> {
        let group = match self.groups.get(filter.selector()) {
            Some(group) => Arc::clone(group),
            None => self.create_group(filter),
        };
        group.join(watch, missed);
        self.open += 1;
        group
    }

    fn create_group(&mut self, filter: Filter) -> Arc<WatcherGroup> {
        let number = self.groups_created;
        self.groups_created += 1;
        let group = Arc::new(WatcherGroup::new(number, filter));
        let selector = group.filter.selector();
        let listeners = match &selector.namespace {
            Some(namespace) => self.by_namespace.entry(namespace.clone()).or_default(),
            None => &mut self.all_namespaces,
        };
        match &selector.scope {
            Scope::Services(services) => {
                for service in services {
                    let groups = listeners.by_service.entry(service.clone()).or_default();
                    groups.insert(number, Arc::clone(&group));
                }
            }
            Scope::Prefix(_) | Scope::All => {
                listeners.general.insert(number, Arc::clone(&group));
            }
        }
        self.groups.insert(selector.clone(), Arc::clone(&group));
        group
    }

    /// Removes a watch. If it was the last one of its group, removes the group as well.
    pub(super) fn remove(&mut self, watch: u64, group: &WatcherGroup, counters: &Counters) {
        self.open -= 1;
        if !group.leave(watch, counters) {
            return;
        }
        let selector = group.filter.selector();
        self.groups.remove(selector);
        match &selector.namespace {
            Some(namespace) => {
                if let Some(listeners) = self.by_namespace.get_mut(namespace) {
                    listeners.remove(group.number, &selector.scope);
                    if listeners.is_empty() {
                        self.by_namespace.remove(namespace);
                    }
                }
            }
            None => self.all_namespaces.remove(group.number, &selector.scope),
        }
    }

    /// Offers records to every group that they may affect. Consecutive changes of one service are offered together,
    /// because batches and expired leases often cause many of them.
    pub(super) fn offer(&self, records: &[Arc<Record>], publication: &mut Publication<'_>) {
        for run in records.chunk_by(|one, next| same_service(one.key(), next.key())) {
            let Some(first) = run.first() else { continue };
            let key = first.key();
            let local = self.by_namespace.get(&key.namespace);
            for listeners in local.into_iter().chain([&self.all_namespaces]) {
                if let Some(groups) = listeners.by_service.get(&key.service) {
                    groups.values().for_each(|group| group.offer(run, publication));
                }
                for group in listeners.general.values().filter(|group| group.filter.admits(key)) {
                    group.offer(run, publication);
                }
            }
        }
    }
}

impl Listeners {
    fn remove(&mut self, number: u64, scope: &Scope) {
        match scope {
            Scope::Services(services) => {
                for service in services {
                    if let Some(groups) = self.by_service.get_mut(service) {
                        groups.remove(&number);
                        if groups.is_empty() {
                            self.by_service.remove(service);
                        }
                    }
                }
            }
            Scope::Prefix(_) | Scope::All => {
                self.general.remove(&number);
            }
        }
    }

    fn is_empty(&self) -> bool {
        self.by_service.is_empty() && self.general.is_empty()
    }
}

fn same_service(one: &InstanceKey, other: &InstanceKey) -> bool {
    one.service == other.service && one.namespace == other.namespace
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::{
        HubLimits,
        sample::{all, put, record, services},
    };

    fn touched(index: &Index, number: u64, service: &str) -> Vec<Arc<WatcherGroup>> {
        let mut publication = Publication {
            number,
            limits: &HubLimits::default(),
            counters: &Counters::default(),
            touched: Vec::new(),
        };
        let records = [put(number, service, "a", "z"), put(number, service, "b", "z")].map(record);
        index.offer(&records, &mut publication);
        publication.touched
    }

    fn open(index: &mut Index, watch: u64, selector: Selector) -> Arc<WatcherGroup> {
        index.insert(watch, Filter::new(selector), Backlog::default())
    }

    fn is(found: &[Arc<WatcherGroup>], expected: &[&Arc<WatcherGroup>]) -> bool {
        found.len() == expected.len()
            && expected
                .iter()
                .all(|group| found.iter().any(|one| Arc::ptr_eq(one, group)))
    }

    #[test]
    fn change_is_offered_once_to_matching_groups() {
        let mut index = Index::default();
        let prefix = |text: &str| Selector {
            scope: Scope::Prefix(text.into()),
            ..all()
        };
        let elsewhere = Selector {
            namespace: Some(Namespace::parse("prod").unwrap()),
            ..all()
        };
        let anywhere = Selector {
            namespace: None,
            ..services(&["web"])
        };
        let web_and_api = open(&mut index, 1, services(&["web", "api"]));
        let api = open(&mut index, 2, services(&["api"]));
        let every = open(&mut index, 3, all());
        let we = open(&mut index, 4, prefix("we"));
        let ap = open(&mut index, 5, prefix("ap"));
        open(&mut index, 6, elsewhere);
        let web = open(&mut index, 7, anywhere.clone());
        let more = open(&mut index, 8, anywhere);

        assert!(Arc::ptr_eq(&web, &more), "watches with the same selector share a group");
        assert!(is(&touched(&index, 1, "web"), &[&web_and_api, &every, &we, &web]));
        assert!(is(&touched(&index, 2, "api"), &[&web_and_api, &api, &every, &ap]));
        assert!(is(&touched(&index, 3, "db"), &[&every]));
        assert_eq!(index.len(), 8);
    }

    #[test]
    fn removed_watch_leaves_no_index_entries() {
        let mut index = Index::default();
        let selectors = [
            services(&["web", "api"]),
            services(&["web", "api"]),
            all(),
            Selector {
                namespace: Some(Namespace::default()),
                ..all()
            },
            Selector {
                namespace: None,
                ..services(&["web"])
            },
        ];
        let groups: Vec<_> = (1..)
            .zip(selectors)
            .map(|(watch, selector)| open(&mut index, watch, selector))
            .collect();
        // The first two watches have the same selector.
        for ((watch, group), left) in (1..).zip(&groups).zip([4, 4, 3, 2, 1]) {
            assert_eq!(touched(&index, watch, "web").len(), left);
            index.remove(watch, group, &Counters::default());
        }
        assert!(touched(&index, 9, "web").is_empty());
        assert_eq!(index.len(), 0);
        assert!(index.groups.is_empty() && index.by_namespace.is_empty() && index.all_namespaces.is_empty());
        let held: Vec<_> = groups.iter().map(Arc::strong_count).collect();
        assert_eq!(held, [2, 2, 1, 1, 1]);
    }
}
