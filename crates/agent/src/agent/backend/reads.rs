//! Reads from the agent's views, and asks the cluster for the facts that they lack.

use std::sync::Arc;

use roster_client::Endpoint;
use tokio::{sync::watch, time::Instant};

use super::{Backend, Feeds, Snapshot, Topology};
use crate::{
    agent::{error::Result, import::Import},
    model::Grant,
    wire::{access::grant_from_proto, v1},
};

impl Backend {
    /// Returns the last known state.
    pub(in crate::agent) fn snapshot(&self) -> Result<Arc<Snapshot>> {
        self.view.snapshot()
    }

    /// Like [`Self::snapshot`], but fails while the agent only has a node's stale state.
    pub(in crate::agent) fn loaded_snapshot(&self) -> Result<Arc<Snapshot>> {
        self.view.loaded_snapshot()
    }

    /// Returns the changes of the view. Subscribe before reading the state, so that no later change is missed.
    pub(in crate::agent) fn feeds(&self) -> &Feeds {
        &self.view.feeds
    }

    /// Returns the time at which the local cluster or a mirrored one was last found to be replaced.
    pub(in crate::agent) fn replacements(&self) -> watch::Receiver<Option<Instant>> {
        self.view.replacements()
    }

    /// Returns a state that includes every write that was acknowledged before this call. Fails without a quorum.
    pub(in crate::agent) async fn sync(&self) -> Result<Arc<Snapshot>> {
        self.view.sync().await
    }

    pub(in crate::agent) async fn wait_for_revision(&self, cluster_id: &str, revision: i64) -> Result<Arc<Snapshot>> {
        self.view.wait_for_revision(cluster_id, revision).await
    }

    /// Waits for the local registry.
    pub(in crate::agent) async fn wait_until_loaded(&self) -> Arc<Snapshot> {
        self.view.wait_until_loaded().await
    }

    /// Waits for the local registry and the names of the datacenters, but not for any remote one.
    pub(in crate::agent) async fn wait_until_ready(&self) -> Arc<Snapshot> {
        self.datacenters.wait_until_confirmed().await;
        self.view.wait_until_loaded().await
    }

    pub(in crate::agent) fn ensure_ready(&self) -> Result<()> {
        self.view.ensure_recent()?;
        self.topology().ensure_agreed()
    }

    /// Awaits a call to the cluster, but gives up early if the agent is cut off.
    pub(in crate::agent) fn unless_cut_off<T>(&self, call: impl Future<Output = T>) -> impl Future<Output = Result<T>> {
        self.view.unless_cut_off(call)
    }

    pub(in crate::agent) fn import(&self) -> &Import {
        self.view.import()
    }

    pub(in crate::agent) fn topology(&self) -> Arc<Topology> {
        self.datacenters.topology()
    }

    /// Returns true if the cluster lacks the disk space or the key quota for new data.
    pub(in crate::agent) fn is_full(&self) -> bool {
        self.space.is_full()
    }

    pub(in crate::agent) fn are_disks_full(&self) -> bool {
        self.space.are_disks_full()
    }

    pub(in crate::agent) async fn members(&self) -> Result<v1::ListMembersResponse> {
        Ok(self.client.members().await?)
    }

    pub(in crate::agent) async fn lease(&self, request: v1::GetLeaseRequest) -> Result<v1::GetLeaseResponse> {
        Ok(self.client.lease(request).await?)
    }

    /// Returns true unless the calls to the cluster leave this host in plain text.
    pub(in crate::agent) fn uses_tls(&self) -> bool {
        !self
            .client
            .endpoints()
            .as_slice()
            .iter()
            .any(Endpoint::is_remote_plain_text)
    }

    /// Returns true if the agent has a token of its own.
    pub(in crate::agent) fn has_token(&self) -> bool {
        self.client.options().token.is_some()
    }

    pub(in crate::agent) async fn own_grants(&self) -> Result<Vec<Grant>> {
        Ok(self
            .client
            .caller()
            .await?
            .grants
            .iter()
            .filter_map(grant_from_proto)
            .collect())
    }
}
