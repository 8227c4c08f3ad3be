//! Learns the client addresses of the cluster's members, so that a client keeps working after its configured nodes have
//! been replaced.
//!
//! Discovered addresses are tried after the configured endpoints, and never replace them. An address is used only after
//! a node of the same cluster has responded at that address, because an advertised name may not resolve on the client's
//! host, or may point to another cluster.

use std::sync::Arc;

use roster_api::v1::{self, cluster_client::ClusterClient};

use crate::{Client, Error, nodes::Node};

/// A safety limit on the number of discovered nodes, far above the size of a real cluster.
const DISCOVERED_NODES_MAX: usize = 64;

impl Client {
    /// Starts member discovery in the background, if it is due. `node` must be a node that has just responded to a
    /// call.
    pub(crate) fn discover_members(&self, node: &Arc<Node>) {
        if node.endpoint.is_unix() || !self.nodes.claim_discovery() {
            return;
        }
        self.nodes.prefetch_names();
        if !self.options.discover_members {
            return;
        }
        let (client, node) = (self.clone(), Arc::clone(node));
        tokio::spawn(async move {
            if let Err(error) = client.update_nodes(&node).await {
                tracing::debug!(%error, "cannot discover the members");
            }
        });
    }

    async fn update_nodes(&self, node: &Node) -> Result<(), Error> {
        let (cluster_id, members) = self.local_members(node).await?;
        self.nodes.observe_cluster(&cluster_id);
        let addresses = members
            .iter()
            .take(DISCOVERED_NODES_MAX)
            .map(|member| &member.client_address);
        let endpoints = addresses.filter_map(|address| node.endpoint.parse_member_address(address).ok());
        // An advertised address may include a scheme. Don't let it turn TLS off or point to a local Unix socket.
        let endpoints: Vec<_> = endpoints
            .filter(|endpoint| endpoint.has_same_scheme(&node.endpoint))
            .collect();
        let Ok(cluster_id) = cluster_id.parse() else {
            return Ok(());
        };
        self.nodes.retain(&cluster_id, &endpoints);
        for endpoint in endpoints.into_iter().filter(|endpoint| !self.nodes.contains(endpoint)) {
            let known_cluster = Arc::clone(&self.nodes.known_cluster);
            let node = Node::new(endpoint, Some(cluster_id.clone()), known_cluster, &self.options);
            match self.local_members(&node).await {
                Ok(_) => self.nodes.add(node),
                Err(error) => tracing::debug!(%error, "ignoring a member: cannot verify its advertised address"),
            }
        }
        Ok(())
    }

    /// Returns the revision and the age of a node's own state. Needs no quorum, and no grant for a service.
    #[doc(hidden)]
    pub async fn local_header(&self) -> Result<v1::Header, Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).list_members(request).await };
        let (response, _) = self
            .call_idempotent(
                v1::ListMembersRequest {
                    local: true,
                    ..Default::default()
                },
                send,
            )
            .await?;
        Ok(response.header.unwrap_or_default())
    }

    /// Fetches the cluster id and the member list from `node`'s local state.
    async fn local_members(&self, node: &Node) -> Result<(String, Vec<v1::Member>), Error> {
        let timeout = self.nodes.patience().timeout();
        let mut stub = ClusterClient::new(node.channel(&self.options, timeout).await?);
        let call = stub.list_members(node.request(v1::ListMembersRequest {
            local: true,
            ..Default::default()
        }));
        let response = node.await_response(timeout, call).await?.into_inner();
        Ok((response.header.unwrap_or_default().cluster_id, response.members))
    }
}
