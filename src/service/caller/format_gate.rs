//! Rejects the writes that need a newer log format than the cluster uses (ADR 16).

use tokio::time::Instant;

use super::{CallError, Caller};
use crate::{
    node::NodeError,
    wire::{ApiError, Reason, request::ReadOptions},
};

impl Caller {
    /// Returns true if the cluster uses `format` or a newer one. The format never decreases, so only a negative answer
    /// needs a quorum.
    pub(in crate::service) async fn has_format(&self, format: u32, deadline: Instant) -> Result<bool, NodeError> {
        let node = &self.0.node;
        if node.hub().view().state.format().number >= format {
            return Ok(true);
        }
        let (state, _) = node.read(ReadOptions::default(), deadline).await?;
        Ok(state.format().number >= format)
    }

    pub(super) async fn require_format(&self, format: u32, feature: &str, deadline: Instant) -> Result<(), CallError> {
        if self.has_format(format, deadline).await? {
            return Ok(());
        }
        Err(self.deny_without_audit(format_not_active(format, feature)).into())
    }
}

pub(in crate::service) fn format_not_active(format: u32, feature: &str) -> ApiError {
    let message = format!(
        "{feature} needs log format {format}, which becomes active a minute after all nodes have been upgraded, \
         unless the format-max setting is lower"
    );
    ApiError::new(Reason::FormatNotActive, message)
}
