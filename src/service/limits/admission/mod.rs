//! Admission control, which keeps floods of calls from delaying renewals (docs/design/overload.md).
//!
//! Calls start in [`rounds`], and the runtime finishes the work that is ready before the next round starts. Writes are
//! also bounded while they are [`in_progress`]. Waiting calls queue in a [`Lane`], in which callers take turns.
//! Renewals bypass the lanes.

mod in_progress;
mod monitor;
mod paced_queue;
mod rounds;
#[cfg(test)]
pub(in crate::service) mod tests;
mod turn_queue;

use std::{
    ops::Range,
    sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    time::Duration,
};

use rand::Rng as _;
use tokio::time::{Instant, sleep, timeout_at};

pub(in crate::service) use self::rounds::{Running, WaitingCalls};
pub use self::{
    monitor::monitor_load,
    paced_queue::{PacedQueue, has_backlog},
};
use self::{paced_queue::yield_until_idle, rounds::Rounds};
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
/// The time that a call needs after its admission. A call with a short timeout keeps a quarter of it instead.
const HANDLER_RESERVE: Duration = Duration::from_millis(500);
const RETRY_DELAY_MS: Range<u64> = 250..1_000;

pub(in crate::service) struct AdmissionControl {
    rounds: Rounds,
    is_overloaded: AtomicBool,
    started_at: Instant,
    probe_overdue_at_ms: AtomicU64,
    rejections: AtomicU64,
    large_page_queue: FairQueue,
    memory_waiters: FairQueue,
}

impl Default for AdmissionControl {
    fn default() -> Self {
        Self {
            rounds: Rounds::default(),
            is_overloaded: AtomicBool::new(false),
            started_at: Instant::now(),
            probe_overdue_at_ms: AtomicU64::new(u64::MAX),
            rejections: AtomicU64::new(0),
            large_page_queue: FairQueue::default(),
            memory_waiters: FairQueue::default(),
        }
    }
}

impl AdmissionControl {
    /// Returns true if the next load probe is overdue. A sudden burst of input delays the probe itself, so this check
    /// detects the burst before the probe can.
    fn is_probe_overdue(&self) -> bool {
        let overdue_at = self.probe_overdue_at_ms.load(Relaxed);
        overdue_at != u64::MAX && self.uptime_ms() > overdue_at
    }

    fn uptime_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis().try_into().unwrap_or(u64::MAX)
    }

    /// Records that work has waited for the CPU in another queue.
    pub(super) fn record_wait(&self, queued_at: Instant) {
        self.rounds.record_wait(queued_at.elapsed());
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
}

/// Waits until a call may start. Fails once it could no longer finish before `deadline`, unless its lane never rejects
/// calls. Hold the result until the response is ready.
pub(in crate::service) async fn admit(
    lane: Lane,
    connection: &Connection,
    deadline: impl FnOnce() -> Instant,
) -> Result<Running, Box<ApiError>> {
    let control = &connection.limits.admission;
    if !matches!(connection.origin, Origin::Client(_)) {
        return Ok(Running::default());
    }
    let source = Some((connection.client_key(), &connection.waiting_calls));
    let place = match control.rounds.start_or_queue(lane, source) {
        Ok(running) => return Ok(running),
        Err(place) => place,
    };
    // The box keeps the future of each call small.
    let wait = Box::pin(async {
        let _stage = Stage::Admission.start();
        if !lane.may_reject() && !lane.has_writes() {
            return Ok(place.wait().await);
        }
        let deadline = deadline();
        let reserve = HANDLER_RESERVE.min((deadline - Instant::now()) / 4);
        match timeout_at(deadline - reserve, place.wait()).await {
            Ok(running) => Ok(running),
            Err(_) if lane.may_reject() => Err(control.reject(lane).into()),
            // The write must start now, so it moves to a lane that doesn't bound its calls in progress.
            Err(_) => match control.rounds.start_or_queue(Lane::Status, source) {
                Ok(running) => Ok(running),
                Err(place) => Ok(place.wait().await),
            },
        }
    });
    wait.await
}

/// Returns true while the node is overloaded, so that large inputs of a connection have to wait for their turn.
pub fn must_wait(connection: &Connection) -> bool {
    let control = &connection.limits.admission;
    (control.is_overloaded.load(Relaxed) || control.is_probe_overdue())
        && matches!(connection.origin, Origin::Client(_))
}

impl Limits {
    /// Waits until a linearizable read may build its response. All reads that share a read index wake up at once, and
    /// would otherwise delay renewals as if they had all started in one round.
    pub(in crate::service) async fn resume_read(&'static self) {
        if let Err(place) = self.admission.rounds.start_or_queue(Lane::ResumedReads, None) {
            let _stage = Stage::Admission.start();
            Box::pin(place.wait()).await;
        }
    }

    /// Waits until a large page of instances may be built. Large pages are built one at a time, interleaved with other
    /// work, and only while connections are within their memory limit.
    pub(in crate::service) async fn admit_large_page(&self) -> fair_queue::Turn<'_> {
        let (queued_at, _stage) = (Instant::now(), Stage::Admission.start());
        let turn = self.admission.large_page_queue.turn().await;
        self.admission.record_wait(queued_at);
        with_priority(yield_until_idle(|| true)).await;
        self.wait_until_memory_is_free().await;
        turn
    }

    /// Waits until memory is available to send a watch's changes.
    pub(in crate::service) async fn wait_for_memory(&self) -> fair_queue::Turn<'_> {
        let turn = self.admission.memory_waiters.turn().await;
        self.wait_until_memory_is_free().await;
        turn
    }

    async fn wait_until_memory_is_free(&self) {
        while self.is_memory_exhausted() {
            with_priority(sleep(PROBE_INTERVAL)).await;
        }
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

/// Returns true while work waits noticeably for the CPU.
pub fn is_overloaded() -> bool {
    Limits::of_process().admission.is_overloaded.load(Relaxed)
}
