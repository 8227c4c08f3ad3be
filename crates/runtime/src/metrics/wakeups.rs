//! Counts how often the tasks of a runtime have run.

use tokio::runtime::Handle;

/// Returns `None` in a build without `tokio_unstable`. A thread reports its count when it becomes idle.
#[cfg(tokio_unstable)]
pub fn task_wakeups(runtime: &Handle) -> Option<u64> {
    let metrics = runtime.metrics();
    Some((0..metrics.num_workers()).map(|it| metrics.worker_poll_count(it)).sum())
}

#[cfg(not(tokio_unstable))]
pub fn task_wakeups(_: &Handle) -> Option<u64> {
    None
}
