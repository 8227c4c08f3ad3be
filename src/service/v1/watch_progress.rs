//! Sends the PROGRESS messages of all idle watches on a WatchMany stream, without waking their tasks
//! (docs/design/clients.md).
//!
//! Every message of the stream is queued while the stream's [`Progress`] is locked. A PROGRESS message therefore can't
//! overtake a change that it covers, and can't fall behind a change with a later revision.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use prost::Message as _;
use tokio::{sync::Notify, time::Instant};

use crate::{
    node::{Freshness, Node, Source},
    service::{
        call::encode,
        shared::{sources::source_header, stream::Permit, stream_body::append, watches::progress_due_at},
    },
    watch::IdleCheck,
    wire::{
        member::position_to_proto,
        raw::{SharedWatchResponse, WatchResponse},
        time::duration_to_proto,
        v1::{self, watch_response::Kind},
    },
};

/// While a node's state is older than this, shared progress comes twice as often.
const HEALTHY_MAX_AGE: Duration = Duration::from_secs(1);
/// The stream's clock runs slow by one part in this many, because each of two clocks may drift by 0.1 %.
const DRIFT_DIVISOR: u32 = 500;

/// An item in the queue of a Watch or WatchMany stream.
#[allow(
    clippy::large_enum_variant,
    reason = "a box would cost an allocation for each change"
)]
pub(super) enum WatchOutput {
    Response(SharedWatchResponse, Option<v1::StreamClock>),
    /// Complete gRPC messages.
    Encoded(Vec<u8>),
}

impl WatchOutput {
    pub(super) fn append_to(self, frame: &mut Vec<u8>) {
        match self {
            Self::Response(response, None) => append(&response, &[], frame),
            Self::Response(response, clock) => append(&response, &stream_fields(Vec::new(), clock), frame),
            Self::Encoded(messages) => frame.extend(messages),
        }
    }

    /// Returns the memory that the item may hold. Shared records count in full, because the item may end up holding the
    /// last reference to them.
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Response(response, _) => {
                response.encoded_len() + size_of_val(response.per_watcher.changes.as_slice())
            }
            Self::Encoded(messages) => messages.capacity(),
        }
    }

    pub(super) fn send(self, permit: Permit<'_, Self>) {
        permit.send(self.heap_bytes(), self);
    }
}

/// Encodes the fields of a `WatchResponse` that only a stream with shared progress has.
fn stream_fields(watch_ids: Vec<i64>, clock: Option<v1::StreamClock>) -> Vec<u8> {
    let fields = v1::WatchResponse {
        watch_ids,
        clock,
        ..Default::default()
    };
    fields.encode_to_vec()
}

/// The progress of the watches on one stream.
#[derive(Default)]
pub(super) struct Progress {
    state: Mutex<State>,
    /// Tells the stream's task that [`Self::due_at`] has moved forward.
    pub(super) rescheduled: Notify,
}

#[derive(Default)]
struct State {
    /// The watches that have been opened, by id.
    watches: BTreeMap<i64, Entry>,
    sharing: Option<Sharing>,
    /// No progress is due before this time. `None` if the stream has no open watch.
    due_at: Option<Instant>,
}

/// The client's latest ShareProgress request.
#[derive(Clone, Copy)]
struct Sharing {
    interval: Duration,
    seq: i64,
    received_at: Instant,
}

impl Sharing {
    fn clock(self, now: Instant) -> v1::StreamClock {
        let elapsed = now - self.received_at;
        v1::StreamClock {
            seq: self.seq,
            elapsed: Some(duration_to_proto(elapsed - elapsed / DRIFT_DIVISOR)),
        }
    }
}

struct Entry {
    feed: FeedSummary,
    interval: Duration,
    sent_at: Instant,
    /// True if the watch wasn't idle when progress was due, and has sent nothing since.
    owes_message: bool,
    reminder: Arc<Notify>,
}

/// The parts of a watch's feed that the stream's task reads.
pub(super) struct FeedSummary {
    pub(super) source: Source,
    pub(super) names_datacenter: bool,
    pub(super) idle_check: IdleCheck,
    /// Beyond this age, the watch's own task must decide. Its timer is late if the machine has been suspended.
    pub(super) max_age: Option<Duration>,
}

impl Progress {
    pub(super) fn share(&self, interval: Duration, seq: i64) {
        let (mut state, received_at) = (self.state.lock(), Instant::now());
        state.sharing = Some(Sharing {
            interval,
            seq,
            received_at,
        });
        state.due_at = state.due_at.map(|due_at| due_at.min(received_at + interval));
    }

    /// Makes the stream's task responsible for the progress of a watch, until the result is dropped.
    pub(super) fn add(self: &Arc<Self>, node: &Node, id: i64, interval: Duration, feed: FeedSummary) -> WatchProgress {
        let (mut state, now, reminder) = (self.state.lock(), Instant::now(), Arc::<Notify>::default());
        let due_at = progress_due_at(node, now, state.sharing.map_or(interval, |sharing| sharing.interval));
        if state.due_at.is_none_or(|other| due_at < other) {
            state.due_at = Some(due_at);
            self.rescheduled.notify_one();
        }
        let entry = Entry {
            feed,
            interval,
            sent_at: now,
            owes_message: false,
            reminder: Arc::clone(&reminder),
        };
        state.watches.insert(id, entry);
        WatchProgress {
            stream: Arc::clone(self),
            id,
            reminder,
        }
    }

    pub(super) fn due_at(&self) -> Option<Instant> {
        self.state.lock().due_at
    }

    /// Sends the progress that is due for the idle watches, and reminds the other watches to send a message.
    pub(super) fn send_due(&self, node: &Node, permit: Permit<'_, WatchOutput>) {
        let state = &mut *self.state.lock();
        let (now, mut groups) = (Instant::now(), Vec::<Group>::new());
        for (&id, watch) in &mut state.watches {
            // Progress that is almost due is sent early, so that the watches of a stream fall into step.
            if state.sharing.is_none() && now - watch.sent_at < watch.interval - watch.interval / 4 {
                continue;
            }
            watch.sent_at = now;
            let index = groups.iter().position(|group| group.covers(node, &watch.feed));
            let index = index.unwrap_or_else(|| {
                groups.push(Group::read(node, &watch.feed));
                groups.len() - 1
            });
            let is_too_old = |max_age| groups[index].age.is_none_or(|age| age > max_age);
            if !watch.feed.max_age.is_some_and(is_too_old) && watch.feed.idle_check.is_idle() {
                groups[index].watch_ids.push(id);
            } else {
                watch.owes_message = true;
                watch.reminder.notify_one();
            }
        }
        let mut messages = Vec::new();
        for group in groups.into_iter().filter(|group| !group.watch_ids.is_empty()) {
            group.append_to(state.sharing.map(|sharing| sharing.clock(now)), &mut messages);
        }
        if !messages.is_empty() {
            WatchOutput::Encoded(messages).send(permit);
        }
        state.due_at = state.next_due_at(node, now);
    }
}

impl State {
    fn next_due_at(&self, node: &Node, now: Instant) -> Option<Instant> {
        let first = self.watches.values().min_by_key(|it| it.sent_at + it.interval)?;
        Some(match self.sharing {
            None => progress_due_at(node, first.sent_at, first.interval),
            Some(Sharing { interval, .. }) if node.age().is_some_and(|age| age <= HEALTHY_MAX_AGE) => {
                progress_due_at(node, now, interval)
            }
            Some(Sharing { interval, .. }) => progress_due_at(node, now, interval / 2),
        })
    }
}

/// The idle watches whose PROGRESS messages only differ in their ids.
struct Group {
    source: Source,
    names_datacenter: bool,
    age: Option<Duration>,
    response: WatchResponse,
    watch_ids: Vec<i64>,
}

impl Group {
    /// Reads the age, and then the revision. Both hold for each watch that is found to be idle afterwards.
    fn read(node: &Node, feed: &FeedSummary) -> Self {
        let source = feed.source.clone();
        let age = source.age(node);
        let revision = source.hub(node).view().state.revision();
        let mut response = WatchResponse {
            header: encode(&source_header(node, &source, revision, Freshness::Stale(age))),
            kind: Kind::Progress.into(),
            position: encode(&position_to_proto(source.position(node, revision))),
            ..WatchResponse::default()
        };
        if feed.names_datacenter {
            response.datacenter = source.name(node).as_str().into();
        }
        Self {
            source,
            names_datacenter: feed.names_datacenter,
            age,
            response,
            watch_ids: Vec::new(),
        }
    }

    fn covers(&self, node: &Node, feed: &FeedSummary) -> bool {
        self.names_datacenter == feed.names_datacenter && Arc::ptr_eq(self.source.hub(node), feed.source.hub(node))
    }

    /// Appends one message for all watches if they share a `clock`, and otherwise one message for each.
    fn append_to(mut self, clock: Option<v1::StreamClock>, messages: &mut Vec<u8>) {
        if clock.is_some() {
            return append(&self.response, &stream_fields(self.watch_ids, clock), messages);
        }
        for id in self.watch_ids {
            self.response.watch_id = id;
            append(&self.response, &[], messages);
        }
    }
}

/// The place of one watch in the [`Progress`] of its stream.
pub(super) struct WatchProgress {
    stream: Arc<Progress>,
    id: i64,
    reminder: Arc<Notify>,
}

impl WatchProgress {
    /// Must be called before the watch sends anything from its new feed.
    pub(super) fn replace_feed(&self, feed: FeedSummary) {
        if let Some(entry) = self.stream.state.lock().watches.get_mut(&self.id) {
            entry.feed = feed;
        }
    }

    /// Waits until the watch must send a PROGRESS message itself. Cancel-safe.
    pub(super) async fn owes_message(&self) {
        loop {
            self.reminder.notified().await;
            let state = self.stream.state.lock();
            if state.watches.get(&self.id).is_some_and(|entry| entry.owes_message) {
                return;
            }
        }
    }

    /// Queues the response that `build` returns. The function must read the age and the position of the view itself, and
    /// also returns whether that age bounds the view's. Only then does the message get the stream's clock.
    pub(super) fn send(&self, permit: Permit<'_, WatchOutput>, build: impl FnOnce() -> (SharedWatchResponse, bool)) {
        let (mut state, now) = (self.stream.state.lock(), Instant::now());
        if let Some(entry) = state.watches.get_mut(&self.id) {
            (entry.sent_at, entry.owes_message) = (now, false);
        }
        let (response, bounds_age) = build();
        let clock = state.sharing.filter(|_| bounds_age).map(|sharing| sharing.clock(now));
        WatchOutput::Response(response, clock).send(permit);
    }
}

impl Drop for WatchProgress {
    fn drop(&mut self) {
        self.stream.state.lock().watches.remove(&self.id);
    }
}
