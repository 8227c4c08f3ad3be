//! Instance counts per service and namespace. They are maintained incrementally, so that listing services doesn't
//! require a full scan.

use std::sync::{Arc, OnceLock};

use imbl::OrdMap;

use super::sort_key::SortKey;
use crate::model::{
    Instance, InstanceKey, Namespace, Revision, ServiceKey, ServiceName, Status, annotations::DUBBO_URL,
};

/// A service, with the number of its instances in each status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSummary {
    pub namespace: Namespace,
    pub service: ServiceName,
    pub starting: u32,
    pub up: u32,
    pub draining: u32,
    pub down: u32,
    /// The number of instances that an expiry guard is keeping.
    pub kept: u32,
    /// The highest `mod_revision` of the current instances.
    pub mod_revision: Revision,
    /// The number of instances that callers can reach.
    pub serving: u32,
    /// The number of failures and expiries in the last hour, and the wall-clock time of the last one.
    pub failures: Option<(u32, u64)>,
}

/// A namespace, with the number of its services and instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamespaceSummary {
    pub namespace: Namespace,
    /// The number of services with at least one instance.
    pub services: u32,
    pub instances: u32,
}

/// The instance counts of all services at one revision. Unlike a full `State`, this view keeps no records in memory.
#[derive(Debug)]
pub struct ServiceCountsView(pub(super) OrdMap<ServiceKey, ServiceCounts>);

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ServiceCounts {
    /// The number of instances, indexed by [`status_index`].
    pub(super) by_status: [u32; 4],
    pub(super) kept: u32,
    pub(super) serving: u32,
    /// The number of instances that serve, or would without a split.
    pub(super) could_serve: u32,
    /// The number of serving instances that have a share of a split.
    pub(super) serving_shares: u32,
    pub(super) max_mod_revision: MaxRevision,
}

/// The highest `mod_revision` of a service's instances.
#[derive(Clone, Debug)]
pub(super) enum MaxRevision {
    Known(Revision),
    /// The maximum must be recomputed, because the most recently modified instance has been removed. The first reader
    /// computes the maximum from the remaining instances, and caches it for later readers.
    Lazy(Arc<OnceLock<Revision>>),
}

impl Default for MaxRevision {
    fn default() -> Self {
        Self::Known(Revision(0))
    }
}

impl PartialEq for MaxRevision {
    fn eq(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Known(own), Self::Known(other)) => own == other,
            (Self::Lazy(own), Self::Lazy(other)) => Arc::ptr_eq(own, other),
            _ => false,
        }
    }
}

impl MaxRevision {
    /// Updates the maximum after a record is written or removed. Revisions never decrease, so if a write follows a
    /// removal, the write's revision is the new maximum and no scan is needed.
    fn update(&mut self, before: Option<Revision>, after: Option<Revision>) {
        *self = match (&*self, after) {
            (Self::Known(max), Some(after)) => Self::Known(after.max(*max)),
            (Self::Lazy(_), Some(after)) => Self::Known(after),
            (Self::Known(max), None) if before < Some(*max) => return,
            (_, None) => Self::Lazy(Arc::default()),
        };
    }

    pub(super) fn get(&self, scan: impl FnOnce() -> Revision) -> Revision {
        match self {
            Self::Known(max) => *max,
            Self::Lazy(max) => *max.get_or_init(scan),
        }
    }
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct NamespaceCounts {
    pub(super) services: u32,
    pub(super) instances: u32,
}

fn service_sort_key(key: &InstanceKey) -> (&str, &str, &str) {
    (key.namespace.as_str(), key.service.as_str(), "")
}

/// The instance counts for each non-empty service and namespace.
#[derive(Clone, Debug, Default)]
pub(super) struct InstanceCounts {
    pub(super) services: OrdMap<ServiceKey, ServiceCounts>,
    pub(super) namespaces: OrdMap<Namespace, NamespaceCounts>,
    /// The sum of `by_status` over all services.
    pub(super) by_status: [u64; 4],
    /// The number of services without a serving instance.
    pub(super) unavailable_services: u64,
    /// The number of records of Dubbo's interfaces, in all namespaces.
    pub(super) dubbo_interfaces: u64,
}

impl InstanceCounts {
    /// Updates the counts for one changed record. `before` is `None` for an insert, and `after` is `None` for a
    /// removal.
    pub(super) fn update(&mut self, before: Option<&Instance>, after: Option<&Instance>) {
        let Some(key) = after.or(before).map(Instance::key) else {
            return;
        };
        // Unlike a `SortKey`, interned names compare by their address first.
        let service = key.service_key();
        let mut is_new = false;
        let counts = match self.services.get_mut(&service) {
            Some(counts) => counts,
            None => {
                is_new = true;
                self.services.entry(service.clone()).or_default()
            }
        };
        self.unavailable_services -= u64::from(!is_new && counts.serving == 0);
        if let Some(before) = before {
            self.dubbo_interfaces -= u64::from(before.spec.annotations.get(DUBBO_URL).is_some());
            counts.serving -= u32::from(before.is_serving());
            counts.could_serve -= u32::from(before.could_serve());
            counts.serving_shares -= u32::from(before.serves_share());
            counts.by_status[status_index(before.status())] -= 1;
            self.by_status[status_index(before.status())] -= 1;
            counts.kept -= u32::from(before.marks.kept);
        }
        if let Some(after) = after {
            self.dubbo_interfaces += u64::from(after.spec.annotations.get(DUBBO_URL).is_some());
            counts.serving += u32::from(after.is_serving());
            counts.could_serve += u32::from(after.could_serve());
            counts.serving_shares += u32::from(after.serves_share());
            counts.by_status[status_index(after.status())] += 1;
            self.by_status[status_index(after.status())] += 1;
            counts.kept += u32::from(after.marks.kept);
        }
        let [old, new] = [before, after].map(|record| record.map(|record| record.mod_revision));
        counts.max_mod_revision.update(old, new);
        let is_empty = counts.by_status == [0; 4];
        self.unavailable_services += u64::from(!is_empty && counts.serving == 0);
        if is_empty {
            self.services.remove(&service);
        }
        if before.is_some() == after.is_some() {
            return;
        }
        let count = match self.namespaces.get_mut(&key.namespace) {
            Some(count) => count,
            None => self.namespaces.entry(key.namespace.clone()).or_default(),
        };
        count.instances = count.instances + u32::from(after.is_some()) - u32::from(before.is_some());
        count.services = count.services + u32::from(is_new) - u32::from(is_empty);
        if count.instances == 0 {
            self.namespaces.remove(&key.namespace);
        }
    }

    /// Returns the number of instances in the service of `key`.
    pub(super) fn count_in_service(&self, key: &InstanceKey) -> u32 {
        let counts = self.services.get(&key.service_key());
        counts.map_or(0, |counts| counts.by_status.iter().sum())
    }

    pub(super) fn count_in_namespace(&self, namespace: &Namespace) -> u64 {
        self.namespaces
            .get(namespace)
            .map_or(0, |counts| counts.instances.into())
    }

    /// Like [`Self::intern`], but skips the lookup if `previous` belongs to the same service. `previous` must be
    /// interned.
    pub(super) fn intern_with_hint(&self, key: &InstanceKey, previous: Option<&InstanceKey>) -> InstanceKey {
        match previous.filter(|previous| previous.service == key.service && previous.namespace == key.namespace) {
            Some(previous) => InstanceKey::new(previous.namespace.clone(), previous.service.clone(), key.id.clone()),
            None => self.intern(key),
        }
    }

    /// Returns a copy of `key` that shares the namespace and service name strings of existing keys.
    pub(super) fn intern(&self, key: &InstanceKey) -> InstanceKey {
        if let Some(((namespace, service), _)) = self.services.get_key_value(&service_sort_key(key) as &dyn SortKey) {
            InstanceKey::new(namespace.clone(), service.clone(), key.id.clone())
        } else if let Some((namespace, _)) = self.namespaces.get_key_value(&key.namespace) {
            InstanceKey::new(namespace.clone(), key.service.clone(), key.id.clone())
        } else {
            key.clone()
        }
    }
}

pub(super) fn status_index(status: Status) -> usize {
    match status {
        Status::Starting => 0,
        Status::Up => 1,
        Status::Draining => 2,
        Status::Down => 3,
    }
}

#[cfg(test)]
mod tests {
    use super::MaxRevision;
    use crate::{
        model::{LeaseMode, Revision, Status},
        registry::{
            Command, Outcome,
            fixture::{RegistryHarness, dedicated_lease, deregister, spec},
        },
    };

    #[test]
    fn service_exists_while_it_has_instances() {
        let mut harness = RegistryHarness::default();
        harness.register(spec("a/api/1"), dedicated_lease(1)).unwrap();
        harness.register(spec("a/web/1"), LeaseMode::Permanent).unwrap();
        assert_eq!(harness.registry.state().services(None, None).count(), 2);
        harness.advance_to(1_001);
        let names: Vec<_> = harness
            .registry
            .state()
            .services(None, None)
            .map(|summary| summary.service.to_string())
            .collect();
        assert_eq!(names, ["web"]);
        let outcome = harness.run(Command::Deregister(deregister("a/web/1", 0)));
        assert_eq!(outcome, Ok(Outcome::Deregistered { existed: true }));
        assert_eq!(harness.registry.state().namespaces(None).count(), 0);
    }

    #[test]
    fn readers_share_one_scan_until_the_next_removal() {
        let mut max = MaxRevision::Known(Revision(3));
        max.update(Some(Revision(3)), None);
        let older = max.clone();
        assert_eq!(max.get(|| Revision(2)), Revision(2));
        max.update(Some(Revision(2)), None);
        assert_eq!(max.get(|| Revision(1)), Revision(1));
        assert_eq!(older.get(|| unreachable!("the result is known")), Revision(2));
    }

    #[test]
    fn instances_are_counted_by_status() {
        let mut harness = RegistryHarness::default();
        let statuses = [
            Status::Starting,
            Status::Up,
            Status::Up,
            Status::Draining,
            Status::Down,
            Status::Down,
            Status::Down,
        ];
        for (n, status) in statuses.into_iter().enumerate() {
            let mut instance = spec(&format!("api/{n}"));
            instance.status = status;
            harness.register(instance, LeaseMode::Permanent).unwrap();
        }
        let summary = harness.registry.state().services(None, None).next().unwrap();
        assert_eq!(
            (summary.starting, summary.up, summary.draining, summary.down),
            (1, 2, 1, 3)
        );
    }
}
