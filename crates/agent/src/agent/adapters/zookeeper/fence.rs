//! Ties the writes of a connection to its session. They fail once the session has ended or moved to another connection,
//! on any agent, so that a delayed write can't take effect after the client has looked for its outcome.
//!
//! If the cluster is full, a new session starts without its key, and tries to store it before each write. Until then it
//! can't move to another connection.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use super::{store::NodeStore, stored::StoredNodes};
use crate::{
    agent::{
        backend::{
            Backend,
            keys::{compare_mod_revision, put_operation},
        },
        error::{Error, Result},
    },
    model::{KeyRange, LeaseId, Ttl, zookeeper::session_key},
    mount::etcd::lease_to_etcd,
    throttle::Throttle,
    wire::etcd::{Compare, KeyValue, TxnRequest, ZookeeperRequest},
};

pub(super) struct Fence {
    key: String,
    /// The cluster's id, and a random id of the connection.
    value: String,
    pub(super) lease_id: LeaseId,
    is_stored: AtomicBool,
}

impl Fence {
    fn new(cluster_id: &str, lease_id: LeaseId) -> Self {
        Self {
            key: session_key(lease_id),
            value: format!("{cluster_id} {:016x}", rand::random::<u64>()),
            lease_id,
            is_stored: AtomicBool::new(false),
        }
    }

    /// Grants the lease of a new session, and stores its key, in one write.
    pub(super) async fn with_new_lease(
        backend: &Backend,
        store: &NodeStore,
        lease_id: LeaseId,
        ttl: Ttl,
    ) -> Result<Self> {
        let fence = Self::new(&backend.sync().await?.cluster_id, lease_id);
        let request = ZookeeperRequest {
            session: lease_id.as_i64(),
            connection: fence.value.clone().into(),
            ttl_ms: ttl.as_ms(),
            ..Default::default()
        };
        store.write(None, request).await?;
        fence.is_stored.store(true, Ordering::Relaxed);
        Ok(fence)
    }

    /// Makes the caller the session's only connection. Returns `None` if the session may have lost nodes, because the
    /// expiry guard has kept only its instances, or because the cluster was restored. A session that has never stored
    /// its key looks the same.
    pub(super) async fn raise(
        backend: &Backend,
        store: &NodeStore,
        lease_id: LeaseId,
        is_new: bool,
    ) -> Result<Option<Self>> {
        let cluster_id = backend.sync().await?.cluster_id.clone();
        let mut fence = Self::new(&cluster_id, lease_id);
        if is_new {
            match fence.store_key(store, None).await {
                Err(error) if error.is_full() => {
                    log_missing_key(&error);
                    store.sync().await?;
                }
                result => result?,
            }
            return Ok(Some(fence));
        }
        let Some(previous) = find(store, lease_id, &cluster_id).await? else {
            return Ok(None);
        };
        // Earlier releases left out leading zeros, and a full cluster would reject a longer value.
        fence.value.truncate(previous.value.len());
        fence.store_key(store, None).await?;
        Ok(Some(fence))
    }

    /// Returns false if [`Self::raise`] would refuse to resume the session.
    pub(super) async fn exists(backend: &Backend, store: &NodeStore, lease_id: LeaseId) -> Result<bool> {
        Ok(find(store, lease_id, &backend.sync().await?.cluster_id)
            .await?
            .is_some())
    }

    async fn store_key(&self, store: &NodeStore, condition: Option<Compare>) -> Result<()> {
        let txn = TxnRequest {
            compare: Vec::from_iter(condition),
            success: vec![put_operation(
                &self.key,
                self.value.clone(),
                lease_to_etcd(self.lease_id),
            )],
            ..Default::default()
        };
        let response = store.keys.run_once(txn).await?;
        store
            .wait_for_write(response.header.unwrap_or_default().revision)
            .await?;
        self.is_stored.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Stores the key if it is still missing and there is room. Returns the value that a write must find in it.
    pub(super) async fn prepare_write(&self, store: &NodeStore) -> Result<Vec<u8>> {
        if !self.is_stored() {
            match self.store_key(store, Some(compare_mod_revision(&self.key, 0))).await {
                Err(error) if error.is_full() => return Ok(Vec::new()),
                result => result?,
            }
        }
        Ok(self.value.clone().into())
    }

    fn is_stored(&self) -> bool {
        self.is_stored.load(Ordering::Relaxed)
    }

    pub(super) fn check(&self, nodes: &StoredNodes) -> Result<()> {
        match nodes.sessions.get(&self.key) {
            Some(value) if *value == self.value => Ok(()),
            None if !self.is_stored() => Ok(()),
            _ => Err(Error::Failed(
                "the session has ended, or moved to another connection".into(),
            )),
        }
    }

    pub(super) fn is_of_cluster(&self, cluster_id: &str) -> bool {
        self.value.starts_with(cluster_id)
    }
}

/// Returns a session's key, if it was written in this cluster.
async fn find(store: &NodeStore, lease_id: LeaseId, cluster: &str) -> Result<Option<KeyValue>> {
    let stored = store
        .keys
        .get(&KeyRange::new(session_key(lease_id).as_bytes(), &[]))
        .await?;
    Ok(stored.filter(|key| key.value.starts_with(cluster.as_bytes())))
}

fn log_missing_key(error: &Error) {
    static LOG: Throttle = Throttle::new(Duration::from_secs(10));
    if LOG.allow() {
        tracing::warn!(
            target: "roster::agent::zookeeper::session",
            reason = %error,
            "no room for the key of a ZooKeeper session: it will expire if it loses its connection"
        );
    }
}
