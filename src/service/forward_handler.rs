//! Serves requests from other nodes. The leader receives writes, renewals, read index requests and membership changes.
//! Any node may receive Join, requests for its status, and requests for the later pages of a list whose first page it
//! served.

use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::Instant;
use tonic::Status;

use super::{
    limits::Limits,
    shared::paging::page_expired,
    status::{invalid_write_error, read_error},
    v1::{
        auth::local_auth_status,
        cluster::local_status,
        drains::count_locally,
        leases::LeasesService,
        members::{MembershipRequest, api_error, list_locally},
        registry::RegistryService,
        watchers::local_watchers,
    },
};
use crate::{
    model::{LogIndex, NodeId},
    node::{CALL_TIMEOUT, JoinReply, Node},
    peer::{ForwardHandler, JoinError, ResponseFuture},
    wire::{
        FieldErrors, Path,
        internal::{
            ClusterRequest, ClusterResponse, ForwardPageRequest, ForwardPageResponse, ForwardRequest, ForwardResponse,
            JoinRequest, JoinResponse, Joined, cluster_request::Request as ClusterCall, join_response,
        },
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
        Box::pin(async move { serve_forwarded(&node, request).await })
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

/// Serves a call that another node has forwarded. Never forwards it again.
pub(super) async fn serve_forwarded(node: &Node, request: ClusterRequest) -> Result<ClusterResponse, Status> {
    let missing = || invalid_write_error(FieldErrors::single(&Path::Root.field("request"), "is required"));
    let mut response = ClusterResponse::default();
    let deadline = Instant::now() + Duration::from_millis(request.timeout_ms).min(CALL_TIMEOUT);
    match request.request.ok_or_else(missing)? {
        ClusterCall::NodeStatus(_) => response.node_status = Some(local_status(node)),
        ClusterCall::ListMembers(_) => response.members = Some(list_locally(node)),
        ClusterCall::AuthStatus(_) => response.auth_status = Some(local_auth_status(node)),
        ClusterCall::CheckIn(_) => node.request_check_in(),
        ClusterCall::CountWatchers(request) => {
            response.watcher_count = Some(count_locally(Limits::of_process(), node, request).await?);
        }
        ClusterCall::ListWatchers(request) => {
            response.watchers = Some(local_watchers(Limits::of_process(), node, &request).await?);
        }
        ClusterCall::StateHashAt(index) => {
            let result = node.state_hash(Some(LogIndex(index)), deadline).await;
            if let Ok((_, hash)) = result.map_err(read_error)? {
                response.state_hash = hash.to_vec();
            }
        }
        call => {
            let change = MembershipRequest::validate(&call).map_err(invalid_write_error)?;
            let result = change.run(node, deadline).await;
            response = result.map_err(|error| api_error(&error).into_status())?;
        }
    }
    Ok(response)
}
