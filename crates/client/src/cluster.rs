//! The calls of the `Cluster` service and of the gRPC health service.

use roster_api::v1::{self, cluster_client::ClusterClient};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse, health_client::HealthClient};

use crate::{error::Error, handle::Client, retry::CallKind};

impl Client {
    /// Returns the status of one node, from its own state. Use [`Client::only`] to choose the node.
    ///
    /// # Errors
    /// Returns an error if no node responds.
    pub async fn node_status(&self) -> Result<v1::GetNodeStatusResponse, Error> {
        let request = v1::GetNodeStatusRequest {};
        self.call(CallKind::Read, request, |channel, request| async move {
            ClusterClient::new(channel).get_node_status(request).await
        })
        .await
    }

    /// Returns the cluster's members as one node knows them.
    ///
    /// # Errors
    /// Returns an error if no node responds.
    pub async fn members(&self) -> Result<v1::ListMembersResponse, Error> {
        let request = v1::ListMembersRequest {};
        self.call(CallKind::Read, request, |channel, request| async move {
            ClusterClient::new(channel).list_members(request).await
        })
        .await
    }

    /// Returns the settings that all nodes share.
    ///
    /// # Errors
    /// See [`Client::list`].
    pub async fn settings(&self) -> Result<v1::GetSettingsResponse, Error> {
        let request = v1::GetSettingsRequest::default();
        self.call(CallKind::Read, request, |channel, request| async move {
            ClusterClient::new(channel).get_settings(request).await
        })
        .await
    }

    /// Changes the given settings for all nodes, and leaves the others as they are.
    ///
    /// # Errors
    /// See [`Client::register`]. Returns `INVALID_FIELD` if a limit is lower than what the registry contains.
    pub async fn change_settings(&self, settings: v1::Settings) -> Result<v1::ChangeSettingsResponse, Error> {
        let request = v1::ChangeSettingsRequest {
            settings: Some(settings),
            ..Default::default()
        };
        let answered = self.write(request, |channel, request| async move {
            ClusterClient::new(channel).change_settings(request).await
        });
        answered.await.map(|answered| answered.response)
    }

    /// Returns a hash of the node's state at the log index `at_index`, or at the current one if that is 0.
    ///
    /// # Errors
    /// Returns an error if no node responds, or if the node has already applied a later index.
    pub async fn state_hash(&self, at_index: i64) -> Result<v1::GetStateHashResponse, Error> {
        let request = v1::GetStateHashRequest { at_index };
        self.call(CallKind::Read, request, |channel, request| async move {
            ClusterClient::new(channel).get_state_hash(request).await
        })
        .await
    }

    /// Queries the node's gRPC health service. The service `""` reports whether the process and its disk work, and
    /// `roster.v1.Registry` whether the node would answer a linearizable read.
    ///
    /// # Errors
    /// Returns an error if no node responds, or if the node doesn't know the service.
    pub async fn health(&self, service: &str) -> Result<HealthCheckResponse, Error> {
        let request = HealthCheckRequest {
            service: service.into(),
        };
        self.call(CallKind::Read, request, |channel, request| async move {
            HealthClient::new(channel).check(request).await
        })
        .await
    }
}
