//! The TTLs of keys.
//!
//! A key with one instance has that instance's lease. The TTL of any other key is a shared lease. The upper half of its
//! id is a hash of the key and the TTL, so that every agent recognizes it. The lower half is random, so that no other
//! client can claim the id in advance.

use std::{sync::Arc, time::Duration};

use roster_api::time::duration_from_proto;

use super::{
    draft::{Draft, Lease, own_lease},
    records::Key,
};
use crate::{
    agent::{
        backend::{LeaseGroup, RANDOM_ID_MASK, database_of, is_tied, lease_id_for},
        error::{Error, Result},
    },
    model::{Instance, InstanceSpec, LeaseId, Namespace, Ttl},
    mount::{Adapter, Expire, PathRecords},
    wire::v1,
};

impl Key<'_> {
    fn lease_prefix(self, namespace: &Namespace, ttl: Ttl) -> u64 {
        lease_id_for(format!("redis {namespace} {} {}", ttl.as_ms(), self.name).as_bytes()).0 & !RANDOM_ID_MASK
    }

    fn holds(self, namespace: &Namespace, lease: Lease) -> bool {
        lease.is_some_and(|(id, ttl)| id.0 & !RANDOM_ID_MASK == self.lease_prefix(namespace, ttl))
    }

    pub(super) fn holds_lease_of(self, record: &Instance) -> bool {
        self.holds(&record.key().namespace, record.lease)
    }

    /// Returns true if a record with `lease` belongs under the lease of a hash or a set with this TTL.
    fn takes_over(self, namespace: &Namespace, lease: Lease, ttl: Ttl) -> bool {
        lease.is_none_or(|(_, own)| own > ttl) || self.holds(namespace, lease)
    }
}

impl Draft<'_> {
    pub(super) fn lease_of(&self, key: Key<'_>) -> Lease {
        if key.has_one_instance() {
            return self.records.at(key.mount, key.name).visible()?.lease;
        }
        let mut groups = self.lease_groups(key);
        groups.retain(|group| key.holds(group.namespace(), group.lease()));
        let holders = groups
            .into_iter()
            .filter_map(|group| self.records.in_group(group).next());
        if let Some(first) = holders.min_by_key(|record| record.key()) {
            return first.lease;
        }
        self.records.changed().find(|record| key.holds_lease_of(record))?.lease
    }

    /// Returns the groups with the stored records that have the key's lease, or that Redis clients have written.
    fn lease_groups(&self, key: Key<'_>) -> Vec<&LeaseGroup> {
        let base = &self.records.base;
        let services = key.selector().map(|it| base.select_services(&it)).unwrap_or_default();
        let mut groups = Vec::new();
        for service in &services {
            let prefix_of = |ttl| key.lease_prefix(&service.0, ttl);
            groups.extend(base.redis.lease_groups.of_service(service, prefix_of));
        }
        groups
    }

    /// Returns the instance's lease if another Redis key has given it a shorter TTL, and otherwise `lease`.
    pub(super) fn shorter_lease(&self, spec: &InstanceSpec, lease: Lease) -> Lease {
        let current = self
            .records
            .get(&spec.key)
            .filter(|record| database_of(record).is_some());
        let leases = lease.into_iter().chain(current.and_then(|record| record.lease));
        leases.min_by_key(|(_, ttl)| *ttl)
    }

    /// Sets the TTL of a key. That leaves the instances of other protocols alone.
    pub(super) fn expire(&mut self, key: Key<'_>, ttl: Ttl) -> Result<()> {
        if self.partial_objects.contains_key(key.name) {
            return Err(Error::Invalid(
                "write the address of the instance before you set its TTL".into(),
            ));
        }
        if key.has_one_instance() || key.mount.expire() == Expire::Field {
            for record in self.records_for_own_leases(key, ttl)? {
                self.set_lease(record.spec.clone(), own_lease(ttl));
            }
            return Ok(());
        }
        if key.mount.expire() == Expire::Host {
            self.renew_own_fields(key, ttl)?;
        }
        let mut lease = None;
        for record in self.records_for_shared_lease(key, ttl) {
            let spec = match key.mount.adapter() {
                Adapter::RedisZset => self.member_outliving(key, &record, ttl),
                _ => key
                    .takes_over(&record.key().namespace, record.lease, ttl)
                    .then(|| record.spec.clone()),
            };
            let Some(spec) = spec else { continue };
            // A renewal changes no record, so the commit would not check it.
            self.records.access.require_write(record.key())?;
            lease = lease.or_else(|| self.grant_or_renew(key, &record, ttl));
            if record.lease != lease {
                self.set_lease(spec, lease);
            }
        }
        Ok(())
    }

    /// Returns the records to which EXPIRE gives a lease each.
    fn records_for_own_leases(&self, key: Key<'_>, ttl: Ttl) -> Result<Vec<Arc<Instance>>> {
        if key.mount.expire() == Expire::Field {
            let mut records = self.last_written_records(key);
            records.retain(|record| record.lease.is_some_and(|(_, own)| own != ttl));
            return Ok(records);
        }
        let mut records = self.records.in_key(key);
        records.retain(|record| self.is_from_redis(key, record));
        if records.is_empty() && self.records.exists(key) {
            return Err(Error::Invalid(
                "this instance is kept alive through another protocol".into(),
            ));
        }
        Ok(records)
    }

    /// Returns the records that Redis clients have written to a key, except for tied fields. Of a group that keeps its
    /// lease, one record stands for all. In a sorted set, that depends on each member's score.
    pub(super) fn records_for_shared_lease(&self, key: Key<'_>, ttl: Ttl) -> Vec<Arc<Instance>> {
        let skips_tied = key.mount.expire() == Expire::Host;
        let is_wanted = |record: &Instance| {
            !(skips_tied && is_tied(record)) && key.contains(record) && self.is_from_redis(key, record)
        };
        let renewed = self.lease_of(key).filter(|(_, current)| *current == ttl);
        let mut records = self.last_written_records(key);
        records.extend(self.records.changed().cloned());
        records.retain(|record| is_wanted(record));
        for group in self.lease_groups(key) {
            if skips_tied && group.is_tied {
                continue;
            }
            let is_renewed = renewed.is_some() && group.lease() == renewed;
            let moves = !is_renewed && key.takes_over(group.namespace(), group.lease(), ttl);
            let visits_all = moves || key.mount.adapter() == Adapter::RedisZset;
            let wanted = self.records.in_group(group).filter(|record| is_wanted(record));
            records.extend(wanted.take(if visits_all { usize::MAX } else { 1 }).cloned());
        }
        records.sort_by_key(|record| record.key().clone());
        records.dedup_by_key(|record| record.key().clone());
        records
    }

    fn grant_or_renew(&mut self, key: Key<'_>, record: &Instance, ttl: Ttl) -> Lease {
        let lease_id = match self.lease_of(key) {
            Some((lease_id, current)) if current == ttl => lease_id,
            _ => {
                let lease_id =
                    LeaseId(key.lease_prefix(&record.key().namespace, ttl) | rand::random::<u64>() & RANDOM_ID_MASK);
                self.new_leases.push(lease_id);
                lease_id
            }
        };
        self.grants.insert(lease_id, ttl);
        Some((lease_id, ttl))
    }

    /// Returns the records of the fields that the connection's last HSET has written to the key.
    fn last_written_records(&self, key: Key<'_>) -> Vec<Arc<Instance>> {
        let (name, fields) = &self.last_written;
        if name != key.name {
            return Vec::new();
        }
        let entries = self.records.entries_of(key, fields.as_slice());
        entries.values().flat_map(PathRecords::all).cloned().collect()
    }

    fn is_last_written(&self, key: Key<'_>, record: &Instance) -> bool {
        let (name, fields) = &self.last_written;
        let path = key.mount.path_of(&record.spec).unwrap_or_default();
        fields.iter().any(|field| path.rsplit_once('/') == Some((name, field)))
    }

    /// Returns true if a Redis client has written the record. In log format 1, a record has no annotation that says so.
    /// A permanent one then counts if it is exactly what the client would have written.
    pub(super) fn is_from_redis(&self, key: Key<'_>, record: &Instance) -> bool {
        let Instance { spec, lease, .. } = record;
        let is_same = || {
            let written = key
                .mount
                .parse_record(&key.mount.path_of(spec)?, key.mount.value_of(record).as_bytes());
            let (status, incarnation, annotations) = (spec.status, spec.incarnation, Default::default());
            Some(
                InstanceSpec {
                    status,
                    incarnation,
                    annotations,
                    ..written.ok()?
                } == *spec,
            )
        };
        // A record that a client has created has an incarnation, but one that it has replaced may have none.
        let may_be_written = || spec.incarnation.0 > 0 || self.is_last_written(key, record);
        database_of(record).is_some()
            || key.holds_lease_of(record)
            || (lease.is_none() && may_be_written() && is_same() == Some(true))
    }

    /// Returns the time until the key expires, or `None` if it has no TTL.
    pub(super) async fn time_to_live(&self, key: Key<'_>) -> Result<Option<Duration>> {
        let of_a_host = || {
            self.records
                .in_key(key)
                .iter()
                .find(|it| it.is_serving() && is_tied(it) && database_of(it).is_some())?
                .lease
        };
        let Some((lease_id, ttl)) = self.lease_of(key).or_else(of_a_host) else {
            return Ok(None);
        };
        if own_lease(ttl) == Some((lease_id, ttl)) || self.grants.contains_key(&lease_id) {
            return Ok(Some(ttl.as_duration()));
        }
        let request = v1::GetLeaseRequest {
            lease_id: lease_id.as_i64(),
            page_size: 1,
            ..Default::default()
        };
        let lease = self.context.backend.lease(request).await?.lease.unwrap_or_default();
        Ok(Some(lease.remaining.and_then(duration_from_proto).unwrap_or_default()))
    }
}
