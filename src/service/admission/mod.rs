//! Admission control, which keeps floods of calls from delaying renewals (ADR 25).
//!
//! [`monitor_load`] measures how late a timer on the API runtime fires, and derives a [`RateLimit`] from that delay.
//! While a limit is in effect, calls queue in a [`Lane`], in which connections take turns. Renewals bypass the lanes.
//!
//! The admission state is process-wide, because all nodes in a process share the same runtime and memory.

mod paced_queue;
mod rate_limit;

use std::{
    convert::Infallible,
    ops::Range,
    sync::{
        LazyLock,
        atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed},
    },
    time::Duration,
};

use parking_lot::Mutex;
use rand::Rng as _;
use tokio::{
    runtime::Handle,
    sync::Mutex as AsyncMutex,
    task::yield_now,
    time::{Instant, sleep, sleep_until, timeout_at},
};

pub use self::paced_queue::{PacedQueue, has_backlog};
use self::rate_limit::{LoadSample, RateLimit, SEVERE_DELAY};
use super::{
    call_kind::CallKind,
    connection::{self, CHARGED_MAX_BYTES, Connection, Origin},
    status::with_quota,
    time_slice::take_longest_wait,
};
use crate::{
    fair_queue::{self, FairQueue, with_priority},
    metrics::Stage,
    wire::{ApiError, Reason, WriteOutcome},
};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// The probe interval while no calls are arriving. It is longer than the normal interval, so that an idle node wakes up
/// less often.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_millis(200);
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY_MS: Range<u64> = 250..1_000;
/// A large page counts as this many calls.
const LARGE_PAGE_COST: u32 = 12;
/// The approximate time that a large page continues to count as a pending call after the page is built. This accounts
/// for the CPU time spent sending the page.
const LARGE_PAGE_LINGER: Duration = Duration::from_millis(200);
/// The time for which connections may exceed their memory limit before eviction starts. A client that keeps reading its
/// responses drains them well within this time.
const EVICTION_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The period after an eviction during which further evictions skip `EVICTION_GRACE_PERIOD`. Repeated grace periods
/// would be costly, because all requests for large pages are blocked during a grace period.
const IMMEDIATE_EVICTION_PERIOD: Duration = Duration::from_secs(30);

static RATE_LIMIT: Mutex<RateLimit> = Mutex::new(RateLimit::new());
/// True while a rate limit is in effect. When false, calls don't need to lock `RATE_LIMIT`.
static IS_LIMITED: AtomicBool = AtomicBool::new(false);
/// The number of calls that have started since the last load probe, weighted by their cost.
static STARTED_CALLS: AtomicU32 = AtomicU32::new(0);
/// The number of calls that are waiting or running, weighted by their cost.
static PENDING: AtomicU32 = AtomicU32::new(0);
/// The number of requests for large pages that have been admitted since the last load probe.
static LARGE_PAGES: AtomicU32 = AtomicU32::new(0);
static PROBE_OVERDUE_AT_MS: AtomicU64 = AtomicU64::new(u64::MAX);
static REJECTIONS: AtomicU64 = AtomicU64::new(0);
static LANES: [AsyncMutex<()>; Lane::COUNT] = [const { AsyncMutex::const_new(()) }; Lane::COUNT];
static LARGE_PAGE_QUEUE: FairQueue = FairQueue::new(1);

/// An admission queue for one kind of call. The lanes share the rate limit equally, so that a flood of calls in one
/// lane doesn't block the other lanes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Reads,
    Registrations,
    /// Calls that will probably be rejected because their token is missing or unknown.
    Unauthenticated,
    /// Health checks and reflection, which need no token.
    Public,
    Others,
}

impl Lane {
    pub(super) const COUNT: usize = Self::Others as usize + 1;

    pub(super) fn of(kind: CallKind) -> Option<Self> {
        match kind {
            CallKind::Read => Some(Self::Reads),
            CallKind::Registration => Some(Self::Registrations),
            CallKind::Status | CallKind::Change => Some(Self::Others),
            CallKind::Renewal => None,
        }
    }

    /// Returns true if this lane rejects calls that have waited too long. The other lanes admit such calls, even if
    /// that exceeds the rate limit.
    fn may_reject(self) -> bool {
        !matches!(self, Self::Public | Self::Others)
    }
}

/// A guard that counts a call as pending until the guard is dropped. The call is weighted by its cost.
pub(super) struct PendingGuard(u32);

impl PendingGuard {
    fn new(cost: u32) -> Self {
        PENDING.fetch_add(cost, Relaxed);
        Self(cost)
    }
}

impl Drop for PendingGuard {
    fn drop(&mut self) {
        PENDING.fetch_sub(self.0, Relaxed);
    }
}

/// Waits until a call is admitted. The wait in `lane` is limited to half of the time remaining until `deadline`. Fails
/// if that wait times out on an overloaded node, unless the lane never rejects calls. Hold the returned guard until the
/// response is ready.
pub(super) async fn admit(
    lane: Option<Lane>,
    connection: &Connection,
    deadline: impl FnOnce() -> Instant,
) -> Result<Option<PendingGuard>, Box<ApiError>> {
    let pending = lane.map(|_| PendingGuard::new(1));
    match lane {
        Some(lane) if must_wait(connection) => {
            Box::pin(wait_in_lane(lane, connection, deadline())).await?;
        }
        _ => drop(STARTED_CALLS.fetch_add(1, Relaxed)),
    }
    Ok(pending)
}

/// Returns true while the calls of a connection have to wait for admission.
pub fn must_wait(connection: &Connection) -> bool {
    (is_overloaded() || is_probe_overdue()) && matches!(connection.origin, Origin::Client(_))
}

/// Returns true if the next load probe is overdue. A sudden burst of calls delays the probe itself, so this check
/// detects the burst before the probe can impose a rate limit.
fn is_probe_overdue() -> bool {
    let overdue_at = PROBE_OVERDUE_AT_MS.load(Relaxed);
    overdue_at != u64::MAX && uptime_ms() > overdue_at
}

fn uptime_ms() -> u64 {
    static STARTED_AT: LazyLock<Instant> = LazyLock::new(Instant::now);
    STARTED_AT.elapsed().as_millis().try_into().unwrap_or(u64::MAX)
}

pub(super) async fn wait_in_lane(lane: Lane, connection: &Connection, deadline: Instant) -> Result<(), Box<ApiError>> {
    static OVERDUE: PacedQueue = PacedQueue::new();
    let (now, _stage) = (Instant::now(), Stage::Admission.start());
    let wait = async {
        let _first_of_connection = connection.turns[lane as usize].lock().await;
        let _first_in_lane = with_priority(LANES[lane as usize].lock()).await;
        with_priority(wait_for_slot(1)).await;
    };
    let result = timeout_at(now + WAIT_TIMEOUT.min((deadline - now) / 2), wait).await;
    if result.is_ok() {
        return Ok(());
    }
    if !lane.may_reject() {
        // Pace the calls that bypass the rate limit. Otherwise, a flood of calls with very short timeouts would all
        // start at once.
        let _first_of_connection = connection.overdue_turn.lock().await;
        OVERDUE.wait(connection.client_key()).await;
        STARTED_CALLS.fetch_add(1, Relaxed);
        return Ok(());
    }
    Err(reject(lane).into())
}

/// Increments the rejection counter, and returns the error for the rejected call.
pub(super) fn reject(lane: Lane) -> ApiError {
    REJECTIONS.fetch_add(1, Relaxed);
    let message = "this node is overloaded and is prioritizing lease renewals; send fewer concurrent requests";
    let error = ApiError {
        retry_after: Some(Duration::from_millis(rand::rng().random_range(RETRY_DELAY_MS))),
        outcome: (lane != Lane::Reads).then_some(WriteOutcome::NotApplied),
        ..ApiError::new(Reason::Overloaded, message)
    };
    with_quota(error, "node", "CPU time")
}

/// Waits until the rate limit allows `cost` more calls, then yields so that the runtime can run other tasks first.
async fn wait_for_slot(cost: u32) {
    static SLOTS: AsyncMutex<()> = AsyncMutex::const_new(());
    let turn = SLOTS.lock().await;
    let slot = RATE_LIMIT.lock().next_slot(Instant::now());
    if let Some(slot) = slot {
        sleep_until(slot).await;
    }
    // Charge the rate limit only after the sleep, so that a call that is canceled while waiting doesn't consume any
    // slots.
    RATE_LIMIT.lock().take_slots(cost, Instant::now());
    drop(turn);
    // Let the runtime run other tasks and poll the sockets first.
    yield_now().await;
    STARTED_CALLS.fetch_add(cost, Relaxed);
}

/// Waits until a large page of instances may be built. Large pages are built one at a time, interleaved with other
/// work, and only while connections are within their memory limit.
pub(super) async fn admit_large_page() -> fair_queue::Turn<'static> {
    let (_pending, _stage) = (PendingGuard::new(LARGE_PAGE_COST), Stage::Admission.start());
    let turn = LARGE_PAGE_QUEUE.turn().await;
    // A large page consumes several slots of the rate limit. Under overload, acquire them one at a time, so that queued
    // calls can be admitted in between.
    let steps = if is_overloaded() { LARGE_PAGE_COST } else { 1 };
    for _ in 0..steps {
        with_priority(wait_for_slot(LARGE_PAGE_COST / steps)).await;
    }
    while is_memory_exhausted() {
        with_priority(sleep(PROBE_INTERVAL)).await;
    }
    LARGE_PAGES.fetch_add(1, Relaxed);
    turn
}

/// Waits until memory is available to send a watch's changes. Unlike pages of results, changes don't count towards the
/// rate limit. A single write can wake thousands of watches, and that burst must not be mistaken for a flood of calls.
pub(super) async fn wait_for_memory() -> fair_queue::Turn<'static> {
    static WAITERS: FairQueue = FairQueue::new(1);
    let turn = WAITERS.turn().await;
    while is_memory_exhausted() {
        with_priority(sleep(PROBE_INTERVAL)).await;
    }
    turn
}

/// Returns true while the memory charged to connections exceeds the limit. Senders of large messages must then call
/// [`wait_for_memory`].
pub(super) fn is_memory_exhausted() -> bool {
    connection::charged_bytes() > CHARGED_MAX_BYTES
}

/// Returns the number of calls that this process has rejected because of overload.
pub fn overload_rejections() -> u64 {
    REJECTIONS.load(Relaxed)
}

/// Returns true while admission control is rate-limiting calls.
pub fn is_overloaded() -> bool {
    IS_LIMITED.load(Relaxed)
}

/// Monitors the load of the current runtime and the memory charged to connections. Without this task, all calls are
/// admitted.
pub async fn monitor_load() -> Infallible {
    let threads = u32::try_from(Handle::current().metrics().num_workers()).unwrap_or(u32::MAX);
    let (mut evict_at, mut strict_until) = (Instant::now(), Instant::now());
    let (mut started, mut lingering) = (0, 0.0);
    loop {
        let is_busy = started > 0 || is_overloaded() || connection::charged_bytes() > 0;
        let interval = if is_busy { PROBE_INTERVAL } else { IDLE_PROBE_INTERVAL };
        let since = Instant::now();
        let overdue_after_ms = u64::try_from((interval + SEVERE_DELAY).as_millis()).expect("the interval fits in u64");
        PROBE_OVERDUE_AT_MS.store(uptime_ms() + overdue_after_ms, Relaxed);
        sleep(interval).await;
        let now = Instant::now();

        started = STARTED_CALLS.swap(0, Relaxed);
        lingering *= (-(now - since).div_duration_f64(LARGE_PAGE_LINGER)).exp();
        lingering += f64::from(LARGE_PAGES.swap(0, Relaxed) * LARGE_PAGE_COST);
        let sample = LoadSample {
            now,
            // A client's renewals are also delayed while its tasks wait for a time slice, which the probe's timer
            // doesn't measure. Use the timer's delay or the longest wait for a time slice, whichever is greater.
            delay: (now - (since + interval)).max(take_longest_wait()),
            calls_per_second: f64::from(started) / (now - since).as_secs_f64(),
            pending_calls: f64::from(PENDING.load(Relaxed)) + lingering,
            threads,
        };
        IS_LIMITED.store(RATE_LIMIT.lock().update(&sample), Relaxed);

        let unread = connection::charged_bytes();
        if unread <= CHARGED_MAX_BYTES {
            evict_at = if now < strict_until {
                now
            } else {
                now + EVICTION_GRACE_PERIOD
            };
        } else if unread > 2 * CHARGED_MAX_BYTES || now >= evict_at {
            strict_until = now + IMMEDIATE_EVICTION_PERIOD;
            connection::evict_largest();
        }
    }
}
