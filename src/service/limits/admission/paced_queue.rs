//! A queue that releases work no faster than the runtime can complete it.

use tokio::{runtime::Handle, task::yield_now};

use crate::fair_queue::{FairQueue, for_client, with_priority};

/// The depth of tokio's global queue that indicates a backlog. tokio moves this many tasks to the global queue when a
/// worker thread's local queue overflows.
const BACKLOG_TASKS: usize = 128;
/// The maximum number of times that a waiter yields. The limit is needed because unrelated work may keep the runtime's
/// backlog from ever clearing.
const YIELDS_MAX: usize = 16;

/// A queue that releases one waiter at a time, and yields to the runtime's other tasks before each release. Clients are
/// served round-robin, regardless of how many waiters each client has.
#[derive(Default)]
pub struct PacedQueue(FairQueue);

impl PacedQueue {
    pub async fn wait(&self, client_key: u64) {
        let _turn = for_client(client_key, self.0.turn()).await;
        with_priority(yield_until_idle(|| true)).await;
    }
}

/// Lets the runtime poll its sockets and run its other tasks, until it has no backlog and `is_done` returns true.
pub(super) async fn yield_until_idle(is_done: impl Fn() -> bool) {
    // One yield may not be enough: tokio resumes a yielded task after polling the sockets, even if other tasks are still
    // waiting to run.
    for _ in 0..YIELDS_MAX {
        yield_now().await;
        if !has_backlog() && is_done() {
            break;
        }
    }
}

/// Returns true while there are more runnable tasks than fit in a worker thread's local queue.
pub fn has_backlog() -> bool {
    Handle::current().metrics().global_queue_depth() >= BACKLOG_TASKS
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};

    use super::*;

    #[tokio::test]
    async fn busy_client_does_not_starve_others() {
        let queue = PacedQueue::default();
        let keys = [1; 100].into_iter().chain([2]);
        let waiters: FuturesUnordered<_> = keys.map(|key| queue.wait(key).map(move |()| key)).collect();
        let order: Vec<_> = waiters.collect().await;
        assert!(order.iter().position(|key| *key == 2).unwrap() < 10, "{order:?}");
    }
}
