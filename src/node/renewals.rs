//! Merges the renewals of many clients into a few messages for the leader.
//!
//! A failed message is retried, because renewing twice does no harm. If a renewal isn't confirmed in time, its client
//! receives `Unconfirmed` and can renew at another node. This node still sends the renewal to the next leader.

use std::time::Duration;

use tokio::{sync::oneshot, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    NodeError,
    batch::{self, Batcher, Call, Next, Queue, Sender, Threshold},
    error::Failure,
    forwarder::Forwarder,
    proposer::{ENTRY_MAX_RENEWALS, RenewalResults, merge_ids, results_for},
};
use crate::{model::LeaseId, raft::Leadership};

/// The maximum number of waiting requests, across all clients.
const QUEUE_CAPACITY: usize = 65_536;
/// Up to two messages in flight are sent without a batching delay, because the leader batches renewals too.
const THRESHOLDS: &[Threshold] = &[
    Threshold { size: 0, window_ms: 0 },
    Threshold { size: 0, window_ms: 0 },
    Threshold {
        size: 256,
        window_ms: 100,
    },
    Threshold {
        size: 256,
        window_ms: 100,
    },
];
/// The maximum number of queued renewals whose callers have timed out. The oldest are dropped first.
const UNCONFIRMED_MAX: usize = ENTRY_MAX_RENEWALS;
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct ClientRenewals {
    ids: Vec<LeaseId>,
    reply: oneshot::Sender<RenewalResults>,
}

impl Call for ClientRenewals {
    fn size(&self) -> usize {
        self.ids.len()
    }
}

/// A handle to the [`RenewalMerger`] task.
pub(super) struct RenewalMergerHandle(Sender<ClientRenewals>);

impl RenewalMergerHandle {
    /// Renews `ids` and returns the results in the same order. Returns `None` if they aren't confirmed before
    /// `deadline`.
    pub(super) async fn renew(
        &self,
        ids: Vec<LeaseId>,
        deadline: Instant,
    ) -> Result<Option<RenewalResults>, NodeError> {
        let (reply, response) = oneshot::channel();
        self.0
            .send(ClientRenewals { ids, reply })
            .map_err(|failure| failure.into_error("renewals", None))?;
        Ok(tokio::time::timeout_at(deadline, response)
            .await
            .ok()
            .and_then(Result::ok))
    }
}

pub(super) struct RenewalMerger {
    forwarder: Forwarder,
    queue: Queue<ClientRenewals>,
}

impl RenewalMerger {
    pub(super) fn new(forwarder: Forwarder) -> (Self, RenewalMergerHandle) {
        let (queue, sender) = Queue::new(QUEUE_CAPACITY, THRESHOLDS);
        (Self { forwarder, queue }, RenewalMergerHandle(sender))
    }

    /// Runs until `stop` is cancelled. Renewals that are still waiting then remain unconfirmed.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let leadership = self.forwarder.leadership();
        drop(batch::run(&mut self, leadership, stop).await);
    }

    /// Requeues the renewals, and drops the oldest unconfirmed ones beyond [`UNCONFIRMED_MAX`].
    fn retry(&mut self, clients: Vec<ClientRenewals>) {
        self.queue.retry(clients);
        let unconfirmed = self.queue.calls().filter(|client| client.reply.is_closed());
        let mut excess = unconfirmed
            .map(Call::size)
            .sum::<usize>()
            .saturating_sub(UNCONFIRMED_MAX);
        self.queue.remove(|client| {
            if excess == 0 || !client.reply.is_closed() {
                return None;
            }
            excess = excess.saturating_sub(client.size());
            Some(())
        });
    }
}

impl Batcher for RenewalMerger {
    type Output = (Vec<ClientRenewals>, Vec<LeaseId>, Result<RenewalResults, Failure>);

    async fn receive(&mut self) {
        self.queue.receive().await;
    }

    fn next(&mut self, in_flight: usize) -> Next<Self::Output> {
        self.queue.receive_ready();
        let (now, due) = (Instant::now(), self.queue.due(in_flight));
        if due.is_none_or(|due| due > now) {
            return Next::Wait(due);
        }
        if self.forwarder.leader_id().is_none() {
            self.retry(Vec::new());
            return Next::Wait(self.queue.due(in_flight));
        }
        let clients = self.queue.take(ENTRY_MAX_RENEWALS, Call::size);
        let ids = merge_ids(clients.iter().map(|client| &client.ids));
        let forwarder = self.forwarder.clone();
        Next::Batch(Box::pin(async move {
            let request = forwarder.renew(ids.clone(), now + MESSAGE_TIMEOUT);
            (clients, ids, forwarder.until_leader_changes(request).await)
        }))
    }

    fn finish(&mut self, (clients, ids, result): Self::Output) {
        let Ok((outcomes, revision)) = result else {
            return self.retry(clients);
        };
        for client in clients {
            let _ = client.reply.send((results_for(&client.ids, &ids, &outcomes), revision));
        }
    }

    fn leadership_changed(&mut self, _: &Leadership) {
        self.queue.resume();
    }
}
