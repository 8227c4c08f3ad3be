//! Builds the events of a watch from the histories of the stored keys and of the instances.

use std::sync::Arc;

use prost::Message as _;
use tonic::Status;

use super::{INLINE_KEYS_MAX, encoded_events::EncodedEvents, error, quiet_range};
use crate::{
    model::{KeyRange, Revision},
    mount::etcd::revision_of,
    node::{Node, NodeError},
    registry::KeyChange,
    service::caller::Caller,
    service::{limits::Limits, shared::watches::UNTHROTTLED_MESSAGE_MAX_BYTES},
    watch::{KeyCursor, KeyHistory},
    wire::etcd::{Event, WatchCreateRequest, event::EventType, watch_create_request::FilterType},
};

/// The target size of a response. This is a soft limit, because a revision is never split across responses.
const RESPONSE_TARGET_BYTES: usize = 256 << 10;
/// A revision whose events exceed this size is sent as a `LargeRevision`.
const SMALL_RESPONSE_MAX_BYTES: usize = 1 << 20;
/// The estimated overhead of an event in bytes, in addition to the size of its record.
const EVENT_OVERHEAD_BYTES: usize = 512;
/// A watch that lags by more than this many changes is treated as a history replay rather than a live watch.
const LIVE_CHANGES_MAX: usize = 4_096;

/// The revisions that a watch has yet to send.
#[derive(Clone, Copy)]
pub(super) struct RevisionRange {
    pub(super) after: Revision,
    /// The last revision in the range. It must already have been published to the watch hub.
    pub(super) end: Revision,
    /// The revision after which the watched instances may have changed, or `None` if they haven't.
    pub(super) instances_changed_after: Option<Revision>,
}

/// The events for one response, and the revision that the watch reaches once they are sent.
pub(super) type EventBatch<E = EncodedEvents> = Result<(E, Revision), BatchError>;

/// An error that prevents a watch from receiving all events up to a revision.
pub(super) enum BatchError {
    Compacted { until: Revision },
    TooLarge { revision: Revision },
}

impl BatchError {
    fn compacted(until: Revision) -> Self {
        Self::Compacted { until }
    }
}

/// A filter that selects the events to send to a watch.
pub(super) struct EventFilter {
    pub(super) range: KeyRange,
    /// False if the range is inside a mount, or if the caller may only read its instances.
    pub(super) may_have_stored_keys: bool,
    /// True if the range overlaps a mount that the caller may read. If false, the watch only gets stored keys.
    pub(super) overlaps_mount: bool,
    pub(super) with_previous: bool,
    /// The revision of the last compaction before the watch.
    compacted: Revision,
    with_puts: bool,
    with_deletes: bool,
}

impl EventFilter {
    pub(super) fn new(caller: &Caller, request: &WatchCreateRequest, compacted: Revision) -> Self {
        let range = KeyRange::new(&request.key, &request.range_end);
        let parts = caller.readable_parts(&range, true);
        Self {
            may_have_stored_keys: parts.stored,
            overlaps_mount: parts.mounted,
            range,
            with_previous: request.prev_kv,
            compacted,
            with_puts: !request.filters.contains(&FilterType::Noput.into()),
            with_deletes: !request.filters.contains(&FilterType::Nodelete.into()),
        }
    }

    /// Returns the events of the first revision in `revisions`, and possibly of subsequent revisions. Fails with
    /// `TooLarge` only if the first revision is too large. If a later revision is too large, the result ends before
    /// that revision.
    pub(super) async fn next_batch(
        self: &Arc<Self>,
        limits: &'static Limits,
        node: &Node,
        mut revisions: RevisionRange,
    ) -> Result<EventBatch, Status> {
        if limits.is_memory_exhausted() {
            let batch = self
                .limited_batch(limits, node, revisions, UNTHROTTLED_MESSAGE_MAX_BYTES)
                .await?;
            if !matches!(batch, Err(BatchError::TooLarge { .. })) {
                return Ok(batch);
            }
            // Drop the guard returned by `wait_for_memory` immediately. Holding it during a replay would delay live
            // watches that are also waiting for memory.
            drop(limits.wait_for_memory().await);
        }
        loop {
            match self
                .limited_batch(limits, node, revisions, SMALL_RESPONSE_MAX_BYTES)
                .await?
            {
                Err(BatchError::TooLarge { revision }) if revision > revisions.after.next() => {
                    revisions.end = Revision(revision.0 - 1);
                }
                batch => return Ok(batch),
            }
        }
    }

    async fn limited_batch(
        self: &Arc<Self>,
        limits: &'static Limits,
        node: &Node,
        revisions: RevisionRange,
        max_bytes: usize,
    ) -> Result<EventBatch, Status> {
        let history = node.hub().key_history();
        let has_more_key_changes_than = |count| {
            let changes = || history.candidate_changes(KeyCursor::after(revisions.after), &self.range);
            self.may_have_stored_keys && changes().is_ok_and(|mut changes| changes.nth(count).is_some())
        };
        let queue = match revisions.instances_changed_after {
            // Getting past compacted revisions takes a scan of the range and of the history.
            _ if self.may_have_stored_keys && revisions.after < history.compacted_revision() => {
                &limits.queues.bulk_events
            }
            Some(after) if node.hub().is_compacted(after.next()) => &limits.queues.bulk_events,
            None if !has_more_key_changes_than(INLINE_KEYS_MAX) => {
                return Ok(self.merged_events(node, revisions, max_bytes));
            }
            Some(after) if node.hub().history_len_after(after) > LIVE_CHANGES_MAX => &limits.queues.bulk_events,
            _ if has_more_key_changes_than(LIVE_CHANGES_MAX) => &limits.queues.bulk_events,
            _ => &limits.queues.live_events,
        };
        drop(history);
        let (filter, node) = (Arc::clone(self), node.clone());
        let batch = queue.run(move || filter.merged_events(&node, revisions, max_bytes));
        batch.await.map_err(|_| error::from_node(NodeError::ShuttingDown))
    }

    fn merged_events(&self, node: &Node, revisions: RevisionRange, max_bytes: usize) -> EventBatch {
        let RevisionRange {
            after,
            end,
            instances_changed_after,
        } = revisions;
        let (mounted, mut reached) = match instances_changed_after {
            Some(after) if after < end => self.mounted_events(node, after, end, max_bytes)?,
            _ => (Vec::new(), end),
        };
        let (mut mounted, mut events) = (mounted.iter().peekable(), EncodedEvents::default());
        let mut push_mounted_until = |events: &mut EncodedEvents, revision: Revision| {
            while let Some(event) = mounted.next_if(|event| revision_of(event) <= revision.as_i64()) {
                events.push(event);
            }
        };
        if self.may_have_stored_keys {
            let (history, mut last) = (node.hub().key_history(), after);
            if after < history.compacted_revision() {
                last = after.next();
                events = self.compacted_key_events(node, &history, last, max_bytes)?;
            }
            let cursor = KeyCursor::after(after.max(history.compacted_revision()));
            let changes = history.candidate_changes(cursor, &self.range);
            for change in changes.map_err(BatchError::compacted)? {
                if change.revision > reached {
                    break;
                }
                if change.revision > last && events.as_bytes().len() > RESPONSE_TARGET_BYTES {
                    reached = last;
                    break;
                }
                last = change.revision;
                push_mounted_until(&mut events, last);
                if self.wants_change(node, change) {
                    // Check the size before encoding. Otherwise, each watch would copy a large value only to discard
                    // it.
                    let with_previous = self.shows_previous(change);
                    let versions = change
                        .after
                        .iter()
                        .chain(change.before.iter().filter(|_| with_previous));
                    if versions.map(|version| version.value.len()).sum::<usize>() > max_bytes {
                        return Err(BatchError::TooLarge { revision: last });
                    }
                    events.push_change(change, with_previous);
                }
                if events.as_bytes().len() > max_bytes {
                    return Err(BatchError::TooLarge { revision: last });
                }
            }
        }
        push_mounted_until(&mut events, reached);
        Ok((events, reached))
    }

    /// Returns the events of the stored keys from `start` through the compaction revision, if the range is quiet.
    fn compacted_key_events(
        &self,
        node: &Node,
        history: &KeyHistory,
        start: Revision,
        max_bytes: usize,
    ) -> Result<EncodedEvents, BatchError> {
        let mut events = EncodedEvents::default();
        for event in quiet_range::stored_events(history, &self.range, start)? {
            let is_hidden = event
                .kv
                .as_ref()
                .is_some_and(|kv| node.mounts().is_mounted_key(&kv.key));
            if self.wants_event(&event) && !is_hidden {
                events.push(&event);
            }
            if events.as_bytes().len() > max_bytes {
                return Err(BatchError::TooLarge { revision: start });
            }
        }
        Ok(events)
    }

    /// As in etcd, a watch that starts at the revision of a compaction doesn't get the value that this has hidden.
    pub(super) fn shows_previous(&self, change: &KeyChange) -> bool {
        self.with_previous && change.revision > self.compacted
    }

    fn wants(&self, is_put: bool) -> bool {
        if is_put { self.with_puts } else { self.with_deletes }
    }

    pub(super) fn wants_event(&self, event: &Event) -> bool {
        self.wants(event.r#type() == EventType::Put)
    }

    pub(super) fn wants_change(&self, node: &Node, change: &KeyChange) -> bool {
        let key = change.key();
        // Skip stored keys that are hidden by a mount. Such keys can exist if they were written before the mount was
        // configured.
        self.may_have_stored_keys
            && self.wants(change.after.is_some())
            && self.range.contains(key)
            && !(self.overlaps_mount && node.mounts().is_mounted_key(key))
    }

    fn mounted_events(&self, node: &Node, after: Revision, end: Revision, max_bytes: usize) -> EventBatch<Vec<Event>> {
        let range = &self.range;
        let history = node.hub().changes_after(after, &range.selector(node.mounts()));
        let Ok((changes, state)) = history else {
            let (mut events, compacted) = quiet_range::mounted_events(node, range, after.next(), max_bytes)?;
            events.retain(|event| self.wants_event(event));
            return Ok((events, compacted.min(end)));
        };
        let has_key = range.key_filter(node.mounts());
        let (mut count, mut bytes) = (0, 0);
        let due = &changes[..changes.partition_point(|change| change.revision <= end)];
        for revision in due.chunk_by(|a, b| a.revision == b.revision) {
            let records = revision
                .iter()
                .flat_map(|change| [&change.before, &change.after])
                .flatten();
            bytes += records
                .filter(|record| has_key(record))
                .map(|record| record.spec.encoded_bytes() + EVENT_OVERHEAD_BYTES)
                .sum::<usize>();
            if bytes > RESPONSE_TARGET_BYTES && count > 0 {
                break;
            }
            count += revision.len();
        }
        let reached = if count < due.len() {
            changes[count - 1].revision
        } else {
            end
        };
        let (mut events, mut bytes) = (Vec::new(), 0);
        let candidates = range.events(node.mounts(), &state, &changes, count, self.with_previous);
        for event in candidates
            .map(|render| render())
            .filter(|event| self.wants_event(event))
        {
            bytes += event.encoded_len();
            if bytes > max_bytes {
                let revision = Revision::from_i64(revision_of(&event));
                return Err(BatchError::TooLarge { revision });
            }
            events.push(event);
        }
        Ok((events, reached))
    }
}
