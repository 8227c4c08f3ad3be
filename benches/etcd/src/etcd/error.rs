//! Converts etcd errors into [`CallError`]s.

use std::time::Duration;

use roster_bench::measure::CallError;
use tonic::{Code, Status};

/// Converts an `etcd-client` error into a [`CallError`].
pub(super) fn client_error(error: etcd_client::Error) -> CallError {
    match error {
        etcd_client::Error::GRpcStatus(status) => status_to_call_error(&status),
        other => CallError::new("CLIENT", other.to_string()),
    }
}

/// Converts a gRPC status into a [`CallError`].
pub(super) fn status_to_call_error(status: &Status) -> CallError {
    let reason = match status.code() {
        Code::Unavailable => "UNAVAILABLE",
        Code::DeadlineExceeded => "DEADLINE_EXCEEDED",
        Code::ResourceExhausted => "RESOURCE_EXHAUSTED",
        Code::NotFound => "NOT_FOUND",
        _ => "FAILED",
    };
    CallError::new(reason, format!("{:?}: {}", status.code(), status.message()))
}

/// Runs an `etcd-client` call with a timeout, to match the behavior of the Roster backend.
pub(super) async fn with_timeout<T>(
    timeout: Duration,
    call: impl Future<Output = Result<T, etcd_client::Error>>,
) -> Result<T, CallError> {
    match tokio::time::timeout(timeout, call).await {
        Ok(result) => result.map_err(client_error),
        Err(_) => Err(CallError::new("NO_ANSWER", "the call timed out")),
    }
}
