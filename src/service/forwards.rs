//! Serves requests forwarded by other nodes: writes, renewals and read index requests if this node is the leader, and
//! page requests for lists whose state this node has pinned.

use futures_util::future::BoxFuture;
use tonic::Status;

use super::lists;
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
        Box::pin(lists::serve_forwarded(self.node.clone(), request))
    }
}
