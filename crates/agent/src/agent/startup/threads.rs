//! Dedicated thread pools, which keep the agent's components from delaying each other.

use std::io;

use tokio::runtime::{Builder, Handle, Runtime};

/// A Tokio runtime that is safe to drop from async code. Dropping it cancels its tasks.
pub(super) struct BackgroundRuntime(Option<Runtime>);

impl BackgroundRuntime {
    pub(super) fn start(name: &str, count: usize) -> io::Result<Self> {
        let mut builder = Builder::new_multi_thread();
        builder.thread_name(name).worker_threads(count).enable_all();
        Ok(Self(Some(builder.build()?)))
    }

    pub(super) fn handle(&self) -> &Handle {
        self.0.as_ref().expect("only `drop` takes the runtime").handle()
    }
}

impl Drop for BackgroundRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}
