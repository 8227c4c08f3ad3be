//! Admission control, which keeps floods of calls from delaying renewals (ADR 25).
//!
//! [`monitor_load`] measures how late a timer on the API runtime fires. While it is late, the calls that can wait go
//! through a *lane*, which admits one call whenever the runtime has done its other work. Connections take turns, so
//! those with the most calls wait longest. A call that has waited too long fails with `OVERLOADED`.
//!
//! All nodes of a process share the runtime and the memory, and therefore also this state.

use std::{
    convert::Infallible,
    ops::Range,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use rand::Rng as _;
use tokio::{
    sync::{Semaphore, SemaphorePermit},
    task::yield_now,
    time::{Instant, sleep, timeout},
};

use super::{
    call_kind::CallKind,
    connection::{self, Connection, Origin, UNREAD_MAX_BYTES},
    status::with_quota,
};
use crate::wire::{ApiError, Reason, WriteOutcome};

const PROBE_INTERVAL: Duration = Duration::from_millis(10);
/// The interval while no calls arrive, which keeps an idle node from waking up often.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_millis(200);
const READS_WAIT_ABOVE: Duration = Duration::from_millis(50);
const REGISTRATIONS_WAIT_ABOVE: Duration = Duration::from_millis(200);
/// The time for which calls keep using the lane after a late timer. The lane itself makes the timer punctual again.
const OVERLOAD_DURATION: Duration = Duration::from_secs(2);
const WAIT_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY_MS: Range<u64> = 250..1_000;
/// The time for which the unread responses may exceed their limit. Clients that read at all need much less.
const UNREAD_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// There is no grace period for this long after an eviction, because large pages wait during each one.
const STRICT_PERIOD: Duration = Duration::from_secs(30);

static READS_WAIT: AtomicBool = AtomicBool::new(false);
static REGISTRATIONS_WAIT: AtomicBool = AtomicBool::new(false);
static HAS_CALLS: AtomicBool = AtomicBool::new(false);
static REJECTIONS: AtomicU64 = AtomicU64::new(0);
static CALLS: Lane = Lane::new();
static PAGES: Lane = Lane::new();

/// A queue for work of low priority.
struct Lane(Semaphore);

impl Lane {
    const fn new() -> Self {
        Self(Semaphore::const_new(1))
    }

    async fn enter(&self) -> SemaphorePermit<'_> {
        let permit = self.0.acquire().await.expect("the semaphore is never closed");
        // tokio resumes a task that yields only after it has run the other tasks and polled the sockets.
        yield_now().await;
        permit
    }
}

/// Waits until a call may start. Fails if the node is overloaded.
pub(super) async fn admit(kind: CallKind, connection: &Connection) -> Result<(), Box<ApiError>> {
    if !HAS_CALLS.load(Relaxed) {
        HAS_CALLS.store(true, Relaxed);
    }
    let must_wait = match kind {
        CallKind::Read => READS_WAIT.load(Relaxed),
        CallKind::Registration => REGISTRATIONS_WAIT.load(Relaxed),
        CallKind::Status | CallKind::Renewal | CallKind::Change => false,
    };
    if !must_wait || !matches!(connection.origin, Origin::Client(_)) {
        return Ok(());
    }
    let wait = async {
        let _turn = connection.turn.lock().await;
        drop(CALLS.enter().await);
    };
    timeout(WAIT_TIMEOUT, wait).await.map_err(|_| {
        REJECTIONS.fetch_add(1, Relaxed);
        let message = "this node is overloaded, and serves renewals first; make fewer calls at a time";
        let error = ApiError {
            retry_after: Some(Duration::from_millis(rand::rng().random_range(RETRY_DELAY_MS))),
            outcome: (kind == CallKind::Registration).then_some(WriteOutcome::NotApplied),
            ..ApiError::new(Reason::Overloaded, message)
        };
        with_quota(error, "node", "CPU time").into()
    })
}

/// Waits until a large page of instances may be built. They are built one at a time, between other work, and only while
/// there is memory for them.
pub(super) async fn admit_large_page() -> SemaphorePermit<'static> {
    let permit = PAGES.enter().await;
    while connection::unread_bytes() > UNREAD_MAX_BYTES {
        sleep(PROBE_INTERVAL).await;
    }
    permit
}

/// Returns the number of calls that this process has rejected because of overload.
pub fn overload_rejections() -> u64 {
    REJECTIONS.load(Relaxed)
}

/// Returns true while some calls have to wait for admission.
pub fn is_overloaded() -> bool {
    READS_WAIT.load(Relaxed)
}

/// Monitors the runtime that it runs on, and the unread responses. Without this task, all calls are admitted.
pub async fn monitor_load() -> Infallible {
    let mut overloaded_until = [Instant::now(); 2];
    let (mut evict_at, mut strict_until) = (Instant::now(), Instant::now());
    loop {
        let is_busy = HAS_CALLS.swap(false, Relaxed) || connection::unread_bytes() > 0;
        let interval = if is_busy { PROBE_INTERVAL } else { IDLE_PROBE_INTERVAL };
        let due = Instant::now() + interval;
        sleep(interval).await;
        let now = Instant::now();

        let levels = [
            (READS_WAIT_ABOVE, &READS_WAIT),
            (REGISTRATIONS_WAIT_ABOVE, &REGISTRATIONS_WAIT),
        ];
        for ((threshold, must_wait), until) in levels.into_iter().zip(&mut overloaded_until) {
            if now - due > threshold {
                *until = now + OVERLOAD_DURATION;
            }
            must_wait.store(now < *until, Relaxed);
        }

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
