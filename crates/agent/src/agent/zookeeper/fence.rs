//! Ties the writes of a connection to its session. They fail once the session has ended or moved to another connection,
//! on any agent, so that a delayed write can't take effect after the client has looked for its outcome.

use super::{
    store::NodeStore,
    stored::{SESSION_KEYS, StoredNodes},
};
use crate::{
    agent::{
        backend::Backend,
        error::{Error, Result},
        keys::put_operation,
    },
    model::{KeyRange, LeaseId},
    mount::etcd::lease_to_etcd,
    wire::etcd::{Compare, TxnRequest, compare::CompareTarget},
};

pub(super) struct Fence {
    key: String,
    /// The cluster's id, and a random id of the connection.
    value: String,
    /// The session's lease, with its id in etcd's API.
    pub(super) lease: i64,
}

impl Fence {
    /// Makes the caller the session's only connection. Returns `None` if the session may have lost nodes, because the
    /// expiry guard has kept only its instances, or because the cluster was restored.
    pub(super) async fn raise(
        backend: &Backend,
        store: &NodeStore,
        lease_id: LeaseId,
        is_new: bool,
    ) -> Result<Option<Self>> {
        backend.require_second_format("ZooKeeper's stored nodes").await?;
        let cluster = format!("{} ", backend.view.sync().await?.cluster_id);
        let fence = Self {
            key: format!("{SESSION_KEYS}{:x}", lease_id.0),
            value: format!("{cluster}{:x}", rand::random::<u64>()),
            lease: lease_to_etcd(lease_id),
        };
        if !is_new {
            let previous = store.keys.get(&KeyRange::new(fence.key.as_bytes(), &[])).await?;
            if !previous.is_some_and(|key| key.value.starts_with(cluster.as_bytes())) {
                return Ok(None);
            }
        }
        let success = vec![put_operation(&fence.key, fence.value.clone(), fence.lease)];
        let response = store
            .keys
            .run_once(TxnRequest {
                success,
                ..Default::default()
            })
            .await?;
        store
            .wait_for_revision(response.header.unwrap_or_default().revision)
            .await?;
        Ok(Some(fence))
    }

    pub(super) fn check(&self, nodes: &StoredNodes) -> Result<()> {
        match nodes.sessions.get(&self.key) {
            Some(value) if *value == self.value => Ok(()),
            _ => Err(Error::Failed(
                "the session has ended, or moved to another connection".into(),
            )),
        }
    }

    pub(super) fn is_of_cluster(&self, cluster_id: &str) -> bool {
        self.value.starts_with(cluster_id)
    }

    pub(super) fn compare(&self) -> Compare {
        Compare {
            key: self.key.clone().into(),
            target: CompareTarget::Value.into(),
            value: self.value.clone().into(),
            ..Default::default()
        }
    }
}
