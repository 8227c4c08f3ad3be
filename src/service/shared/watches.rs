//! The maximum age and the batching of watches.

use std::time::Duration;

use tokio::time::Instant;

use crate::{
    node::{Node, NodeError},
    wire::{ApiError, request},
};

/// The maximum number of buffered messages on a stream that multiplexes several watches.
pub(in crate::service) const STREAM_BUFFER_LEN: usize = 4;
/// Messages up to this size are sent even while the memory budget for responses is exhausted. Larger messages must wait
/// for memory, because a single write can make every watch build a message at the same time.
pub(in crate::service) const UNTHROTTLED_MESSAGE_MAX_BYTES: usize = 4 << 10;
/// The minimum interval between `max_age` checks.
pub(in crate::service) const MIN_AGE_CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// The amount by which each watch with recent changes lengthens the batching window.
const BATCH_WINDOW_PER_WATCH: Duration = Duration::from_micros(30);
pub(in crate::service) const MAX_BATCH_WINDOW: Duration = Duration::from_millis(20);
/// Batching windows shorter than this are skipped, because they aren't worth the cost of a timer.
pub(in crate::service) const MIN_BATCH_WINDOW: Duration = Duration::from_millis(1);
/// The minimum number of changes per delivery for a watch to be considered busy. Busy watches use a longer batching
/// window.
const BUSY_WATCH_MIN_CHANGES: u32 = 4;
/// A watch is considered busy only if its changes arrive at most this far apart on average.
const BUSY_WATCH_MAX_INTERVAL: Duration = Duration::from_millis(2);
const BUSY_BATCH_WINDOW_PER_WATCH: Duration = Duration::from_micros(150);
pub(in crate::service) const MAX_BUSY_BATCH_WINDOW: Duration = Duration::from_millis(50);

/// Progress messages are due at multiples of this, so that a node wakes up once for many of them.
const PROGRESS_GRID: Duration = Duration::from_millis(25);

pub(in crate::service) type Result<T, E = Box<ApiError>> = std::result::Result<T, E>;

/// Fails with `NO_QUORUM` if the node's state is older than `max_age` and can't be refreshed.
pub(in crate::service) async fn ensure_recent(node: &Node, max_age: Option<Duration>, deadline: Instant) -> Result<()> {
    if check_age(node, max_age).is_err() {
        node.refresh_age(deadline).await;
        check_age(node, max_age)?;
    }
    Ok(())
}

/// Returns the time until the node's state is older than `max_age`. Fails with `NO_QUORUM` if it is already older.
pub(in crate::service) fn check_age(node: &Node, max_age: Option<Duration>) -> Result<Duration> {
    let Some(max_age) = max_age else {
        return Ok(Duration::MAX);
    };
    node.age().and_then(|age| max_age.checked_sub(age)).ok_or_else(|| {
        let leader = node.leader().map(|leader| leader.name.clone());
        api_error(NodeError::NoQuorum { leader })
    })
}

/// Returns the delay before the next age check. The cap keeps a huge `max_age` from overflowing an `Instant`.
pub(in crate::service) fn age_check_delay(remaining: Duration) -> Duration {
    remaining.clamp(MIN_AGE_CHECK_INTERVAL, request::MAX_PROGRESS_INTERVAL)
}

/// Returns the time for the next progress message of a stream that sent its last message at `sent_at`.
pub(in crate::service) fn progress_due_at(node: &Node, sent_at: Instant, interval: Duration) -> Instant {
    let due_at = sent_at + interval;
    let uptime = node.uptime() + due_at.saturating_duration_since(Instant::now());
    due_at - Duration::from_nanos_u128(uptime.as_nanos() % PROGRESS_GRID.as_nanos())
}

/// Returns true if the rate of changes is high enough for the longer batching window. `changes` is the number of
/// changes that arrived within `elapsed`.
pub(in crate::service) fn is_busy(changes: usize, elapsed: Duration) -> bool {
    let changes = u32::try_from(changes).unwrap_or(u32::MAX);
    changes >= BUSY_WATCH_MIN_CHANGES && elapsed <= BUSY_WATCH_MAX_INTERVAL.saturating_mul(changes)
}

pub(in crate::service) fn batching_window(watches: usize, busy: bool) -> Duration {
    let watches = u32::try_from(watches).unwrap_or(u32::MAX);
    let (per_watch, max) = if busy {
        (BUSY_BATCH_WINDOW_PER_WATCH, MAX_BUSY_BATCH_WINDOW)
    } else {
        (BATCH_WINDOW_PER_WATCH, MAX_BATCH_WINDOW)
    };
    per_watch.saturating_mul(watches).min(max)
}

pub(in crate::service) fn api_error(error: NodeError) -> Box<ApiError> {
    Box::new(error.into())
}
