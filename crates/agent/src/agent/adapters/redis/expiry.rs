//! The TTLs of keys.
//!
//! A key with one instance has that instance's lease. The TTL of any other key is a shared lease. The upper half of its
//! id is a hash of the key and the TTL, so that every agent recognizes it. The lower half is random, so that no other
//! client can claim the id in advance.

use std::time::Duration;

use roster_api::time::duration_from_proto;

use super::{
    draft::{Draft, Lease, own_lease},
    own_host::is_tied,
    records::{Key, database_of},
};
use crate::{
    agent::{
        backend::lease_id_for,
        error::{Error, Result},
    },
    model::{Instance, InstanceSpec, LeaseId, Ttl},
    mount::{Adapter, Expire},
    wire::v1,
};

const RANDOM_ID_MASK: u64 = u32::MAX as u64;

impl Key<'_> {
    fn lease_prefix(self, record: &Instance, ttl: Ttl) -> u64 {
        let namespace = &record.key().namespace;
        lease_id_for(format!("redis {namespace} {} {}", ttl.as_ms(), self.name).as_bytes()).0 & !RANDOM_ID_MASK
    }

    pub(super) fn holds_lease_of(self, record: &Instance) -> bool {
        (record.lease).is_some_and(|(id, ttl)| id.0 & !RANDOM_ID_MASK == self.lease_prefix(record, ttl))
    }

    fn has_one_instance(self) -> bool {
        matches!(self.mount.adapter(), Adapter::RedisString | Adapter::RedisObject)
    }
}

impl Draft<'_> {
    pub(super) fn lease_of(&self, key: Key<'_>) -> Lease {
        if key.has_one_instance() {
            return self.records.at(key.mount, key.name).visible()?.lease;
        }
        let selector = key.mount.selector_below(key.name);
        let records = self.records.select(selector.as_ref());
        records
            .filter(|record| record.lease_id().is_some_and(LeaseId::is_caller_chosen))
            .find(|record| key.holds_lease_of(record))?
            .lease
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
        let mut records = self.records.in_key(key);
        if key.mount.expire() == Expire::Field {
            records.retain(|it| it.lease.is_some_and(|(_, own)| own != ttl) && self.is_last_written(key, it));
        } else {
            records.retain(|record| self.is_from_redis(key, record));
        }
        if key.has_one_instance() && records.is_empty() && self.records.exists(key) {
            return Err(Error::Invalid(
                "this instance is kept alive through another protocol".into(),
            ));
        }
        if key.has_one_instance() || key.mount.expire() == Expire::Field {
            for record in records {
                self.set_lease(record.spec.clone(), own_lease(ttl));
            }
            return Ok(());
        }
        if key.mount.expire() == Expire::Host {
            records = self.renew_own_fields(records, ttl)?;
        }
        let mut lease = None;
        for record in records {
            let spec = match key.mount.adapter() {
                Adapter::RedisZset => self.member_outliving(key, &record, ttl),
                _ => (record.lease.is_none_or(|(_, own)| own > ttl) || key.holds_lease_of(&record))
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

    fn grant_or_renew(&mut self, key: Key<'_>, record: &Instance, ttl: Ttl) -> Lease {
        let lease_id = match self.lease_of(key) {
            Some((lease_id, current)) if current == ttl => lease_id,
            _ => {
                let lease_id = LeaseId(key.lease_prefix(record, ttl) | rand::random::<u64>() & RANDOM_ID_MASK);
                self.new_leases.push(lease_id);
                lease_id
            }
        };
        self.grants.insert(lease_id, ttl);
        Some((lease_id, ttl))
    }

    fn is_last_written(&self, key: Key<'_>, record: &Instance) -> bool {
        let (name, fields) = &self.last_written;
        let path = key.mount.path_of(&record.spec).unwrap_or_default();
        fields.iter().any(|field| path.rsplit_once('/') == Some((name, field)))
    }

    /// Returns true if a Redis client has written the record. In log format 1, a record has no annotation that says so.
    /// A permanent one then counts if it is exactly what the client would have written.
    fn is_from_redis(&self, key: Key<'_>, record: &Instance) -> bool {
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
