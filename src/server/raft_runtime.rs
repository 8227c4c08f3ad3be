//! The threads of Raft and the peer port, which are separate so that API load can't delay heartbeats.

use std::time::Duration;

use tokio::runtime::{Builder, Handle, Runtime};

use super::error::ServerError;

pub(super) const STOP_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) struct RaftRuntime {
    runtime: Runtime,
    threads: usize,
}

impl RaftRuntime {
    pub(super) fn start(threads: usize) -> Result<Self, ServerError> {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.thread_name("raft").worker_threads(threads).enable_all().build();
        let runtime = runtime.map_err(ServerError::system("cannot start threads"))?;
        Ok(Self { runtime, threads })
    }

    pub(super) fn handle(&self) -> &Handle {
        self.runtime.handle()
    }

    /// Replaces the threads. That ends all their tasks, including the connections to the peer port.
    pub(super) async fn restart(&mut self) -> Result<(), ServerError> {
        let old = std::mem::replace(self, Self::start(self.threads)?);
        // This only fails if the process is exiting.
        let _ = tokio::task::spawn_blocking(|| old.stop()).await;
        Ok(())
    }

    /// Blocks until the tasks have ended, but at most for [`STOP_TIMEOUT`].
    pub(super) fn stop(self) {
        self.runtime.shutdown_timeout(STOP_TIMEOUT);
    }
}
