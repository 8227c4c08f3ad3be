//! An open watch, which turns the hub's deliveries into messages.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::FutureExt as _;
use tokio::{sync::mpsc::Permit, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::Instrument as _;

use super::{
    super::{
        call::{Freshness, ResponseSender, SendError, header, stalled},
        paging::fill_instances,
        status::{CallKind, detail},
    },
    step::{CHANGES_MAX, CHANGES_MAX_BYTES, Part, next_changes, reset_to_proto},
};
use crate::{
    model::{Revision, Selector},
    node::{Node, NodeError},
    registry::State,
    watch::{Changes, Delivery, ResetReason, Watch},
    wire::{
        ApiError,
        instance::encoded_put,
        member::encoded_position,
        raw,
        request::{self, WatchStart},
        v1,
    },
};

/// The number of changes at which a step stops taking further queued revisions.
const JOINED_MAX: usize = 1_000;
/// The batching window grows by this much per open watch on the node. After sending changes, a watch waits out the
/// window, so that its next message contains everything that happened meanwhile. An idle watch doesn't wait.
const WINDOW_PER_WATCH: Duration = Duration::from_micros(30);
/// The maximum batching window.
const WINDOW_MAX: Duration = Duration::from_millis(20);
/// A watch counts as busy only if a delivery has at least this many changes.
const BUSY_CHANGES: u32 = 4;
/// A watch counts as busy only if its changes are at most this far apart on average. Busy watches get a longer
/// batching window, which leaves more CPU time for writes.
const BUSY_GAP: Duration = Duration::from_millis(2);
/// Replaces `WINDOW_PER_WATCH` for a busy watch.
const BUSY_WINDOW_PER_WATCH: Duration = Duration::from_micros(150);
/// The maximum batching window of a busy watch.
const BUSY_WINDOW_MAX: Duration = Duration::from_millis(50);
/// The minimum batching window. A shorter one isn't worth a timer.
const WINDOW_MIN: Duration = Duration::from_millis(1);
/// The minimum interval between `max_age` checks.
const AGE_CHECK_MIN: Duration = Duration::from_millis(5);

/// The reason why a watch terminated.
#[derive(Debug)]
pub(super) enum WatchEnd {
    /// The client cancelled the watch.
    Cancelled,
    /// The client has disconnected.
    Disconnected,
    /// The watch failed with an error to send to the client.
    Failed(Box<ApiError>),
}

/// The last time at which the watcher was caught up, and the age of the node's state at that time.
#[derive(Clone, Copy, Debug)]
struct Complete {
    at: Instant,
    age: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct RunningWatch {
    node: NodeHandle,
    watch_id: i64,
    watch: Watch,
    selector: Arc<Selector>,
    /// Whether the watch starts with a snapshot. If not, it immediately sends waiting changes or a progress message, so
    /// that the client knows that the watch is open.
    begins_with_snapshot: bool,
    progress_interval: Duration,
    max_age: Option<Duration>,
    complete: Complete,
    sent_at: Instant,
    /// The batching window before the next message. Set only if the last delivery drained the queue.
    batching_window: Option<Duration>,
}

/// A node whose debug output is only its name.
#[derive(Clone)]
struct NodeHandle(Node);

impl std::fmt::Debug for NodeHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.name().fmt(f)
    }
}

impl RunningWatch {
    /// Opens a watch.
    ///
    /// # Errors
    /// The node's state is older than `max_age` and can't be refreshed, or the node rejects the watch.
    pub(super) async fn open(
        node: Node,
        watch_id: i64,
        wanted: request::Watch,
        deadline: Instant,
    ) -> Result<Self, Box<ApiError>> {
        if too_old(&node, wanted.max_age) {
            node.refresh_age(deadline).await;
            if too_old(&node, wanted.max_age) {
                return Err(no_quorum(&node));
            }
        }
        // Read the age before the watch starts. The state that the watch starts with can only be fresher.
        let complete = Complete {
            at: Instant::now(),
            age: node.age(),
        };
        let opened = node.watch(wanted.selector.clone(), wanted.start, deadline).await;
        let opened = opened.map_err(|error| Box::new(detail(error, CallKind::Read)))?;
        Ok(Self {
            node: NodeHandle(node),
            watch_id,
            watch: opened,
            selector: Arc::new(wanted.selector),
            begins_with_snapshot: wanted.start == WatchStart::Snapshot,
            progress_interval: wanted.progress_interval,
            max_age: wanted.max_age,
            complete,
            sent_at: Instant::now(),
            batching_window: None,
        })
    }

    /// Sends messages until the watch terminates.
    pub(super) async fn run(
        mut self,
        responses: &ResponseSender<raw::SharedWatchResponse>,
        cancel: &CancellationToken,
    ) -> WatchEnd {
        let stop = self.node.0.stopping();
        let span = tracing::debug_span!("watch", id = self.watch_id);
        let serve = async {
            match self.serve(responses).await {
                Ok(never) => match never {},
                Err(end) => end,
            }
        };
        tokio::select! {
            biased;
            () = stop.cancelled() => shutting_down(),
            () = cancel.cancelled() => WatchEnd::Cancelled,
            () = responses.closed() => WatchEnd::Disconnected,
            end = serve.instrument(span) => end,
        }
    }

    async fn serve(
        &mut self,
        responses: &ResponseSender<raw::SharedWatchResponse>,
    ) -> Result<std::convert::Infallible, WatchEnd> {
        if !self.begins_with_snapshot {
            match self.watch.next_joined(JOINED_MAX).now_or_never() {
                Some(delivery) => self.deliver(responses, delivery).await?,
                None => self.send_progress(responses).await?,
            }
        }
        loop {
            self.wait_for_window().await;
            let progress_at = self.sent_at + self.progress_interval;
            let check_at = self.age_check_at()?;
            let woken = tokio::select! {
                // Deliver changes first, because progress must not overtake them.
                biased;
                delivery = self.watch.next_joined(JOINED_MAX) => Some(delivery),
                () = tokio::time::sleep_until(progress_at.min(check_at)) => None,
            };
            match woken {
                Some(delivery) => {
                    self.deliver(responses, delivery).await?;
                }
                None if Instant::now() >= progress_at => self.send_progress(responses).await?,
                None => {}
            }
        }
    }

    /// Waits for the batching window, if one is set. Watches with the same window continue at the same time, so that
    /// those with equal selectors get the same step, which is then encoded only once.
    async fn wait_for_window(&mut self) {
        let Some(batching_window) = self.batching_window.take() else {
            return;
        };
        if batching_window >= WINDOW_MIN {
            tokio::time::sleep(until_window_end(self.node.0.uptime(), batching_window)).await;
        }
    }

    /// Returns the time of the next age check, or an error if the node's state is older than `max_age`.
    fn age_check_at(&self) -> Result<Instant, WatchEnd> {
        let Some(max_age) = self.max_age else {
            return Ok(Instant::now() + request::PROGRESS_MAX);
        };
        match self.node.0.age() {
            Some(age) if age <= max_age => Ok(Instant::now() + age_check_delay(max_age - age)),
            _ => Err(WatchEnd::Failed(no_quorum(&self.node.0))),
        }
    }

    async fn deliver(
        &mut self,
        responses: &ResponseSender<raw::SharedWatchResponse>,
        delivery: Delivery,
    ) -> Result<(), WatchEnd> {
        match delivery {
            Delivery::Snapshot { state, reset } => self.send_snapshot(responses, state, reset).await,
            Delivery::Changes { changes, revision } => {
                let has_all = self.watch.is_drained() && !self.watch.is_catching_up();
                let busy = is_busy(changes.len(), self.sent_at.elapsed());
                self.batching_window = has_all.then(|| batching_window(self.node.0.hub().watches(), busy));
                self.send_changes(responses, &changes, revision).await
            }
        }
    }

    async fn send_snapshot(
        &mut self,
        responses: &ResponseSender<raw::SharedWatchResponse>,
        state: State,
        reset: Option<ResetReason>,
    ) -> Result<(), WatchEnd> {
        let revision = state.revision();
        let mut reset = reset.map(reset_to_proto);
        let mut after = None;
        loop {
            let permit = self.reserve(responses).await?;
            let filled = fill_instances(&state, &self.selector, after, CHANGES_MAX, CHANGES_MAX_BYTES).await;
            let filled = filled.map_err(|_stopping| shutting_down())?;
            let mut message = self.message(v1::watch_response::Kind::Snapshot, revision, filled.more);
            message.rest.changes = filled.elements.iter().map(|record| encoded_put(record)).collect();
            message.rest.reset = reset.take();
            self.send(permit, message);
            if !filled.more {
                return Ok(());
            }
            after = filled.elements.last().map(|record| record.key().clone());
        }
    }

    async fn send_changes(
        &mut self,
        responses: &ResponseSender<raw::SharedWatchResponse>,
        changes: &Changes,
        revision: Revision,
    ) -> Result<(), WatchEnd> {
        let mut from = 0;
        loop {
            let permit = self.reserve(responses).await?;
            let Part { shared, own, more } = next_changes(changes, &mut from);
            let mut message = self.message(v1::watch_response::Kind::Changes, revision, more);
            (message.changes, message.rest.changes) = (shared, own);
            self.send(permit, message);
            if !more {
                return Ok(());
            }
        }
    }

    async fn send_progress(&mut self, responses: &ResponseSender<raw::SharedWatchResponse>) -> Result<(), WatchEnd> {
        let permit = self.reserve(responses).await?;
        let revision = self.watch.position();
        let message = self.message(v1::watch_response::Kind::Progress, revision, false);
        self.send(permit, message);
        Ok(())
    }

    /// Waits until the stream's buffer has space. Callers build a message only after that.
    async fn reserve<'o>(
        &self,
        responses: &'o ResponseSender<raw::SharedWatchResponse>,
    ) -> Result<Permit<'o, raw::SharedWatchResponse>, WatchEnd> {
        responses.reserve_in_time().await.map_err(|no_room| match no_room {
            SendError::Disconnected => WatchEnd::Disconnected,
            SendError::Stalled => WatchEnd::Failed(Box::new(stalled("watch"))),
        })
    }

    /// Builds a message that brings the client's view to `revision`. With `more`, other messages of the same step
    /// follow, and only the last of them has a position.
    fn message(&mut self, kind: v1::watch_response::Kind, revision: Revision, more: bool) -> raw::SharedWatchResponse {
        self.note_complete();
        let node = &self.node.0;
        let age = self.complete.age.map(|age| age + self.complete.at.elapsed());
        let rest = raw::WatchResponse {
            watch_id: self.watch_id,
            header: header(node, revision, Freshness::Stale(age)).encoded(),
            kind: kind.into(),
            position: if more {
                Bytes::new()
            } else {
                encoded_position(node.position(revision))
            },
            more,
            ..raw::WatchResponse::default()
        };
        raw::SharedWatchResponse {
            rest,
            changes: Bytes::new(),
        }
    }

    /// Updates the age of the view. If nothing is waiting for the watcher, the view is as old as the node's state.
    /// Otherwise it keeps ageing from the last time at which nothing was waiting.
    fn note_complete(&mut self) {
        let node = &self.node.0;
        // Read the age before the revision, so that a concurrent change can only overestimate the age.
        let complete = Complete {
            at: Instant::now(),
            age: node.age(),
        };
        let present = node.revision();
        if self.watch.position() >= present {
            self.complete = complete;
        }
    }

    fn send(&mut self, permit: Permit<'_, raw::SharedWatchResponse>, message: raw::SharedWatchResponse) {
        permit.send(message);
        self.sent_at = Instant::now();
    }
}

/// Returns whether the change rate makes a watch busy. `after` is the time since the previous message.
fn is_busy(changes: usize, after: Duration) -> bool {
    let changes = u32::try_from(changes).unwrap_or(u32::MAX);
    changes >= BUSY_CHANGES && after <= BUSY_GAP.saturating_mul(changes)
}

/// Returns the batching window. The cost of a change grows with the number of watches that receive it. Without
/// batching, many watches would leave no processor time for writes, and each message would cost more than its content.
fn batching_window(watches: usize, busy: bool) -> Duration {
    let watches = u32::try_from(watches).unwrap_or(u32::MAX);
    let (per_watch, max) = if busy {
        (BUSY_WINDOW_PER_WATCH, BUSY_WINDOW_MAX)
    } else {
        (WINDOW_PER_WATCH, WINDOW_MAX)
    };
    per_watch.saturating_mul(watches).min(max)
}

/// Returns the time until `uptime` reaches the next multiple of `batching_window`. Skips a multiple that is less than a
/// quarter of `batching_window` away.
fn until_window_end(uptime: Duration, batching_window: Duration) -> Duration {
    let earliest = uptime + batching_window / 4;
    let past_turn = Duration::from_nanos_u128(earliest.as_nanos() % batching_window.as_nanos().max(1));
    earliest - past_turn + batching_window - uptime
}

/// Returns the delay before the next check of an age that is `left` below its limit. The delay is capped, because a
/// caller may set a `max_age` that exceeds the range of an `Instant`.
fn age_check_delay(left: Duration) -> Duration {
    left.clamp(AGE_CHECK_MIN, request::PROGRESS_MAX)
}

fn too_old(node: &Node, max_age: Option<Duration>) -> bool {
    max_age.is_some_and(|max_age| node.age().is_none_or(|age| age > max_age))
}

fn shutting_down() -> WatchEnd {
    WatchEnd::Failed(Box::new(detail(NodeError::ShuttingDown, CallKind::Read)))
}

/// Returns the error for a watch whose `max_age` is exceeded: the node hears from no quorum, even if it knows a leader.
fn no_quorum(node: &Node) -> Box<ApiError> {
    let leader = node.leader().map(|leader| leader.name.clone());
    Box::new(detail(NodeError::NoQuorum { leader }, CallKind::Read))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batching_window_grows_up_to_maximum() {
        assert!(batching_window(0, false) < WINDOW_MIN && batching_window(33, false) < WINDOW_MIN);
        assert_eq!(batching_window(334, false), Duration::from_micros(10_020));
        assert_eq!(batching_window(50_000, false), WINDOW_MAX);
        assert_eq!(batching_window(usize::MAX, false), WINDOW_MAX);
    }

    #[test]
    fn busy_watches_wait_longer() {
        assert!(batching_window(0, true) < WINDOW_MIN && batching_window(6, true) < WINDOW_MIN);
        assert_eq!(batching_window(300, true), Duration::from_micros(45_000));
        assert_eq!(batching_window(50_000, true), BUSY_WINDOW_MAX);
    }

    #[test]
    fn equal_windows_end_together() {
        let ms = Duration::from_millis;
        let turns = [0, 1, 9, 14, 15, 16, 29, 30].map(|uptime| ms(uptime) + until_window_end(ms(uptime), ms(20)));
        assert_eq!(turns, [20, 20, 20, 20, 40, 40, 40, 40].map(ms));
        for uptime in [0, 1, 7, 1_000_003] {
            let wait = until_window_end(ms(uptime), WINDOW_MIN);
            assert!(wait >= WINDOW_MIN / 4 && wait <= WINDOW_MIN * 5 / 4, "{wait:?}");
        }
    }

    #[test]
    fn frequent_changes_make_watch_busy() {
        let ms = Duration::from_millis;
        assert!(is_busy(6, ms(10)) && is_busy(4, ms(8)) && is_busy(usize::MAX, ms(10_000)));
        assert!(!is_busy(1, Duration::ZERO) && !is_busy(3, ms(1)), "few");
        assert!(!is_busy(10, ms(100)), "the changes are too far apart");
    }

    #[test]
    fn huge_max_age_does_not_overflow() {
        for (left, after) in [
            (Duration::ZERO, AGE_CHECK_MIN),
            (Duration::from_secs(3), Duration::from_secs(3)),
            (Duration::MAX, request::PROGRESS_MAX),
        ] {
            assert_eq!(age_check_delay(left), after);
            assert!(Instant::now().checked_add(after).is_some());
        }
    }
}
