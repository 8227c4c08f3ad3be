//! The role of the first node in `--initial-cluster`, which creates the cluster.

use std::sync::atomic::Ordering;

use tokio::time::Instant;

use super::{
    Bootstrap, FIRST_NODE_ID, RETRY_INTERVAL, WAITING_LOG_INTERVAL,
    checks::{
        NodeList, bootstrap_error, check_cluster_id, check_is_waiting, check_name, check_node_id, check_not_running,
    },
};
use crate::{
    model::{ClusterId, Member},
    node::check_member_format,
    peer::{BootstrapHandler as _, Peers},
    server::error::ServerError,
    storage::Identity,
    throttle::Throttle,
    wire::{
        internal::{BootstrapRequest, HelloRequest, NodeInfo},
        member::{initial_members_from_proto, member_to_node_info},
    },
};

impl Bootstrap {
    /// Waits until all `nodes` are reachable and empty, and still are after the delay. Returns them as members.
    pub(super) async fn wait_for_members(
        &self,
        cluster_id: Option<ClusterId>,
        nodes: &NodeList,
        others: &[String],
        peers: &Peers,
    ) -> Result<Vec<Member>, ServerError> {
        let (mut logged_at, mut has_listened) = (Instant::now(), false);
        loop {
            let silent = check_not_running(others, peers).await?;
            let (mut infos, mut missing) = (Vec::new(), Vec::new());
            for (node_id, (name, address)) in (FIRST_NODE_ID.0..).zip(nodes) {
                let Some(hello) = self.probe(name, address, cluster_id, peers).await? else {
                    missing.push(name.as_str());
                    continue;
                };
                check_node_id(&hello, node_id)?;
                if *name != self.name {
                    check_is_waiting(&hello, cluster_id, self.ancestor.is_some())?;
                }
                check_member_format(&hello.name, hello.format).map_err(ServerError::Bootstrap)?;
                self.common_format.fetch_min(hello.format, Ordering::SeqCst);
                infos.push(NodeInfo {
                    node_id,
                    name: hello.name,
                    peer_address: address.clone(),
                    client_address: hello.client_address,
                });
            }
            missing.extend(silent);
            if !missing.is_empty() {
                has_listened = false;
                self.wait_before_retry(&missing, &mut logged_at).await;
            } else if !has_listened {
                has_listened = true;
                tokio::time::sleep(self.delay).await;
            } else {
                return initial_members_from_proto(infos).or_else(|error| {
                    bootstrap_error(format!(
                        "cannot form a cluster from the nodes in --initial-cluster: {error}"
                    ))
                });
            }
        }
    }

    /// Persists the cluster id locally and then on all other members. Generates an id if `cluster_id` is `None`.
    pub(super) async fn create_cluster(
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
                    tracing::warn!(
                        target: "roster::server::bootstrap",
                        member = %member.name,
                        %error,
                        "waiting for a node to store the cluster's identity"
                    );
                }
                if let Ok(hello) = peers.hello(&member.peer_address).await
                    && check_name(&hello, &member.name, &member.peer_address)?
                {
                    check_cluster_id(&hello, &member.peer_address, cluster_id)?;
                    check_node_id(&hello, member.node_id.0)?;
                }
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        Ok(identity)
    }
}
