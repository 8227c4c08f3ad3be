//! A watch, which reads the changes that the hub publishes.

use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use tokio::sync::{Notify, futures::OwnedNotified};

use super::{Hub, Inner};
use crate::{
    model::{Revision, Selector},
    watch::{
        Delivery, ResetReason,
        delivery::View,
        filter,
        group::{ResumePoint, WatcherId, WatcherState},
        index::GroupId,
    },
};

/// The factor by which [`HubLimits::catch_up_cost`] is raised for a watcher that fell behind while receiving a snapshot
/// or catching up. The higher limit prevents the watcher from being reset repeatedly, and is enough to evaluate a
/// typical selector against every change in a full history.
///
/// [`HubLimits::catch_up_cost`]: crate::watch::HubLimits::catch_up_cost
const REPEATED_CATCH_UP_FACTOR: usize = 10;

/// An open watch. Dropping it closes the watch.
pub struct Watch {
    pub(super) hub: Arc<Hub>,
    pub(super) group_id: GroupId,
    pub(super) id: WatcherId,
    pub(super) selector: Arc<Selector>,
    pub(super) notify: Arc<Notify>,
    pub(super) group_has_lagged: Arc<AtomicBool>,
    /// The revision of the last delivery, or the start revision if nothing has been delivered yet.
    pub(super) position: Revision,
    pub(super) lagged_after: Revision,
    pub(super) initial_snapshot: Option<(Arc<View>, Option<ResetReason>)>,
    /// The state that the last snapshot or catch-up was built from. If the history is compacted while that delivery is
    /// being sent, the watcher receives a diff against this state instead of another snapshot.
    pub(super) diff_base: Option<Arc<View>>,
    pub(super) reached_end: bool,
    pub(super) coalesces: bool,
    /// The value of `Inner::replacements` when this watch last read from the hub. Used to detect installed snapshots.
    pub(super) replacements: u64,
    /// The watch's position just before its oldest unsent delivery, or `None` if all deliveries have been sent. The
    /// watcher group stores a copy of this value. The watch updates that copy only when it already holds the hub's lock
    /// for another reason.
    pub(super) unsent_after: Option<Revision>,
    /// Only set if the watch has an [`IdleCheck`](super::IdleCheck).
    pub(super) is_open: Option<Arc<AtomicBool>>,
}

impl Watch {
    /// Makes the watch deliver a snapshot instead of coalesced changes after it has lagged, or after the node has
    /// installed a Raft snapshot. Use this if the watcher also reads the state directly. Coalescing omits a record that
    /// was created and then removed, so a watcher that had read the record would miss its removal.
    #[must_use]
    pub fn without_coalescing(mut self) -> Self {
        self.coalesces = false;
        self
    }

    /// Excludes the watch from [`Hub::count_watchers`]. Use this for watches that only serve to detect that something
    /// has changed.
    #[must_use]
    pub fn uncounted(self) -> Self {
        self.hub.lock().groups[self.group_id].exclude_from_count(self.id);
        self
    }

    /// Records that all deliveries so far have been sent to the client. [`Self::next`] calls this automatically.
    pub fn mark_sent(&mut self) {
        self.unsent_after = None;
    }

    /// Waits for the next delivery. Call this only after sending the previous delivery to the client. Cancel-safe.
    ///
    /// `RunningWatch::serve` (in `service/v1/watch.rs`) calls this in a loop and writes each delivery to the gRPC stream.
    pub async fn next(&mut self) -> Delivery {
        let notify = Arc::clone(&self.notify);
        loop {
            // Subscribe before reading, so that no wakeup is lost.
            let notification = notify.notified();
            self.mark_sent();
            if self.is_lagged() {
                Box::pin(self.hub.wait_for_scan_turn()).await;
            }
            if let Some(delivery) = self.try_next() {
                return delivery;
            }
            // A catch-up that finds no changes leaves `unsent_after` set. In that case, loop again instead of waiting,
            // so that the watcher group's copy of `unsent_after` is cleared.
            if self.unsent_after.is_none() {
                notification.await;
            }
        }
    }

    /// Waits until there is an unread change, without building a delivery. Cancel-safe.
    pub async fn changed(&self) {
        loop {
            let notification = self.notify.notified();
            if !self.is_up_to_date() {
                return;
            }
            notification.await;
        }
    }

    /// Completes when the next matching change is published.
    pub fn notified(&self) -> OwnedNotified {
        Arc::clone(&self.notify).notified_owned()
    }

    /// Returns true if the watcher has fallen behind. Building its next delivery then requires a catch-up, which may be
    /// slow.
    pub fn is_lagged(&self) -> bool {
        self.group_has_lagged.load(Ordering::Relaxed) && self.hub.lock().groups[self.group_id].is_lagged(self.id)
    }

    /// Returns the next delivery if one is ready. Call this only after sending the previous delivery to the client.
    pub fn try_next(&mut self) -> Option<Delivery> {
        self.reached_end = false;
        if let Some((view, reset)) = self.initial_snapshot.take() {
            self.unsent_after = Some(Revision(0));
            return Some(self.snapshot_delivery(&view, reset));
        }
        let diff_base = self.diff_base.take();
        let result = {
            let inner = &mut *self.hub.lock();
            let is_replaced = std::mem::replace(&mut self.replacements, inner.replacements) < inner.replacements;
            let result = if is_replaced && !self.coalesces {
                Err(ResumePoint {
                    revision: self.position,
                    diff_base: None,
                })
            } else {
                let result = inner.groups[self.group_id].next_step(self.id, &mut inner.history, &self.hub.limits);
                if let Ok(Some(step)) = &result {
                    inner.delivered_changes += step.changes.len() as u64;
                }
                result
            };
            if !matches!(result, Ok(None)) {
                self.unsent_after.get_or_insert(self.position);
            }
            inner.groups[self.group_id].set_unsent_after(self.id, self.unsent_after);
            result
        };
        let step = match result {
            Ok(step) => step?,
            Err(point) => return self.catch_up(point.revision, point.diff_base.or(diff_base)),
        };
        self.position = step.revision;
        self.reached_end = step.reaches_end;
        Some(Delivery::Changes {
            changes: step.changes,
            revision: step.revision,
        })
    }

    /// Brings a lagged watcher up to date, using coalesced changes if possible and a snapshot otherwise. Returns `None`
    /// if the watcher's view is unchanged.
    fn catch_up(&mut self, after: Revision, diff_base: Option<Arc<View>>) -> Option<Delivery> {
        let (view, range) = {
            let Inner { groups, history, .. } = &mut *self.hub.lock();
            groups[self.group_id].set_state(self.id, WatcherState::Active(history.end), history);
            (self.hub.view(), history.since(after))
        };
        // Limit the cost of coalescing only if the selector has conditions. Without conditions, coalescing is cheaper
        // than sending a snapshot.
        let (selector, has_conditions) = (&self.selector, !self.selector.matches.is_empty());
        let limit = if has_conditions {
            let factor = diff_base.as_ref().map_or(1, |_| REPEATED_CATCH_UP_FACTOR);
            self.hub.limits.catch_up_cost.saturating_mul(factor)
        } else {
            usize::MAX
        };
        self.lagged_after = after;
        let changes = match (range, diff_base) {
            _ if !self.coalesces => None,
            (Some(range), _) => filter::coalesce(selector, range.iter().map(|(_, change)| change), limit),
            (None, Some(base)) => filter::coalesce(selector, &view.state.changes_since(&base.state), limit),
            (None, None) => None,
        };
        let Some(changes) = changes else {
            return Some(self.snapshot_delivery(&view, Some(ResetReason::Lagged)));
        };
        self.position = view.state.revision();
        if changes.is_empty() {
            return None;
        }
        self.hub.lock().delivered_changes += changes.len() as u64;
        self.pin(&view);
        Some(Delivery::Changes {
            changes: changes.into(),
            revision: self.position,
        })
    }

    fn snapshot_delivery(&mut self, view: &View, reset: Option<ResetReason>) -> Delivery {
        if let Some(reason) = reset {
            let resets = &mut self.hub.lock().resets;
            match reason {
                ResetReason::Compacted => resets.compacted += 1,
                ResetReason::Lagged => resets.lagged += 1,
                ResetReason::OtherCluster => resets.other_cluster += 1,
            }
        }
        let state = Box::new(view.state.clone().trim_for_listing());
        self.pin(view);
        self.position = state.revision();
        Delivery::Snapshot { state, reset }
    }

    /// Retains the instances of `view` until the next delivery, as the base for a diff. A watch without coalescing
    /// never builds a diff, and its owner doesn't check [`Self::replaced_bytes`], so it must not retain the state.
    fn pin(&mut self, view: &View) {
        if self.coalesces {
            let (state, applied) = (view.state.clone().trim_for_listing(), view.applied);
            self.diff_base = Some(Arc::new(View { state, applied }));
        }
    }

    /// Returns the size of the records that have been replaced since this watch pinned its state, or 0 if no state is
    /// pinned.
    pub fn replaced_bytes(&self) -> u64 {
        let pinned = self.diff_base.as_ref();
        pinned.map_or(0, |pinned| self.hub.view().state.replaced_bytes_since(&pinned.state))
    }

    /// Returns the revision up to which the watcher has received all matching changes, or 0 before its first snapshot.
    /// Writes that don't match the selector also advance the position, and it never decreases.
    pub fn position(&self) -> Revision {
        if self.initial_snapshot.is_some() {
            return self.position;
        }
        let inner = self.hub.lock();
        let point = inner.groups[self.group_id].resume_point(self.id, &inner.history);
        let revision = point.map_or_else(|| self.hub.revision(), |point| point.revision);
        revision.max(self.position)
    }

    /// Returns true if the watcher has received all matching changes that were published before this call.
    pub fn is_up_to_date(&self) -> bool {
        let current = self.hub.revision();
        // Fast path: the cached position can be checked without taking the hub's lock.
        self.position >= current || self.position() >= current
    }

    /// Returns the position from which the watcher last had to catch up, or 0 if there has been no catch-up. The
    /// watcher had received all matching changes up to that revision.
    pub fn lagged_after(&self) -> Revision {
        self.lagged_after
    }

    /// Returns true if no unread changes remained after the last delivery. Always false after a snapshot or a catch-up.
    pub fn reached_end(&self) -> bool {
        self.reached_end
    }

    pub fn selector(&self) -> &Arc<Selector> {
        &self.selector
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        let mut inner = self.hub.lock();
        if let Some(is_open) = &self.is_open {
            is_open.store(false, Ordering::Relaxed);
        }
        let Inner { groups, history, .. } = &mut *inner;
        let group = &mut groups[self.group_id];
        group.leave(self.id, history);
        if group.is_empty() {
            groups.remove(self.group_id);
            inner.index.remove(&self.selector, self.group_id);
        }
        self.hub.watch_count.fetch_sub(1, Ordering::Relaxed);
    }
}

impl fmt::Debug for Watch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Watch")
            .field("selector", &self.selector)
            .field("position", &self.position)
            .finish_non_exhaustive()
    }
}
