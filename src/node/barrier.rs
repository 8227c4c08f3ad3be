//! The read barrier: waiting reads share one read index.
//!
//! A read index covers only the writes that were acknowledged before the index was *requested*. A read therefore joins
//! the next request (a *round*), never one that was sent before the read arrived. Once this node has applied the index,
//! its local state can serve all reads of that round. The state is then at least as fresh as the time at which the
//! request was sent. The age of stale responses is measured from that time.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use tokio::{sync::oneshot, time::Instant};
use tokio_util::sync::CancellationToken;

use super::{
    Clock, NodeError,
    batch::{self, Batcher, Call, Next, Queue, Sender, Threshold},
    error::Failure,
    forwarder::{Forwarder, nanos},
};
use crate::{model::LogIndex, raft::Leadership, watch::Hub};

/// The maximum number of waiting reads, across all clients.
const QUEUE_CAPACITY: usize = 65_536;
/// A second concurrent read index request is only sent if the first one is slow.
const THRESHOLDS: &[Threshold] = &[
    Threshold {
        size: QUEUE_CAPACITY,
        window_ms: 1,
    },
    Threshold {
        size: QUEUE_CAPACITY,
        window_ms: 5,
    },
];
/// The timeout of one request for a read index. The reads of a failed round join the next one.
const ROUND_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval at which an idle node requests a read index, to bound the age of its state.
const REFRESH_INTERVAL: Duration = Duration::from_millis(500);
/// The refresh delay after a failed round. It is short because a node isn't ready until a round succeeds.
const REFRESH_RETRY_DELAY: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
struct Freshness {
    /// The time at which the latest applied read index was requested, in nanoseconds. 0 if there is none yet.
    as_of: AtomicU64,
    /// True while this node hasn't applied the last read index that it received.
    behind: AtomicBool,
}

/// A read that waits for a read index.
pub(super) struct WaitingRead {
    deadline: Instant,
    reply: oneshot::Sender<Result<(), NodeError>>,
}

impl Call for WaitingRead {}

/// A handle to the [`Barrier`] task, which also reports the age of the node's state.
pub(super) struct BarrierHandle {
    reads: Sender<WaitingRead>,
    forwarder: Forwarder,
    freshness: Arc<Freshness>,
    clock: Arc<dyn Clock>,
}

impl BarrierHandle {
    /// Waits until this node's state reflects every write that was acknowledged before the call.
    ///
    /// # Errors
    /// `NoLeader`, `NoQuorum` or `Behind` if the deadline passes first; `Overloaded`; `ShuttingDown`.
    pub(super) async fn wait(&self, deadline: Instant) -> Result<(), NodeError> {
        let (reply, response) = oneshot::channel();
        self.reads
            .send(WaitingRead { deadline, reply })
            .map_err(|failure| failure.into_error("reads", None))?;
        match tokio::time::timeout_at(deadline, response).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) if Instant::now() < deadline => Err(NodeError::ShuttingDown),
            _ if self.forwarder.leader_id().is_none() => Err(NodeError::NoLeader),
            _ if self.freshness.behind.load(Ordering::Relaxed) => Err(NodeError::Behind),
            _ => Err(self.forwarder.to_node_error(Failure::NoQuorum)),
        }
    }

    /// Returns an upper bound of the age of this node's state. Returns `None` if the node hasn't heard from a quorum
    /// since it started.
    pub(super) fn age(&self) -> Option<Duration> {
        let requested_at = self.freshness.as_of.load(Ordering::Acquire);
        (requested_at != 0).then(|| self.clock.now().saturating_sub(Duration::from_nanos(requested_at)))
    }
}

/// The task that requests read indexes for waiting reads.
pub(super) struct Barrier {
    forwarder: Forwarder,
    hub: Arc<Hub>,
    clock: Arc<dyn Clock>,
    freshness: Arc<Freshness>,
    queue: Queue<WaitingRead>,
    /// The time at which a round starts even if no read is waiting.
    refresh_at: Instant,
}

impl Barrier {
    pub(super) fn new(forwarder: Forwarder, hub: Arc<Hub>, clock: Arc<dyn Clock>) -> (Self, BarrierHandle) {
        let (queue, reads) = Queue::new(QUEUE_CAPACITY, THRESHOLDS);
        let handle = BarrierHandle {
            reads,
            forwarder: forwarder.clone(),
            freshness: Arc::default(),
            clock: clock.clone(),
        };
        let barrier = Self {
            forwarder,
            hub,
            clock,
            freshness: handle.freshness.clone(),
            queue,
            refresh_at: Instant::now(),
        };
        (barrier, handle)
    }

    /// Runs until `stop` is cancelled. Pending reads fail at that point.
    pub(super) async fn run(mut self, stop: CancellationToken) {
        let leadership = self.forwarder.leadership();
        drop(batch::run(&mut self, leadership, stop).await);
    }

    /// Completes reads once this node has applied their read index, which was requested at `requested_at`.
    fn respond_when_applied(&self, reads: Vec<WaitingRead>, requested_at: Duration, index: LogIndex) {
        let latest_deadline = reads.iter().map(|read| read.deadline).max();
        let freshness = self.freshness.clone();
        let complete = move || {
            // Rounds may complete out of order.
            freshness.as_of.fetch_max(nanos(requested_at).max(1), Ordering::AcqRel);
            freshness.behind.store(false, Ordering::Relaxed);
            respond(reads, &Ok(()));
        };
        if self.hub.view().applied >= index {
            return complete();
        }
        self.freshness.behind.store(true, Ordering::Relaxed);
        let (hub, deadline) = (
            self.hub.clone(),
            latest_deadline.unwrap_or_else(|| Instant::now() + ROUND_TIMEOUT),
        );
        tokio::spawn(tokio::time::timeout_at(deadline, async move {
            hub.wait_applied(index).await;
            complete();
        }));
    }
}

impl Batcher for Barrier {
    type Output = (Vec<WaitingRead>, Duration, Result<LogIndex, Failure>);

    async fn receive(&mut self) {
        self.queue.receive().await;
    }

    fn next(&mut self, in_flight: usize) -> Next<Self::Output> {
        self.queue.receive_ready();
        let now = Instant::now();
        let due = self
            .queue
            .due(in_flight)
            .or((in_flight == 0).then_some(self.refresh_at));
        if due.is_none_or(|due| due > now) {
            return Next::Wait(due);
        }
        self.refresh_at = now + REFRESH_INTERVAL;
        let reads = self.queue.take(usize::MAX, Call::size);
        // Read the clock before sending the request, so that the age is never underestimated.
        let requested_at = self.clock.now();
        let forwarder = self.forwarder.clone();
        Next::Batch(Box::pin(async move {
            let round = forwarder.read_index(now + ROUND_TIMEOUT);
            (reads, requested_at, forwarder.until_leader_changes(round).await)
        }))
    }

    fn finish(&mut self, (mut reads, requested_at, result): Self::Output) {
        self.queue.record_completion(reads.len());
        match result {
            Ok(index) => self.respond_when_applied(reads, requested_at, index),
            Err(Failure::ShuttingDown) => respond(reads, &Err(NodeError::ShuttingDown)),
            Err(_) => {
                self.freshness.behind.store(false, Ordering::Relaxed);
                self.refresh_at = self.refresh_at.min(Instant::now() + REFRESH_RETRY_DELAY);
                reads.retain(|read| !read.reply.is_closed());
                self.queue.retry(reads);
            }
        }
    }

    fn leadership_changed(&mut self, _: &Leadership) {
        self.queue.resume();
        self.refresh_at = Instant::now();
    }
}

fn respond(reads: Vec<WaitingRead>, result: &Result<(), NodeError>) {
    for read in reads {
        let _ = read.reply.send(result.clone());
    }
}
