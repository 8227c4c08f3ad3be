//! The state that the adapters share.

use std::sync::Arc;

use tokio::{runtime::Handle, sync::watch};

use super::counts::Counts;
use crate::{
    agent::{
        anonymous::Level,
        backend::{Access, Backend, Snapshot},
        config::Config,
        error,
        limits::client_tls::ClientTls,
        local::LocalState,
        protocol::Protocol,
    },
    blocking::SerialQueue,
};

/// The state that all connections share.
pub(in crate::agent) struct Context {
    pub(in crate::agent) config: Config,
    pub(in crate::agent) backend: Arc<Backend>,
    pub(in crate::agent) local: LocalState,
    pub(in crate::agent) counts: Counts,
    /// The runtime that runs the tasks for the view and the local services.
    pub(in crate::agent) main_runtime: Handle,
    pub(in crate::agent) tls: Option<Arc<ClientTls>>,
    /// False while the agent loads ZooKeeper's stored nodes for the first time.
    pub(in crate::agent) are_nodes_loaded: watch::Sender<bool>,
}

impl Context {
    pub(in crate::agent) fn ensure_ready(&self) -> error::Result<()> {
        self.backend.ensure_ready()?;
        if self.config.policy.anonymous.level() == Level::Unknown {
            return Err(error::Error::NotLoaded);
        }
        let is_loaded = *self.are_nodes_loaded.borrow();
        is_loaded
            .then_some(())
            .ok_or_else(|| error::Error::Failed("the agent is loading ZooKeeper's nodes".into()))
    }

    pub(in crate::agent) async fn wait_until_ready(&self) -> Arc<Snapshot> {
        // The channel can't close, because `self` owns the sender.
        let _ = self.are_nodes_loaded.subscribe().wait_for(|it| *it).await;
        self.config.policy.anonymous.wait_for_answer().await;
        self.local.wait_for_first_listing().await;
        self.backend.wait_until_ready().await
    }

    /// Returns true if tokens are in use, so that two spellings of a name may belong to different teams.
    pub(in crate::agent) fn has_teams(&self) -> bool {
        self.backend.has_token() || self.config.policy.is_closed()
    }

    /// Starts a client's call: counts it if it has no token, and fails if it needs one.
    pub(in crate::agent) fn admit(&self, protocol: Protocol, access: &Access) -> error::Result<()> {
        self.count_call(protocol, access);
        access.require_login()
    }

    pub(in crate::agent) fn count_call(&self, protocol: Protocol, access: &Access) {
        if !access.has_token() {
            self.counts.anonymous_calls[protocol as usize].increment();
        }
    }
}

/// Runs a job that scans a large part of the agent's view. Jobs run one at a time on a separate thread, so that they
/// don't block the protocol adapters.
pub(in crate::agent) async fn scan<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> error::Result<T> {
    static SCANS: SerialQueue = SerialQueue::new();
    Ok(SCANS.run(work).await?)
}
