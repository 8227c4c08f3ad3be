//! Serves requests from other nodes. The leader receives writes, renewals, read index requests and membership changes.
//! Any node may receive Join, requests for its status, and requests for the later pages of a list whose first page it
//! served.

use futures_util::future::BoxFuture;
use tonic::Status;

use super::{leases::LeasesService, members, paging::page_expired, registry::RegistryService};
use crate::{
    model::NodeId,
    node::{JoinReply, Node},
    peer::{ForwardHandler, JoinError, ResponseFuture},
    wire::internal::{
        ClusterRequest, ClusterResponse, ForwardPageRequest, ForwardPageResponse, ForwardRequest, ForwardResponse,
        JoinRequest, JoinResponse, Joined, join_response,
    },
};

impl ForwardHandler for Node {
    fn handle_request(&self, from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        let node = self.clone();
        Box::pin(async move { node.serve_forwarded(from, request).await })
    }

    fn handle_page_request(
        &self,
        request: ForwardPageRequest,
    ) -> BoxFuture<'static, Result<ForwardPageResponse, Status>> {
        let (node, ForwardPageRequest { method, request }) = (self.clone(), request);
        Box::pin(async move {
            let result = match RegistryService.serve_forwarded_page(&node, &method, &request).await {
                None => LeasesService.serve_forwarded_page(&node, &method, &request).await,
                result => result,
            };
            // If this node doesn't know the method, it can't have issued the page token. Report the token as expired.
            let response = result.ok_or_else(page_expired)??;
            Ok(ForwardPageResponse { response })
        })
    }

    fn handle_cluster_request(&self, request: ClusterRequest) -> ResponseFuture<ClusterResponse> {
        let node = self.clone();
        Box::pin(async move { members::serve_forwarded(&node, request).await })
    }

    fn handle_join(&self, request: JoinRequest) -> ResponseFuture<JoinResponse> {
        let node = self.clone();
        Box::pin(async move {
            let result = match node.serve_join(request).await {
                Ok(JoinReply::Joined(id)) => join_response::Result::Joined(Joined {
                    cluster_id: node.cluster_id().to_string(),
                    node_id: id.0,
                }),
                Ok(JoinReply::AskLeader(address)) => join_response::Result::LeaderAddress(address),
                Err(JoinError::Removed) => join_response::Result::Removed(true),
                Err(JoinError::Unavailable(reason)) => return Err(Status::unavailable(reason)),
                Err(JoinError::Conflict(reason)) => return Err(Status::already_exists(reason)),
                Err(JoinError::Rejected(reason)) => return Err(Status::failed_precondition(reason)),
            };
            Ok(JoinResponse { result: Some(result) })
        })
    }
}
