//! Orders the writes that would conflict with each other, such as the creation of siblings. Only speed and fairness
//! depend on this order.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};

use tokio::{
    sync::{Mutex, MutexGuard},
    time::sleep,
};

const QUEUES: usize = 256;
/// The length of a pause, in commits. The other agent needs one to learn of its conflict, and one to write.
const PAUSE_COMMITS: u32 = 2;

pub(super) struct Turns {
    queues: [Queue; QUEUES],
    hasher: RandomState,
}

#[derive(Default)]
struct Queue {
    last_commit: Mutex<Duration>,
    is_contended: AtomicBool,
}

impl Default for Turns {
    fn default() -> Self {
        Self {
            queues: std::array::from_fn(|_| Queue::default()),
            hasher: RandomState::new(),
        }
    }
}

impl Turns {
    /// Waits for this agent's earlier writes to a node. The caller sets the guard to the duration of its commit.
    pub(super) async fn take(&self, path: &str) -> MutexGuard<'_, Duration> {
        let queue = self.queue(path.as_bytes());
        let last_commit = queue.last_commit.lock().await;
        // Without a pause, the agent that is closest to the leader would win for as long as it has writes.
        if queue.is_contended.swap(false, Ordering::Relaxed) {
            sleep(*last_commit * PAUSE_COMMITS).await;
        }
        last_commit
    }

    pub(super) fn note_contention(&self, path: &[u8]) {
        self.queue(path).is_contended.store(true, Ordering::Relaxed);
    }

    fn queue(&self, path: &[u8]) -> &Queue {
        &self.queues[usize::from(self.hasher.hash_one(path).to_be_bytes()[0]) % QUEUES]
    }
}
