//! Finds the watcher groups that a change may affect.

use std::{
    collections::{BTreeSet, HashMap, hash_map::Entry},
    sync::Arc,
};

use crate::model::{InstanceKey, Namespace, Scope, Selector, ServiceName};

pub(super) type GroupId = usize;
/// A namespace and a service. `None` is a wildcard.
type Topic = (Option<Namespace>, Option<ServiceName>);

#[derive(Debug, Default)]
pub(super) struct GroupIndex {
    by_selector: HashMap<Arc<Selector>, GroupId>,
    by_topic: HashMap<Topic, BTreeSet<GroupId>>,
}

impl GroupIndex {
    pub(super) fn get(&self, selector: &Selector) -> Option<GroupId> {
        self.by_selector.get(selector).copied()
    }

    pub(super) fn insert(&mut self, selector: Arc<Selector>, id: GroupId) {
        for topic in topics(&selector) {
            self.by_topic.entry(topic).or_default().insert(id);
        }
        self.by_selector.insert(selector, id);
    }

    pub(super) fn remove(&mut self, selector: &Selector, id: GroupId) {
        for topic in topics(selector) {
            if let Entry::Occupied(mut groups) = self.by_topic.entry(topic) {
                groups.get_mut().remove(&id);
                if groups.get().is_empty() {
                    groups.remove();
                }
            }
        }
        self.by_selector.remove(selector);
    }

    /// Returns the groups whose selectors may match `key`, without duplicates. Service prefixes aren't indexed, so the
    /// caller must check them.
    pub(super) fn candidates(&self, key: &InstanceKey) -> impl Iterator<Item = GroupId> {
        [Some(&key.namespace), None]
            .into_iter()
            .flat_map(|namespace| {
                [
                    (namespace.cloned(), Some(key.service.clone())),
                    (namespace.cloned(), None),
                ]
            })
            .filter_map(|topic| self.by_topic.get(&topic))
            .flatten()
            .copied()
    }
}

fn topics(selector: &Selector) -> Vec<Topic> {
    let topic = |service| (selector.namespace.clone(), service);
    match &selector.scope {
        Scope::Services(services) => services.iter().cloned().map(Some).map(topic).collect(),
        Scope::Prefix(_) | Scope::All => vec![topic(None)],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::fixture::{select_all, services, spec};

    fn selectors() -> [Selector; 6] {
        [
            services(&["web", "api"]),
            services(&["api"]),
            select_all(),
            Selector {
                scope: Scope::Prefix("we".into()),
                ..services(&[])
            },
            Selector {
                namespace: Namespace::parse("prod").ok(),
                ..select_all()
            },
            Selector {
                namespace: None,
                ..services(&["web"])
            },
        ]
    }

    fn index() -> GroupIndex {
        let mut index = GroupIndex::default();
        for (id, selector) in selectors().into_iter().enumerate() {
            index.insert(selector.into(), id);
        }
        index
    }

    #[test]
    fn candidates_exclude_other_services_and_namespaces() {
        let candidates = |service| Vec::from_iter(index().candidates(&spec(service, "a", "z").key));
        assert_eq!(candidates("web"), [0, 3, 5, 2]);
        assert_eq!(candidates("api"), [0, 1, 3, 2]);
        assert_eq!(candidates("db"), [3, 2]);
    }

    #[test]
    fn removed_groups_leave_no_entries() {
        let mut index = index();
        for (id, selector) in selectors().iter().enumerate() {
            assert_eq!(index.get(selector), Some(id));
            index.remove(selector, id);
        }
        assert!(index.by_selector.is_empty() && index.by_topic.is_empty());
    }
}
