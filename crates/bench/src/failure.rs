//! The fatal errors of a run.

use crate::measure::CallError;

/// An error that aborts a run.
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
    /// The cluster violated a guarantee, or an error occurred that no other variant covers.
    #[error("{0}")]
    Failed(String),
}

impl CallError {
    /// Converts the error into a [`Failure`] whose message starts with `cannot {action}`.
    pub fn into_failure(self, action: &str) -> Failure {
        Failure::Failed(format!("cannot {action}: {}: {}", self.reason, self.message))
    }
}
