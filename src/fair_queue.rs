//! A queue in which clients take turns, however many calls each of them has waiting.

use std::{cell::Cell, future::poll_fn, pin::pin};

use tokio::sync::{Semaphore, SemaphorePermit};

/// Clients are spread over this many groups. A prime number uses all bits of their keys.
const GROUP_COUNT: usize = 251;

tokio::task_local! {
    static CLIENT_KEY: u64;
}

thread_local! {
    static HAS_PRIORITY: Cell<bool> = const { Cell::new(false) };
}

/// Exempts the task from waiting for its time slice when `wait` wakes it. Use it while holding a position in a shared
/// queue, which would otherwise stall all clients. `service::Sliced` reads the flag with [`take_priority`].
pub(crate) async fn with_priority<F: Future>(wait: F) -> F::Output {
    let mut wait = pin!(wait);
    poll_fn(|cx| {
        let poll = wait.as_mut().poll(cx);
        if poll.is_pending() {
            HAS_PRIORITY.set(true);
        }
        poll
    })
    .await
}

/// Returns true if a task on this thread has paused in [`with_priority`] since the last call.
#[cfg(feature = "server")]
pub(crate) fn take_priority() -> bool {
    HAS_PRIORITY.take()
}

/// Runs `work` on behalf of a client, for all queues in which it waits. Tasks that it spawns need their own call.
#[cfg(feature = "server")]
pub(crate) fn for_client<F: Future>(client_key: u64, work: F) -> impl Future<Output = F::Output> {
    CLIENT_KEY.scope(client_key, work)
}

#[derive(Debug)]
pub(crate) struct FairQueue {
    groups: [Semaphore; GROUP_COUNT],
    slots: Semaphore,
}

/// A turn in a [`FairQueue`], which ends when it is dropped.
pub(crate) struct Turn<'a> {
    _permits: [SemaphorePermit<'a>; 2],
}

impl Default for FairQueue {
    fn default() -> Self {
        Self::new(1)
    }
}

impl FairQueue {
    /// Creates a queue with up to `slots` concurrent turns, and at most one for each client.
    pub(crate) const fn new(slots: usize) -> Self {
        Self {
            groups: [const { Semaphore::const_new(1) }; GROUP_COUNT],
            slots: Semaphore::const_new(slots),
        }
    }

    /// Waits for the current client's turn. All work that isn't done for a client counts as one client.
    pub(crate) async fn turn(&self) -> Turn<'_> {
        let client_key = CLIENT_KEY.try_get().unwrap_or(0);
        let group = usize::try_from(client_key % GROUP_COUNT as u64).expect("there are few groups");
        let permits = [
            self.groups[group].acquire().await,
            with_priority(self.slots.acquire()).await,
        ];
        let _permits = permits.map(|permit| permit.expect("the semaphores are never closed"));
        Turn { _permits }
    }
}
