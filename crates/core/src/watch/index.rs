//! Finds the watcher groups that a change may affect.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet, HashMap, hash_map::Entry},
    iter,
    ops::Bound::{Included, Unbounded},
    sync::Arc,
};

use crate::model::{InstanceKey, Namespace, Scope, Selector, ServiceName};

pub(super) type GroupId = usize;
/// A service name and its namespace. `None` stands for all namespaces.
type ServiceScope = (Option<Namespace>, ServiceName);
type GroupsByPrefix = BTreeMap<Vec<u8>, BTreeSet<GroupId>>;

#[derive(Debug, Default)]
pub(super) struct GroupIndex {
    by_selector: HashMap<Arc<Selector>, GroupId>,
    by_service: HashMap<ServiceScope, BTreeSet<GroupId>>,
    by_prefix: BTreeMap<Option<Namespace>, GroupsByPrefix>,
}

impl GroupIndex {
    pub(super) fn get(&self, selector: &Selector) -> Option<GroupId> {
        self.by_selector.get(selector).copied()
    }

    pub(super) fn insert(&mut self, selector: Arc<Selector>, id: GroupId) {
        for scope in service_scopes(&selector) {
            self.by_service.entry(scope).or_default().insert(id);
        }
        if let Some(prefix) = prefix(&selector) {
            let prefixes = self.by_prefix.entry(selector.namespace.clone()).or_default();
            prefixes.entry(prefix.into()).or_default().insert(id);
        }
        self.by_selector.insert(selector, id);
    }

    pub(super) fn remove(&mut self, selector: &Selector, id: GroupId) {
        for scope in service_scopes(selector) {
            if let Entry::Occupied(mut groups) = self.by_service.entry(scope) {
                groups.get_mut().remove(&id);
                if groups.get().is_empty() {
                    groups.remove();
                }
            }
        }
        if let Some(prefix) = prefix(selector)
            && let Some(prefixes) = self.by_prefix.get_mut(&selector.namespace)
            && let Some(groups) = prefixes.get_mut(prefix)
        {
            groups.remove(&id);
            if groups.is_empty() {
                prefixes.remove(prefix);
            }
            if prefixes.is_empty() {
                self.by_prefix.remove(&selector.namespace);
            }
        }
        self.by_selector.remove(selector);
    }

    /// Returns the groups whose selectors cover `key`, without duplicates. Adds the [cost](Selector::cost) of the
    /// search to `cost`.
    pub(super) fn candidates(&self, key: &InstanceKey, cost: &Cell<usize>) -> impl Iterator<Item = GroupId> {
        let groups = [Some(key.namespace.clone()), None].into_iter().flat_map(|namespace| {
            let prefixes = self.by_prefix.get(&namespace).into_iter();
            let by_prefix =
                prefixes.flat_map(|prefixes| matching_prefixes(prefixes, key.service.as_str().as_bytes(), cost));
            self.by_service
                .get(&(namespace, key.service.clone()))
                .into_iter()
                .chain(by_prefix)
        });
        groups.flatten().copied()
    }
}

/// Finds the keys in `prefixes` that are a prefix of `name`, and returns their groups. Uses range lookups to skip the
/// other keys.
pub(super) fn matching_prefixes<'a>(
    prefixes: &'a GroupsByPrefix,
    name: &[u8],
    cost: &Cell<usize>,
) -> impl Iterator<Item = &'a BTreeSet<GroupId>> {
    let mut max_len = Some(name.len());
    iter::from_fn(move || {
        loop {
            let (nearest, groups) = prefixes
                .range::<[u8], _>((Unbounded, Included(&name[..max_len?])))
                .next_back()?;
            let common = nearest.iter().zip(name).take_while(|(a, b)| a == b).count();
            // Add the length of the common prefix to the cost, because each B-tree lookup compares those bytes against
            // several keys.
            cost.update(|cost| cost + common);
            if common == nearest.len() {
                max_len = common.checked_sub(1);
                return Some(groups);
            }
            max_len = Some(common);
        }
    })
}

fn service_scopes(selector: &Selector) -> Vec<ServiceScope> {
    match &selector.scope {
        Scope::Services(services) => services
            .iter()
            .map(|service| (selector.namespace.clone(), service.clone()))
            .collect(),
        Scope::Prefix(_) | Scope::All => Vec::new(),
    }
}

fn prefix(selector: &Selector) -> Option<&[u8]> {
    match &selector.scope {
        Scope::Services(_) => None,
        Scope::Prefix(prefix) => Some(prefix.as_bytes()),
        Scope::All => Some(b""),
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
        let candidates = |service| Vec::from_iter(index().candidates(&spec(service, "a", "z").key, &Cell::new(0)));
        assert_eq!(candidates("web"), [0, 3, 5, 2]);
        assert_eq!(candidates("api"), [0, 1, 2]);
        assert_eq!(candidates("db"), [2]);
    }

    #[test]
    fn removed_groups_leave_no_entries() {
        let mut index = index();
        for (id, selector) in selectors().iter().enumerate() {
            assert_eq!(index.get(selector), Some(id));
            index.remove(selector, id);
        }
        assert!(index.by_selector.is_empty() && index.by_service.is_empty() && index.by_prefix.is_empty());
    }

    proptest::proptest! {
        #[test]
        fn all_prefixes_of_a_name_are_found(texts in proptest::collection::btree_set("[a-c]{0,4}", 0..30), name in "[a-c]{1,5}") {
            let prefixes = GroupsByPrefix::from_iter(texts.into_iter().map(Vec::from).zip((0..).map(|id| [id].into())));
            let expected = prefixes.iter().rev().filter(|(prefix, _)| name.as_bytes().starts_with(prefix));
            assert!(matching_prefixes(&prefixes, name.as_bytes(), &Cell::new(0)).eq(expected.map(|(_, groups)| groups)));
        }
    }

    #[test]
    fn prefixes_that_almost_match_count_towards_the_cost() {
        let prefixes = GroupsByPrefix::from_iter((0..200).map(|len| (("b".repeat(len) + "a").into(), [len].into())));
        let cost = Cell::new(0);
        assert_eq!(matching_prefixes(&prefixes, &[b'b'; 200], &cost).count(), 0);
        assert_eq!(cost.get(), 199 * 200 / 2);
    }
}
