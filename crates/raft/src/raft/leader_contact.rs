//! Records when a follower last heard from its leader, and which of the leader's connections have closed.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};

/// A leader that is silent for longer than this may be presumed dead. The next append from that leader counts as new
/// contact, and wakes the task that is waiting in [`LeaderContact::wait_for_new_contact`].
const CONTACT_TIMEOUT: Duration = Duration::from_millis(500);

/// The maximum number of queued notifications about closed connections. Further notifications are dropped.
const CLOSED_CONNECTION_QUEUE_CAPACITY: usize = 16;

/// A leader and its term, as identified by an append request that it sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Leader {
    pub(super) term: u64,
    pub(super) node_id: u64,
}

/// The latest contact with a leader.
#[derive(Debug)]
pub(super) struct LeaderContact {
    last: Mutex<Option<(Leader, Instant)>>,
    new_contact: Notify,
    closed_connections: mpsc::Sender<Leader>,
}

impl LeaderContact {
    pub(super) fn new() -> (Self, mpsc::Receiver<Leader>) {
        let (sender, receiver) = mpsc::channel(CLOSED_CONNECTION_QUEUE_CAPACITY);
        let contact = Self {
            last: Mutex::default(),
            new_contact: Notify::new(),
            closed_connections: sender,
        };
        (contact, receiver)
    }

    pub(super) fn record_append(&self, leader: Leader) {
        let mut last = self.last.lock();
        if last.is_none_or(|(last_leader, _)| last_leader.term <= leader.term) {
            let previous = last.replace((leader, Instant::now()));
            if previous.is_none_or(|(last_leader, at)| last_leader != leader || at.elapsed() > CONTACT_TIMEOUT) {
                self.new_contact.notify_one();
            }
        }
    }

    /// Waits for an append from a new leader, or from a leader that had been silent for [`CONTACT_TIMEOUT`]. Only one
    /// task may call this.
    pub(super) async fn wait_for_new_contact(&self) {
        self.new_contact.notified().await;
    }

    pub(super) fn connection_closed(&self, leader: Leader) {
        // If the queue is full, drop the notification. The regular election timeout still applies.
        let _ = self.closed_connections.try_send(leader);
    }

    /// Returns the highest-term leader that this node has heard from, and the time of its last append.
    pub(super) fn last(&self) -> Option<(Leader, Instant)> {
        *self.last.lock()
    }
}
