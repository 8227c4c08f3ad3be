//! The adapters' interface to the cluster. Reads are served from a local view, and writes return once they are visible
//! in that view.
//!
//! The client and the views are private, so every read and write of an adapter starts at a method of [`Backend`].
//! Those that write a client's records take its [`Access`].

mod access;
mod anonymous_access;
mod cutoffs;
pub(super) mod denial;
#[cfg(test)]
pub(super) mod fixture;
mod key_watches;
pub(super) mod keys;
mod login;
mod reads;
pub(super) mod renewal;
mod space;
mod token_cache;
mod token_lookup;
mod writes;

use std::{convert::Infallible, sync::Arc};

use roster_client::Client;

pub(super) use self::{
    access::Access,
    anonymous_access::read_level,
    writes::{WRITE_CONCURRENCY, lease_id_for, write_concurrently},
};
use self::{key_watches::KeyWatches, keys::KeyStore, login::OldPasswords, space::Space, token_cache::TokenCache};
pub(super) use super::copy::{
    datacenters::{Candidates, Place, Source, Topology},
    feed::{Feed, Reader, Received, Topic},
    messages::messages_of,
    redis_index::{
        Lookup,
        annotations::{DATABASE_ANNOTATION, database_of, has_expired, is_tied},
        lease_groups::{LeaseGroup, RANDOM_ID_MASK},
    },
    shared_read::SharedRead,
    snapshot::{PathChange, ServiceInstances, Snapshot},
    topics::{Feeds, Transition},
    view::CATCH_UP_TIMEOUT,
};
use super::{
    anonymous::Anonymous,
    config::Config,
    copy::{
        datacenters::Datacenters, node_index::NodeIndex, path_index::PathIndex, redis_index::RedisIndex, view::View,
    },
    protocol::Protocol,
};
use crate::mount::Adapter;

pub(super) struct Backend {
    client: Client,
    view: View,
    datacenters: Datacenters,
    space: Space,
    key_watches: Arc<KeyWatches>,
    tokens: TokenCache,
    old_passwords: OldPasswords,
    /// Set if the role of callers without a token follows the cluster's.
    followed: Option<Anonymous>,
}

impl Backend {
    pub(super) fn new(config: &Config, client: Client) -> Self {
        Self {
            view: View::new(client.clone(), config.import.clone(), empty_snapshot(config)),
            client,
            datacenters: Datacenters::new(config),
            space: Space::default(),
            key_watches: Arc::default(),
            tokens: TokenCache::default(),
            old_passwords: OldPasswords::default(),
            followed: config.policy.follows_cluster.then(|| config.policy.anonymous.clone()),
        }
    }

    /// Keeps the views, the clients' tokens and the state of the cluster's space current.
    pub(super) async fn run(&self) -> Infallible {
        tokio::select! {
            never = self.view.run() => never,
            never = self.datacenters.run(&self.client, &self.view) => never,
            never = self.datacenters.announce_changes(&self.view) => never,
            never = self.tokens.run(&self.client) => never,
            never = self.space.run(&self.client) => never,
            never = self.follow_anonymous_access() => never,
        }
    }

    async fn follow_anonymous_access(&self) -> Infallible {
        match &self.followed {
            Some(anonymous) => anonymous_access::follow(&self.client, anonymous).await,
            None => std::future::pending().await,
        }
    }

    /// Returns the stored keys, with the agent's token.
    pub(super) fn keys(&self) -> KeyStore {
        KeyStore::new(self.client.clone(), Arc::clone(&self.key_watches))
    }
}

/// Returns a snapshot with only the indexes that the enabled protocols use.
pub(super) fn empty_snapshot(config: &Config) -> Snapshot {
    let adapters = [
        config.serves(Protocol::Zookeeper).then_some(Adapter::Zookeeper),
        config.serves(Protocol::Redis).then_some(Adapter::RedisHash),
    ];
    let paths = PathIndex::new(config.mounts.clone(), adapters.into_iter().flatten());
    // The data directory may have alias checks, which look up nodes.
    let has_nodes = config.serves_consul_or_dns() || config.has_own_node || config.data_dir.is_some();
    let mut snapshot = Snapshot::new(paths, NodeIndex::new(has_nodes));
    if config.serves(Protocol::Redis) {
        snapshot.redis = RedisIndex::new(config.mounts.clone());
    }
    snapshot
}
