//! Checks the invariants of a registry's state.

use super::{DrainScope, InvalidSnapshot, State};
use crate::model::{Instance, Revision};

/// Panics unless the state is valid, and its indexes and counts match its records.
///
/// Compares the state with a copy restored from its snapshot. Restoring validates every item in the snapshot, and
/// rebuilds all derived data from scratch.
pub fn assert_invariants(state: &State) {
    fn assert_same<T: PartialEq + std::fmt::Debug>(actual: impl Iterator<Item = T>, expected: impl Iterator<Item = T>) {
        assert_eq!(actual.collect::<Vec<_>>(), expected.collect::<Vec<_>>());
    }
    let rebuilt = State::from_items(state.items().map(Ok::<_, InvalidSnapshot>)).expect("the state is valid");
    assert_same(state.services(None, None), rebuilt.services(None, None));
    assert_same(state.namespaces(None), rebuilt.namespaces(None));
    assert_same(state.leases(None), rebuilt.leases(None));
    assert_same(
        state.drains(&DrainScope::All, None),
        rebuilt.drains(&DrainScope::All, None),
    );
    for split in state.rules(Revision(0)).filter(|rule| !rule.spec.shares.is_empty()) {
        let mut covered = state
            .instances()
            .filter(|record| split.spec.target.covers(&record.spec));
        assert_eq!(split.is_ignored, !covered.any(Instance::serves_share));
    }
    let kept = state.instances().filter(|record| record.marks.kept);
    assert_eq!(state.kept_instance_count(), kept.count());
    assert_eq!(state.lease_count(), rebuilt.lease_count());
    assert_eq!(state.dedup_bytes(), rebuilt.dedup_bytes());
    assert_eq!(state.keys().size_bytes(), rebuilt.keys().size_bytes());
    assert_eq!(state.keys().child_counts, rebuilt.keys().child_counts);
    assert_eq!(state.key_versions().size_bytes(), rebuilt.key_versions().size_bytes());
    assert_eq!(state.service_history().count(), rebuilt.service_history().count());
    assert_eq!(state.timeline().count(), rebuilt.timeline().count());
    assert_eq!(state.summaries.dubbo_interfaces, rebuilt.summaries.dubbo_interfaces);
    let unavailable = state.services(None, None).filter(|it| it.serving == 0);
    assert_eq!(state.unavailable_service_count(), unavailable.count() as u64);
    for lease in state.leases(None) {
        let stored = state
            .keys()
            .iter()
            .filter(|stored| stored.lease_id == Some(lease.lease_id));
        assert!(state.keys().of_lease(lease.lease_id).eq(stored));
        assert_eq!(state.lease(lease.lease_id), Some(lease));
        let keys = |state| State::lease_instances(state, lease.lease_id, None);
        assert_same(keys(state), keys(&rebuilt));
    }
}
