//! Admission control, which keeps floods of calls from delaying renewals (ADR 25).
//!
//! [`monitor_load`] measures how late a timer on the API runtime fires, and derives a [`RateLimit`] from that delay.
//! While a limit is in effect, calls queue in a [`Lane`], in which connections take turns. Renewals bypass the lanes.

mod monitor;
mod paced_queue;
mod rate_limit;

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use parking_lot::Mutex;
use rand::Rng as _;
use tokio::{
    sync::Mutex as AsyncMutex,
    task::yield_now,
    time::{Instant, sleep, sleep_until, timeout_at},
};

use self::rate_limit::RateLimit;
pub use self::{
    monitor::monitor_load,
    paced_queue::{PacedQueue, has_backlog},
};
use super::{
    Limits,
    connection::{CHARGED_MAX_BYTES, Connection, Origin},
};
use crate::{
    fair_queue::{self, FairQueue, with_priority},
    metrics::Stage,
    service::{call_kind::Lane, status::with_quota},
    wire::{ApiError, Reason, WriteOutcome},
};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY_MS: Range<u64> = 250..1_000;
/// A large page counts as this many calls.
const LARGE_PAGE_COST: u32 = 12;

pub(in crate::service) struct AdmissionControl {
    rate_limit: Mutex<RateLimit>,
    /// True while a rate limit is in effect. When false, calls don't need to lock `rate_limit`.
    is_limited: AtomicBool,
    /// The number of calls that have started since the last load probe, weighted by their cost.
    started_calls: AtomicU32,
    /// The number of calls that are waiting or running, weighted by their cost.
    pending: AtomicU32,
    /// The number of requests for large pages that have been admitted since the last load probe.
    large_pages: AtomicU32,
    started_at: Instant,
    probe_overdue_at_ms: AtomicU64,
    rejections: AtomicU64,
    lanes: [AsyncMutex<()>; Lane::COUNT],
    /// Held by the call that waits for the rate limit's next slot.
    slots: AsyncMutex<()>,
    overdue: PacedQueue,
    large_page_queue: FairQueue,
    memory_waiters: FairQueue,
}

impl Default for AdmissionControl {
    fn default() -> Self {
        Self {
            rate_limit: Mutex::new(RateLimit::new()),
            is_limited: AtomicBool::new(false),
            started_calls: AtomicU32::new(0),
            pending: AtomicU32::new(0),
            large_pages: AtomicU32::new(0),
            started_at: Instant::now(),
            probe_overdue_at_ms: AtomicU64::new(u64::MAX),
            rejections: AtomicU64::new(0),
            lanes: Default::default(),
            slots: AsyncMutex::default(),
            overdue: PacedQueue::default(),
            large_page_queue: FairQueue::default(),
            memory_waiters: FairQueue::default(),
        }
    }
}

impl AdmissionControl {
    fn is_overloaded(&self) -> bool {
        self.is_limited.load(Relaxed)
    }

    fn count_pending(&self, cost: u32) -> PendingGuard<'_> {
        self.pending.fetch_add(cost, Relaxed);
        PendingGuard {
            pending: &self.pending,
            cost,
        }
    }

    /// Returns true if the next load probe is overdue. A sudden burst of calls delays the probe itself, so this check
    /// detects the burst before the probe can impose a rate limit.
    fn is_probe_overdue(&self) -> bool {
        let overdue_at = self.probe_overdue_at_ms.load(Relaxed);
        overdue_at != u64::MAX && self.uptime_ms() > overdue_at
    }

    fn uptime_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis().try_into().unwrap_or(u64::MAX)
    }

    /// Increments the rejection counter, and returns the error for the rejected call.
    pub(in crate::service) fn reject(&self, lane: Lane) -> ApiError {
        self.rejections.fetch_add(1, Relaxed);
        let message = "this node is overloaded and is prioritizing lease renewals; send fewer concurrent requests";
        let error = ApiError {
            retry_after: Some(Duration::from_millis(rand::rng().random_range(RETRY_DELAY_MS))),
            outcome: (lane != Lane::Reads).then_some(WriteOutcome::NotApplied),
            ..ApiError::new(Reason::Overloaded, message)
        };
        with_quota(error, "node", "CPU time")
    }

    /// Waits until the rate limit allows `cost` more calls, then yields so that the runtime can run other tasks first.
    async fn wait_for_slot(&self, cost: u32) {
        let turn = self.slots.lock().await;
        let slot = self.rate_limit.lock().next_slot(Instant::now());
        if let Some(slot) = slot {
            sleep_until(slot).await;
        }
        // Charge the rate limit only after the sleep, so that a call that is canceled while waiting doesn't consume any
        // slots.
        self.rate_limit.lock().take_slots(cost, Instant::now());
        drop(turn);
        // Let the runtime run other tasks and poll the sockets first.
        yield_now().await;
        self.started_calls.fetch_add(cost, Relaxed);
    }
}

/// A guard that counts a call as pending until the guard is dropped. The call is weighted by its cost.
pub(in crate::service) struct PendingGuard<'a> {
    pending: &'a AtomicU32,
    cost: u32,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.pending.fetch_sub(self.cost, Relaxed);
    }
}

/// Waits until a call is admitted. The wait in `lane` is limited to half of the time remaining until `deadline`. Fails
/// if that wait times out on an overloaded node, unless the lane never rejects calls. Hold the returned guard until the
/// response is ready.
pub(in crate::service) async fn admit(
    lane: Option<Lane>,
    connection: &Connection,
    deadline: impl FnOnce() -> Instant,
) -> Result<Option<PendingGuard<'static>>, Box<ApiError>> {
    let control = &connection.limits.admission;
    let pending = lane.map(|_| control.count_pending(1));
    match lane {
        Some(lane) if must_wait(connection) => {
            Box::pin(wait_in_lane(lane, connection, deadline())).await?;
        }
        _ => drop(control.started_calls.fetch_add(1, Relaxed)),
    }
    Ok(pending)
}

/// Returns true while the calls of a connection have to wait for admission.
pub fn must_wait(connection: &Connection) -> bool {
    let control = &connection.limits.admission;
    (control.is_overloaded() || control.is_probe_overdue()) && matches!(connection.origin, Origin::Client(_))
}

pub(super) async fn wait_in_lane(lane: Lane, connection: &Connection, deadline: Instant) -> Result<(), Box<ApiError>> {
    let control = &connection.limits.admission;
    let (now, _stage) = (Instant::now(), Stage::Admission.start());
    let wait = async {
        let _first_of_connection = connection.turns[lane as usize].lock().await;
        let _first_in_lane = with_priority(control.lanes[lane as usize].lock()).await;
        with_priority(control.wait_for_slot(1)).await;
    };
    let result = timeout_at(now + WAIT_TIMEOUT.min((deadline - now) / 2), wait).await;
    if result.is_ok() {
        return Ok(());
    }
    if !lane.may_reject() {
        // Pace the calls that bypass the rate limit. Otherwise, a flood of calls with very short timeouts would all
        // start at once.
        let _first_of_connection = connection.overdue_turn.lock().await;
        control.overdue.wait(connection.client_key()).await;
        control.started_calls.fetch_add(1, Relaxed);
        return Ok(());
    }
    Err(control.reject(lane).into())
}

impl Limits {
    /// Waits until a large page of instances may be built. Large pages are built one at a time, interleaved with other
    /// work, and only while connections are within their memory limit.
    pub(in crate::service) async fn admit_large_page(&self) -> fair_queue::Turn<'_> {
        let (_pending, _stage) = (self.admission.count_pending(LARGE_PAGE_COST), Stage::Admission.start());
        let turn = self.admission.large_page_queue.turn().await;
        // A large page consumes several slots of the rate limit. Under overload, acquire them one at a time, so that
        // queued calls can be admitted in between.
        let steps = if self.admission.is_overloaded() {
            LARGE_PAGE_COST
        } else {
            1
        };
        for _ in 0..steps {
            with_priority(self.admission.wait_for_slot(LARGE_PAGE_COST / steps)).await;
        }
        while self.is_memory_exhausted() {
            with_priority(sleep(PROBE_INTERVAL)).await;
        }
        self.admission.large_pages.fetch_add(1, Relaxed);
        turn
    }

    /// Waits until memory is available to send a watch's changes. Unlike pages of results, changes don't count towards
    /// the rate limit. A single write can wake thousands of watches, and that burst must not be mistaken for a flood of
    /// calls.
    pub(in crate::service) async fn wait_for_memory(&self) -> fair_queue::Turn<'_> {
        let turn = self.admission.memory_waiters.turn().await;
        while self.is_memory_exhausted() {
            with_priority(sleep(PROBE_INTERVAL)).await;
        }
        turn
    }

    /// Returns true while the memory charged to connections exceeds the limit. Senders of large messages must then call
    /// [`Self::wait_for_memory`].
    pub(in crate::service) fn is_memory_exhausted(&self) -> bool {
        self.connections.charged_bytes() > CHARGED_MAX_BYTES
    }
}

/// Returns the number of calls that this process has rejected because of overload.
pub fn overload_rejections() -> u64 {
    Limits::of_process().admission.rejections.load(Relaxed)
}

/// Returns true while admission control is rate-limiting calls.
pub fn is_overloaded() -> bool {
    Limits::of_process().admission.is_overloaded()
}
