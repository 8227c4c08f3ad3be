//! `expire = "host"`: in a hash, `EXPIRE` renews the fields of the caller's host (docs/design/agent.md).
//!
//! A field is *tied* to its host if it was written from the address that it names. Its program may never write it
//! again, so it lingers once it has expired, and the next `EXPIRE` from its host brings it back.

use std::{net::IpAddr, time::Duration};

use super::{
    arguments::now,
    draft::{Draft, Lease, own_lease},
    records::Key,
};
use crate::{
    agent::{
        backend::{Lookup, database_of, has_expired, is_tied},
        error::Result,
    },
    model::{
        Instance, InstanceSpec, Status, Ttl,
        annotations::{EXPIRED, LINGER},
    },
    mount::annotate,
};

/// A server that starts on a host replaces those that have been silent there for this long, or it would revive them.
const PREDECESSOR_AGE: Duration = Duration::from_secs(5 * 60);

impl Draft<'_> {
    fn is_on_callers_host(&self, spec: &InstanceSpec) -> bool {
        let caller = self.peer.to_canonical();
        let is_on_agents_host = caller.is_loopback() && spec.host() == self.context.config.identity.node().address;
        is_on_agents_host || (spec.host().parse()).is_ok_and(|host: IpAddr| host.to_canonical() == caller)
    }

    /// Ties a field that is being written to the caller's host, if it names that host. Returns the field's lease.
    pub(super) fn tie(&mut self, key: Key<'_>, spec: &mut InstanceSpec, key_lease: Lease) -> Lease {
        if self.is_on_callers_host(spec) {
            annotate(spec, LINGER, "");
            let is_old = |it: &Instance| Duration::from_millis(it.updated_at_ms) + PREDECESSOR_AGE < now();
            let mut predecessors = self.records.find(key, Lookup::TiedTo(spec.host()));
            predecessors.retain(|it| it.spec.host() == spec.host() && *it.key() != spec.key);
            predecessors.retain(|it| database_of(it).is_some() && has_expired(it) && is_old(it));
            // This is part of the expiry, and not an edit, of which a transaction may only have one.
            let removals = predecessors.iter().map(|it| (it.key().clone(), None));
            self.records.changes.extend(removals);
        } else if self.records.get(&spec.key).is_some_and(|it| is_tied(it)) {
            return key_lease;
        }
        self.shorter_lease(spec, key_lease)
    }

    /// Renews the tied fields of the caller's host.
    pub(super) fn renew_own_fields(&mut self, key: Key<'_>, ttl: Ttl) -> Result<()> {
        let mut renewed = self.records.find(key, Lookup::TiedTo(&self.peer.to_string()));
        if self.peer.to_canonical().is_loopback() {
            let agents_host = &self.context.config.identity.node().address;
            renewed.extend(self.records.find(key, Lookup::TiedTo(agents_host)));
        }
        renewed.retain(|it| is_tied(it) && self.is_on_callers_host(&it.spec) && self.is_from_redis(key, it));
        if renewed.is_empty() && self.records_for_shared_lease(key, ttl).is_empty() {
            // The caller's address has changed, so any field may be its own.
            renewed = self.records.in_key(key);
            renewed.retain(|it| is_tied(it) && !has_expired(it) && self.is_from_redis(key, it));
        }
        for record in renewed {
            self.records.access.require_write(record.key())?;
            let others = record.spec.annotations.iter().filter(|(name, _)| name != EXPIRED);
            let spec = InstanceSpec {
                status: if has_expired(&record) {
                    Status::Up
                } else {
                    record.spec.status
                },
                annotations: others.cloned().chain([(LINGER.into(), "".into())]).collect(),
                ..record.spec.clone()
            };
            self.set_lease(spec, own_lease(ttl));
        }
        Ok(())
    }
}
