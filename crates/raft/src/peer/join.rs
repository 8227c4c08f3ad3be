//! The client side of the Join RPC, which a node calls to become a learner or to report its addresses.

use std::time::Duration;

use tokio::time::Instant;
use tonic::Code;

use super::{Peers, dial::describe};
use crate::{
    model::{ClusterId, NodeId},
    wire::internal::{JoinRequest, Joined, NodeInfo, join_response},
};

const CHECK_IN_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for a new node's call. A node that misses the response has to start over, so it allows for slow disks.
const ADMISSION_TIMEOUT: Duration = Duration::from_secs(12);
/// Once the configured addresses have failed for this long, a joining node also asks the members that are calling it.
const CONFIGURED_SEEDS_TIME: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
const WAITING_LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum time that a joining node keeps retrying while a learner with the same name exists. It exceeds the
/// timeout after which the leader replaces an unresponsive learner.
const NAME_CONFLICT_TIMEOUT: Duration = Duration::from_secs(12);

/// The advertised addresses of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    pub peer: String,
    pub client: String,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum JoinError {
    /// A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
    /// Another running node has this node's name or id.
    #[error("{0}")]
    Conflict(String),
    /// The request was rejected, and retrying won't help until an operator intervenes.
    #[error("{0}")]
    Rejected(String),
    #[error("this node was removed from the cluster")]
    Removed,
}

impl Peers {
    /// Asks the nodes at `seeds` to add this node as a learner, and retries until the request is accepted or rejected.
    /// `format` is the newest format that this node supports. The caller must store the returned identity before
    /// starting Raft.
    pub async fn join(&self, seeds: &[String], own: &Addresses, format: u32) -> Result<(ClusterId, NodeId), JoinError> {
        let (mut logged_at, mut conflict_since) = (Instant::now(), None);
        let started_at = Instant::now();
        loop {
            let mut errors = Vec::new();
            let caller = self
                .other_clusters()
                .recent_contact()
                .and_then(|contact| contact.address);
            let caller =
                caller.filter(|caller| !seeds.contains(caller) && started_at.elapsed() >= CONFIGURED_SEEDS_TIME);
            for seed in seeds.iter().chain(&caller).filter(|seed| **seed != own.peer) {
                match self.request_join(seed, &self.join_request(own, format)).await {
                    Ok(identity) => return Ok(identity),
                    Err(JoinError::Unavailable(error)) => errors.push(format!("{seed}: {error}")),
                    Err(JoinError::Conflict(error))
                        if conflict_since.get_or_insert_with(Instant::now).elapsed() < NAME_CONFLICT_TIMEOUT =>
                    {
                        errors.push(error);
                        break;
                    }
                    Err(error) => return Err(error),
                }
            }
            if logged_at.elapsed() >= WAITING_LOG_INTERVAL {
                logged_at = Instant::now();
                tracing::info!(
                    target: "roster::peer::join",
                    reason = errors.join("; "),
                    "waiting to join the cluster; --join needs the peer address of a running member"
                );
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns a Join request that describes this node, with `last_log_index` set to 0.
    pub fn join_request(&self, own: &Addresses, format: u32) -> JoinRequest {
        let identity = self.identity.get();
        JoinRequest {
            node: Some(NodeInfo {
                node_id: identity.map_or(0, |(_, node_id)| node_id.0),
                name: self.name.to_string(),
                peer_address: own.peer.clone(),
                client_address: own.client.clone(),
            }),
            nonce: self.nonce(),
            format,
            last_log_index: 0,
            cluster_id: identity.map_or_else(String::new, |(cluster_id, _)| cluster_id.to_string()),
        }
    }

    /// Calls Join at `address`, and follows at most one redirect to the leader.
    pub async fn request_join(&self, address: &str, request: &JoinRequest) -> Result<(ClusterId, NodeId), JoinError> {
        use join_response::Result as Reply;
        let mut response = self.call_join(address, request).await?;
        if let Reply::LeaderAddress(leader) = &response {
            response = self.call_join(leader, request).await?;
        }
        match response {
            Reply::Joined(Joined { cluster_id, node_id }) => match ClusterId::parse(&cluster_id) {
                Some(cluster_id) if node_id != 0 => Ok((cluster_id, NodeId(node_id))),
                _ => Err(JoinError::Rejected("invalid response to Join".into())),
            },
            Reply::LeaderAddress(_) => Err(JoinError::Unavailable("the leader has changed".into())),
            Reply::Removed(_) => Err(JoinError::Removed),
        }
    }

    async fn call_join(&self, address: &str, request: &JoinRequest) -> Result<join_response::Result, JoinError> {
        let mut client = self
            .client_at(address)
            .map_err(|error| JoinError::Rejected(error.to_string()))?;
        let timeout = if request.cluster_id.is_empty() {
            ADMISSION_TIMEOUT
        } else {
            CHECK_IN_TIMEOUT
        };
        let result = tokio::time::timeout(timeout, client.join(request.clone())).await;
        let result = result.map_err(|_| JoinError::Unavailable("no response".into()))?;
        let response = result.map_err(|status| match status.code() {
            Code::AlreadyExists => JoinError::Conflict(describe(&status)),
            Code::FailedPrecondition | Code::InvalidArgument => JoinError::Rejected(describe(&status)),
            // This is how tonic reports the GOAWAY frame with which a peer port refuses plain text.
            Code::PermissionDenied => JoinError::Rejected(format!("{address} requires TLS: pass --tls DIR")),
            Code::Unimplemented | Code::Unauthenticated => JoinError::Rejected(format!("{address} is not a peer port")),
            _ => JoinError::Unavailable(describe(&status)),
        })?;
        let result = response.into_inner().result;
        result.ok_or_else(|| JoinError::Unavailable("empty response".into()))
    }
}
