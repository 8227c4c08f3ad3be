//! Downloads a backup of the registry.

use std::{sync::Arc, time::Duration};

use roster_api::v1::{self, cluster_client::ClusterClient};
use tonic::Streaming;

use crate::{Client, Error, nodes::Node, retry::CallKind};

/// A backup that is being downloaded.
#[derive(Debug)]
pub struct BackupDownload {
    node: Arc<Node>,
    stream: Streaming<v1::SaveSnapshotResponse>,
    timeout: Duration,
}

impl Client {
    /// Starts downloading a backup that includes every write acknowledged so far. Opening the stream is retried, but an
    /// interrupted download isn't.
    pub async fn save_snapshot(&self) -> Result<BackupDownload, Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).save_snapshot(request).await };
        let call = self.call(CallKind::Read, v1::SaveSnapshotRequest {}, send).await?;
        Ok(BackupDownload {
            node: call.node,
            stream: call.response,
            timeout: self.options.timeout,
        })
    }

    /// Reports that a backup is stored and verified, for the metric `roster_backup_age_seconds`.
    pub async fn confirm_snapshot(&self) -> Result<v1::ConfirmSnapshotResponse, Error> {
        let send = |channel, request| async move { ClusterClient::new(channel).confirm_snapshot(request).await };
        Ok(self
            .call(CallKind::Read, v1::ConfirmSnapshotRequest {}, send)
            .await?
            .response)
    }
}

impl BackupDownload {
    /// Returns the next part, or `None` once the backup is complete. The client's timeout applies to each part.
    pub async fn next(&mut self) -> Result<Option<v1::SaveSnapshotResponse>, Error> {
        self.node.await_response(self.timeout, self.stream.message()).await
    }
}
