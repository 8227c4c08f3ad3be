//! Hashes: one key for each service, with a field for each instance.
//!
//! The TTL of a key is stored as a shared lease. The upper half of the lease id is a hash of the key and the TTL, so
//! that every agent recognizes the lease. The lower half is random, so that no other client can claim the id in
//! advance.

use std::{collections::BTreeMap, sync::Arc};

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use roster_api::time::duration_from_proto;

use super::{arguments::unknown_command, keys, resp::Reply, state::ConnectionState};
use crate::{
    agent::{
        backend::{Backend, WRITE_CONCURRENCY, lease_id_for},
        error::{Error, Result},
        snapshot::Snapshot,
    },
    model::{Instance, InstanceSpec, LeaseId, LeaseMode, Namespace, Ttl},
    mount::{Expire, Mount},
    wire::v1,
};

/// The initial TTL of a new field in a mount with `expire = "field"`. It applies until EXPIRE overrides it.
const FIELD_TTL_DEFAULT_MS: u64 = 60_000;
const RANDOM_ID_MASK: u64 = u32::MAX as u64;
const HMGET_MAX_BYTES: usize = 1 << 20;

impl ConnectionState {
    pub(super) async fn run_hash_command(&mut self, name: &str, key: &str, arguments: &[&str]) -> Result<Reply> {
        let hash = self.hash(key)?;
        Ok(match (name, arguments, arguments.as_chunks::<2>()) {
            ("hset" | "hmset", _, (pairs @ [_, ..], [])) => {
                let added = hash.set(pairs, None).await?;
                self.last_written = (key.into(), pairs.iter().map(|[field, _]| (*field).into()).collect());
                if name == "hset" { Reply::count(added) } else { Reply::OK }
            }
            ("hdel", [_, ..], _) => Reply::count(hash.remove(arguments).await?),
            ("hget", [field], _) => hash.field(field)?.into(),
            ("hexists", [field], _) => Reply::Integer(hash.field(field)?.is_some().into()),
            ("hmget", [_, ..], _) => {
                let fields = hash.fields()?;
                let values = || arguments.iter().map(|field| fields.get(*field));
                // Limit the reply's size, because a short request could produce a huge reply by repeating the same
                // field.
                if values().flatten().map(String::len).sum::<usize>() > HMGET_MAX_BYTES {
                    return Err(Error::Invalid("the reply is too large: ask for fewer fields".into()));
                }
                values().map(Option::<&String>::cloned).collect()
            }
            ("hgetall", [], _) => Reply::Map(
                hash.fields()?
                    .into_iter()
                    .map(|(field, value)| (field.into(), value.into()))
                    .collect(),
            ),
            ("hkeys", [], _) => hash.fields()?.into_keys().collect(),
            ("hvals", [], _) => hash.fields()?.into_values().collect(),
            ("hlen", [], _) => Reply::count(hash.fields()?.len()),
            _ => return Err(unknown_command(name)),
        })
    }
}

#[derive(Clone, Copy)]
pub(super) struct Hash<'a> {
    pub(super) backend: &'a Backend,
    pub(super) mount: &'a Mount,
    pub(super) key: &'a str,
}

impl Hash<'_> {
    /// Returns the fields and their values.
    pub(super) fn fields(self) -> Result<BTreeMap<String, String>> {
        let entries = self.backend.view.snapshot()?.entries(self.mount, self.key).into_iter();
        let fields = entries.filter_map(|(mut path, entry)| {
            let value = self.mount.value_of(entry.visible()?);
            Some((path.split_off(self.key.len() + 1), value))
        });
        Ok(fields.collect())
    }

    fn field(self, name: &str) -> Result<Option<String>> {
        let entry = self.backend.view.snapshot()?.entry(self.mount, &self.path(name));
        Ok(entry.visible().map(|record| self.mount.value_of(record)))
    }

    /// Sets the given fields, and applies `ttl` if it is provided. Returns the number of fields that were added.
    pub(super) async fn set(self, pairs: &[[&str; 2]], ttl: Option<Ttl>) -> Result<usize> {
        let parse = |[field, value]: &[&str; 2]| {
            let path = self.path(field);
            Ok((
                self.mount
                    .parse_record(&path, value.as_bytes())
                    .map_err(Error::Invalid)?,
                path,
            ))
        };
        let mut added = 0;
        for (spec, path) in &pairs.iter().map(parse).collect::<Result<Vec<_>>>()? {
            let attempt = |snapshot: Arc<Snapshot>| async move {
                let lease = self.lease_for(&snapshot, spec, ttl).await?;
                self.put(&snapshot, spec, lease).await?;
                Ok(snapshot.entry(self.mount, path).visible().is_none())
            };
            added += usize::from(self.backend.retry_on_conflict(attempt).await?);
        }
        if let Some(ttl) = ttl.filter(|_| self.mount.expire() == Expire::Key) {
            self.set_ttl(ttl, &[]).await?;
        }
        Ok(added)
    }

    /// Writes a record. If the cluster rejects the write, revokes any lease that was newly granted for the record.
    async fn put(self, snapshot: &Snapshot, spec: &InstanceSpec, lease: LeaseMode) -> Result<()> {
        let result = self.backend.put(snapshot, spec, lease).await;
        if let LeaseMode::Shared { lease_id } = lease
            && result.as_ref().is_err_and(Error::is_not_applied)
            && self.current_lease(snapshot) != Some(lease_id)
            && let Err(error) = self.backend.revoke(lease_id).await
        {
            tracing::debug!(target: "roster::agent::redis::hash", %lease_id, %error, "cannot revoke an unused lease");
        }
        result
    }

    async fn lease_for(self, snapshot: &Snapshot, spec: &InstanceSpec, ttl: Option<Ttl>) -> Result<LeaseMode> {
        Ok(match (self.mount.expire(), ttl) {
            (Expire::Field, ttl) => {
                let current = snapshot.instance(&spec.key).and_then(|current| current.lease);
                let default = || Ttl::from_ms(FIELD_TTL_DEFAULT_MS).expect("the default is valid");
                let ttl = ttl.or(current.map(|(_, ttl)| ttl)).unwrap_or_else(default);
                LeaseMode::Dedicated { ttl }
            }
            (Expire::Key, Some(ttl)) => {
                let lease_id = self.grant_or_renew(snapshot, &spec.key.namespace, ttl).await?;
                LeaseMode::Shared { lease_id }
            }
            (Expire::Key, None) => {
                let lease_id = self.current_lease(snapshot);
                lease_id.map_or(LeaseMode::Permanent, |lease_id| LeaseMode::Shared { lease_id })
            }
        })
    }

    /// Removes the given fields. Returns the number of removed fields that were visible to clients.
    pub(super) async fn remove(self, fields: &[&str]) -> Result<usize> {
        let paths: Vec<String> = fields.iter().map(|field| self.path(field)).collect();
        keys::remove(self.backend, self.mount, self.key, |path, _| {
            paths.iter().any(|wanted| wanted == path)
        })
        .await
    }

    /// Sets the TTL of the hash. If the mount has `expire = "field"`, the TTL applies only to the fields in
    /// `last_written`. Returns true if the key exists.
    pub(super) async fn set_ttl(self, ttl: Ttl, last_written: &[String]) -> Result<bool> {
        let attempt = |snapshot: Arc<Snapshot>| async move {
            let records = self.records(&snapshot);
            let exists = records.iter().any(|(_, record)| record.is_serving());
            let is_last_written = |path: &str| last_written.iter().any(|field| self.path(field) == path);
            let is_affected = |(path, record): &(String, Arc<Instance>)| match self.mount.expire() {
                Expire::Field => record.lease.is_some_and(|(_, own)| own != ttl) && is_last_written(path),
                Expire::Key => self.is_subject_to_key_ttl(path, record, is_last_written(path)),
            };
            // Free the paths and keep only the records' `Arc`s. This saves memory, because thousands of connections may
            // be waiting for the writes below at the same time.
            let mut moves = Vec::from_iter(records.into_iter().filter(is_affected).map(|(_, record)| record));
            moves.shrink_to_fit();
            let lease = match (self.mount.expire(), moves.first()) {
                (_, None) => return Ok(exists),
                (Expire::Field, _) => LeaseMode::Dedicated { ttl },
                (Expire::Key, Some(first)) => {
                    let lease_id = self.grant_or_renew(&snapshot, &first.key().namespace, ttl).await?;
                    moves.retain(|record| record.lease_id() != Some(lease_id));
                    LeaseMode::Shared { lease_id }
                }
            };
            let (snapshot, mut moves) = (&snapshot, moves.into_iter());
            // Move the first record before the others. If that move fails, `self.put` may revoke the new lease, and
            // revoking is only safe while no other record is being moved to that lease.
            if let Some(record) = moves.next() {
                self.put(snapshot, &record.spec, lease).await?;
            }
            let put = |record: Arc<Instance>| async move { self.backend.put(snapshot, &record.spec, lease).await };
            stream::iter(moves)
                .map(Ok)
                .try_for_each_concurrent(WRITE_CONCURRENCY, put)
                .await?;
            Ok(exists)
        };
        self.backend.retry_on_conflict(attempt).await
    }

    /// Returns the key's remaining TTL in seconds, -1 if the key has no TTL, or -2 if the key doesn't exist.
    pub(super) async fn time_to_live(self) -> Result<Reply> {
        let snapshot = self.backend.view.snapshot()?;
        let Some(lease_id) = self.current_lease(&snapshot) else {
            return Ok(Reply::Integer(if self.fields()?.is_empty() { -2 } else { -1 }));
        };
        let request = v1::GetLeaseRequest {
            lease_id: lease_id.as_i64(),
            page_size: 1,
            ..Default::default()
        };
        let lease = self.backend.client.lease(request).await?.lease.unwrap_or_default();
        let remaining = lease.remaining.and_then(duration_from_proto).unwrap_or_default();
        Ok(Reply::Integer(
            i64::try_from((remaining.as_millis() + 500) / 1_000).unwrap_or(i64::MAX),
        ))
    }

    fn path(self, field: &str) -> String {
        format!("{}/{field}", self.key)
    }

    fn records(self, snapshot: &Snapshot) -> Vec<(String, Arc<Instance>)> {
        let entries = snapshot.entries(self.mount, self.key).into_iter();
        entries
            .flat_map(|(path, entry)| {
                entry
                    .all()
                    .to_vec()
                    .into_iter()
                    .map(move |record| (path.clone(), record))
            })
            .collect()
    }

    /// Renews the key's current lease if its TTL equals `ttl`. Otherwise, grants a new lease.
    async fn grant_or_renew(self, snapshot: &Snapshot, namespace: &Namespace, ttl: Ttl) -> Result<LeaseId> {
        let prefix = self.lease_prefix(namespace, ttl);
        let current = self
            .current_lease(snapshot)
            .filter(|id| id.0 & !RANDOM_ID_MASK == prefix);
        let lease_id = current.unwrap_or_else(|| LeaseId(prefix | rand::random::<u64>() & RANDOM_ID_MASK));
        self.backend.grant(lease_id, ttl).await?;
        Ok(lease_id)
    }

    fn lease_prefix(self, namespace: &Namespace, ttl: Ttl) -> u64 {
        lease_id_for(format!("redis {namespace} {} {}", ttl.as_ms(), self.key).as_bytes()).0 & !RANDOM_ID_MASK
    }

    fn has_key_lease(self, record: &Instance) -> bool {
        (record.lease)
            .is_some_and(|(id, ttl)| id.0 & !RANDOM_ID_MASK == self.lease_prefix(&record.key().namespace, ttl))
    }

    fn current_lease(self, snapshot: &Snapshot) -> Option<LeaseId> {
        let mut records = self.records(snapshot).into_iter().map(|(_, record)| record);
        records.rfind(|record| self.has_key_lease(record))?.lease_id()
    }

    /// Returns true if the Redis key's TTL applies to the record. It does if the record is attached to the key's lease,
    /// or if it has no lease and matches what HSET would write. This keeps EXPIRE from affecting instances that were
    /// registered through other protocols.
    fn is_subject_to_key_ttl(self, path: &str, record: &Instance, is_last_written: bool) -> bool {
        let is_same = |written: InstanceSpec| {
            let (status, incarnation) = (record.spec.status, record.spec.incarnation);
            // Records created by HSET always have an incarnation. An existing record that HSET overwrote might not have
            // one, so also accept records written by this connection's last HSET.
            (incarnation.0 > 0 || is_last_written)
                && InstanceSpec {
                    status,
                    incarnation,
                    ..written
                } == record.spec
        };
        let written = || self.mount.parse_record(path, self.mount.value_of(record).as_bytes());
        self.has_key_lease(record) || (record.lease.is_none() && written().is_ok_and(is_same))
    }
}
