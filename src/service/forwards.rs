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

/// The handler for forwarded requests.
#[derive(Clone)]
pub struct Forwards {
    node: Node,
}

impl Forwards {
    /// Creates the handler for this node.
    #[must_use]
    pub fn new(node: Node) -> Self {
        Self { node }
    }
}

impl ForwardHandler for Forwards {
    fn forwarded(&self, from: NodeId, request: ForwardRequest) -> BoxFuture<'static, ForwardResponse> {
        let node = self.node.clone();
        Box::pin(async move { node.forwarded(from, request).await })
    }

    fn forward_page(&self, request: ForwardPageRequest) -> BoxFuture<'static, Result<ForwardPageResponse, Status>> {
        let (node, ForwardPageRequest { method, request }) = (self.node.clone(), request);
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
