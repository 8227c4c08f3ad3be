//! The receiving side of a watch.

use std::{
    fmt,
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll},
};

use super::{
    delivery::{Delivery, ResetReason},
    group::{Step, WatcherGroup},
    hub::{Hub, View},
};
use crate::model::{Revision, Selector};

/// An open watch. Dropping it closes the watch.
pub struct Watch {
    hub: Arc<Hub>,
    number: u64,
    group: Arc<WatcherGroup>,
    /// The revision through which the watcher has received everything.
    position: Revision,
    /// A snapshot that must be delivered first.
    pending_snapshot: Option<PendingSnapshot>,
    /// The state after the last snapshot or catch-up, kept until the watcher polls again and isn't lagged. If the
    /// history is compacted while that delivery is being sent, the watcher receives a diff against this state instead
    /// of another snapshot.
    sent: Option<Arc<View>>,
    /// Whether no more changes were waiting when the watcher last asked.
    drained: bool,
}

#[derive(Debug)]
struct PendingSnapshot {
    view: Arc<View>,
    reset: Option<ResetReason>,
}

/// The initial position of a watch, and its initial snapshot, if any.
#[derive(Debug)]
pub(super) struct Opening {
    position: Revision,
    pending_snapshot: Option<PendingSnapshot>,
}

impl Opening {
    /// Returns the start of a watch that has received everything through a revision.
    pub(super) fn at(position: Revision) -> Self {
        Self {
            position,
            pending_snapshot: None,
        }
    }

    /// Starts a watch with a snapshot. The position advances only when the snapshot is delivered.
    pub(super) fn with_snapshot(position: Revision, view: Arc<View>, reset: Option<ResetReason>) -> Self {
        Self {
            position,
            pending_snapshot: Some(PendingSnapshot { view, reset }),
        }
    }

    pub(super) fn is_reset(&self) -> bool {
        self.pending_snapshot
            .as_ref()
            .is_some_and(|pending_snapshot| pending_snapshot.reset.is_some())
    }
}

impl Watch {
    pub(super) fn new(hub: Arc<Hub>, number: u64, group: Arc<WatcherGroup>, opening: Opening) -> Self {
        Self {
            hub,
            number,
            group,
            position: opening.position,
            pending_snapshot: opening.pending_snapshot,
            sent: None,
            drained: false,
        }
    }

    /// Waits for the next delivery. Call it again only after the previous delivery has been sent, because a watcher
    /// that asks for more counts as caught up.
    ///
    /// Cancel-safe: a future that is dropped has taken nothing from the queue.
    pub async fn next(&mut self) -> Delivery {
        poll_fn(|cx| self.poll_next(cx)).await
    }

    /// Waits for the next delivery like [`Watch::next`], but joins several waiting revisions in one step, as long as
    /// there are fewer than `join_max` changes and no instance changes twice. When thousands of leases expire at the
    /// same time, a step for each revision would cost more than its content.
    pub async fn next_joined(&mut self, join_max: usize) -> Delivery {
        poll_fn(|cx| self.poll_joined(join_max, cx)).await
    }

    /// Polls for the next delivery like [`Watch::next`], for tasks that wait for many watches.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Delivery> {
        self.poll_joined(1, cx)
    }

    fn poll_joined(&mut self, join_max: usize, cx: &mut Context<'_>) -> Poll<Delivery> {
        loop {
            if let Some(PendingSnapshot { view, reset }) = self.pending_snapshot.take() {
                let state = view.state.clone();
                self.position = state.revision();
                self.sent = Some(view);
                return Poll::Ready(Delivery::Snapshot { state, reset });
            }
            // `settled` is read before the queue, so that all changes of a settled revision are in the queue.
            let (settled, counters) = (|| self.hub.settled(), self.hub.counters());
            let lag = match self.group.take_step(self.number, settled, counters, join_max, cx) {
                Ok(step) => {
                    self.sent = None;
                    self.drained = step.as_ref().is_none_or(|step| step.drains);
                    let Some(Step { changes, revision, .. }) = step else {
                        return Poll::Pending;
                    };
                    self.position = revision;
                    return Poll::Ready(Delivery::Changes { changes, revision });
                }
                Err(lag) => lag,
            };
            let (view, changes) = self.hub.catch_up(self.number, &self.group, lag, self.sent.take());
            let Some(changes) = changes else {
                let reset = Some(ResetReason::Lagged);
                self.pending_snapshot = Some(PendingSnapshot { view, reset });
                continue;
            };
            self.position = view.state.revision();
            if !changes.is_empty() {
                let revision = self.position;
                self.sent = Some(view);
                let changes = changes.into();
                return Poll::Ready(Delivery::Changes { changes, revision });
            }
        }
    }

    /// Returns the revision through which the watcher has received everything that its selector matches. It advances
    /// even if no changes match, but never passes waiting changes and never goes back. It is 0 before the first
    /// snapshot.
    #[must_use]
    pub fn position(&self) -> Revision {
        if self.pending_snapshot.is_some() {
            return self.position;
        }
        // Read `settled` first: if no changes are waiting after that, everything settled has been delivered.
        let settled = self.hub.settled();
        let through = self.group.complete_through(self.number).unwrap_or(settled);
        self.position.max(through)
    }

    /// Returns whether the last delivery was a snapshot or a catch-up. Such a delivery must be sent before the next one
    /// is requested.
    #[must_use]
    pub fn is_catching_up(&self) -> bool {
        self.sent.is_some()
    }

    /// Returns whether no more changes were waiting after the last delivery.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.drained
    }

    /// Returns the selector of the watch.
    #[must_use]
    pub fn selector(&self) -> &Selector {
        self.group.filter.selector()
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.hub.close(self.number, &self.group);
    }
}

impl fmt::Debug for Watch {
    /// Leaves out the hub, because it contains every record.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("number", &self.number)
            .field("selector", self.selector())
            .field("position", &self.position())
            .finish_non_exhaustive()
    }
}
