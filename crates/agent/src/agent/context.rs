//! The state that the adapters share.

use std::sync::Arc;

use tokio::runtime::Handle;

use super::{
    backend::Backend,
    caller_grants::CallerGrants,
    config::Config,
    consul::kv::keeper::SessionKeeper,
    counts::Counts,
    datacenters::Datacenters,
    error,
    local::LocalState,
    redis::Relay,
    snapshot::Snapshot,
    space::Space,
    zookeeper::{NodeStore, Sessions},
};
use crate::blocking::SerialQueue;

/// The state that all connections share.
pub(super) struct Context {
    pub(super) config: Config,
    pub(super) backend: Arc<Backend>,
    pub(super) datacenters: Datacenters,
    pub(super) local: LocalState,
    pub(super) sessions: Sessions,
    pub(super) session_keeper: SessionKeeper,
    /// `None` unless the agent serves ZooKeeper with `--keys`.
    pub(super) nodes: Option<NodeStore>,
    pub(super) relay: Relay,
    pub(super) space: Space,
    pub(super) counts: Counts,
    pub(super) caller_grants: CallerGrants,
    pub(super) eureka: super::eureka::State,
    /// The runtime that runs the tasks for the view and the local services.
    pub(super) main_runtime: Handle,
}

impl Context {
    pub(super) fn ensure_ready(&self) -> error::Result<()> {
        self.backend.view.ensure_recent()?;
        self.datacenters.topology().ensure_agreed()
    }

    /// Waits for the local registry and the names of the datacenters, but not for any remote one.
    pub(super) async fn wait_until_loaded(&self) -> Arc<Snapshot> {
        self.datacenters.wait_until_confirmed().await;
        self.backend.view.wait_until_loaded().await
    }
}

/// Runs a job that scans a large part of the agent's view. Jobs run one at a time on a separate thread, so that they
/// don't block the protocol adapters.
pub(super) async fn scan<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> error::Result<T> {
    static SCANS: SerialQueue = SerialQueue::new();
    Ok(SCANS.run(work).await?)
}
