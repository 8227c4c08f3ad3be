//! Ties the writes of a connection to its session. They fail once the session has ended or moved to another connection,
//! on any agent, so that a delayed write can't take effect after the client has looked for its outcome.
//!
//! If the cluster is full, a new session starts without its key, and tries to store it before each write. Until then it
//! can't move to another connection, and the agent checks the session itself (docs/design/agent.md).

use std::{
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use super::{
    store::NodeStore,
    stored::{SESSION_KEYS, StoredNodes},
};
use crate::{
    agent::{
        backend::{
            Backend,
            keys::{compare_mod_revision, put_operation},
        },
        error::{Error, Result},
    },
    model::{KeyRange, LeaseId},
    mount::etcd::lease_to_etcd,
    throttle::Throttle,
    wire::etcd::{Compare, KeyValue, TxnRequest, compare::CompareTarget},
};

pub(super) struct Fence {
    key: String,
    /// The cluster's id, and a random id of the connection.
    value: String,
    pub(super) lease_id: LeaseId,
    is_stored: AtomicBool,
}

impl Fence {
    /// Makes the caller the session's only connection. Returns `None` if the session may have lost nodes, because the
    /// expiry guard has kept only its instances, or because the cluster was restored. A session that has never stored
    /// its key looks the same.
    pub(super) async fn raise(
        backend: &Backend,
        store: &NodeStore,
        lease_id: LeaseId,
        is_new: bool,
    ) -> Result<Option<Self>> {
        let cluster = format!("{} ", backend.sync().await?.cluster_id);
        let mut fence = Self {
            key: key_of(lease_id),
            value: format!("{cluster}{:016x}", rand::random::<u64>()),
            lease_id,
            is_stored: AtomicBool::new(false),
        };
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
        let Some(previous) = find(store, lease_id, &cluster).await? else {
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
            success: vec![put_operation(&self.key, self.value.clone(), self.lease())],
            ..Default::default()
        };
        let response = store.keys.run_once(txn).await?;
        store
            .wait_for_write(response.header.unwrap_or_default().revision)
            .await?;
        self.is_stored.store(true, Ordering::Relaxed);
        Ok(())
    }

    /// Stores the key if it is still missing. If there is no room, confirms that the session is alive instead.
    pub(super) async fn prepare_write(&self, store: &NodeStore) -> Result<()> {
        if self.is_stored() {
            return Ok(());
        }
        match self.store_key(store, Some(self.compare())).await {
            Err(error) if error.is_full() => {
                let renewal = store.keys.renew(self.lease_id).await?;
                renewal.map(drop).ok_or_else(ended)
            }
            result => result,
        }
    }

    /// Returns a copy for another task, unless the key has yet to be stored.
    pub(super) fn stored_copy(&self) -> Option<Self> {
        self.is_stored().then(|| Self {
            key: self.key.clone(),
            value: self.value.clone(),
            lease_id: self.lease_id,
            is_stored: true.into(),
        })
    }

    fn is_stored(&self) -> bool {
        self.is_stored.load(Ordering::Relaxed)
    }

    /// Returns the session's lease, with its id in etcd's API.
    pub(super) fn lease(&self) -> i64 {
        lease_to_etcd(self.lease_id)
    }

    pub(super) fn check(&self, nodes: &StoredNodes) -> Result<()> {
        match nodes.sessions.get(&self.key) {
            Some(value) if *value == self.value => Ok(()),
            None if !self.is_stored() => Ok(()),
            _ => Err(ended()),
        }
    }

    pub(super) fn is_of_cluster(&self, cluster_id: &str) -> bool {
        self.value.starts_with(cluster_id)
    }

    pub(super) fn compare(&self) -> Compare {
        if !self.is_stored() {
            return compare_mod_revision(&self.key, 0);
        }
        Compare {
            key: self.key.clone().into(),
            target: CompareTarget::Value.into(),
            value: self.value.clone().into(),
            ..Default::default()
        }
    }
}

fn key_of(lease_id: LeaseId) -> String {
    format!("{SESSION_KEYS}{:x}", lease_id.0)
}

/// Returns a session's key, if it was written in this cluster.
async fn find(store: &NodeStore, lease_id: LeaseId, cluster: &str) -> Result<Option<KeyValue>> {
    let stored = store.keys.get(&KeyRange::new(key_of(lease_id).as_bytes(), &[])).await?;
    Ok(stored.filter(|key| key.value.starts_with(cluster.as_bytes())))
}

fn ended() -> Error {
    Error::Failed("the session has ended, or moved to another connection".into())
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
