//! Gives a node its identity: bootstraps a new cluster from the nodes in `--initial-cluster`, or joins a running one.
//!
//! The first node in `--initial-cluster` creates the cluster once *all* listed nodes are reachable and empty, and the
//! nodes in `--join` have reported that no cluster is running. A cluster may have outgrown these lists, so the first
//! node also waits a moment, and gives up if a running cluster calls any of the listed nodes (ADR 33).
//!
//! The first node generates and persists a cluster id, and sends the id to the other nodes, which persist it before
//! responding. When all have responded, the first node initializes the Raft log. A node neither votes nor appends until
//! it has a cluster id.
//!
//! If a node has no data but its peers already have a running cluster, the node has lost its disk or was never a
//! member. It must not rejoin under its old id. With `--join`, it joins as a new learner; otherwise, it exits.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::{BoxFuture, join_all};
use tokio::{sync::Notify, time::Instant};
use tonic::Status;

use super::ServerError;
use crate::{
    config::Config,
    model::{ClusterId, Member, MemberRole, NodeId, NodeName},
    peer::{Addresses, BootstrapHandler, OtherClusters, Peers},
    storage::{DataDir, Identity, StorageError},
    throttle::Throttle,
    wire::{
        FORMAT,
        internal::{BootstrapRequest, BootstrapResponse, HelloRequest, HelloResponse, NodeInfo},
        member::{initial_members_from_proto, member_to_node_info},
    },
};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The interval between log messages about nodes that haven't responded yet.
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The id of the node that creates the cluster. A node's id is its position in `--initial-cluster`, starting at 1.
const FIRST_NODE_ID: NodeId = NodeId(1);

/// The names and peer addresses of nodes.
type NodeList = [(NodeName, String)];

fn bootstrap_error<T>(reason: String) -> Result<T, ServerError> {
    Err(ServerError::Bootstrap(reason))
}

/// A node's side of the bootstrap protocol: joins the cluster, and serves the Hello and Bootstrap RPCs. Clones share
/// their state.
#[derive(Clone)]
pub(super) struct Bootstrap {
    name: NodeName,
    client_address: String,
    nonce: u64,
    /// The id of the cluster that the backup was taken from, if this node is restoring a backup.
    ancestor: Option<ClusterId>,
    role: Option<MemberRole>,
    /// See [`Config::bootstrap_delay`].
    delay: Duration,
    other_clusters: OtherClusters,
    data_dir: DataDir,
    /// True once this node knows that the cluster's Raft log has been initialized.
    is_complete: Arc<AtomicBool>,
    identity_saved: Arc<Notify>,
}

impl Bootstrap {
    pub(super) fn new(name: NodeName, client_address: String, nonce: u64, data_dir: DataDir, has_log: bool) -> Self {
        Self {
            name,
            client_address,
            nonce,
            ancestor: None,
            role: None,
            delay: Duration::ZERO,
            other_clusters: OtherClusters::default(),
            data_dir,
            is_complete: Arc::new(has_log.into()),
            identity_saved: Arc::default(),
        }
    }

    /// Sets the cluster that a restored backup was taken from. The new cluster's id is derived from `ancestor`.
    pub(super) fn with_ancestor(self, ancestor: Option<ClusterId>) -> Self {
        Self { ancestor, ..self }
    }

    /// Sets the role and the delay from `config`, and the place where calls from running clusters are recorded.
    pub(super) fn with_config(self, config: &Config, other_clusters: OtherClusters) -> Self {
        Self {
            role: config.role,
            delay: config.bootstrap_delay,
            other_clusters,
            ..self
        }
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
        let cluster_id = self.data_dir.identity().map(|identity| identity.cluster_id);
        let (mut logged_at, mut has_listened) = (Instant::now(), false);
        loop {
            let result = async {
                let silent = check_not_running(others, peers).await?;
                let (infos, missing) = self.probe(nodes, peers, is_first, cluster_id).await?;
                let missing = missing.into_iter().map(NodeName::as_str).chain(silent);
                Ok::<_, ServerError>((infos, missing.collect::<Vec<_>>()))
            };
            let result = result.await;
            // Check for an identity before handling the probe result. During the probe, the first node may have
            // assigned this node its identity and started the cluster. The probe then reports that the cluster is
            // already running, which isn't an error because this node is a valid member.
            if !is_first && let Some(identity) = self.data_dir.identity() {
                return Ok((identity.clone(), None));
            }
            let (infos, missing) = result?;
            has_listened &= missing.is_empty();
            if is_first && missing.is_empty() {
                if !std::mem::replace(&mut has_listened, true) {
                    tokio::time::sleep(self.delay).await;
                    continue;
                }
                let members = initial_members_from_proto(infos).or_else(|error| {
                    bootstrap_error(format!(
                        "cannot form a cluster from the nodes in --initial-cluster: {error}"
                    ))
                })?;
                let identity = self.create_cluster(cluster_id, &members, peers).await?;
                return Ok((identity, Some(members)));
            }
            if logged_at.elapsed() >= WAITING_LOG_INTERVAL {
                logged_at = Instant::now();
                tracing::info!(?missing, "waiting for the nodes of the initial cluster");
            }
            let _ = tokio::time::timeout(RETRY_INTERVAL, self.identity_saved.notified()).await;
        }
    }

    /// Sends Hello to each node and validates the response. Returns the nodes that responded and the names of those
    /// that didn't. Stops early if this node receives its identity from the first node in the meantime.
    async fn probe<'a>(
        &self,
        nodes: &'a NodeList,
        peers: &Peers,
        is_first: bool,
        cluster_id: Option<ClusterId>,
    ) -> Result<(Vec<NodeInfo>, Vec<&'a NodeName>), ServerError> {
        let (mut infos, mut missing) = (Vec::new(), Vec::new());
        for (node_id, (name, address)) in (FIRST_NODE_ID.0..).zip(nodes) {
            if !is_first && self.data_dir.identity().is_some() {
                break;
            }
            let hello = if *name == self.name {
                self.hello(HelloRequest::default())
            } else if let Ok(hello) = peers.hello(address).await {
                hello
            } else {
                missing.push(name);
                continue;
            };
            check_name(&hello, name, address)?;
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
            if is_first {
                check_node_id(&hello, node_id)?;
                if hello.restoring && *name != self.name {
                    return bootstrap_error(format!(
                        "{name} is waiting to restore a backup, but --initial-cluster lists this node first: use the \
                         same order on all nodes"
                    ));
                }
                if !hello.empty && cluster_id.is_none() && *name != self.name {
                    return bootstrap_error(format!(
                        "{name} has data from an incomplete bootstrap: stop all nodes, empty their \
                         data directories, and start them again"
                    ));
                }
            }
            infos.push(NodeInfo {
                node_id,
                name: hello.name,
                peer_address: address.clone(),
                client_address: hello.client_address,
            });
        }
        Ok((infos, missing))
    }

    /// Persists the cluster id locally and then on all other members. Generates an id if `cluster_id` is `None`.
    async fn create_cluster(
        &self,
        cluster_id: Option<ClusterId>,
        members: &[Member],
        peers: &Peers,
    ) -> Result<Identity, ServerError> {
        let random_id = || ClusterId::new(rand::random_range(1..=u64::MAX)).expect("the random id is at least 1");
        let descendant = self.ancestor.map(|ancestor| ancestor.descendant(rand::random()));
        let cluster_id = cluster_id.or(descendant).unwrap_or_else(random_id);
        let result = self.save_identity(cluster_id, FIRST_NODE_ID);
        // Check this node's id again. If `--initial-cluster` differs between nodes, another node may also be
        // bootstrapping the cluster, and may have assigned this node a different id in the meantime.
        check_node_id(&self.hello(HelloRequest::default()), FIRST_NODE_ID.0)?;
        let identity =
            result.or_else(|error| bootstrap_error(format!("cannot store this node's identity: {error}")))?;

        let request = BootstrapRequest {
            cluster_id: cluster_id.to_string(),
            members: members.iter().map(member_to_node_info).collect(),
        };
        let (started_at, waiting_log) = (Instant::now(), Throttle::new(WAITING_LOG_INTERVAL));
        for member in members.iter().filter(|member| member.name != self.name) {
            while let Err(error) = peers.bootstrap(&member.peer_address, request.clone()).await {
                if started_at.elapsed() >= WAITING_LOG_INTERVAL && waiting_log.allow() {
                    tracing::warn!(member = %member.name, %error, "waiting for a node to store the cluster's identity");
                }
                if let Ok(hello) = peers.hello(&member.peer_address).await {
                    check_name(&hello, &member.name, &member.peer_address)?;
                    check_cluster_id(&hello, &member.peer_address, cluster_id)?;
                    check_node_id(&hello, member.node_id.0)?;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(identity)
    }

    /// Persists the identity assigned by the first node in `--initial-cluster`. Idempotent. Blocks on disk I/O.
    fn accept_identity(&self, request: BootstrapRequest) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let cluster_id = ClusterId::parse(&request.cluster_id).ok_or("cluster_id: must be 16 hex digits")?;
        let members = initial_members_from_proto(request.members)?;
        let Some(&Member { node_id, .. }) = members.iter().find(|member| member.name == self.name) else {
            return Err(format!("the initial cluster doesn't include {}", self.name).into());
        };
        match self.data_dir.identity() {
            Some(identity) if identity.cluster_id != cluster_id => {
                Err(format!("this node belongs to cluster {}", identity.cluster_id).into())
            }
            Some(identity) if identity.node_id != node_id => {
                Err(format!("this node has id {}, not {node_id}", identity.node_id).into())
            }
            _ => Ok(self.save_identity(cluster_id, node_id).map(drop)?),
        }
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
            restoring: self.ancestor.is_some(),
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

fn already_running(hello: HelloResponse) -> ServerError {
    ServerError::AlreadyRunning {
        cluster_id: hello.cluster_id,
        node: match hello.empty {
            true => format!("other nodes that are calling {}", hello.name),
            false => hello.name,
        },
    }
}

/// Fails if a node at any of `addresses` belongs to a running cluster. Returns the addresses of the nodes that didn't
/// respond, or that are empty but being called, because those nodes may still belong to a running cluster.
async fn check_not_running<'a>(addresses: &'a [String], peers: &Peers) -> Result<Vec<&'a str>, ServerError> {
    let responses = join_all(addresses.iter().map(|address| peers.hello(address))).await;
    let mut silent = Vec::new();
    for (address, response) in addresses.iter().zip(responses) {
        match response {
            Ok(hello) if hello.bootstrapped && !hello.empty => return Err(already_running(hello)),
            Ok(hello) if !hello.bootstrapped => {}
            Ok(_) | Err(_) => silent.push(address.as_str()),
        }
    }
    Ok(silent)
}

/// After a restart, asks the known members and the nodes in `--initial-cluster` for their cluster id. Fails if at least
/// one reports a different cluster and none reports this node's, which means that this node has the wrong data
/// directory.
pub(super) async fn check_peer_cluster_ids(
    identity: &Identity,
    members: Vec<Member>,
    initial_cluster: &NodeList,
    peers: &Peers,
) -> Result<(), ServerError> {
    let is_member = |address| members.iter().any(|member| member.peer_address == address);
    let others = initial_cluster.iter().filter(|node| !is_member(node.1.as_str()));
    let nodes = members.iter().map(|member| (&member.name, &member.peer_address));
    let mut result = Ok(());
    for (name, address) in nodes.chain(others.map(|(name, address)| (name, address))) {
        // Skipping unreachable nodes is safe, because every later peer call carries the cluster id. Also skip a node
        // that responds with a different name: it has merely reused a member's old address.
        if *name != identity.name
            && let Ok(hello) = peers.hello(address).await
            && hello.name == name.as_str()
            && !hello.empty
        {
            match check_cluster_id(&hello, address, identity.cluster_id) {
                Ok(()) => return Ok(()),
                error => result = result.and(error),
            }
        }
    }
    result
}

fn check_name(hello: &HelloResponse, expected: &NodeName, address: &str) -> Result<(), ServerError> {
    if hello.name == expected.as_str() {
        return Ok(());
    }
    bootstrap_error(format!(
        "the node at {address} is named {:?}, but --initial-cluster lists it as {expected}: check the names and \
         addresses",
        hello.name
    ))
}

fn check_cluster_id(hello: &HelloResponse, address: &str, local: ClusterId) -> Result<(), ServerError> {
    if hello.empty || hello.cluster_id == local.to_string() {
        return Ok(());
    }
    bootstrap_error(format!(
        "{} at {address} belongs to cluster {}, but this node's data directory belongs to cluster {local}: \
         check the addresses and data directories of both nodes",
        hello.name, hello.cluster_id
    ))
}

/// Checks that a node's stored id still matches its position in `--initial-cluster`. Otherwise two nodes could get the
/// same id.
fn check_node_id(hello: &HelloResponse, position: u64) -> Result<(), ServerError> {
    if hello.empty || hello.node_id == position {
        return Ok(());
    }
    bootstrap_error(format!(
        "--initial-cluster lists {} at position {position}, but it was at position {} when the bootstrap \
         started: use the original order on all nodes",
        hello.name, hello.node_id
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node_info(node_id: u64, name: &str) -> NodeInfo {
        NodeInfo {
            node_id,
            name: name.to_owned(),
            peer_address: "127.0.0.1:7500".to_owned(),
            client_address: "127.0.0.1:7400".to_owned(),
        }
    }

    #[test]
    fn invalid_members_are_rejected_and_not_stored() {
        let long = "x".repeat(100_000);
        let cases = [
            (vec![node_info(0, "n1")], "members[0].node_id: must be 1"),
            (vec![node_info(u64::MAX, "n1")], "members[0].node_id: must be 1"),
            (vec![node_info(1, "n1"), node_info(1, "n2")], "members[1].node_id: "),
            (vec![node_info(1, "n1"), node_info(2, "n1")], "members[1].name: "),
            (vec![node_info(1, "n 1")], "members[0].name: "),
            (
                vec![NodeInfo {
                    peer_address: long.clone(),
                    ..node_info(1, "n1")
                }],
                "members[0].peer_address: is 100000 bytes long",
            ),
            (
                vec![
                    node_info(1, "n1"),
                    NodeInfo {
                        client_address: long,
                        ..node_info(2, "n2")
                    },
                ],
                "members[1].client_address: is 100000 bytes long",
            ),
            (
                (1..=10).map(|id| node_info(id, &format!("n{id}"))).collect(),
                "members: has 10 members",
            ),
        ];
        for (members, expected) in cases {
            let (bootstrap, _directory) = empty_node("n1");
            let error = accept(&bootstrap, members).expect_err(expected);
            assert!(error.starts_with(expected), "{error}");
            assert_eq!(bootstrap.data_dir.identity(), None);
        }
    }

    fn empty_node(name: &str) -> (Bootstrap, tempfile::TempDir) {
        let directory = tempfile::tempdir().unwrap();
        let (name, data_dir) = (NodeName::parse(name).unwrap(), DataDir::open(directory.path()).unwrap());
        (Bootstrap::new(name, String::new(), 0, data_dir, false), directory)
    }

    fn accept(bootstrap: &Bootstrap, members: Vec<NodeInfo>) -> Result<(), String> {
        let cluster_id = "00000000000000ff".to_owned();
        let result = bootstrap.accept_identity(BootstrapRequest { cluster_id, members });
        result.map_err(|error| error.to_string())
    }

    fn peers(bootstrap: &Bootstrap) -> Arc<Peers> {
        Peers::new(
            bootstrap.name.clone(),
            tokio::runtime::Handle::current(),
            Default::default(),
        )
    }

    #[test]
    fn conflicting_node_id_is_rejected() {
        let (bootstrap, _directory) = empty_node("n2");
        accept(&bootstrap, vec![node_info(1, "n1"), node_info(2, "n2")]).unwrap();
        accept(&bootstrap, vec![node_info(1, "n1"), node_info(2, "n2")]).unwrap();
        let error = accept(&bootstrap, vec![node_info(1, "n2"), node_info(2, "n1")]).unwrap_err();
        assert_eq!(error, "this node has id 2, not 1");
    }

    #[tokio::test]
    async fn bootstrap_does_not_resume_with_reordered_nodes() {
        let (bootstrap, _directory) = empty_node("n1");
        accept(&bootstrap, vec![node_info(1, "n1")]).unwrap();
        let nodes = ["n2", "n1"].map(|name| (NodeName::parse(name).unwrap(), "127.0.0.1:1".to_owned()));
        let error = bootstrap
            .form_cluster(&nodes, &[], &peers(&bootstrap))
            .await
            .unwrap_err();
        assert!(error.to_string().contains("n1 at position 2, but it was at position 1"));
    }

    #[tokio::test]
    async fn conflicting_initial_cluster_order_is_reported() {
        let (bootstrap, _directory) = empty_node("n2");
        accept(&bootstrap, vec![node_info(1, "n1"), node_info(2, "n2")]).unwrap();
        let result = bootstrap.create_cluster(None, &[], &peers(&bootstrap)).await;
        let message = result.unwrap_err().to_string();
        assert!(message.contains("n2 at position 1, but it was at position 2"));
        assert_eq!(bootstrap.data_dir.identity().unwrap().node_id, NodeId(2));
    }
}
