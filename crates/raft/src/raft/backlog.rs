//! Tells the leader that renewals can't get into a member, so that it slows lease time (docs/design/overload.md).

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The time for which a report counts, on its node and again on the leader. Clients need it to get their renewals in.
const REPORT_TTL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Backlogs {
    pub(super) local: Report,
    /// The latest report of any follower.
    pub(super) followers: Report,
}

#[derive(Debug, Default)]
pub(super) struct Report(Mutex<Option<Instant>>);

impl Report {
    pub(super) fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    pub(super) fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < REPORT_TTL)
    }
}
