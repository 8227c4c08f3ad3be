//! Gives a node its identity: bootstraps a new cluster from the nodes in `--initial-cluster`, or joins a running one.
//!
//! The first node in `--initial-cluster` creates the cluster once *all* listed nodes are reachable and empty, and the
//! nodes in `--join` have reported that no cluster is running. A cluster may have outgrown these lists, so the first
//! node also waits a moment, and gives up if a running cluster calls any of the listed nodes (docs/design/members.md).
//!
//! The first node generates and persists a cluster id, and sends the id to the other nodes, which persist it before
//! responding. When all have responded, the first node initializes the Raft log. A node neither votes nor appends until
//! it has a cluster id.
//!
//! If a node has no data but its peers already have a running cluster, the node has lost its disk or was never a
//! member. It must not rejoin under its old id. With `--join`, it joins as a new learner; otherwise, it exits.

pub(super) mod checks;
mod first_node;
mod other_node;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use tokio::{sync::Notify, time::Instant};
use tonic::Status;

use self::checks::{NodeList, already_running, bootstrap_error, check_cluster_id, check_name};
use super::error::ServerError;
use crate::{
    config::Config,
    model::{ClusterId, Member, MemberRole, NodeId, NodeName},
    peer::{Addresses, BootstrapHandler, OtherClusters, Peers},
    storage::{DataDir, Identity, StorageError},
    wire::{
        FORMAT,
        internal::{BootstrapRequest, BootstrapResponse, HelloRequest, HelloResponse},
    },
};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between log messages about nodes that haven't responded yet.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The id of the node that creates the cluster. A node's id is its position in `--initial-cluster`, starting at 1.
const FIRST_NODE_ID: NodeId = NodeId(1);

/// A node's side of the bootstrap protocol: joins the cluster, and serves the Hello and Bootstrap RPCs. Clones share
/// their state.
#[derive(Clone)]
pub(super) struct Bootstrap {
    name: NodeName,
    client_address: String,
    nonce: u64,
    /// The id of the cluster that the backup was taken from, if this node loads a backup.
    ancestor: Option<ClusterId>,
    /// True if this node started with `--restore` and without data, even if another node loads the backup.
    is_restoring: bool,
    role: Option<MemberRole>,
    /// See [`Config::bootstrap_delay`].
    delay: Duration,
    other_clusters: OtherClusters,
    data_dir: DataDir,
    /// True once this node knows that the cluster's Raft log has been initialized.
    is_complete: Arc<AtomicBool>,
    identity_saved: Arc<Notify>,
    /// The newest log format that all initial members support, as far as they have responded.
    common_format: Arc<AtomicU32>,
}

impl Bootstrap {
    pub(super) fn new(name: NodeName, client_address: String, nonce: u64, data_dir: DataDir, has_log: bool) -> Self {
        Self {
            name,
            client_address,
            nonce,
            ancestor: None,
            is_restoring: false,
            role: None,
            delay: Duration::ZERO,
            other_clusters: OtherClusters::default(),
            data_dir,
            is_complete: Arc::new(has_log.into()),
            identity_saved: Arc::default(),
            common_format: Arc::new(FORMAT.into()),
        }
    }

    /// Sets the cluster that a restored backup was taken from. The new cluster's id is derived from `ancestor`.
    pub(super) fn with_ancestor(self, ancestor: Option<ClusterId>) -> Self {
        Self { ancestor, ..self }
    }

    /// Applies `config`, and sets the place where calls from running clusters are recorded.
    pub(super) fn with_config(self, config: &Config, other_clusters: OtherClusters) -> Self {
        Self {
            is_restoring: config.restore.is_some() && !self.is_complete.load(Ordering::SeqCst),
            role: config.role,
            delay: config.bootstrap_delay,
            other_clusters,
            ..self
        }
    }

    /// Returns the log format in which the cluster that this node creates starts.
    pub(super) fn initial_format(&self) -> u32 {
        self.common_format.load(Ordering::SeqCst)
    }

    pub(super) fn has_identity(&self) -> bool {
        self.data_dir.identity().is_some()
    }

    /// Makes all further Hello responses report that the cluster is running.
    pub(super) fn mark_complete(&self) {
        self.is_complete.store(true, Ordering::SeqCst);
    }

    /// Joins the running cluster at `seeds` as a learner, and persists the identity that its leader assigns.
    pub(super) async fn join_as_learner(
        &self,
        seeds: &[String],
        own: &Addresses,
        peers: &Peers,
    ) -> Result<Identity, ServerError> {
        let result = tokio::select! {
            result = peers.join(seeds, own, FORMAT) => result,
            // The old cluster has been stopped, and the first node has been restarted to form a new one.
            () = self.identity_saved.notified() => {
                return Ok(self.data_dir.identity().expect("the identity has been saved").clone());
            }
        };
        let (cluster_id, node_id) = result.or_else(|error| bootstrap_error(format!("cannot join: {error}")))?;
        self.mark_complete();
        let identity = self.save_identity(cluster_id, node_id);
        let identity =
            identity.or_else(|error| bootstrap_error(format!("cannot store this node's identity: {error}")))?;
        let next_step = format!("roster cluster promote {}, unless it replaces a voter", self.name);
        let next_step = self.role.is_none().then_some(next_step);
        tracing::info!(id = %node_id, next_step, "joined the cluster as a learner");
        Ok(identity)
    }

    /// Waits until this node has persisted its identity (cluster id and node id), and returns that identity. On the
    /// node that creates the cluster, also returns the initial members, which the caller must write to the Raft log.
    ///
    /// Fails with [`ServerError::AlreadyRunning`] if this node has no data, and one of `nodes` or `others` is part of a
    /// running cluster.
    pub(super) async fn form_cluster(
        &self,
        nodes: &NodeList,
        others: &[String],
        peers: &Peers,
    ) -> Result<(Identity, Option<Vec<Member>>), ServerError> {
        let is_first = match self.data_dir.identity() {
            // Resume the bootstrap: this node crashed after storing its identity but before initializing the log.
            Some(identity) if identity.node_id == FIRST_NODE_ID && !self.is_complete.load(Ordering::SeqCst) => true,
            Some(identity) => return Ok((identity.clone(), None)),
            None => nodes.first().is_some_and(|(name, _)| *name == self.name),
        };
        if !is_first {
            return Ok((self.wait_for_identity(nodes, others, peers).await?, None));
        }
        let cluster_id = self.data_dir.identity().map(|identity| identity.cluster_id);
        let members = self.wait_for_members(cluster_id, nodes, others, peers).await?;
        Ok((self.create_cluster(cluster_id, &members, peers).await?, Some(members)))
    }

    /// Sends Hello to a node and validates the response. Returns `None` if the node can't be reached.
    async fn probe(
        &self,
        name: &NodeName,
        address: &str,
        cluster_id: Option<ClusterId>,
        peers: &Peers,
    ) -> Result<Option<HelloResponse>, ServerError> {
        let hello = if *name == self.name {
            self.hello(HelloRequest::default())
        } else if let Ok(hello) = peers.hello(address).await {
            hello
        } else {
            return Ok(None);
        };
        if !check_name(&hello, name, address)? {
            return Ok(None);
        }
        if hello.bootstrapped && hello.empty && self.ancestor.is_some() {
            let caller = self.other_clusters.recent_contact().and_then(|contact| contact.address);
            return bootstrap_error(format!(
                "cannot restore the backup: a member of cluster {} is still running{}. Stop all its members, \
                 including learners and replicas, and start this node again",
                hello.cluster_id,
                caller.map(|address| format!(" at {address}")).unwrap_or_default()
            ));
        }
        if hello.bootstrapped || cluster_id.is_some_and(|id| check_cluster_id(&hello, address, id).is_err()) {
            return Err(already_running(hello));
        }
        Ok(Some(hello))
    }

    async fn wait_before_retry(&self, missing: &[&str], logged_at: &mut Instant) {
        if logged_at.elapsed() >= WAITING_LOG_INTERVAL {
            *logged_at = Instant::now();
            tracing::info!(?missing, "waiting for the nodes of the initial cluster");
        }
        let _ = tokio::time::timeout(RETRY_INTERVAL, self.identity_saved.notified()).await;
    }

    fn save_identity(&self, cluster_id: ClusterId, node_id: NodeId) -> Result<Identity, StorageError> {
        let identity = Identity {
            cluster_id,
            node_id,
            name: self.name.clone(),
        };
        self.data_dir.save_identity(&identity)?;
        self.identity_saved.notify_one();
        Ok(identity)
    }
}

impl BootstrapHandler for Bootstrap {
    fn hello(&self, _request: HelloRequest) -> HelloResponse {
        let identity = self.data_dir.identity();
        let caller = self.other_clusters.recent_contact().filter(|_| identity.is_none());
        let calling_cluster = caller.map(|contact| contact.cluster_id);
        let cluster_id = identity.map(|identity| identity.cluster_id).or(calling_cluster);
        HelloResponse {
            name: self.name.to_string(),
            cluster_id: cluster_id.map_or_else(String::new, |id| id.to_string()),
            node_id: identity.map_or(0, |identity| identity.node_id.0),
            empty: identity.is_none(),
            client_address: self.client_address.clone(),
            bootstrapped: self.is_complete.load(Ordering::SeqCst) || calling_cluster.is_some(),
            role: self.role.map_or("", MemberRole::name).to_owned(),
            nonce: self.nonce,
            restoring: self.is_restoring,
            format: FORMAT,
        }
    }

    fn bootstrap(&self, request: BootstrapRequest) -> BoxFuture<'static, Result<BootstrapResponse, Status>> {
        let this = self.clone();
        Box::pin(async move {
            match tokio::task::spawn_blocking(move || this.accept_identity(request)).await {
                Ok(Ok(())) => Ok(BootstrapResponse {}),
                Ok(Err(error)) => Err(Status::failed_precondition(error.to_string())),
                Err(_) => Err(Status::unavailable("this node is shutting down")),
            }
        })
    }
}

#[cfg(test)]
mod tests;
