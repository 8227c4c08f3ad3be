//! The async runtime on which a command runs.

use tokio::runtime::{Builder, Runtime};

use super::failure::Failure;

/// Runs a command to completion. Uses worker threads, so that lease renewals continue while the main thread is blocked
/// writing to the terminal.
pub fn block_on<T>(command: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
    let runtime = build_runtime(Builder::new_multi_thread().worker_threads(2))?;
    let result = runtime.block_on(command);
    // A DNS lookup that timed out may still be running on a blocking thread. Don't wait for it.
    runtime.shutdown_background();
    result
}

pub(super) fn build_runtime(builder: &mut Builder) -> Result<Runtime, Failure> {
    let result = builder.enable_all().build();
    result.map_err(|error| Failure::Other(format!("cannot start the tokio runtime: {error}")))
}
