//! Admission control, which keeps floods of calls from delaying renewals (ADR 25).
//!
//! [`monitor_load`] measures how late a timer on the API runtime fires, and derives a [`RateLimit`] from that. While
//! there is a limit, calls wait for it in a [`Lane`], in which connections take turns. Renewals have no lane.
//!
//! All nodes of a process share the runtime and the memory, and therefore also this state.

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
use self::rate_limit::{Probe, RateLimit, SEVERE_DELAY};
use super::{
    call_kind::CallKind,
    connection::{self, Connection, Origin, UNREAD_MAX_BYTES},
    status::with_quota,
    time_slice::take_longest_wait,
};
use crate::{
    fair_queue::{self, FairQueue, with_priority},
    metrics::Stage,
    wire::{ApiError, Reason, WriteOutcome},
};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// The interval while no calls arrive, which keeps an idle node from waking up often.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_millis(200);
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY_MS: Range<u64> = 250..1_000;
/// A large page counts as this many calls.
const LARGE_PAGE_COST: u32 = 12;
/// A large page still counts as pending for about this long after it was built, because sending it takes CPU time too.
const LARGE_PAGE_LINGER: Duration = Duration::from_millis(200);
/// The time for which the unread responses may exceed their limit. Clients that read at all need much less.
const UNREAD_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// There is no grace period for this long after an eviction, because large pages wait during each one.
const STRICT_PERIOD: Duration = Duration::from_secs(30);

static RATE_LIMIT: Mutex<RateLimit> = Mutex::new(RateLimit::new());
/// Lets calls skip the lock while there is no limit.
static IS_LIMITED: AtomicBool = AtomicBool::new(false);
/// The calls that have started since the last probe.
static STARTED: AtomicU32 = AtomicU32::new(0);
/// The calls that are waiting or running.
static PENDING: AtomicU32 = AtomicU32::new(0);
/// The large pages that have been admitted since the last probe.
static LARGE_PAGES: AtomicU32 = AtomicU32::new(0);
static PROBE_OVERDUE_AT_MS: AtomicU64 = AtomicU64::new(u64::MAX);
static REJECTIONS: AtomicU64 = AtomicU64::new(0);
static LANES: [AsyncMutex<()>; Lane::COUNT] = [const { AsyncMutex::const_new(()) }; Lane::COUNT];
static PAGES: FairQueue = FairQueue::new(1);

/// A queue of calls. The lanes share the rate equally, so that a flood of one kind doesn't block the others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Lane {
    Reads,
    Registrations,
    /// The calls that will probably be rejected because of their token.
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

    /// Returns true if a call that has waited too long fails. In the other lanes, it ignores the rate limit.
    fn may_reject(self) -> bool {
        !matches!(self, Self::Public | Self::Others)
    }
}

/// Counts as pending calls until it is dropped.
pub(super) struct Pending(u32);

impl Pending {
    fn new(cost: u32) -> Self {
        PENDING.fetch_add(cost, Relaxed);
        Self(cost)
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        PENDING.fetch_sub(self.0, Relaxed);
    }
}

/// Waits until a call may start, for at most half of the time until its `deadline`. Fails if the node is overloaded.
/// Keep the result until the call has its response.
pub(super) async fn admit(
    lane: Option<Lane>,
    connection: &Connection,
    deadline: impl FnOnce() -> Instant,
) -> Result<Option<Pending>, Box<ApiError>> {
    let pending = lane.map(|_| Pending::new(1));
    match lane {
        Some(lane) if must_wait(connection) => {
            Box::pin(wait_in_lane(lane, connection, deadline())).await?;
        }
        _ => drop(STARTED.fetch_add(1, Relaxed)),
    }
    Ok(pending)
}

/// Returns true while the calls of a connection have to wait for admission.
pub fn must_wait(connection: &Connection) -> bool {
    (is_overloaded() || is_probe_overdue()) && matches!(connection.origin, Origin::Client(_))
}

/// Returns true during a burst of calls that has begun since the last probe. The next probe waits behind these calls.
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
        // Otherwise, a flood of calls with very short timeouts would start all at once.
        let _first_of_connection = connection.overdue_turn.lock().await;
        OVERDUE.wait(connection.client_key()).await;
        STARTED.fetch_add(1, Relaxed);
        return Ok(());
    }
    Err(reject(lane).into())
}

/// Counts a call as rejected, and returns its error.
pub(super) fn reject(lane: Lane) -> ApiError {
    REJECTIONS.fetch_add(1, Relaxed);
    let message = "this node is overloaded, and serves renewals first; make fewer calls at a time";
    let error = ApiError {
        retry_after: Some(Duration::from_millis(rand::rng().random_range(RETRY_DELAY_MS))),
        outcome: (lane != Lane::Reads).then_some(WriteOutcome::NotApplied),
        ..ApiError::new(Reason::Overloaded, message)
    };
    with_quota(error, "node", "CPU time")
}

/// Waits until the rate limit allows `cost` more calls, and until the runtime has done its other work.
async fn wait_for_slot(cost: u32) {
    static SLOTS: AsyncMutex<()> = AsyncMutex::const_new(());
    let turn = SLOTS.lock().await;
    let slot = RATE_LIMIT.lock().next_slot(Instant::now());
    if let Some(slot) = slot {
        sleep_until(slot).await;
    }
    // Only take the slots now, so that canceled calls can't push those of others into the future.
    RATE_LIMIT.lock().take_slots(cost, Instant::now());
    drop(turn);
    // Let the runtime run other tasks and poll the sockets first.
    yield_now().await;
    STARTED.fetch_add(cost, Relaxed);
}

/// Waits until a large page of instances may be built. They are built one at a time, between other work, and only while
/// there is memory for them.
pub(super) async fn admit_large_page() -> fair_queue::Turn<'static> {
    let (_pending, _stage) = (Pending::new(LARGE_PAGE_COST), Stage::Admission.start());
    let turn = PAGES.turn().await;
    // Calls in the lanes get a slot after each step, so that they don't have to wait for a whole page.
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

/// Waits until there is memory for a watch's changes. Unlike a page, they don't count towards the rate limit: one write
/// can wake thousands of watches, and that is no flood of calls.
pub(super) async fn wait_for_memory() -> fair_queue::Turn<'static> {
    static WAITERS: FairQueue = FairQueue::new(1);
    let turn = WAITERS.turn().await;
    while is_memory_exhausted() {
        with_priority(sleep(PROBE_INTERVAL)).await;
    }
    turn
}

/// Returns true while connections hold more memory than they may. Large messages then have to [`wait_for_memory`].
pub(super) fn is_memory_exhausted() -> bool {
    connection::unread_bytes() > UNREAD_MAX_BYTES
}

/// Returns the number of calls that this process has rejected because of overload.
pub fn overload_rejections() -> u64 {
    REJECTIONS.load(Relaxed)
}

/// Returns true while there is a rate limit.
pub fn is_overloaded() -> bool {
    IS_LIMITED.load(Relaxed)
}

/// Monitors the runtime that it runs on, and the unread responses. Without this task, all calls are admitted.
pub async fn monitor_load() -> Infallible {
    let threads = u32::try_from(Handle::current().metrics().num_workers()).unwrap_or(u32::MAX);
    let (mut evict_at, mut strict_until) = (Instant::now(), Instant::now());
    let (mut started, mut lingering) = (0, 0.0);
    loop {
        let is_busy = started > 0 || is_overloaded() || connection::unread_bytes() > 0;
        let interval = if is_busy { PROBE_INTERVAL } else { IDLE_PROBE_INTERVAL };
        let since = Instant::now();
        let overdue_after_ms = u64::try_from((interval + SEVERE_DELAY).as_millis()).expect("the interval is short");
        PROBE_OVERDUE_AT_MS.store(uptime_ms() + overdue_after_ms, Relaxed);
        sleep(interval).await;
        let now = Instant::now();

        started = STARTED.swap(0, Relaxed);
        lingering *= (-(now - since).div_duration_f64(LARGE_PAGE_LINGER)).exp();
        lingering += f64::from(LARGE_PAGES.swap(0, Relaxed) * LARGE_PAGE_COST);
        let probe = Probe {
            now,
            // The timer doesn't notice a token's backlog, but that token's renewals do.
            delay: (now - (since + interval)).max(take_longest_wait()),
            calls_per_second: f64::from(started) / (now - since).as_secs_f64(),
            pending_calls: f64::from(PENDING.load(Relaxed)) + lingering,
            threads,
        };
        IS_LIMITED.store(RATE_LIMIT.lock().update(&probe), Relaxed);

        let unread = connection::unread_bytes();
        if unread <= UNREAD_MAX_BYTES {
            evict_at = if now < strict_until {
                now
            } else {
                now + UNREAD_GRACE_PERIOD
            };
        } else if unread > 2 * UNREAD_MAX_BYTES || now >= evict_at {
            strict_until = now + STRICT_PERIOD;
            connection::evict_largest();
        }
    }
}
