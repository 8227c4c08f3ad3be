//! Collects the effects of a command or a transaction, before any of them is written (docs/design/agent.md).

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use super::{
    members::Members,
    records::{Key, Records},
    state::ConnectionState,
};
use crate::{
    agent::{
        backend::{DATABASE_ANNOTATION, database_of},
        error::{Error, Result},
        shared::context::Context,
    },
    model::{Instance, InstanceKey, InstanceSpec, LeaseId, Revision, Ttl},
    mount::{Adapter, Mount, annotate},
    wire::text::truncate,
};

/// The lease of a record. An id that isn't chosen by a caller stands for a lease of the record's own.
pub(super) type Lease = Option<(LeaseId, Ttl)>;

pub(super) fn own_lease(ttl: Ttl) -> Lease {
    Some((LeaseId(0), ttl))
}

pub(super) struct Draft<'a> {
    pub(super) context: &'a Context,
    pub(super) peer: IpAddr,
    pub(super) records: Records,
    /// The instances that are added, changed or removed. The other changes only concern expiry.
    pub(super) edited: BTreeSet<InstanceKey>,
    /// The instances that ZREMRANGEBYSCORE removes because their scores are in the past.
    pub(super) overdue: BTreeSet<InstanceKey>,
    /// The leases of keys that are granted or renewed.
    pub(super) grants: BTreeMap<LeaseId, Ttl>,
    /// Those of `grants` that no stored record has.
    pub(super) new_leases: Vec<LeaseId>,
    /// The hashes that don't describe an instance yet, each with the reason.
    pub(super) partial_objects: BTreeMap<String, (BTreeMap<String, String>, String)>,
    /// The keys and members that were added to an index before their instances exist.
    pub(super) announced: Vec<(String, String)>,
    /// The key and the fields of the connection's last HSET.
    pub(super) last_written: (String, Vec<String>),
}

impl<'a> Draft<'a> {
    pub(super) fn new(connection: &'a ConnectionState, records: Records) -> Self {
        Self {
            context: &connection.context,
            peer: connection.peer,
            records,
            edited: BTreeSet::new(),
            overdue: BTreeSet::new(),
            grants: BTreeMap::new(),
            new_leases: Vec::new(),
            partial_objects: BTreeMap::new(),
            announced: Vec::new(),
            last_written: connection.last_written.clone(),
        }
    }

    pub(super) fn key<'k>(&self, name: &'k str) -> Option<Key<'k>>
    where
        'a: 'k,
    {
        let mount = self
            .context
            .config
            .mounts
            .for_redis()
            .find(|mount| mount.matches_key(name))?;
        Some(Key { mount, name })
    }

    /// Returns the key for a read, or `None` if it doesn't exist and has no mount of this type.
    pub(super) fn readable<'k>(&self, adapter: Adapter, name: &'k str) -> Result<Option<Key<'k>>>
    where
        'a: 'k,
    {
        match self.key(name) {
            Some(key) if key.mount.adapter() == adapter => Ok(Some(key)),
            Some(key) if self.records.exists(key) => Err(Error::Invalid(
                "WRONGTYPE Operation against a key holding the wrong kind of value".into(),
            )),
            _ => Ok(None),
        }
    }

    pub(super) fn writable<'k>(&self, adapter: Adapter, name: &'k str) -> Result<Key<'k>>
    where
        'a: 'k,
    {
        let mount = self.context.config.mounts.find(adapter, name).map_err(Error::Invalid)?;
        Ok(Key { mount, name })
    }

    /// Writes a record that `mount` has parsed.
    pub(super) fn put(&mut self, mount: &Mount, mut spec: InstanceSpec, lease: Lease) -> Result<()> {
        self.records.access.require_write(&spec.key)?;
        self.context.config.import.require_instance(&spec.key)?;
        annotate(&mut spec, DATABASE_ANNOTATION, &self.records.database);
        let current = self.records.get(&spec.key);
        if let Some(current) = current {
            if let Some(other) = database_of(current).filter(|other| *other != self.records.database) {
                return Err(Error::Invalid(format!(
                    "instance {} is registered in database {other}",
                    spec.key
                )));
            }
            // A program may keep one instance in several keys.
            let of_others = mount
                .annotations_of_others(&current.spec)
                .filter(|_| database_of(current).is_some());
            spec.annotations = of_others.chain(spec.annotations.iter()).cloned().collect();
            spec.incarnation = current.spec.incarnation;
        }
        if current.is_none_or(|current| current.spec != spec) {
            self.edited.insert(spec.key.clone());
        }
        self.set_lease(spec, lease);
        Ok(())
    }

    /// Like [`Self::put`], for a path that holds one value. That replaces one which described another instance.
    pub(super) fn put_at(&mut self, mount: &Mount, path: &str, spec: InstanceSpec, lease: Lease) -> Result<()> {
        if !mount.path_determines_id() {
            let mut replaced = self.records.at(mount, path).all().to_vec();
            replaced.retain(|record| *record.key() != spec.key && database_of(record).is_some());
            self.remove(&replaced);
        }
        self.put(mount, spec, lease)
    }

    /// Moves a record to a lease, which is renewed.
    pub(super) fn set_lease(&mut self, spec: InstanceSpec, lease: Lease) {
        let (current, revision) = (self.records.get(&spec.key), Revision(self.records.base.revision.0 + 1));
        let now_ms = super::arguments::now().as_millis().try_into().unwrap_or(u64::MAX);
        let record = Instance {
            lease,
            marks: current.map(|current| current.marks).unwrap_or_default(),
            create_revision: current.map_or(revision, |current| current.create_revision),
            mod_revision: revision,
            registered_at_ms: current.map_or(now_ms, |current| current.registered_at_ms),
            updated_at_ms: now_ms,
            encoded: Default::default(),
            spec,
        };
        self.records
            .changes
            .insert(record.key().clone(), Some(Arc::new(record)));
    }

    /// Removes records. Returns true if any of them was visible.
    pub(super) fn remove(&mut self, records: &[Arc<Instance>]) -> bool {
        for record in records {
            self.edited.insert(record.key().clone());
            self.records.changes.insert(record.key().clone(), None);
        }
        records.iter().any(|record| record.is_serving())
    }

    /// Fails if the commands have left something that no instance stands for.
    pub(super) fn check_complete(&self) -> Result<()> {
        if let Some((_, reason)) = self.partial_objects.values().next() {
            return Err(Error::Invalid(reason.clone()));
        }
        for (name, member) in &self.announced {
            let has_member = |key: Key<'_>| Members::new(&self.records, key).contains(member);
            if !self.key(name).is_some_and(has_member) {
                return Err(unknown_member(member));
            }
        }
        Ok(())
    }
}

pub(super) fn unknown_member(member: &str) -> Error {
    Error::Invalid(format!(
        "{:?} has no address, and names no instance: write the instance's own key first",
        truncate(member)
    ))
}
