//! Merges the renewals of many clients into a few messages for the leader.
//!
//! A failed message is retried, because duplicate renewals are harmless. If a renewal isn't confirmed in time, the
//! client receives `UNCONFIRMED` and can retry on another node. This node also keeps retrying the renewal, even after a
//! leader change.

use std::time::Duration;

use tokio::{sync::oneshot, time::Instant};

use super::{
    CALL_TIMEOUT, Guard, Node, NodeError,
    batch::{self, BatchThreshold, Batcher, Call, NextAction, Queue, Sender},
    error::Failure,
    proposer::{ENTRY_MAX_RENEWALS, RenewalResults, merge_ids, outcomes_for},
};
use crate::{
    metrics::{Counter, Stage},
    model::{LeaseId, Revision, limits::TTL_MIN_MS},
    raft::Leadership,
    registry::RenewalOutcome,
};

/// The upper bound on the renewal timeout while commits are fast. A renewal that times out is reported as unconfirmed.
const RENEWAL_TIMEOUT_MAX: Duration = Duration::from_secs(2);
/// The TTL to assume for a lease that isn't in the local state. It may have just been granted through another node.
const UNKNOWN_LEASE_TTL: Duration = Duration::from_millis(TTL_MIN_MS);
/// A renewal may wait for the two entries in flight before its own, and for the way to the leader and back.
const COMMITS_PER_RENEWAL_MAX: u32 = 4;
/// The maximum number of waiting requests, across all clients.
const QUEUE_CAPACITY: usize = 65_536;
/// The batching thresholds. There is no batching window while fewer than two messages are in flight, because the leader
/// batches renewals anyway.
///
/// The long windows only end while commits are slow. Without them, a renewal would wait for the commit of an earlier
/// message before it is even sent, and so take twice as long.
const BATCH_THRESHOLDS: &[BatchThreshold] = &{
    let mut thresholds = [BatchThreshold::new(ENTRY_MAX_RENEWALS, Duration::from_millis(500)); 12];
    thresholds[0] = BatchThreshold::new(0, Duration::ZERO);
    thresholds[1] = thresholds[0];
    thresholds[2] = BatchThreshold::new(256, Duration::from_millis(100));
    thresholds[3] = thresholds[2];
    thresholds
};
/// The maximum number of queued renewals whose callers have timed out. The oldest are dropped first.
const UNCONFIRMED_RENEWALS_MAX: usize = ENTRY_MAX_RENEWALS;
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(2);
/// A background renewal is held for this part of its TTL, but at most for [`HOLD_MAX`].
const HOLD_TTL_DIVISOR: u32 = 50;
const HOLD_MAX: Duration = Duration::from_millis(250);
/// So many renewals are worth a log entry, and aren't held any longer.
const HELD_RENEWALS_MAX: usize = 256;

/// The urgency of a renewal, and the time for which its caller waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RenewalPace {
    /// The renewal is sent at once, with the usual timeout.
    Prompt,
    /// The renewal may wait for others, with the usual timeout.
    Background,
    /// The renewal is sent at once, and the caller waits until this time.
    WaitUntil(Instant),
}

pub(super) struct ClientRenewals {
    ids: Vec<LeaseId>,
    /// Until this time, the renewals only go to the leader along with others.
    held_until: Instant,
    reply: oneshot::Sender<RenewalResults>,
    _permit: Option<Guard>,
}

impl Call for ClientRenewals {
    fn size(&self) -> usize {
        self.ids.len()
    }
}

/// Counts the renewals received from this node's clients, by outcome.
#[derive(Debug, Default)]
pub(crate) struct RenewalCounts {
    pub(crate) renewed: Counter,
    pub(crate) not_found: Counter,
    pub(crate) unconfirmed: Counter,
}

/// A drop guard that counts in-flight renewals as unconfirmed if the caller stops waiting before they are confirmed.
struct PendingRenewals<'a> {
    counts: &'a RenewalCounts,
    count: u64,
}

impl PendingRenewals<'_> {
    fn confirm(&mut self, outcomes: &[RenewalOutcome]) {
        let not_found = outcomes.iter().filter(|outcome| **outcome == RenewalOutcome::NotFound);
        let not_found = not_found.count() as u64;
        self.counts.renewed.add(std::mem::take(&mut self.count) - not_found);
        self.counts.not_found.add(not_found);
    }
}

impl Drop for PendingRenewals<'_> {
    fn drop(&mut self) {
        self.counts.unconfirmed.add(self.count);
    }
}

impl Node {
    /// Renews leases. Returns the revision at which they were renewed, and the outcomes in the order of `ids`. The
    /// timeout is a quarter of the shortest TTL, capped at 2 s, or up to half of it and 5 s while all commits are slow.
    /// On timeout, returns `None` for the outcomes, but the renewals may still take effect.
    ///
    /// The [`RenewalBatcher`] task passes the ids to [`Node::renew_on_leader`].
    pub async fn renew(&self, ids: Vec<LeaseId>) -> Result<(Revision, Option<Vec<RenewalOutcome>>), NodeError> {
        self.renew_with_permit(ids, None, RenewalPace::Prompt).await
    }

    /// Like [`Self::renew`], but holds a permit for as long as the renewals are queued, even after the call times out.
    pub(crate) async fn renew_with_permit(
        &self,
        ids: Vec<LeaseId>,
        _permit: Option<Guard>,
        pace: RenewalPace,
    ) -> Result<(Revision, Option<Vec<RenewalOutcome>>), NodeError> {
        let (count, now) = (ids.len() as u64, Instant::now());
        let (held_until, deadline) = match pace {
            RenewalPace::Prompt => (now, now + self.renewal_timeout(&ids)),
            RenewalPace::Background => {
                let hold = HOLD_MAX.min(self.shortest_ttl(&ids) / HOLD_TTL_DIVISOR);
                (now + hold, now + self.renewal_timeout(&ids))
            }
            RenewalPace::WaitUntil(deadline) => (now, deadline),
        };
        let (reply, response) = oneshot::channel();
        let sent = self.0.renewals.send(ClientRenewals {
            ids,
            held_until,
            reply,
            _permit,
        });
        sent.map_err(|failure| NodeError::from_failure(failure, "renewals", None))?;
        let (counts, _stage) = (self.renewal_counts(), Stage::Renewal.start());
        let mut pending = PendingRenewals { counts, count };
        let Ok(Ok((outcomes, revision))) = tokio::time::timeout_at(deadline, response).await else {
            return Ok((self.revision(), None));
        };
        pending.confirm(&outcomes);
        Ok((revision, Some(outcomes)))
    }

    pub(crate) fn renewal_counts(&self) -> &RenewalCounts {
        &self.0.renewal_counts
    }

    /// Returns the time after which a renewal of these leases is reported as unconfirmed.
    pub(crate) fn renewal_timeout<'a>(&self, ids: impl IntoIterator<Item = &'a LeaseId>) -> Duration {
        let ttl = self.shortest_ttl(ids);
        let expected = self.raft().steady_commit_latency() * COMMITS_PER_RENEWAL_MAX;
        expected.clamp(RENEWAL_TIMEOUT_MAX.min(ttl / 4), CALL_TIMEOUT.min(ttl / 2))
    }

    fn shortest_ttl<'a>(&self, ids: impl IntoIterator<Item = &'a LeaseId>) -> Duration {
        let view = self.hub().view();
        ids.into_iter()
            .map(|id| view.state.lease(*id))
            .map(|lease| lease.map_or(UNKNOWN_LEASE_TTL, |lease| lease.ttl.as_duration()))
            .fold(Duration::MAX, Duration::min)
    }
}

pub(super) struct RenewalBatcher {
    node: Node,
    queue: Queue<ClientRenewals>,
}

impl RenewalBatcher {
    pub(super) fn queue() -> (Queue<ClientRenewals>, Sender<ClientRenewals>) {
        Queue::new(QUEUE_CAPACITY, BATCH_THRESHOLDS)
    }

    /// Runs until the node stops. Pending renewals are then reported as unconfirmed.
    pub(super) async fn run(node: Node, queue: Queue<ClientRenewals>) {
        let (leadership, stop) = (node.raft().leadership(), node.stopping());
        drop(batch::run(&mut Self { node, queue }, leadership, stop).await);
    }

    /// Returns the time at which the next message is due.
    fn next_message_at(&self, in_flight: usize) -> Option<Instant> {
        let due = self.queue.next_batch_at(in_flight)?;
        if self.queue.size() >= HELD_RENEWALS_MAX {
            return Some(due);
        }
        Some(due.max(self.queue.calls().map(|client| client.held_until).min()?))
    }

    /// Requeues the renewals, and drops the oldest unconfirmed ones in excess of [`UNCONFIRMED_RENEWALS_MAX`].
    fn retry(&mut self, clients: Vec<ClientRenewals>) {
        self.queue.retry(clients);
        let unconfirmed = self.queue.calls().filter(|client| client.reply.is_closed());
        let mut excess = unconfirmed
            .map(Call::size)
            .sum::<usize>()
            .saturating_sub(UNCONFIRMED_RENEWALS_MAX);
        self.queue.extract_if(|client| {
            if excess == 0 || !client.reply.is_closed() {
                return None;
            }
            excess = excess.saturating_sub(client.size());
            Some(())
        });
    }
}

impl Batcher for RenewalBatcher {
    type Output = (Vec<ClientRenewals>, Vec<LeaseId>, Result<RenewalResults, Failure>);

    async fn receive(&mut self) {
        self.queue.receive().await;
    }

    fn next(&mut self, in_flight: usize) -> NextAction<Self::Output> {
        self.queue.receive_ready();
        let (now, due) = (Instant::now(), self.next_message_at(in_flight));
        if due.is_none_or(|due| due > now) {
            return NextAction::Wait(due);
        }
        if self.node.leader_id().is_none() {
            self.retry(Vec::new());
            return NextAction::Wait(self.queue.next_batch_at(in_flight));
        }
        let clients = self.queue.take(ENTRY_MAX_RENEWALS, Call::size);
        let ids = merge_ids(clients.iter().map(|client| &client.ids));
        let node = self.node.clone();
        NextAction::Batch(Box::pin(async move {
            let request = node.renew_on_leader(ids.clone(), now + MESSAGE_TIMEOUT);
            (clients, ids, node.until_leader_changes(request).await)
        }))
    }

    fn finish(&mut self, (clients, ids, result): Self::Output) {
        let Ok((outcomes, revision)) = result else {
            return self.retry(clients);
        };
        for client in clients {
            let _ = client
                .reply
                .send((outcomes_for(&client.ids, &ids, &outcomes), revision));
        }
    }

    fn leadership_changed(&mut self, _: &Leadership) {
        self.queue.cancel_backoff();
    }
}
