//! Read-only queries for lists, watches and lease requests. Each query seeks to its first result and scans only the key
//! ranges that can match.

use std::{
    iter,
    ops::Bound::{Excluded, Included, Unbounded},
    sync::Arc,
};

use imbl::ordmap::DiffItem;

use super::{
    Change, NamespaceSummary, ServiceCountsView, ServiceSummary, State,
    leases::{Lease, LeaseInstances},
    sort_key::{SortKey, lower_bound},
    summary::{ServiceCounts, status_index},
};
use crate::model::{
    Instance, InstanceKey, LeaseId, LeaseInfo, LeaseTime, Namespace, Scope, Selector, ServiceKey, ServiceName, Status,
};

type Iter<'a, T> = Box<dyn Iterator<Item = T> + Send + 'a>;
type Instances<'a> = Iter<'a, &'a Arc<Instance>>;

impl State {
    /// Returns the records that match `selector`, in key order, starting after the key `after`.
    pub fn select<'a>(&'a self, selector: &'a Selector, after: Option<&InstanceKey>) -> Instances<'a> {
        let after = after.cloned();
        let in_scope = if let Some(namespace) = &selector.namespace {
            self.in_scope(namespace, &selector.scope, after)
        } else {
            let lower = after.as_ref().map_or(Unbounded, |key| Included(&key.namespace));
            let namespaces = self.summaries.namespaces.range::<_, Namespace>((lower, Unbounded));
            Box::new(namespaces.flat_map(move |(name, _)| self.in_scope(name, &selector.scope, after.clone())))
        };
        Box::new(in_scope.filter(|instance| selector.selects(instance)))
    }

    /// Returns the records in `namespace` and `scope` whose keys are greater than `after`.
    fn in_scope<'a>(&'a self, namespace: &'a Namespace, scope: &'a Scope, after: Option<InstanceKey>) -> Instances<'a> {
        let prefix = match scope {
            Scope::Services(names) => {
                return Box::new(names.iter().flat_map(move |name| {
                    self.scan(namespace, name.as_str(), after.as_ref(), move |service| service == name)
                }));
            }
            Scope::Prefix(prefix) => prefix.as_str(),
            Scope::All => "",
        };
        let has_prefix = move |service: &ServiceName| service.as_str().starts_with(prefix);
        Box::new(self.scan(namespace, prefix, after.as_ref(), has_prefix))
    }

    /// Scans a namespace in key order, starting at `first_service`, while `in_range` returns true. Skips all keys up to
    /// and including `after`.
    fn scan<'a, F: Fn(&ServiceName) -> bool>(
        &'a self,
        namespace: &'a Namespace,
        first_service: &str,
        after: Option<&InstanceKey>,
        in_range: F,
    ) -> impl Iterator<Item = &'a Arc<Instance>> + use<'a, F> {
        let from = (namespace.as_str(), first_service, "");
        self.instances
            .range::<_, dyn SortKey + '_>((lower_bound(&from, after), Unbounded))
            .take_while(move |(key, _)| in_range(&key.service) && key.namespace == *namespace)
            .map(|(_, instance)| instance)
    }

    /// Returns the services in (namespace, service) order, starting after `after`. If `namespace_filter` is set,
    /// returns only the services in that namespace.
    pub fn services<'a>(
        &'a self,
        namespace_filter: Option<&'a Namespace>,
        after: Option<&ServiceKey>,
    ) -> Iter<'a, ServiceSummary> {
        self.services_where(namespace_filter, after, |_, _| true)
    }

    /// Like [`Self::services`], but builds no summary of a service that isn't wanted.
    pub fn services_where<'a>(
        &'a self,
        namespace_filter: Option<&'a Namespace>,
        after: Option<&ServiceKey>,
        is_wanted: impl Fn(&Namespace, &ServiceName) -> bool + Send + 'a,
    ) -> Iter<'a, ServiceSummary> {
        let from = (namespace_filter.map_or("", Namespace::as_str), "", "");
        let range = (lower_bound(&from, after), Unbounded);
        let services = self.summaries.services.range::<_, dyn SortKey + '_>(range);
        let services =
            services.take_while(move |((namespace, _), _)| namespace_filter.is_none_or(|filter| filter == namespace));
        let services = services.filter(move |((namespace, service), _)| is_wanted(namespace, service));
        Box::new(services.map(|(key, counts)| self.summary(key, counts)))
    }

    /// Returns the number of instances with the given status.
    pub fn count_with_status(&self, status: Status) -> u64 {
        self.summaries.by_status[status_index(status)]
    }

    /// Returns the number of services in `namespace`, or in all namespaces if it is `None`.
    pub fn service_count(&self, namespace: Option<&Namespace>) -> usize {
        match namespace {
            Some(namespace) => self
                .summaries
                .namespaces
                .get(namespace)
                .map_or(0, |it| it.services as usize),
            None => self.summaries.services.len(),
        }
    }

    pub fn service_counts_view(&self) -> ServiceCountsView {
        ServiceCountsView(self.summaries.services.clone())
    }

    /// Returns the services that have changed since `older`, in order. The counts of a removed service are 0.
    pub fn services_changed_since(
        &self,
        older: &ServiceCountsView,
        namespace: Option<&Namespace>,
    ) -> Vec<ServiceSummary> {
        let removed = ServiceCounts::default();
        let changed = older
            .0
            .diff(&self.summaries.services)
            .map(|difference| match difference {
                DiffItem::Add(key, counts) | DiffItem::Update { new: (key, counts), .. } => (key, counts),
                DiffItem::Remove(key, _) => (key, &removed),
            });
        let selected = changed.filter(|(key, _)| namespace.is_none_or(|namespace| *namespace == key.0));
        selected.map(|(key, counts)| self.summary(key, counts)).collect()
    }

    fn summary(&self, key: &ServiceKey, counts: &ServiceCounts) -> ServiceSummary {
        let (namespace, service) = key;
        ServiceSummary {
            namespace: namespace.clone(),
            service: service.clone(),
            starting: counts.by_status[status_index(Status::Starting)],
            up: counts.by_status[status_index(Status::Up)],
            draining: counts.by_status[status_index(Status::Draining)],
            down: counts.by_status[status_index(Status::Down)],
            kept: counts.kept,
            serving: counts.serving,
            failures: self.recent_failures(key),
            mod_revision: counts.max_mod_revision.get(|| {
                let records = self.service_instances(namespace, service);
                records.map(|record| record.mod_revision).max().unwrap_or_default()
            }),
        }
    }

    /// Returns the records of one service, in key order.
    pub fn service_instances<'a>(
        &'a self,
        namespace: &'a Namespace,
        service: &'a ServiceName,
    ) -> impl Iterator<Item = &'a Arc<Instance>> {
        self.scan(namespace, service.as_str(), None, move |name| name == service)
    }

    /// Returns the namespaces in order, starting after `after`.
    pub fn namespaces(&self, after: Option<&Namespace>) -> Iter<'_, NamespaceSummary> {
        let lower = after.map_or(Unbounded, Excluded);
        let namespaces = self.summaries.namespaces.range::<_, Namespace>((lower, Unbounded));
        Box::new(namespaces.map(|(namespace, counts)| NamespaceSummary {
            namespace: namespace.clone(),
            services: counts.services,
            instances: counts.instances,
        }))
    }

    pub fn lease(&self, id: LeaseId) -> Option<LeaseInfo> {
        let keys = self.leases.instances(id)?;
        Some(self.lease_info(id, keys, self.leases.get(id)?))
    }

    pub fn lease_deadline(&self, id: LeaseId) -> Option<LeaseTime> {
        Some(self.leases.get(id)?.deadline)
    }

    /// Returns the leases whose id is greater than `after`, ordered by id.
    pub fn leases(&self, after: Option<LeaseId>) -> Iter<'_, LeaseInfo> {
        let leases = self.leases.iter_after(after);
        Box::new(leases.map(|(id, keys, lease)| self.lease_info(id, keys, lease)))
    }

    fn lease_info(&self, lease_id: LeaseId, keys: &LeaseInstances, lease: &Lease) -> LeaseInfo {
        LeaseInfo {
            lease_id,
            ttl: lease.ttl,
            remaining: lease.deadline.since(self.clock),
            instances: lease.instances,
            own: keys.is_dedicated(),
        }
    }

    /// Returns the keys of a lease's instances in order, starting after the key `after`.
    pub fn lease_instances(&self, id: LeaseId, after: Option<&InstanceKey>) -> Iter<'_, &InstanceKey> {
        match self.leases.instances(id) {
            Some(LeaseInstances::Dedicated(key)) if Some(key) > after => Box::new(iter::once(key)),
            Some(LeaseInstances::Dedicated(_)) | None => Box::new(iter::empty()),
            Some(LeaseInstances::Shared(keys)) => {
                let lower = after.map_or(Unbounded, Excluded);
                Box::new(keys.range::<_, InstanceKey>((lower, Unbounded)))
            }
        }
    }

    /// Returns the first of a lease's instance keys that sorts at or after (`namespace`, `service`).
    pub fn first_lease_instance(&self, id: LeaseId, namespace: &str, service: &str) -> Option<&InstanceKey> {
        let start: &dyn SortKey = &(namespace, service, "");
        match self.leases.instances(id)? {
            LeaseInstances::Dedicated(key) => Some(key).filter(|key| key.sort_key() >= start.sort_key()),
            LeaseInstances::Shared(keys) => keys.range::<_, dyn SortKey + '_>((Included(start), Unbounded)).next(),
        }
    }

    /// Returns the changes from `older` to this state, in key order. Each change has this state's revision and no
    /// removal reason.
    ///
    /// The diff skips subtrees that both states share. If this state was derived from `older`, the cost is therefore
    /// proportional to the number of changes.
    pub fn changes_since(&self, older: &State) -> Vec<Change> {
        let change = |before: Option<&Arc<Instance>>, after: Option<&Arc<Instance>>| Change {
            revision: self.revision,
            before: before.cloned(),
            after: after.cloned(),
            reason: None,
            wall_ms: 0,
        };
        older
            .instances
            .diff(&self.instances)
            .map(|difference| match difference {
                DiffItem::Add(_, after) => change(None, Some(after)),
                DiffItem::Update { old, new } => change(Some(old.1), Some(new.1)),
                DiffItem::Remove(_, before) => change(Some(before), None),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests;
