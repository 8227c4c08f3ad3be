//! The systems from which an import reads. A source only writes as a `CopyHost`, and doesn't call Roster.
//!
//! A source returns `Failure::Unavailable` if a later attempt may succeed. Any other error ends the import.
//! Once the import has read everything, the source's refusals count as temporary.

pub(super) mod connection;
pub(super) mod consul;
pub(super) mod copy_host;
pub(super) mod etcd;
pub(super) mod eureka;
mod http_client;
pub(super) mod secret;
mod tls;
pub(super) mod zookeeper;

use std::{
    collections::{BTreeMap, BTreeSet},
    future,
    time::Duration,
};

use bytes::Bytes;
use futures_util::stream::BoxStream;

use self::{
    connection::Connections,
    copy_host::{CopyHost, ImportId},
};
use crate::{
    cli::failure::Failure,
    model::StoredKey,
    mount::Mounts,
    wire::{
        etcd::{GapRange, KeyAttributes, KeyOrigin},
        v1,
    },
};

#[tonic::async_trait]
pub(super) trait Source: CopyHost {
    fn connections(&self) -> &Connections;

    /// Returns true if the import presents a token, a password or a client certificate.
    fn has_credentials(&self) -> bool;

    /// Checks the connection and the credentials.
    async fn identify(&self) -> Result<Identity, Failure>;

    async fn revision(&self) -> Result<i64, Failure>;

    /// Reads everything. Fails if the keys would take more than `max_bytes` in Roster.
    async fn snapshot(&self, max_bytes: usize) -> Result<Snapshot, Failure>;

    /// Returns true if revisions never decrease, and [`Source::watch`] can replay past changes.
    fn has_history(&self) -> bool {
        false
    }

    /// Returns true if the source has reached `revision`, although the revision of its snapshot is lower.
    async fn has_reached(&self, _revision: i64) -> Result<bool, Failure> {
        Ok(false)
    }

    /// Returns the changes up to `revision` that a snapshot at that revision doesn't show.
    async fn lost_history(&self, _revision: i64) -> Result<Vec<GapRange>, Failure> {
        Ok(Vec::new())
    }

    /// Returns sentences about what will stop working in a Roster whose datacenter has this name.
    async fn obstacles(&self, _datacenter: &str) -> Result<Vec<String>, Failure> {
        Ok(Vec::new())
    }

    /// Sets whether snapshots show the locks whose holders can't move, with a lease for each holder.
    fn show_locks(&self, _is_shown: bool) {}

    async fn close(&self) {}

    fn has_keys(&self) -> bool {
        true
    }

    /// Returns false for a key that only the programs of other systems can use.
    fn can_hold(&self, _key: &[u8]) -> bool {
        true
    }

    /// Returns true for a key that holds no program's data, and that Roster's agents maintain once programs have moved.
    fn is_bookkeeping(&self, _key: &[u8]) -> bool {
        false
    }

    /// Returns the changes after `revision`. The stream ends when only a new snapshot can tell what has changed.
    async fn watch(&self, revision: i64) -> Result<BoxStream<'static, Result<Changes, Failure>>, Failure>;

    /// Returns `part` once it has changed since it was last read. Never returns if [`Source::watch`] covers the part.
    async fn wait_for_part(&self, _part: Part) -> Result<Part, Failure> {
        future::pending().await
    }

    /// Like [`Source::snapshot`], but leaves the other part empty. Returns `None` if only a whole snapshot can follow
    /// the one with the revision `after`.
    async fn snapshot_of(&self, _part: Part, _after: i64, _max_bytes: usize) -> Result<Option<Snapshot>, Failure> {
        Ok(None)
    }

    /// Returns the leases to copy even if no key uses them.
    async fn lease_ids(&self) -> Result<Vec<i64>, Failure> {
        Ok(Vec::new())
    }

    /// Returns a lease, or `None` if it has ended.
    async fn lease(&self, _id: i64) -> Result<Option<Lease>, Failure> {
        Ok(None)
    }
}

/// A part of a source's data that can be read and copied without the other.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Part {
    Keys,
    Services,
}

impl Part {
    pub(super) const ALL: [Self; 2] = [Self::Keys, Self::Services];
}

pub(super) struct Identity {
    /// The kind and id of the cluster. Two clusters with default settings may have the same.
    pub(super) name: String,
    pub(super) urls: String,
    pub(super) etcd_cluster_id: Option<u64>,
}

/// The value of a key, and what belongs to it.
#[derive(Clone, Debug)]
pub(super) struct Content {
    pub(super) value: Bytes,
    /// The lease's id in etcd's API, or 0.
    pub(super) lease: i64,
    pub(super) origin: Option<KeyOrigin>,
    pub(super) attributes: Option<KeyAttributes>,
}

/// The state of a key from a revision of the source on.
#[derive(Clone, Debug)]
pub(super) struct Change {
    pub(super) key: Vec<u8>,
    pub(super) revision: i64,
    /// `None` if the key doesn't exist.
    pub(super) content: Option<Content>,
}

impl Change {
    /// Returns true if the key stands for an instance in Roster.
    pub(super) fn is_instance_in(&self, mounts: &Mounts) -> bool {
        let registers = |it: &Content| mounts.is_shared_registration(&self.key, &it.value, it.lease);
        mounts.is_mounted_key(&self.key) || self.content.as_ref().is_some_and(registers)
    }

    pub(super) fn size_bytes(&self) -> usize {
        StoredKey::size_of(&self.key, self.content.as_ref().map_or(0, |it| it.value.len()))
    }

    pub(super) fn lease(&self) -> Option<i64> {
        self.content.as_ref().map(|it| it.lease).filter(|id| *id != 0)
    }
}

/// All changes up to a revision, in order.
#[derive(Default)]
pub(super) struct Changes {
    pub(super) revision: i64,
    pub(super) changes: Vec<Change>,
}

#[derive(Clone, Copy)]
pub(super) struct Lease {
    pub(super) ttl: Duration,
    /// The time until the lease expires, rounded down.
    pub(super) remaining: Duration,
}

#[derive(Default)]
pub(super) struct Snapshot {
    pub(super) revision: i64,
    /// The keys, in ascending order.
    pub(super) keys: Vec<Change>,
    /// The keys that can't be copied, each with the reason.
    pub(super) invalid_keys: BTreeMap<String, &'static str>,
    pub(super) instances: Vec<v1::Instance>,
    /// The instances whose copies must not expire.
    pub(super) permanent_instances: Vec<v1::Instance>,
    /// An annotation that all copies have until their programs take them over.
    pub(super) copy_annotation: Option<&'static str>,
    /// The services that can't become instances, each with the reason.
    pub(super) invalid_instances: BTreeMap<String, String>,
    /// The names of the entries that `--copy-back` has written. The other fields leave them out.
    pub(super) copies: BTreeMap<String, ImportId>,
    /// The Consul nodes whose agents are alive.
    pub(super) live_hosts: BTreeSet<String>,
    /// Sentences about data that doesn't move.
    pub(super) warnings: Vec<String>,
    size_bytes: usize,
}

impl Snapshot {
    pub(super) fn has_key(&self, key: &[u8]) -> bool {
        self.keys.binary_search_by(|it| it.key.as_slice().cmp(key)).is_ok()
    }

    fn push(&mut self, key: Change, max_bytes: usize) -> Result<(), Failure> {
        self.size_bytes += key.size_bytes();
        if self.size_bytes > max_bytes {
            return Err(Failure::Other(format!(
                "the source's keys exceed Roster's limit of {} MiB: increase total-key-bytes with `roster cluster \
                 settings`, or use --prefix (for ZooKeeper, --path)",
                max_bytes >> 20
            )));
        }
        self.keys.push(key);
        Ok(())
    }
}
