//! Runs blocking I/O and CPU-heavy work off the async worker threads.

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    task::JoinError,
};

use crate::fair_queue::FairQueue;

/// Starts `work` on the blocking thread pool immediately, and returns a future for its result. The future fails if
/// `work` panics, or if the runtime shuts down before `work` starts.
///
/// A single-threaded runtime runs `work` inline on the first poll instead, which keeps simulations deterministic.
pub fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send {
    let task = match Handle::current().runtime_flavor() {
        RuntimeFlavor::CurrentThread => Err(work),
        _ => Ok(tokio::task::spawn_blocking(work)),
    };
    async move {
        match task {
            Ok(task) => task.await,
            Err(work) => Ok(work()),
        }
    }
}

/// A queue for CPU-heavy work that clients can trigger. It runs one job at a time, so the work occupies at most one
/// thread regardless of the number of clients. Clients take turns.
#[derive(Default)]
pub struct SerialQueue(FairQueue);

impl SerialQueue {
    pub const fn new() -> Self {
        Self(FairQueue::new(1))
    }

    /// Waits for the calling client's turn in the queue, then executes `work` with [`run`].
    pub async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let turn = self.0.turn().await;
        // Move the `turn` guard into the closure, because the closure keeps running even if the caller is cancelled.
        run(move || {
            let _turn = turn;
            work()
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[tokio::test]
    async fn single_threaded_runtime_runs_work_inline() {
        let caller_thread = thread::current().id();
        assert_eq!(run(move || thread::current().id()).await.unwrap(), caller_thread);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn work_runs_before_it_is_awaited() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let task = run(move || sender.send(7).is_ok());
        // `recv` blocks this thread, so the work must run on another thread.
        assert_eq!(receiver.recv(), Ok(7));
        assert!(task.await.unwrap());
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn multi_threaded_runtime_uses_blocking_pool() {
        let worker = tokio::spawn(async { (thread::current().id(), run(|| thread::current().id()).await.unwrap()) });
        let (worker, blocking_thread) = worker.await.unwrap();
        assert_ne!(worker, blocking_thread);
    }
}
