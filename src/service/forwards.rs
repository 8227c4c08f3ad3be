//! Serves requests forwarded by other nodes: writes, renewals and read index requests if this node is the leader, and
//! page requests for lists whose state this node has pinned.

use futures_util::future::BoxFuture;
use tonic::Status;

use super::{leases::LeasesService, paging::page_expired, registry::RegistryService};
use crate::{
    model::NodeId,
    node::Node,
    peer::ForwardHandler,
    wire::internal::{ForwardPageRequest, ForwardPageResponse, ForwardRequest, ForwardResponse},
};

impl ForwardHandler for Node {
    fn forwarded(&self, from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        let node = self.clone();
        Box::pin(async move { node.serve_forwarded(from, request).await })
    }

    fn forward_page(&self, request: ForwardPageRequest) -> BoxFuture<'static, Result<ForwardPageResponse, Status>> {
        let (node, ForwardPageRequest { method, request }) = (self.clone(), request);
        Box::pin(async move {
            let (registry, leases) = (RegistryService { node: node.clone() }, LeasesService { node });
            let result = match registry.forwarded_page(&method, &request).await {
                None => leases.forwarded_page(&method, &request).await,
                result => result,
            };
            // An unknown method comes from a newer release, so this node can't have issued the page token.
            let response = result.ok_or_else(page_expired)??;
            Ok(ForwardPageResponse { response })
        })
    }
}
