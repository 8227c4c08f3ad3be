//! Converts etcd's errors into errors that are counted by reason.

use std::time::Duration;

use roster_bench::measure::CallError;
use tonic::{Code, Status};

/// Converts an error of the `etcd-client` crate into one that is counted by reason.
pub(super) fn client_error(error: etcd_client::Error) -> CallError {
    match error {
        etcd_client::Error::GRpcStatus(status) => status_error(&status),
        other => CallError::new("CLIENT", other.to_string()),
    }
}

/// Converts the error of a direct call into one that is counted by reason.
pub(super) fn status_error(status: &Status) -> CallError {
    let reason = match status.code() {
        Code::Unavailable => "UNAVAILABLE",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::NotFound => "NOT_FOUND",
        _ => "FAILED",
    };
    CallError::new(reason, format!("{:?}: {}", status.code(), status.message()))
}

/// Adds a timeout to a call. The calls to Roster have the same one.
pub(super) async fn with_timeout<T>(
    limit: Duration,
    call: impl Future<Output = Result<T, etcd_client::Error>>,
) -> Result<T, CallError> {
    match tokio::time::timeout(limit, call).await {
        Ok(answer) => answer.map_err(client_error),
        Err(_) => Err(CallError::new("NO_ANSWER", "the call timed out")),
    }
}
