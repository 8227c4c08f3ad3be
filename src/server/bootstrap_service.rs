//! Serves the Hello and Bootstrap RPCs on the peer port, before and after this node has joined a cluster.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tonic::Status;

use crate::{
    node::bootstrap::{BootstrapState, ClusterIdentity},
    peer::BootstrapHandler,
    wire::internal::{BootstrapRequest, BootstrapResponse, HelloRequest, HelloResponse},
};

/// A function that stores a node's identity durably.
pub(super) type StoreIdentity = dyn Fn(&ClusterIdentity) -> Result<(), String> + Send + Sync;

/// Reports this node's identity to peers, and accepts the cluster identity from the first node.
pub(super) struct BootstrapService {
    bootstrap_state: Arc<BootstrapState>,
    store: Arc<StoreIdentity>,
}

impl BootstrapService {
    pub(super) fn new(bootstrap_state: Arc<BootstrapState>, store: Arc<StoreIdentity>) -> Self {
        Self { bootstrap_state, store }
    }
}

impl BootstrapHandler for BootstrapService {
    fn hello(&self, _request: HelloRequest) -> HelloResponse {
        self.bootstrap_state.hello()
    }

    fn bootstrap(&self, request: BootstrapRequest) -> BoxFuture<'static, Result<BootstrapResponse, Status>> {
        let (bootstrap_state, store) = (self.bootstrap_state.clone(), self.store.clone());
        Box::pin(async move {
            // Storing does blocking disk I/O, so it must not run on Raft's threads.
            let taken = tokio::task::spawn_blocking(move || {
                bootstrap_state.accept_identity(&request, |bootstrap| store(bootstrap))
            })
            .await;
            match taken {
                Ok(Ok(())) => Ok(BootstrapResponse {}),
                Ok(Err(problem)) => Err(Status::failed_precondition(problem)),
                Err(_stopped) => Err(Status::unavailable("this node is stopping")),
            }
        })
    }
}
