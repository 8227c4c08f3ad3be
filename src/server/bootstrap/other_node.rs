//! The role of the other nodes in `--initial-cluster`, which receive their identity from the first.

use tokio::time::Instant;

use super::{
    Bootstrap,
    checks::{NodeList, check_not_running},
};
use crate::{
    model::{ClusterId, Member},
    peer::Peers,
    server::error::ServerError,
    storage::Identity,
    wire::{internal::BootstrapRequest, member::initial_members_from_proto},
};

impl Bootstrap {
    /// Waits until the first node has assigned this node its identity.
    pub(super) async fn wait_for_identity(
        &self,
        nodes: &NodeList,
        others: &[String],
        peers: &Peers,
    ) -> Result<Identity, ServerError> {
        let mut logged_at = Instant::now();
        loop {
            let missing = self.find_missing(nodes, others, peers).await;
            // Check for an identity before handling the probe result. During the probe, the first node may have
            // assigned this node its identity and started the cluster. The probe then reports that the cluster is
            // already running, which isn't an error because this node is a valid member.
            if let Some(identity) = self.data_dir.identity() {
                return Ok(identity.clone());
            }
            self.wait_before_retry(&missing?, &mut logged_at).await;
        }
    }

    /// Returns the nodes that don't respond. Stops early if this node receives its identity in the meantime.
    async fn find_missing<'a>(
        &self,
        nodes: &'a NodeList,
        others: &'a [String],
        peers: &Peers,
    ) -> Result<Vec<&'a str>, ServerError> {
        let silent = check_not_running(others, peers).await?;
        let mut missing = Vec::new();
        for (name, address) in nodes {
            if !self.has_identity() && self.probe(name, address, None, peers).await?.is_none() {
                missing.push(name.as_str());
            }
        }
        missing.extend(silent);
        Ok(missing)
    }

    /// Persists the identity assigned by the first node in `--initial-cluster`. Idempotent. Blocks on disk I/O.
    pub(super) fn accept_identity(
        &self,
        request: BootstrapRequest,
    ) -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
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
}
