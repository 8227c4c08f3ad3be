//! Groups the records that a Redis client may have written by their leases.
//!
//! `EXPIRE` treats all records of a group alike, so it needn't visit those of a group that keeps its lease.

use imbl::OrdSet;

use super::annotations::{database_of, is_tied};
use crate::model::{Instance, InstanceKey, LeaseId, Namespace, ServiceKey, Ttl};

/// The bits of the id of a key's lease that are random. The others are its prefix, a hash of the key and the TTL.
pub(in crate::agent) const RANDOM_ID_MASK: u64 = u32::MAX as u64;

/// The records of one service that share a lease, have leases of their own with one TTL, or are permanent.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::agent) struct LeaseGroup {
    service: ServiceKey,
    has_database: bool,
    pub(in crate::agent) is_tied: bool,
    ttl: Option<Ttl>,
    /// 0 unless a caller has chosen it. It comes last, so that a search can skip to a prefix.
    lease_id: LeaseId,
}

impl LeaseGroup {
    /// Returns `None` if nothing suggests that a Redis client has written the record.
    fn of(record: &Instance) -> Option<Self> {
        let has_database = database_of(record).is_some();
        let chosen_id = record.lease_id().filter(|id| id.is_caller_chosen());
        // In log format 1, a permanent record that a client has created only has its incarnation.
        let may_be_created = record.lease.is_none() && record.spec.incarnation.0 > 0;
        (has_database || chosen_id.is_some() || may_be_created).then(|| Self {
            service: record.key().service_key(),
            has_database,
            is_tied: is_tied(record),
            ttl: record.lease.map(|(_, ttl)| ttl),
            lease_id: chosen_id.unwrap_or_default(),
        })
    }

    pub(in crate::agent) fn namespace(&self) -> &Namespace {
        &self.service.0
    }

    /// Returns the lease of the group's records. The id 0 stands for a lease of each record's own.
    pub(in crate::agent) fn lease(&self) -> Option<(LeaseId, Ttl)> {
        self.ttl.map(|ttl| (self.lease_id, ttl))
    }
}

/// Pairs of a group and a record's key. The key is only `None` in the bound of a range.
#[derive(Clone, Debug, Default)]
pub(in crate::agent) struct LeaseGroups(OrdSet<(LeaseGroup, Option<InstanceKey>)>);

impl LeaseGroups {
    pub(super) fn update(&mut self, record: &Instance, exists: bool) {
        let Some(group) = LeaseGroup::of(record) else {
            return;
        };
        let entry = (group, Some(record.key().clone()));
        if exists {
            self.0.insert(entry);
        } else {
            self.0.remove(&entry);
        }
    }

    /// Returns the groups of a service that can concern a Redis key. `prefix_of` returns the prefix of the key's leases
    /// with a TTL. The search skips the leases of other protocols, of which each record may have another.
    pub(in crate::agent) fn of_service(
        &self,
        service: &ServiceKey,
        prefix_of: impl Fn(Ttl) -> u64,
    ) -> Vec<&LeaseGroup> {
        let mut groups = Vec::new();
        let mut start = LeaseGroup {
            service: service.clone(),
            has_database: false,
            is_tied: false,
            ttl: None,
            lease_id: LeaseId(0),
        };
        while let Some(group) = self.first_from(start).filter(|group| group.service == *service) {
            let id = group.lease_id.0;
            let required_prefix = group.ttl.filter(|_| !group.has_database).map(&prefix_of);
            let next_id = match required_prefix {
                Some(prefix) if id < prefix => prefix,
                // No lease has this id, so the search goes on with the next TTL.
                Some(prefix) if id > (prefix | RANDOM_ID_MASK) => u64::MAX,
                _ => {
                    groups.push(group);
                    id + 1
                }
            };
            start = LeaseGroup {
                lease_id: LeaseId(next_id),
                ..group.clone()
            };
        }
        groups
    }

    fn first_from(&self, start: LeaseGroup) -> Option<&LeaseGroup> {
        self.entries_from(start).next().map(|entry| &entry.0)
    }

    fn entries_from(&self, start: LeaseGroup) -> impl Iterator<Item = &(LeaseGroup, Option<InstanceKey>)> {
        self.0.range((start, None::<InstanceKey>)..)
    }

    /// Returns the keys of a group's records, in ascending order.
    pub(in crate::agent) fn keys<'a>(&'a self, group: &'a LeaseGroup) -> impl Iterator<Item = &'a InstanceKey> {
        let entries = self
            .entries_from(group.clone())
            .take_while(move |entry| entry.0 == *group);
        entries.filter_map(|entry| entry.1.as_ref())
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::wire::{instance::instance_from_proto, v1};

    fn record(lease_id: u64) -> Instance {
        let proto = v1::Instance {
            key: Some(v1::InstanceKey {
                namespace: String::new(),
                service: "web".into(),
                id: lease_id.to_string(),
            }),
            address: "h".into(),
            ..Default::default()
        };
        Instance {
            lease: Some((LeaseId(lease_id), Ttl::DEFAULT)),
            ..instance_from_proto(proto).unwrap()
        }
    }

    #[test]
    fn search_skips_the_leases_of_other_protocols() {
        let prefix = |number: u64| LeaseId::FIRST_CALLER_CHOSEN.0 + number * (RANDOM_ID_MASK + 1);
        let records = Vec::from_iter((0..1_000).map(|number| record(prefix(number) + 7)));
        let mut index = LeaseGroups::default();
        for record in &records {
            index.update(record, true);
        }
        let steps = Cell::new(0);
        let groups = index.of_service(&records[0].key().service_key(), |_| {
            steps.set(steps.get() + 1);
            prefix(500)
        });
        let keys = Vec::from_iter(groups.into_iter().flat_map(|group| index.keys(group)));
        assert_eq!(keys, [records[500].key()]);
        assert_eq!(steps.get(), 3);
        for record in &records {
            index.update(record, false);
        }
        assert!(index.0.is_empty());
    }
}
