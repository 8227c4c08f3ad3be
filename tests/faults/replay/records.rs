//! A multi-version store of all records, which can be queried at any revision.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use roster_core::{
    model::{Instance, Status, Text},
    registry::RemoveReason,
};

use crate::history::{Key, MARK_KEY, Record, Selector, digest};

/// An instance in the registry, paired with the record that clients should receive for it.
#[derive(Debug)]
pub struct ExpectedRecord {
    /// The record as clients should receive it.
    pub record: Record,
    /// The complete instance.
    pub instance: Arc<Instance>,
}

/// A version of a record.
#[derive(Clone, Debug)]
pub struct Version {
    /// The revision that created this version.
    pub revision: i64,
    /// The record, or `None` if this revision removed it.
    pub stored: Option<Arc<ExpectedRecord>>,
    /// The removal reason, if the record was removed.
    pub reason: Option<RemoveReason>,
}

/// All versions of all records.
#[derive(Debug, Default)]
pub struct Records {
    versions: HashMap<Key, Vec<Version>>,
    /// The services, by `namespace/service`.
    services: BTreeMap<String, ServiceHistory>,
}

/// The changes within one service.
#[derive(Debug, Default)]
struct ServiceHistory {
    /// The revision and the key of each change, in order.
    changes: Vec<(i64, Key)>,
    /// All keys that have ever existed.
    keys: Vec<Key>,
}

impl ExpectedRecord {
    /// Builds the expected record for an instance in the registry.
    #[must_use]
    pub fn from_instance(instance: &Arc<Instance>) -> Arc<Self> {
        let spec = &instance.spec;
        let record = Record {
            key: spec.key.to_string(),
            incarnation: spec.incarnation.as_i64(),
            lease: instance.lease_id().map_or(0, roster_core::model::LeaseId::as_i64),
            mark: spec.metadata.get(MARK_KEY).map(Text::to_string).unwrap_or_default(),
            create_revision: instance.create_revision.as_i64(),
            mod_revision: instance.mod_revision.as_i64(),
            digest: digest(instance),
        };
        Arc::new(Self {
            record,
            instance: Arc::clone(instance),
        })
    }
}

impl Records {
    pub(super) fn add(&mut self, key: &Key, version: Version) {
        let service = self.services.entry(service_of(key).to_owned()).or_default();
        service.changes.push((version.revision, key.clone()));
        let versions = self.versions.entry(key.clone()).or_default();
        if versions.is_empty() {
            service.keys.push(key.clone());
        }
        versions.push(version);
    }

    /// Returns all versions of a record, oldest first.
    #[must_use]
    pub fn versions(&self, key: &str) -> &[Version] {
        self.versions.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns the version of a record at a revision.
    #[must_use]
    pub fn version_at(&self, key: &str, revision: i64) -> Option<&Version> {
        let versions = self.versions(key);
        let after = versions.partition_point(|version| version.revision <= revision);
        after.checked_sub(1).map(|at| &versions[at])
    }

    /// Returns the record as of `revision`, if it existed then.
    #[must_use]
    pub fn at(&self, key: &str, revision: i64) -> Option<&Arc<ExpectedRecord>> {
        self.version_at(key, revision)?.stored.as_ref()
    }

    /// Returns the version created by `revision`, or `None` if that revision didn't change the record.
    #[must_use]
    pub fn version_created_at(&self, key: &str, revision: i64) -> Option<&Version> {
        self.version_at(key, revision)
            .filter(|version| version.revision == revision)
    }

    /// Returns each key that changed in the revision range `(after, through]` together with the revision of its last
    /// change, sorted by revision. Only the selector's service filter is applied.
    #[must_use]
    pub fn changed_between(&self, selector: &Selector, after: i64, through: i64) -> Vec<(i64, &Key)> {
        let mut changed = Vec::new();
        for service in self.selected_services(selector) {
            let from = service.changes.partition_point(|(revision, _)| *revision <= after);
            let to = service.changes.partition_point(|(revision, _)| *revision <= through);
            let in_range = service.changes.get(from..to).unwrap_or_default();
            if in_range.len() > service.keys.len() {
                let last = |key: &'_ Key| self.version_at(key, through).map(|version| version.revision);
                let last = service.keys.iter().map(|key| (last(key).unwrap_or(0), key));
                changed.extend(last.filter(|(revision, _)| *revision > after));
            } else {
                let is_last = |revision: i64, key: &Key| {
                    let last = self.version_at(key, through);
                    last.is_some_and(|version| version.revision == revision)
                };
                let in_range = in_range.iter().filter(|(revision, key)| is_last(*revision, key));
                changed.extend(in_range.map(|(revision, key)| (*revision, key)));
            }
        }
        changed.sort_unstable();
        changed
    }

    /// Returns the services that a selector includes.
    fn selected_services(&self, selector: &Selector) -> Vec<&ServiceHistory> {
        if !selector.services.is_empty() {
            let names: BTreeSet<String> = selector.services.iter().map(|name| format!("default/{name}")).collect();
            let services = names.iter().filter_map(|name| self.services.get(name));
            return services
                .filter(|service| selects_service(selector, &service.keys[0]))
                .collect();
        }
        let from = format!("default/{}", selector.prefix.as_deref().unwrap_or_default());
        let range = self.services.range(from.clone()..);
        range
            .take_while(|(service, _)| service.starts_with(&from))
            .map(|(_, service)| service)
            .collect()
    }
}

/// Returns the `namespace/service` of a key.
#[must_use]
pub fn service_of(key: &str) -> &str {
    key.rsplit_once('/').map_or(key, |(service, _)| service)
}

/// Returns true if a selector includes the key's service.
fn selects_service(selector: &Selector, key: &str) -> bool {
    let Some(service) = service_of(key).strip_prefix("default/") else {
        return false;
    };
    let named = selector.services.is_empty() || selector.services.iter().any(|name| name == service);
    named
        && selector
            .prefix
            .as_ref()
            .is_none_or(|prefix| service.starts_with(prefix))
}

/// Returns true if a selector matches a record.
#[must_use]
pub fn matches(selector: &Selector, stored: &ExpectedRecord) -> bool {
    let spec = &stored.instance.spec;
    selects_service(selector, &stored.record.key)
        && (!selector.serving || (spec.status == Status::Up && spec.weight > 0))
        && selector.tag.as_ref().is_none_or(|tag| spec.tags.contains(&tag.into()))
}

/// Returns true if the record that a client received equals the expected record. The digests aren't compared if the
/// received record has none (its digest is 0).
#[must_use]
pub fn is_same_record(received: &Record, stored: &ExpectedRecord) -> bool {
    let record = &stored.record;
    (received.digest == 0 || received.digest == record.digest)
        && received.key == record.key
        && received.incarnation == record.incarnation
        && received.lease == record.lease
        && received.mark == record.mark
        && received.create_revision == record.create_revision
        && received.mod_revision == record.mod_revision
}
