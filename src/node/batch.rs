//! Batches concurrent calls, because a log entry or a round trip costs about the same for one call as for a hundred.
//!
//! Calls wait in a [`Queue`] until their total size reaches a target or the batching window elapses. The target size
//! and the window form a [`BatchThreshold`], which depends on the number of batches in flight. If no batch is in
//! flight, the target size is capped at the number of calls that were pending when the last batch completed. With a
//! single sequential caller, the target is therefore one call, and the caller never waits for the window.
//!
//! [`run`] is the loop that starts and finishes batches. The proposer, the read barrier and the renewal batcher each
//! implement [`Batcher`]. See docs/design/consensus.md.

use std::{collections::VecDeque, pin::pin, time::Duration};

use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use tokio::{
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::sync::CancellationToken;

use super::error::Failure;
use crate::raft::Leadership;

/// The idle time after which the next call starts a batch immediately. Closed-loop callers send their next call within
/// this time, so their calls are still batched. Without this threshold, a single slow batch could raise the target
/// batch size, and calls that arrive at a low, fixed rate would from then on be delayed until a batch fills up.
const IDLE_THRESHOLD: Duration = Duration::from_millis(5);
/// About the time that a cluster takes to answer one of many callers, and to receive its next call.
const WINDOW_PER_CALL: Duration = Duration::from_micros(80);
/// The delay before the calls of a failed batch are retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Groups queued calls into batches and sends their responses.
pub(super) trait Batcher {
    /// A completed batch: its calls and its result.
    type Output;

    /// Waits for new calls. Must be cancel-safe.
    async fn receive(&mut self);

    /// Starts a batch if one is ready.
    fn next(&mut self, in_flight: usize) -> NextAction<Self::Output>;

    /// Responds to the calls of a completed batch, or requeues them.
    fn finish(&mut self, batch: Self::Output);

    /// Handles a new leader or term.
    fn leadership_changed(&mut self, leadership: &Leadership);
}

pub(super) enum NextAction<T> {
    Batch(BoxFuture<'static, T>),
    /// No batch is ready. Poll again after the next event, or at the given time.
    Wait(Option<Instant>),
}

/// Runs a batcher until `stop` is cancelled or Raft stops. Returns the batches that are still in flight.
pub(super) async fn run<B: Batcher>(
    batcher: &mut B,
    mut leadership: watch::Receiver<Leadership>,
    stop: CancellationToken,
) -> FuturesUnordered<BoxFuture<'static, B::Output>> {
    let mut in_flight = FuturesUnordered::new();
    batcher.leadership_changed(&leadership.borrow_and_update());
    let mut stopped = pin!(stop.cancelled());
    loop {
        let wake_at = match batcher.next(in_flight.len()) {
            NextAction::Batch(batch) => {
                in_flight.push(batch);
                continue;
            }
            NextAction::Wait(until) => until,
        };
        tokio::select! {
            () = &mut stopped => return in_flight,
            changed = leadership.changed() => match changed {
                Ok(()) => batcher.leadership_changed(&leadership.borrow_and_update()),
                Err(_) => return in_flight,
            },
            () = batcher.receive() => {}
            Some(batch) = in_flight.next() => batcher.finish(batch),
            () = tokio::time::sleep_until(wake_at.unwrap_or_else(Instant::now)), if wake_at.is_some() => {}
        }
    }
}

/// A call that can share a batch with others.
pub(super) trait Call {
    /// Returns this call's contribution to the size of a batch.
    fn size(&self) -> usize {
        1
    }
}

/// The condition for starting a batch: the total size of the queued calls has reached `size`, or `window` has elapsed.
#[derive(Clone, Copy, Debug)]
pub(super) struct BatchThreshold {
    size: usize,
    window: Duration,
    window_max: Duration,
}

impl BatchThreshold {
    pub(super) const fn new(size: usize, window: Duration) -> Self {
        Self {
            size,
            window,
            window_max: window,
        }
    }

    /// Lets the window grow by [`WINDOW_PER_CALL`], up to `window_max`.
    pub(super) const fn growing_to(self, window_max: Duration) -> Self {
        Self { window_max, ..self }
    }

    fn window_for(&self, expected_size: usize) -> Duration {
        let calls = u32::try_from(expected_size).unwrap_or(u32::MAX);
        WINDOW_PER_CALL
            .saturating_mul(calls)
            .clamp(self.window, self.window_max)
    }
}

pub(super) struct Sender<C>(mpsc::Sender<C>);

impl<C> Sender<C> {
    /// Queues a call without waiting. [`run`] then wakes up and calls [`Batcher::next`].
    pub(super) fn send(&self, call: C) -> Result<(), Failure> {
        self.0.try_send(call).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Failure::Overloaded,
            mpsc::error::TrySendError::Closed(_) => Failure::ShuttingDown,
        })
    }
}

/// The calls waiting to be batched, with their arrival times.
pub(super) struct Queue<C> {
    thresholds: &'static [BatchThreshold],
    incoming: mpsc::Receiver<C>,
    waiting: VecDeque<(Instant, C)>,
    /// The total size of `waiting`.
    size: usize,
    /// The estimated concurrency: the size of the last batch plus the queue size when that batch completed.
    expected_size: usize,
    last_completed_at: Instant,
    paused_until: Option<Instant>,
}

impl<C: Call> Queue<C> {
    /// Creates a queue and its input channel, each bounded by `capacity`. `thresholds[n]` applies while `n`
    /// batches are in flight, so the number of thresholds limits the batches in flight.
    pub(super) fn new(capacity: usize, thresholds: &'static [BatchThreshold]) -> (Self, Sender<C>) {
        let (sender, incoming) = mpsc::channel(capacity);
        let queue = Self {
            thresholds,
            incoming,
            waiting: VecDeque::new(),
            size: 0,
            expected_size: 0,
            last_completed_at: Instant::now(),
            paused_until: None,
        };
        (queue, Sender(sender))
    }

    /// Waits for a new call. Cancel-safe.
    pub(super) async fn receive(&mut self) {
        if self.has_space()
            && let Some(call) = self.incoming.recv().await
        {
            return self.push(Instant::now(), call);
        }
        std::future::pending::<()>().await;
    }

    /// Moves calls from the channel to the queue without waiting.
    pub(super) fn receive_ready(&mut self) {
        let mut now = None;
        while self.has_space()
            && let Ok(call) = self.incoming.try_recv()
        {
            self.push(*now.get_or_insert_with(Instant::now), call);
        }
    }

    fn has_space(&self) -> bool {
        self.waiting.len() < self.incoming.max_capacity()
    }

    fn push(&mut self, arrived_at: Instant, call: C) {
        self.size += call.size();
        self.waiting.push_back((arrived_at, call));
    }

    /// Returns the total size of the waiting calls.
    pub(super) fn size(&self) -> usize {
        self.size
    }

    /// Returns the waiting calls, oldest first.
    pub(super) fn calls(&self) -> impl Iterator<Item = &C> {
        self.waiting.iter().map(|(_, call)| call)
    }

    /// Returns the time the next batch is due, or `None` if the queue is empty or too many batches are in flight.
    pub(super) fn next_batch_at(&self, in_flight: usize) -> Option<Instant> {
        let &(arrived_at, _) = self.waiting.front()?;
        let threshold = self.thresholds.get(in_flight)?;
        let (size, window) = (threshold.size, threshold.window_for(self.expected_size));
        let (target_size, window_start) = match in_flight {
            0 if arrived_at > self.last_completed_at + IDLE_THRESHOLD => (0, arrived_at),
            // Wait for the callers of the last batch to send their next calls. Otherwise, the callers would split into
            // two groups that take turns, which halves the batch size.
            0 => (size.min(self.expected_size), arrived_at.max(self.last_completed_at)),
            _ => (size, arrived_at),
        };
        let due = if self.size >= target_size {
            arrived_at
        } else {
            window_start + window
        };
        Some(due).max(self.paused_until)
    }

    /// Dequeues calls, oldest first, until the next call would push their total `cost` over `budget`. The first call is
    /// always dequeued, even if it exceeds the budget.
    pub(super) fn take(&mut self, budget: usize, cost: impl Fn(&C) -> usize) -> Vec<C> {
        let (mut calls, mut total) = (Vec::new(), 0);
        while let Some((_, call)) = self
            .waiting
            .pop_front_if(|(_, call)| calls.is_empty() || total + cost(call) <= budget)
        {
            total += cost(&call);
            self.size -= call.size();
            calls.push(call);
        }
        calls
    }

    /// Removes the calls for which `reason` returns `Some`, and returns each call with its reason.
    pub(super) fn extract_if<R>(&mut self, mut reason: impl FnMut(&C) -> Option<R>) -> Vec<(C, R)> {
        // Fast path: usually no call matches, so avoid rebuilding the queue.
        let first_match = self
            .calls()
            .enumerate()
            .find_map(|(index, call)| Some((index, reason(call)?)));
        let Some((index, first)) = first_match else {
            return Vec::new();
        };
        let (mut removed, mut first) = (Vec::new(), Some(first));
        for (arrived_at, call) in self.waiting.split_off(index) {
            self.size -= call.size();
            match first.take().or_else(|| reason(&call)) {
                Some(reason) => removed.push((call, reason)),
                None => self.push(arrived_at, call),
            }
        }
        removed
    }

    /// Records that a batch has completed. `size` is the total size of this queue's calls in the batch.
    pub(super) fn record_completion(&mut self, size: usize) {
        if size > 0 {
            self.expected_size = size + self.size;
            self.last_completed_at = Instant::now();
        }
    }

    /// Requeues the calls of a failed batch at the front and starts a short backoff.
    pub(super) fn retry(&mut self, calls: Vec<C>) {
        let now = Instant::now();
        for call in calls.into_iter().rev() {
            self.size += call.size();
            self.waiting.push_front((now, call));
        }
        self.paused_until = Some(now + RETRY_DELAY);
    }

    /// Cancels any backoff caused by a failed batch.
    pub(super) fn cancel_backoff(&mut self) {
        self.paused_until = None;
    }

    /// Closes the queue to new calls, and returns the calls that are still queued.
    pub(super) fn close(mut self) -> impl Iterator<Item = C> {
        self.incoming.close();
        let incoming = std::iter::from_fn(move || self.incoming.try_recv().ok());
        self.waiting.into_iter().map(|(_, call)| call).chain(incoming)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const BATCH_THRESHOLDS: &[BatchThreshold] = &[
        BatchThreshold::new(8, Duration::from_millis(2)),
        BatchThreshold::new(4, Duration::from_millis(5)),
    ];

    impl Call for u32 {}

    struct TestQueue(Queue<u32>, Sender<u32>);

    impl TestQueue {
        /// Returns a queue whose last batch has just completed.
        fn after_batch_of(size: usize) -> Self {
            let (mut queue, sender) = Queue::new(10, BATCH_THRESHOLDS);
            queue.record_completion(size);
            Self(queue, sender)
        }

        fn send(&mut self, calls: std::ops::Range<u32>) {
            calls.for_each(|call| self.1.send(call).unwrap());
            self.0.receive_ready();
        }

        fn wait_ms(&self, in_flight: usize) -> Option<u128> {
            Some(
                self.0
                    .next_batch_at(in_flight)?
                    .duration_since(Instant::now())
                    .as_millis(),
            )
        }
    }

    #[tokio::test(start_paused = true)]
    async fn single_caller_does_not_wait() {
        let mut queue = TestQueue::after_batch_of(1);
        assert_eq!(queue.wait_ms(0), None);
        queue.send(0..1);
        assert_eq!(queue.wait_ms(0), Some(0));
    }

    #[tokio::test(start_paused = true)]
    async fn window_only_grows_with_many_callers() {
        const GROWING: &[BatchThreshold] =
            &[BatchThreshold::new(256, Duration::from_millis(2)).growing_to(Duration::from_millis(5))];
        for (callers, expected) in [(1, 0), (16, 2), (25, 2), (50, 4), (128, 5), (10_000, 5)] {
            let (mut queue, sender) = Queue::new(10, GROWING);
            queue.record_completion(callers);
            let mut queue = TestQueue(queue, sender);
            queue.send(0..1);
            assert_eq!(queue.wait_ms(0), Some(expected), "{callers} callers");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn first_call_after_quiet_period_does_not_wait() {
        let mut queue = TestQueue::after_batch_of(5);
        advance(2 * IDLE_THRESHOLD).await;
        queue.send(0..1);
        assert_eq!(queue.wait_ms(0), Some(0));
    }

    #[tokio::test(start_paused = true)]
    async fn batch_waits_for_previous_callers_to_return() {
        let mut queue = TestQueue::after_batch_of(0);
        queue.send(0..2);
        advance(Duration::from_millis(3)).await;
        queue.0.record_completion(2);
        queue.send(2..3);
        assert_eq!(queue.wait_ms(0), Some(2));
        queue.send(3..4);
        assert_eq!(queue.wait_ms(0), Some(0));
    }

    #[tokio::test(start_paused = true)]
    async fn threshold_depends_on_batches_in_flight() {
        let mut queue = TestQueue::after_batch_of(100);
        queue.send(0..3);
        assert_eq!(
            [0, 1, 2].map(|batches| queue.wait_ms(batches)),
            [Some(2), Some(5), None]
        );
        queue.send(3..8);
        assert_eq!(
            [0, 1, 2].map(|batches| queue.wait_ms(batches)),
            [Some(0), Some(0), None]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn failed_batch_is_retried_first_after_backoff() {
        let mut queue = TestQueue::after_batch_of(0);
        queue.send(0..5);
        let batch = queue.0.take(2, |_| 1);
        assert_eq!(batch, [0, 1]);
        queue.0.retry(batch);
        assert_eq!(queue.wait_ms(0), Some(RETRY_DELAY.as_millis()));
        queue.0.cancel_backoff();
        assert_eq!(queue.wait_ms(0), Some(0));
        assert_eq!(queue.0.take(2, |_| 9), [0], "the first call may exceed the budget");
    }

    #[test]
    fn removing_calls_keeps_order() {
        let mut queue = TestQueue::after_batch_of(0);
        queue.send(0..5);
        assert_eq!(
            queue.0.extract_if(|call| (call % 2 == 1).then_some(call * 10)),
            [(1, 10), (3, 30)]
        );
        assert_eq!((queue.0.size, queue.0.take(9, |_| 1)), (3, vec![0, 2, 4]));
    }

    #[test]
    fn full_or_closed_queue_rejects_calls() {
        let mut queue = TestQueue::after_batch_of(0);
        queue.send(0..10);
        queue.send(10..20);
        assert_eq!(queue.1.send(20), Err(Failure::Overloaded));
        assert!(queue.0.close().eq(0..20));
        assert_eq!(queue.1.send(20), Err(Failure::ShuttingDown));
    }
}
