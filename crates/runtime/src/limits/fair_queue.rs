//! A queue that serves clients round-robin, regardless of how many calls each client has queued.

use std::{cell::Cell, future::poll_fn, pin::pin};

use tokio::sync::{Semaphore, SemaphorePermit};

/// Clients are hashed into this many groups. The number is prime, so that all bits of a client's key affect its group.
const GROUP_COUNT: usize = 251;

enum ClientKey {
    Known(u64),
    Lookup(Box<dyn Fn() -> u64 + Send>),
}

tokio::task_local! {
    static CLIENT_KEY: ClientKey;
}

thread_local! {
    static HAS_PRIORITY: Cell<bool> = const { Cell::new(false) };
}

/// Awaits `wait`, and lets the task resume without waiting for its time slice. Use this while the task holds a position
/// in a shared queue, where delaying the task would stall all clients behind it. Sets a thread-local priority flag,
/// which `service::Sliced` reads with [`take_priority`].
pub async fn with_priority<F: Future>(wait: F) -> F::Output {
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

/// Returns and clears this thread's priority flag, which is set whenever a task yields inside [`with_priority`].
pub fn take_priority() -> bool {
    HAS_PRIORITY.take()
}

/// Runs `work` on behalf of a client, so that every fair queue attributes it to `client_key`. Spawned tasks don't
/// inherit the key, and must call this function themselves.
pub fn for_client<F: Future>(client_key: u64, work: F) -> impl Future<Output = F::Output> {
    CLIENT_KEY.scope(ClientKey::Known(client_key), work)
}

/// Like [`for_client`], but calls `client_key` each time `work` waits for a turn. Use this if `work` authenticates the
/// client, because authentication changes the client's key.
pub fn for_dynamic_client<F: Future>(
    client_key: impl Fn() -> u64 + Send + 'static,
    work: F,
) -> impl Future<Output = F::Output> {
    CLIENT_KEY.scope(ClientKey::Lookup(Box::new(client_key)), work)
}

#[derive(Debug)]
pub struct FairQueue {
    groups: [Semaphore; GROUP_COUNT],
    slots: Semaphore,
}

/// A turn in a [`FairQueue`], which ends when it is dropped.
pub struct Turn<'a> {
    _permits: [SemaphorePermit<'a>; 2],
}

impl Default for FairQueue {
    fn default() -> Self {
        Self::new(1)
    }
}

impl FairQueue {
    /// Creates a queue that admits up to `slots` tasks at a time, and at most one per client.
    pub const fn new(slots: usize) -> Self {
        Self {
            groups: [const { Semaphore::const_new(1) }; GROUP_COUNT],
            slots: Semaphore::const_new(slots),
        }
    }

    /// Creates a queue that admits one task of each client at a time.
    pub const fn per_client() -> Self {
        Self::new(GROUP_COUNT)
    }

    /// Waits for the current client's turn. All work without an associated client is queued under one shared key.
    pub async fn turn(&self) -> Turn<'_> {
        let client_key = CLIENT_KEY.try_with(|key| match key {
            ClientKey::Known(key) => *key,
            ClientKey::Lookup(lookup) => lookup(),
        });
        let client_key = client_key.unwrap_or(0);
        let group = usize::try_from(client_key % GROUP_COUNT as u64).expect("the remainder is less than GROUP_COUNT");
        let permits = [
            self.groups[group].acquire().await,
            with_priority(self.slots.acquire()).await,
        ];
        let _permits = permits.map(|permit| permit.expect("the semaphores are never closed"));
        Turn { _permits }
    }
}
