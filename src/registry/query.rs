//! Read-only queries for lists, watches and lease requests. Each query seeks to its first result and scans only the key
//! ranges that can match.

use std::{
    iter,
    ops::Bound::{Excluded, Included, Unbounded},
    sync::Arc,
};

use imbl::ordmap::DiffItem;

use super::{
    Change, NamespaceSummary, ServiceSummary, State, leases::Lease, leases::LeaseKeys, sort_key::SortKey,
    summary::ServiceCounts,
};
use crate::model::{Instance, InstanceKey, LeaseId, LeaseInfo, Namespace, Revision, Scope, Selector, ServiceName};

type Instances<'a> = Box<dyn Iterator<Item = &'a Arc<Instance>> + Send + 'a>;

impl State {
    /// Returns the selected records following `after`, in key order.
    #[must_use]
    pub fn select<'a>(
        &'a self,
        selector: &'a Selector,
        after: Option<&InstanceKey>,
    ) -> Box<dyn Iterator<Item = &'a Arc<Instance>> + Send + 'a> {
        let after = after.cloned();
        let in_scope: Instances<'a> = if let Some(namespace) = &selector.namespace {
            self.in_scope(namespace, &selector.scope, after)
        } else {
            let from = after.as_ref().map(|key| &key.namespace);
            let namespaces = self.summaries.namespace_names(from);
            Box::new(namespaces.flat_map(move |namespace| self.in_scope(namespace, &selector.scope, after.clone())))
        };
        Box::new(in_scope.filter(|instance| selector.selects(instance)))
    }

    /// Returns the records of one namespace and scope following `after`.
    fn in_scope<'a>(&'a self, namespace: &'a Namespace, scope: &'a Scope, after: Option<InstanceKey>) -> Instances<'a> {
        match scope {
            Scope::Services(names) => Box::new(names.iter().flat_map(move |name| {
                let scan = self.scan((namespace.as_str(), name.as_str(), ""), after.as_ref());
                scan.take_while(move |(key, _)| key.service == *name && key.namespace == *namespace)
                    .map(|(_, instance)| instance)
            })),
            Scope::Prefix(prefix) => self.with_service_prefix(namespace, prefix, after.as_ref()),
            Scope::All => self.with_service_prefix(namespace, "", after.as_ref()),
        }
    }

    fn with_service_prefix<'a>(
        &'a self,
        namespace: &'a Namespace,
        prefix: &'a str,
        after: Option<&InstanceKey>,
    ) -> Instances<'a> {
        let scan = self.scan((namespace.as_str(), prefix, ""), after);
        Box::new(
            scan.take_while(move |(key, _)| key.service.as_str().starts_with(prefix) && key.namespace == *namespace)
                .map(|(_, instance)| instance),
        )
    }

    /// Returns the records with keys at least `from` and greater than `after`, in key order.
    fn scan<'a>(
        &'a self,
        from: (&str, &str, &str),
        after: Option<&InstanceKey>,
    ) -> impl Iterator<Item = (&'a InstanceKey, &'a Arc<Instance>)> + Send + use<'a> {
        let from: &dyn SortKey = &from;
        let after = after.map(|key| key as &dyn SortKey).filter(|after| *after >= from);
        let lower = after.map_or(Included(from), Excluded);
        self.instances.range::<_, dyn SortKey + '_>((lower, Unbounded))
    }

    /// Returns the services following `after`, ordered by (namespace, service) and optionally limited to `namespace`.
    #[must_use]
    pub fn services<'a>(
        &'a self,
        namespace: Option<&'a Namespace>,
        after: Option<&(Namespace, ServiceName)>,
    ) -> Box<dyn Iterator<Item = ServiceSummary> + Send + 'a> {
        Box::new(
            self.summaries
                .services(namespace, after)
                .map(|(namespace, service, counts)| {
                    counts.summary(namespace, service, self.max_mod_revision(namespace, service, counts))
                }),
        )
    }

    /// Returns the highest `mod_revision` of a service's instances.
    fn max_mod_revision(&self, namespace: &Namespace, service: &ServiceName, counts: &ServiceCounts) -> Revision {
        counts.max_mod_revision().unwrap_or_else(|| {
            self.scan((namespace.as_str(), service.as_str(), ""), None)
                .take_while(|(key, _)| key.service == *service && key.namespace == *namespace)
                .map(|(_, instance)| instance.mod_revision)
                .max()
                .unwrap_or_default()
        })
    }

    /// Returns the namespaces following `after`, in order.
    #[must_use]
    pub fn namespaces<'a>(
        &'a self,
        after: Option<&Namespace>,
    ) -> Box<dyn Iterator<Item = NamespaceSummary> + Send + 'a> {
        Box::new(self.summaries.namespaces(after))
    }

    /// Returns a lease, if it exists.
    #[must_use]
    pub fn lease(&self, id: LeaseId) -> Option<LeaseInfo> {
        let keys = self.leases.keys(id)?;
        Some(self.lease_info(id, keys, self.leases.get(id)?))
    }

    /// Returns the leases following `after`, ordered by id.
    #[must_use]
    pub fn leases<'a>(&'a self, after: Option<LeaseId>) -> Box<dyn Iterator<Item = LeaseInfo> + Send + 'a> {
        let leases = self.leases.after(after);
        Box::new(leases.map(|(id, keys, lease)| self.lease_info(id, keys, lease)))
    }

    fn lease_info(&self, lease_id: LeaseId, keys: &LeaseKeys, lease: &Lease) -> LeaseInfo {
        LeaseInfo {
            lease_id,
            ttl: lease.ttl,
            remaining: lease.deadline.since(self.clock),
            instances: lease.instances,
            own: matches!(keys, LeaseKeys::Own(_)),
        }
    }

    /// Returns the keys of a lease's instances following `after`, in order.
    #[must_use]
    pub fn lease_instances<'a>(
        &'a self,
        id: LeaseId,
        after: Option<&InstanceKey>,
    ) -> Box<dyn Iterator<Item = &'a InstanceKey> + Send + 'a> {
        match self.leases.keys(id) {
            None => Box::new(iter::empty()),
            Some(LeaseKeys::Own(key)) => {
                let is_after = after.is_none_or(|after| key > after);
                Box::new(iter::once(key).filter(move |_| is_after))
            }
            Some(LeaseKeys::Shared(keys)) => {
                let lower = after.map_or(Unbounded, Excluded);
                Box::new(keys.range::<_, InstanceKey>((lower, Unbounded)))
            }
        }
    }

    /// Returns the changes from `older` to this state, in key order. Each has this state's revision and no removal
    /// reason.
    ///
    /// Shared subtrees are skipped, so if this state derives from `older`, the cost is proportional to the difference.
    #[must_use]
    pub fn changes_since(&self, older: &State) -> Vec<Change> {
        let change = |before: Option<&Arc<Instance>>, after: Option<&Arc<Instance>>| Change {
            revision: self.revision,
            before: before.cloned(),
            after: after.cloned(),
            reason: None,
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
