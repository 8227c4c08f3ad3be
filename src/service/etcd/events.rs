//! Builds the events of a watch from the histories of the stored keys and of the instances.

use std::sync::Arc;

use prost::Message as _;
use tonic::Status;

use super::{INLINE_KEYS_MAX, encoded_events::EncodedEvents, error, range::RESPONSE_MAX_BYTES};
use crate::{
    blocking::SerialQueue,
    model::{KeyRange, Revision},
    mount::etcd::revision_of,
    node::{Node, NodeError},
    service::{
        admission::{admit_large_page, is_memory_exhausted, wait_for_memory},
        watch::UNTHROTTLED_MESSAGE_MAX_BYTES,
    },
    watch::KeyCursor,
    wire::etcd::{Event, WatchCreateRequest, event::EventType, watch_create_request::FilterType},
};

/// The size of a response, unless a single revision is larger.
const RESPONSE_TARGET_BYTES: usize = 256 << 10;
/// A larger response waits for its turn.
const SMALL_RESPONSE_MAX_BYTES: usize = 1 << 20;
/// An estimate of the bytes that an event needs besides its record.
const EVENT_OVERHEAD_BYTES: usize = 512;
/// A watch that is more changes behind than this is replaying the history.
const LIVE_CHANGES_MAX: usize = 4_096;

/// The events for one response, and the revision that they lead to.
pub(super) type Step<E = EncodedEvents> = Result<(E, Revision), StepError>;

/// The reason why a watch can't be sent all events up to a revision.
pub(super) enum StepError {
    Compacted { until: Revision },
    TooLarge { until: Revision },
}

impl StepError {
    fn compacted(until: Revision) -> Self {
        Self::Compacted { until }
    }

    /// Returns the first revision from which a new watch can start.
    pub(super) fn first_available(&self) -> Revision {
        let (Self::Compacted { until } | Self::TooLarge { until }) = self;
        until.next()
    }
}

/// The events that a watch has asked for.
pub(super) struct EventFilter {
    pub(super) range: KeyRange,
    /// False if the range is inside a mount.
    pub(super) may_have_stored_keys: bool,
    /// False if the range can only have stored keys.
    pub(super) overlaps_mount: bool,
    with_previous: bool,
    with_puts: bool,
    with_deletes: bool,
}

impl EventFilter {
    pub(super) fn new(node: &Node, request: &WatchCreateRequest) -> Self {
        let range = KeyRange::new(&request.key, &request.range_end);
        Self {
            may_have_stored_keys: !range.is_inside_mount(node.mounts()),
            overlaps_mount: range.overlaps_mount(node.mounts()),
            range,
            with_previous: request.prev_kv,
            with_puts: !request.filters.contains(&FilterType::Noput.into()),
            with_deletes: !request.filters.contains(&FilterType::Nodelete.into()),
        }
    }

    /// Returns the next events after a revision, usually up to `end`. `mounted_after` is the revision after which the
    /// instances in the range may have changed, if they have.
    pub(super) async fn next_step(
        self: &Arc<Self>,
        node: &Node,
        after: Revision,
        end: Revision,
        mounted_after: Option<Revision>,
    ) -> Result<Step, Status> {
        // Encoding copies the values, so a large response must wait for its turn before that.
        let step_within = |max_bytes| self.limited_step(node, after, end, mounted_after, max_bytes);
        let fits = |step: &Step| !matches!(step, Err(StepError::TooLarge { .. }));
        if is_memory_exhausted() {
            let step = step_within(UNTHROTTLED_MESSAGE_MAX_BYTES).await?;
            if fits(&step) {
                return Ok(step);
            }
            // A replay must not keep its turn, because it would delay live watches.
            drop(wait_for_memory().await);
        }
        let step = step_within(SMALL_RESPONSE_MAX_BYTES).await?;
        if fits(&step) {
            return Ok(step);
        }
        let _turn = admit_large_page().await;
        step_within(RESPONSE_MAX_BYTES).await
    }

    async fn limited_step(
        self: &Arc<Self>,
        node: &Node,
        after: Revision,
        end: Revision,
        mounted_after: Option<Revision>,
        max_bytes: usize,
    ) -> Result<Step, Status> {
        // Even one revision may have many instances, so their events are never built on the async threads. Replays have
        // their own queue, so that they can't delay live watches.
        static LIVE: SerialQueue = SerialQueue::new();
        static REPLAYS: SerialQueue = SerialQueue::new();
        let history = node.hub().key_history();
        let has_more_key_changes_than = |count| {
            let changes = history.candidate_changes(KeyCursor::after(after), &self.range);
            self.may_have_stored_keys && changes.is_ok_and(|mut changes| changes.nth(count).is_some())
        };
        let queue = match mounted_after {
            None if !has_more_key_changes_than(INLINE_KEYS_MAX) => {
                return Ok(self.merged_events(node, after, end, None, max_bytes));
            }
            Some(after) if node.hub().history_len_after(after) > LIVE_CHANGES_MAX => &REPLAYS,
            _ if has_more_key_changes_than(LIVE_CHANGES_MAX) => &REPLAYS,
            _ => &LIVE,
        };
        drop(history);
        let (filter, node) = (Arc::clone(self), node.clone());
        let step = queue.run(move || filter.merged_events(&node, after, end, mounted_after, max_bytes));
        step.await.map_err(|_| error::from_node(NodeError::ShuttingDown))
    }

    fn merged_events(
        &self,
        node: &Node,
        after: Revision,
        end: Revision,
        mounted_after: Option<Revision>,
        max_bytes: usize,
    ) -> Step {
        let (mounted, mut reached) = match mounted_after {
            Some(after) => self.mounted_events(node, after, max_bytes)?,
            None => (Vec::new(), end),
        };
        let (mut mounted, mut events) = (mounted.iter().peekable(), EncodedEvents::default());
        let mut push_mounted_until = |events: &mut EncodedEvents, revision: Revision| {
            while let Some(event) = mounted.next_if(|event| revision_of(event) <= revision.as_i64()) {
                events.push(event);
            }
        };
        if self.may_have_stored_keys {
            let (history, mut last) = (node.hub().key_history(), after);
            let changes = history.candidate_changes(KeyCursor::after(after), &self.range);
            for change in changes.map_err(StepError::compacted)? {
                if change.revision > reached {
                    break;
                }
                if change.revision > last && events.as_bytes().len() > RESPONSE_TARGET_BYTES {
                    reached = last;
                    break;
                }
                last = change.revision;
                push_mounted_until(&mut events, last);
                if self.wants(change.after.is_some()) && self.has_stored_key(node, change.key()) {
                    // Check this first, because each watch would otherwise copy a large value in vain.
                    let versions = change
                        .after
                        .iter()
                        .chain(change.before.iter().filter(|_| self.with_previous));
                    if versions.map(|version| version.value.len()).sum::<usize>() > max_bytes {
                        return Err(StepError::TooLarge { until: last });
                    }
                    events.push_change(change, self.with_previous);
                }
                if events.as_bytes().len() > max_bytes {
                    return Err(StepError::TooLarge { until: last });
                }
            }
        }
        push_mounted_until(&mut events, reached);
        Ok((events, reached))
    }

    fn wants(&self, is_put: bool) -> bool {
        if is_put { self.with_puts } else { self.with_deletes }
    }

    fn has_stored_key(&self, node: &Node, key: &[u8]) -> bool {
        // A key may have been stored before its mount was configured.
        self.range.contains(key) && !(self.overlaps_mount && node.mounts().is_mounted_key(key))
    }

    fn mounted_events(&self, node: &Node, after: Revision, max_bytes: usize) -> Step<Vec<Event>> {
        let range = &self.range;
        let history = node.hub().changes_after(after, &range.selector(node.mounts()));
        let (changes, state) = history.map_err(StepError::compacted)?;
        let has_key = range.key_filter(node.mounts());
        let (mut count, mut bytes) = (0, 0);
        for revision in changes.chunk_by(|a, b| a.revision == b.revision) {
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
        let reached = if count < changes.len() {
            changes[count - 1].revision
        } else {
            state.revision()
        };
        let (mut events, mut bytes) = (Vec::new(), 0);
        let candidates = range.events(node.mounts(), &state, &changes, count, self.with_previous);
        for event in candidates.filter(|event| self.wants(event.r#type() == EventType::Put)) {
            bytes += event.encoded_len();
            if bytes > max_bytes {
                return Err(StepError::TooLarge { until: reached });
            }
            events.push(event);
        }
        Ok((events, reached))
    }
}
