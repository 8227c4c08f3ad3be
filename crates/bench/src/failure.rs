//! The errors that end a run.

use crate::measure::CallError;

/// The error with which a run ends.
#[derive(Debug, thiserror::Error)]
pub enum Failure {
    /// The options are invalid in a way that clap can't detect.
    #[error("{0}")]
    Usage(String),
    /// A call through Roster's client library failed.
    #[error(transparent)]
    Call(#[from] roster_client::Error),
    /// The cluster is unavailable.
    #[error("{0}")]
    Unavailable(String),
    /// Something else failed, or the cluster violated a guarantee.
    #[error("{0}")]
    Failed(String),
}

impl CallError {
    /// Returns the error with which the command ends, where `what` is the action that failed.
    pub fn failure(self, what: &str) -> Failure {
        Failure::Failed(format!("cannot {what}: {}: {}", self.reason, self.message))
    }
}
