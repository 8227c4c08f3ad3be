//! Serves requests that other nodes forward to this one. The leader receives writes, renewals and read index requests.
//! Any node may receive requests for its status, and for the later pages of a list whose first page it served.

use futures_util::future::BoxFuture;
use prost::Message as _;
use tonic::Status;

use super::{
    cluster::{ClusterService, NODE_STATUS_METHOD},
    leases::LeasesService,
    paging::page_expired,
    registry::RegistryService,
};
use crate::{
    model::NodeId,
    node::Node,
    peer::ForwardHandler,
    wire::internal::{ForwardPageRequest, ForwardPageResponse, ForwardRequest, ForwardResponse},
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
            if method == NODE_STATUS_METHOD {
                let response = ClusterService { node }.own_status().encode_to_vec();
                return Ok(ForwardPageResponse { response });
            }
            let (registry, leases) = (RegistryService { node: node.clone() }, LeasesService { node });
            let result = match registry.serve_forwarded_page(&method, &request).await {
                None => leases.serve_forwarded_page(&method, &request).await,
                result => result,
            };
            // If this node doesn't know the method, it can't have issued the page token. Report the token as expired.
            let response = result.ok_or_else(page_expired)??;
            Ok(ForwardPageResponse { response })
        })
    }
}
