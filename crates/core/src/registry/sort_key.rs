//! Range bounds for the instance and service maps.
//!
//! The maps are ordered by (namespace, service, id). A namespace or prefix scan starts at a bound that isn't a valid
//! key, such as one with an empty id. Keys and bounds both implement `SortKey`, so they can be compared as trait
//! objects.

use std::{borrow::Borrow, cmp::Ordering, ops::Bound};

use crate::model::{InstanceKey, Namespace, ServiceName};

/// A key or range bound that sorts by (namespace, service, id).
pub(super) trait SortKey {
    /// Returns namespace, service and id, any of which may be empty.
    fn sort_key(&self) -> (&str, &str, &str);
}

/// Returns the lower bound of a scan that starts at `from` and skips all keys up to and including `after`.
pub(super) fn lower_bound<'a>(from: &'a dyn SortKey, after: Option<&'a impl SortKey>) -> Bound<&'a dyn SortKey> {
    match after {
        Some(after) if after.sort_key() >= from.sort_key() => Bound::Excluded(after),
        _ => Bound::Included(from),
    }
}

impl SortKey for InstanceKey {
    fn sort_key(&self) -> (&str, &str, &str) {
        (self.namespace.as_str(), self.service.as_str(), self.id.as_str())
    }
}

impl SortKey for (Namespace, ServiceName) {
    fn sort_key(&self) -> (&str, &str, &str) {
        (self.0.as_str(), self.1.as_str(), "")
    }
}

impl SortKey for (&str, &str, &str) {
    fn sort_key(&self) -> (&str, &str, &str) {
        *self
    }
}

impl PartialEq for dyn SortKey + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.sort_key() == other.sort_key()
    }
}

impl Eq for dyn SortKey + '_ {}

impl PartialOrd for dyn SortKey + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for dyn SortKey + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl<'a> Borrow<dyn SortKey + 'a> for InstanceKey {
    fn borrow(&self) -> &(dyn SortKey + 'a) {
        self
    }
}

impl<'a> Borrow<dyn SortKey + 'a> for (Namespace, ServiceName) {
    fn borrow(&self) -> &(dyn SortKey + 'a) {
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::InstanceId;

    fn key(namespace: &str, service: &str, id: &str) -> InstanceKey {
        InstanceKey::new(
            Namespace::parse(namespace).unwrap(),
            ServiceName::parse(service).unwrap(),
            InstanceId::parse(id).unwrap(),
        )
    }

    #[test]
    fn sort_key_order_matches_key_order() {
        let mut keys = vec![
            key("b", "a", "a"),
            key("a", "b-c", "1"),
            key("a", "b", "z"),
            key("a", "b.c", "0"),
            key("a", "b0", "0"),
        ];
        let mut sort_keys = keys.clone();
        keys.sort();
        sort_keys.sort_by(|a, b| (a as &dyn SortKey).cmp(b as &dyn SortKey));
        assert_eq!(keys, sort_keys);
    }

    #[test]
    fn empty_id_sorts_before_all_instances() {
        let first = key("a", "b", "0");
        let bound = ("a", "b", "");
        assert!((&bound as &dyn SortKey) < (&first as &dyn SortKey));
        assert!((&bound as &dyn SortKey) > (&key("a", "a", "zz") as &dyn SortKey));
    }
}
