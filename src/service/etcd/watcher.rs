//! One watch of a stream: its options, its position, and the revisions with events that it has yet to send.

use std::sync::Arc;

use futures_util::future::OptionFuture;
use tokio::time::Instant;

use super::events::{EventFilter, RevisionRange};
use crate::{
    model::Revision,
    node::{Activity, Node},
    service::limits::shares::Share,
    watch::{self, ChangedSpan, Delivery, KeySignal},
    wire::etcd::WatchCreateRequest,
};

pub(super) struct Watcher {
    pub(super) filter: Arc<EventFilter>,
    pub(super) wants_progress: bool,
    pub(super) wants_fragments: bool,
    pub(super) activity: Activity,
    pub(super) created_at: Instant,
    /// An internal watch that reports changes to the instances in the key range. It also counts towards the node's
    /// watch limit.
    instance_watch: watch::Watch,
    /// `None` if the range is inside a mount.
    key_signal: Option<KeySignal>,
    _share: Share,
    /// The revision up to which all events have been sent to the client.
    pub(super) position: Revision,
    instance_changes: Signalled,
    key_changes: Signalled,
}

/// The revisions for which the hub has reported changes.
struct Signalled(Option<ChangedSpan>);

impl Signalled {
    /// Returns an exclusive lower bound on the changes after `position`, or `None` if there are none.
    fn unsent_after(&self, position: Revision) -> Option<Revision> {
        let span = self.0.filter(|span| span.until > position)?;
        Some(span.after.max(position))
    }

    fn extend(&mut self, mut span: ChangedSpan, position: Revision) {
        if let Some(unsent) = self.0.filter(|it| it.until > position) {
            (span.after, span.until) = (span.after.min(unsent.after), span.until.max(unsent.until));
        }
        self.0 = Some(span);
    }
}

impl Watcher {
    /// Returns a watcher, and the revision of its creation.
    pub(super) fn new(
        node: &Node,
        request: &WatchCreateRequest,
        filter: Arc<EventFilter>,
        instance_watch: watch::Watch,
        share: Share,
    ) -> (Self, Revision) {
        let key_signal = filter
            .may_have_stored_keys
            .then(|| KeySignal::new(node.hub(), filter.range.clone()));
        // The hub reports all changes after this revision.
        let revision = node.revision();
        let position = match request.start_revision {
            start @ 1.. => Revision::from_i64(start - 1),
            _ => revision,
        };
        let past = ChangedSpan {
            after: position,
            until: revision,
        };
        let watcher = Self {
            instance_changes: Signalled(filter.overlaps_mount.then_some(past)),
            key_changes: Signalled(filter.may_have_stored_keys.then_some(past)),
            filter,
            wants_progress: request.progress_notify,
            wants_fragments: request.fragment,
            activity: Activity::default(),
            created_at: Instant::now(),
            instance_watch,
            key_signal,
            _share: share,
            position,
        };
        (watcher, revision)
    }

    /// Moves past the revisions without changes. Returns those that remain up to the published revision `end`.
    pub(super) fn skip_to_changes(&mut self, end: Revision) -> Option<RevisionRange> {
        if self.position >= end {
            return None;
        }
        self.position = self.unsent_after(end).map_or(end, |after| after.min(end));
        (self.position < end).then(|| RevisionRange {
            after: self.position,
            end,
            instances_changed_after: self.instance_changes.unsent_after(self.position),
        })
    }

    /// Returns a future that completes with the next change in the range, or `None` if one is still unsent.
    pub(super) fn next_change(&mut self) -> Option<impl Future<Output = ()> + use<>> {
        // Subscribe before reading, so that no wakeup is lost.
        let instances = OptionFuture::from(self.filter.overlaps_mount.then(|| self.instance_watch.notified()));
        let keys = OptionFuture::from(self.key_signal.as_ref().map(KeySignal::notified));
        self.unsent_after(self.position).is_none().then_some(async {
            tokio::select! {
                biased;
                Some(()) = keys => {}
                Some(()) = instances => {}
                else => std::future::pending().await,
            }
        })
    }

    /// Takes the hub's reports, at least up to `end`. Returns an exclusive lower bound on the unsent changes.
    fn unsent_after(&mut self, end: Revision) -> Option<Revision> {
        if let Some(span) = self.key_signal.as_ref().and_then(KeySignal::take) {
            self.key_changes.extend(span, self.position);
        }
        while self.instance_changes.0.is_some_and(|span| span.until <= end)
            && let Some(span) = self.take_instance_changes()
        {
            self.instance_changes.extend(span, self.position);
        }
        let both = [&self.key_changes, &self.instance_changes].into_iter();
        both.filter_map(|it| it.unsent_after(self.position)).min()
    }

    fn take_instance_changes(&mut self) -> Option<ChangedSpan> {
        if self.instance_changes.unsent_after(self.position).is_none() {
            self.instance_watch.mark_sent();
        }
        let (after, until) = match self.instance_watch.try_next()? {
            Delivery::Changes { changes, revision } => {
                let first = changes.first().map_or(0, |change| change.revision.0);
                (Revision(first.saturating_sub(1)), revision)
            }
            // Use `lagged_after` rather than `position`. If a mount rarely changes, `position` may already have been
            // compacted even though the client has missed no events.
            Delivery::Snapshot { state, .. } => (self.instance_watch.lagged_after(), state.revision()),
        };
        Some(ChangedSpan { after, until })
    }
}
