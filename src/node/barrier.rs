//! The read barrier, which batches linearizable reads so that they share one read index request.
//!
//! A read index only covers writes that were acknowledged before the index was *requested*. A read therefore waits for
//! the next request (a *round*) instead of joining one that is already in flight. Once this node has applied the index,
//! it can serve all reads of that round from its local state.
//!
//! Rounds also determine the age that stale reads report. After a round completes, the local state includes every write
//! that was acknowledged before the round began. The age is therefore the time since the last completed round began.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{sync::oneshot, time::Instant};

use super::{
    Node, NodeError,
    batch::{self, BatchThreshold, Batcher, Call, NextAction, Queue, Sender},
    clock::nanos,
    error::Failure,
    quorum_deadline,
};
use crate::{
    metrics::Stage,
    model::{LogIndex, Position, Revision},
    raft::Leadership,
};

/// The maximum number of waiting reads, across all clients.
const QUEUE_CAPACITY: usize = 65_536;
/// The batching thresholds. With one read index request in flight, a second is sent only if the first is slow.
const BATCH_THRESHOLDS: &[BatchThreshold] = &[
    BatchThreshold::new(QUEUE_CAPACITY, Duration::from_millis(1)),
    BatchThreshold::new(QUEUE_CAPACITY, Duration::from_millis(5)),
];
/// The timeout for one read index request. If the request fails, its reads wait for the next request.
const READ_INDEX_TIMEOUT: Duration = Duration::from_secs(2);
/// The time allowed for applying a read index. It outlasts the reads, so that a node that is always a few seconds behind
/// still knows its age.
const APPLY_TIMEOUT: Duration = Duration::from_secs(8);
/// The interval at which an idle node requests a read index, to bound the age of its state.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum number of requests in flight. With long round trips, the periodic requests overlap.
const IN_FLIGHT_MAX: usize = 4;
/// The delay before retrying a failed periodic read index request. The delay is short because the node doesn't become
/// ready until a request succeeds.
const REFRESH_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct BarrierProgress {
    /// The time at which the latest applied read index was requested, in nanoseconds, or 0 if there is none yet.
    requested_at_ns: AtomicU64,
    /// True while this node hasn't applied the last read index that it received.
    is_behind: AtomicBool,
    /// The revision after the first round that completed.
    first_revision: OnceLock<Revision>,
}

pub(super) struct WaitingRead {
    reply: oneshot::Sender<Result<(), NodeError>>,
}

impl Call for WaitingRead {}

pub(super) struct BarrierHandle {
    reads: Sender<WaitingRead>,
    progress: Arc<BarrierProgress>,
    created_at: Instant,
}

impl Node {
    /// Waits until this node's state reflects every write that was acknowledged before the call. The [`Barrier`] task
    /// obtains the read index by calling [`Node::read_index`].
    ///
    /// # Errors
    /// Fails with `NoLeader`, `NoQuorum` or `Behind` if the deadline passes first. May also fail with `Overloaded` or
    /// `ShuttingDown`.
    pub(super) async fn read_barrier(&self, deadline: Instant) -> Result<(), NodeError> {
        let (reply, response) = oneshot::channel();
        let sent = self.0.barrier.reads.send(WaitingRead { reply });
        sent.map_err(|failure| NodeError::from_failure(failure, "reads", None))?;
        let _stage = Stage::ReadIndex.start();
        match tokio::time::timeout_at(deadline, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) if Instant::now() < deadline => Err(NodeError::ShuttingDown),
            _ if self.leader_id().is_none() => Err(NodeError::NoLeader),
            _ if self.is_behind() => Err(NodeError::Behind),
            _ => Err(self.to_node_error(Failure::NoQuorum)),
        }
    }

    /// Returns true while this node's applied index is behind the last read index that it received.
    pub(crate) fn is_behind(&self) -> bool {
        self.0.barrier.progress.is_behind.load(Ordering::Relaxed)
    }

    /// Returns an upper bound on the age of this node's state. Returns `None` if the node hasn't heard from a quorum
    /// since it started.
    pub fn age(&self) -> Option<Duration> {
        let requested_at = self.0.barrier.progress.requested_at_ns.load(Ordering::Acquire);
        (requested_at != 0).then(|| self.now().saturating_sub(Duration::from_nanos(requested_at)))
    }

    /// Returns true if the cluster's history doesn't include `position`, which a client received at least `age` ago.
    /// That happens if the disks of a whole cluster go back to a snapshot: its id stays, and revisions are used again.
    ///
    /// A linearizable read reflects every revision that was known before it. So does this node's first one, which
    /// still shows the loss after the revisions have caught up.
    pub(crate) async fn has_lost(
        &self,
        position: Position,
        age: Duration,
        deadline: Instant,
    ) -> Result<bool, NodeError> {
        if position.cluster_id != self.cluster_id() {
            return Ok(false);
        }
        let barrier = &self.0.barrier;
        let is_older_than_node = age > barrier.created_at.elapsed();
        if position.revision > self.revision() {
            self.read_barrier(quorum_deadline(deadline)).await?;
        }
        let first_revision = barrier.progress.first_revision.get().filter(|_| is_older_than_node);
        Ok(position.revision > first_revision.copied().unwrap_or_else(|| self.revision()))
    }
}

/// The task that requests read indexes for waiting reads.
pub(super) struct Barrier {
    node: Node,
    queue: Queue<WaitingRead>,
    /// The time of the next periodic read index request, which is sent even if no read is waiting.
    refresh_at: Instant,
}

impl Barrier {
    pub(super) fn queue() -> (Queue<WaitingRead>, BarrierHandle) {
        let (queue, reads) = Queue::new(QUEUE_CAPACITY, BATCH_THRESHOLDS);
        let progress = Arc::default();
        (
            queue,
            BarrierHandle {
                reads,
                progress,
                created_at: Instant::now(),
            },
        )
    }

    /// Runs until the node stops. Pending reads fail at that point.
    pub(super) async fn run(node: Node, queue: Queue<WaitingRead>) {
        let (leadership, stop) = (node.raft().leadership(), node.stopping());
        let mut barrier = Self {
            node,
            queue,
            refresh_at: Instant::now(),
        };
        drop(batch::run(&mut barrier, leadership, stop).await);
    }

    /// Completes `reads` once this node has applied the log up to their read index. `requested_at` is the time at which
    /// the read index was requested.
    fn respond_when_applied(&self, reads: Vec<WaitingRead>, requested_at: Duration, index: LogIndex) {
        let (hub, progress) = (self.node.hub().clone(), self.node.0.barrier.progress.clone());
        let complete = move || {
            progress.first_revision.get_or_init(|| hub.view().state.revision());
            // Read index requests may complete out of order.
            progress
                .requested_at_ns
                .fetch_max(nanos(requested_at).max(1), Ordering::AcqRel);
            progress.is_behind.store(false, Ordering::Relaxed);
            respond(reads, &Ok(()));
        };
        if self.node.hub().view().applied >= index {
            return complete();
        }
        self.node.0.barrier.progress.is_behind.store(true, Ordering::Relaxed);
        let hub = self.node.hub().clone();
        let wait = tokio::time::timeout(APPLY_TIMEOUT, async move {
            hub.wait_applied(index).await;
            complete();
        });
        // A removed node receives no more entries, so don't keep its clients waiting while it stops.
        tokio::spawn(self.node.stopping().run_until_cancelled_owned(wait));
    }
}

impl Batcher for Barrier {
    type Output = (Vec<WaitingRead>, Duration, Result<LogIndex, Failure>);

    async fn receive(&mut self) {
        self.queue.receive().await;
    }

    fn next(&mut self, in_flight: usize) -> NextAction<Self::Output> {
        self.queue.receive_ready();
        let now = Instant::now();
        let due = self
            .queue
            .next_batch_at(in_flight)
            .or((in_flight < IN_FLIGHT_MAX).then_some(self.refresh_at));
        if due.is_none_or(|due| due > now) {
            return NextAction::Wait(due);
        }
        self.refresh_at = now + REFRESH_INTERVAL;
        let reads = self.queue.take(usize::MAX, Call::size);
        // Read the clock before sending the request, so that the age is never underestimated.
        let requested_at = self.node.now();
        let node = self.node.clone();
        NextAction::Batch(Box::pin(async move {
            let round = node.read_index(now + READ_INDEX_TIMEOUT);
            (reads, requested_at, node.until_leader_changes(round).await)
        }))
    }

    fn finish(&mut self, (mut reads, requested_at, result): Self::Output) {
        self.queue.record_completion(reads.len());
        match result {
            Ok(index) => self.respond_when_applied(reads, requested_at, index),
            Err(Failure::ShuttingDown) => respond(reads, &Err(NodeError::ShuttingDown)),
            Err(_) => {
                self.node.0.barrier.progress.is_behind.store(false, Ordering::Relaxed);
                self.refresh_at = self.refresh_at.min(Instant::now() + REFRESH_RETRY_DELAY);
                reads.retain(|read| !read.reply.is_closed());
                self.queue.retry(reads);
            }
        }
    }

    fn leadership_changed(&mut self, _: &Leadership) {
        self.queue.cancel_backoff();
        self.refresh_at = Instant::now();
    }
}

fn respond(reads: Vec<WaitingRead>, result: &Result<(), NodeError>) {
    for read in reads {
        let _ = read.reply.send(result.clone());
    }
}
