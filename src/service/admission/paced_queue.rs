//! A queue that only passes on work as fast as the runtime completes it.

use tokio::{runtime::Handle, task::yield_now};

use crate::fair_queue::{FairQueue, for_client, with_priority};

/// The number of tasks that tokio moves to its shared queue when the queue of a thread is full.
const BACKLOG_TASKS: usize = 128;
/// Limits the wait of one waiter, because a backlog may have other causes and never end.
const YIELDS_MAX: usize = 16;

/// Lets one waiter pass each time that the runtime has done its other work. Clients take turns, however many waiters
/// each has.
pub struct PacedQueue(FairQueue);

impl PacedQueue {
    pub(crate) const fn new() -> Self {
        Self(FairQueue::new(1))
    }

    pub async fn wait(&self, client_key: u64) {
        let _turn = for_client(client_key, self.0.turn()).await;
        // tokio resumes a task that yields once it has polled the sockets, which it also does while other tasks wait.
        for _ in 0..YIELDS_MAX {
            with_priority(yield_now()).await;
            if !has_backlog() {
                break;
            }
        }
    }
}

/// Returns true while more tasks are ready to run than a thread's own queue holds.
pub fn has_backlog() -> bool {
    Handle::current().metrics().global_queue_depth() >= BACKLOG_TASKS
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};

    use super::*;

    #[tokio::test]
    async fn client_does_not_wait_behind_all_waiters_of_another() {
        let queue = PacedQueue::new();
        let keys = [1; 100].into_iter().chain([2]);
        let waiters: FuturesUnordered<_> = keys.map(|key| queue.wait(key).map(move |()| key)).collect();
        let order: Vec<_> = waiters.collect().await;
        assert!(order.iter().position(|key| *key == 2).unwrap() < 10, "{order:?}");
    }
}
