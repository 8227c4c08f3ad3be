//! One watch of a stream: its options, its position, and the changes of instances that it has yet to send.

use std::{collections::BTreeMap, future, sync::Arc};

use futures_util::future::select_all;

use super::events::EventFilter;
use crate::{
    model::Revision,
    service::limits::shares::Share,
    watch::{self, Delivery},
    wire::etcd::WatchCreateRequest,
};

pub(super) struct Watcher {
    pub(super) filter: Arc<EventFilter>,
    pub(super) wants_progress: bool,
    pub(super) wants_fragments: bool,
    /// An internal watch that reports changes to the instances in the key range. It also counts towards the node's
    /// watch limit.
    instance_watch: watch::Watch,
    _share: Share,
    /// The revision up to which all events have been sent to the client.
    pub(super) position: Revision,
    /// The exclusive lower bound of the revision range in which `instance_watch` has reported instance changes.
    signalled_after: Revision,
    /// The revision of the latest instance change that `instance_watch` has reported.
    signalled_until: Revision,
}

impl Watcher {
    /// Creates a watcher. `revision` must have been read after `instance_watch` was opened.
    pub(super) fn new(
        request: &WatchCreateRequest,
        filter: Arc<EventFilter>,
        instance_watch: watch::Watch,
        share: Share,
        revision: Revision,
    ) -> Self {
        let position = match request.start_revision {
            start @ 1.. => Revision::from_i64(start - 1),
            _ => revision,
        };
        Self {
            filter,
            wants_progress: request.progress_notify,
            wants_fragments: request.fragment,
            instance_watch,
            _share: share,
            position,
            signalled_after: position,
            signalled_until: revision,
        }
    }

    /// Extends the revision range between `signalled_after` and `signalled_until` so that it covers the changes in
    /// `delivery`.
    fn record_delivery(&mut self, delivery: &Delivery) {
        let (after, until) = match delivery {
            Delivery::Changes { changes, revision } => {
                let first = changes.first().map_or(0, |change| change.revision.0);
                (Revision(first.saturating_sub(1)), *revision)
            }
            // Use `lagged_after` rather than `position`. If a mount rarely changes, `position` may already have been
            // compacted even though the client has missed no events.
            Delivery::Snapshot { state, .. } => (self.instance_watch.lagged_after(), state.revision()),
        };
        self.signalled_after = self
            .instances_changed_after()
            .map_or(after, |earlier| earlier.min(after));
        self.signalled_until = until.max(self.signalled_until);
    }

    /// Consumes the pending notifications of instance changes from `instance_watch`, for all revisions up to `end`.
    pub(super) fn drain_instance_watch(&mut self, end: Revision) {
        if self.instances_changed_after().is_none() {
            self.instance_watch.mark_sent();
        }
        while self.filter.overlaps_mount
            && self.signalled_until <= end
            && let Some(delivery) = self.instance_watch.try_next()
        {
            self.record_delivery(&delivery);
        }
    }

    /// Returns an exclusive lower bound on the revisions of unsent instance changes, or `None` if all signalled changes
    /// have been sent to the client.
    pub(super) fn instances_changed_after(&self) -> Option<Revision> {
        let (after, until) = (self.signalled_after, self.signalled_until);
        (self.filter.overlaps_mount && until > self.position).then_some(after.max(self.position))
    }
}

/// Waits until any of the watches has pending instance changes. Cancel-safe.
pub(super) async fn next_mount_change(watches: &mut BTreeMap<i64, Watcher>) {
    let changes = watches
        .values_mut()
        .filter(|watch| watch.filter.overlaps_mount)
        .map(|watch| {
            Box::pin(async move {
                // Don't wait if changes are already pending: an earlier call may have received a delivery whose
                // events haven't been sent yet.
                if watch.instances_changed_after().is_none() {
                    let delivery = watch.instance_watch.next().await;
                    watch.record_delivery(&delivery);
                }
            })
        });
    let changes: Vec<_> = changes.collect();
    if changes.is_empty() {
        return future::pending().await;
    }
    select_all(changes).await;
}
