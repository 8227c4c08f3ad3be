//! Breaks the duration of a call down into stages, for the warning about slow calls.
//!
//! The times are stored in a task-local variable, so that they needn't be passed through all layers.

use std::{cell::Cell, fmt, time::Duration};

use tokio::time::Instant;

use super::requests::CALL;

/// Something that a call waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// A call's turn on an overloaded node.
    Admission,
    /// A leader to be elected, or to regain its quorum.
    Election,
    /// The leader's response to a forwarded write.
    Forward,
    /// A write's turn to be proposed, on the leader.
    Queue,
    /// A write to be replicated, synced and applied, on the leader. Includes [`Stage::Queue`] if the write fails.
    Commit,
    /// A read index to be confirmed and applied.
    ReadIndex,
    /// Renewals to be confirmed.
    Renewal,
    /// A membership change or leadership transfer.
    Membership,
    /// A scan of the state or the history, and the scans before it.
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
    /// Charges the time until the result is dropped to this stage of the current call. Has no effect outside a call.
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
    /// Charges the time before `end` to an earlier stage instead.
    pub fn split_off(&mut self, earlier: Stage, end: Instant) {
        if let Some(since) = &mut self.since {
            charge(earlier, end.duration_since(std::mem::replace(since, end)));
        }
    }
}

impl Drop for StageTimer {
    fn drop(&mut self) {
        if let Some(since) = self.since {
            charge(self.stage, since.elapsed());
        }
    }
}

fn charge(stage: Stage, time: Duration) {
    // If the timer has been moved to another task, there is no call to charge.
    let _ = CALL.try_with(|call| call.stages.0[stage as usize].update(|sum| sum + time));
}

/// The time that one call has spent in each stage.
#[derive(Debug, Default)]
pub(super) struct StageTimes([Cell<Duration>; NAMES.len()]);

impl StageTimes {
    /// Lists the stages that took at least a millisecond. The rest of `total` is listed as `other`: receiving the
    /// request, working on it, and waiting for a CPU.
    pub(super) fn describe(&self, total: Duration) -> impl fmt::Display {
        let times = self.0.each_ref().map(Cell::get);
        let other = ("other", total.saturating_sub(times.iter().sum()));
        let stages = NAMES.into_iter().zip(times).chain([other]);
        let stages = stages.filter(|(_, time)| time.as_millis() > 0);
        let parts = stages.map(|(name, time)| format!("{name}:{}ms", time.as_millis()));
        parts.collect::<Vec<_>>().join(",")
    }
}
