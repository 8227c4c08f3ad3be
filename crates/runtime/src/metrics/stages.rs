//! Breaks the duration of a call down into stages, for the warning about slow calls.
//!
//! The times are stored in a task-local variable, so that they needn't be passed through all layers.

use std::{cell::Cell, fmt, time::Duration};

use tokio::time::Instant;

use super::requests::CALL;

/// A stage of request handling in which a call spends time waiting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Waiting for admission on an overloaded node.
    Admission,
    /// Waiting for a leader to be elected, or to regain its quorum.
    Election,
    /// Waiting for the leader's response to a forwarded write.
    Forward,
    /// Waiting in the leader's queue until the write is proposed.
    Queue,
    /// Waiting on the leader for a write to be replicated, synced and applied. Includes [`Stage::Queue`] if the write
    /// fails.
    Commit,
    /// Waiting for a read index to be confirmed and applied.
    ReadIndex,
    /// Waiting for renewals to be confirmed.
    Renewal,
    /// Waiting for a membership change or a leadership transfer.
    Membership,
    /// Waiting for a scan of the state or the history, including the time queued behind other scans.
    Scan,
}

/// The names of the stages, in the order of their declaration.
const NAMES: [&str; Stage::Scan as usize + 1] = [
    "admission",
    "election",
    "forward",
    "queue",
    "commit",
    "read_index",
    "renewal",
    "membership",
    "scan",
];

impl Stage {
    /// Starts a timer for this stage of the current call. Dropping the timer records the time. Has no effect outside a
    /// call.
    pub fn start(self) -> StageTimer {
        let since = CALL.try_with(|_| Instant::now()).ok();
        StageTimer { stage: self, since }
    }
}

#[must_use = "the stage ends when the timer is dropped"]
pub struct StageTimer {
    stage: Stage,
    since: Option<Instant>,
}

impl StageTimer {
    /// Attributes the time up to `end` to the stage `earlier`. This timer's own stage then starts at `end`.
    pub fn split_off(&mut self, earlier: Stage, end: Instant) {
        if let Some(since) = &mut self.since {
            add_stage_time(earlier, end.duration_since(std::mem::replace(since, end)));
        }
    }
}

impl Drop for StageTimer {
    fn drop(&mut self) {
        if let Some(since) = self.since {
            add_stage_time(self.stage, since.elapsed());
        }
    }
}

fn add_stage_time(stage: Stage, time: Duration) {
    // If the timer has been moved to another task, there is no current call to attribute the time to.
    let _ = CALL.try_with(|call| call.stages.0[stage as usize].update(|sum| sum + time));
}

/// The time that one call has spent in each stage.
#[derive(Debug, Default)]
pub(super) struct StageTimes([Cell<Duration>; NAMES.len()]);

impl StageTimes {
    /// Lists the stages that took at least a millisecond. The rest of `total` is listed as `other`, which covers the
    /// time spent receiving the request, processing it, and waiting for a CPU.
    pub(super) fn describe(&self, total: Duration) -> impl fmt::Display {
        let times = self.0.each_ref().map(Cell::get);
        let other = ("other", total.saturating_sub(times.iter().sum()));
        let stages = NAMES.into_iter().zip(times).chain([other]);
        let stages = stages.filter(|(_, time)| time.as_millis() > 0);
        let parts = stages.map(|(name, time)| format!("{name}:{}ms", time.as_millis()));
        parts.collect::<Vec<_>>().join(",")
    }
}
