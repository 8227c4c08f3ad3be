//! etcd's Watch service.
//!
//! Each watch tracks a position in the node's instance and key histories. The hub signals the revisions that
//! concern it. If a history no longer contains those revisions and the range may have changed in them, the watch is
//! canceled as compacted, and the client reads the keys again.
//!
//! A request doesn't name the cluster that its revision comes from. A client that outlives its cluster therefore asks
//! the new one for a future revision, and would miss all changes up to it. So the node
//! cancels such watches, too (docs/design/storage.md).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::OptionFuture;
use tokio::{
    task::{consume_budget, yield_now},
    time::{Instant, interval_at, sleep, sleep_until},
};
use tonic::{Request, Status, Streaming};

use super::{
    AuthorizedCall, EtcdApi,
    encoded_events::EncodedEvents,
    error,
    events::{BatchError, EventFilter, RevisionRange},
    large_revision::{LargeRevision, Measurement},
    require_leader,
    watch_set::WatchSet,
    watcher::Watcher,
};
use crate::{
    model::{KeyRange, Revision, Role, limits::KEY_MAX_BYTES},
    node::NodeError,
    service::{
        call::RpcResult,
        limits::shares::Share,
        shared::{
            stream::{Sender, spawn_stream},
            stream_body::{PlaceholderStream, append_start, respond_with},
            watches::{MIN_BATCH_WINDOW, STREAM_BUFFER_LEN, batching_window, is_busy},
        },
    },
    watch,
    wire::etcd::{WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion, watch_server::Watch},
};

/// The maximum time that a new watch waits for a quorum. After this timeout, the watch starts from the node's last
/// known state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The time for which a watch may wait for a future revision.
const FUTURE_REVISION_TIMEOUT: Duration = Duration::from_secs(3);
/// The interval between progress notifications for watches that set `progress_notify`. The value matches etcd's
/// default.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// The maximum number of watches per stream. etcd's clients put all their watches on one.
const WATCHES_PER_STREAM_MAX: usize = 10_000;
/// The maximum size of the events in a fragment, unless it has only one.
const FRAGMENT_MAX_BYTES: usize = 1 << 20;
/// The response size above which a stream yields to other tasks after sending the response.
const YIELD_AFTER_BYTES: usize = 8 << 10;
/// The number of requests and deliveries after which a stream yields. Their responses can then share a packet.
const YIELD_AFTER_STEPS: u32 = 8;
/// The length of a stream's queue. Responses above `YIELD_AFTER_BYTES` only fill it up to [`STREAM_BUFFER_LEN`].
const SMALL_RESPONSES_MAX: usize = 16;
/// The watch id for responses that aren't associated with a specific watch.
const INVALID_WATCH_ID: i64 = -1;

#[tonic::async_trait]
impl Watch for EtcdApi {
    type WatchStream = PlaceholderStream<WatchResponse>;

    async fn watch(&self, requests: Request<Streaming<WatchRequest>>) -> RpcResult<Self::WatchStream> {
        let requires_leader = require_leader::is_requested(requests.metadata().as_ref());
        let call = self.authorize_any(&requests, Role::Read)?;
        let (caller, stop) = (call.caller.clone(), call.node.stopping());
        let responses = spawn_stream(caller.clone(), SMALL_RESPONSES_MAX, |tx| async move {
            let stream = WatchSession {
                call,
                tx,
                watches: WatchSet::default(),
                next_id: 0,
                delivered_at: Instant::now(),
                max_events_per_response: 0,
                has_backlog: false,
                future_check_at: None,
            };
            let result = stop
                .run_until_cancelled(stream.serve(requests.into_inner(), requires_leader))
                .await;
            result.unwrap_or_else(|| Err(error::from_node(NodeError::ShuttingDown)))
        });
        Ok(respond_with(caller, responses, QueuedResponse::encode))
    }
}

enum QueuedResponse {
    /// The first part of a response. `remaining_bytes` is the size of the events that follow in chunks, or 0 if the
    /// response is complete.
    Start {
        without_events: WatchResponse,
        events: EncodedEvents,
        remaining_bytes: usize,
    },
    Chunk(EncodedEvents),
}

impl QueuedResponse {
    fn encode(self, frame: &mut Vec<u8>) {
        match self {
            Self::Start {
                without_events,
                events,
                remaining_bytes,
            } => append_start(&without_events, events.as_bytes(), remaining_bytes, frame),
            Self::Chunk(events) => frame.extend_from_slice(events.as_bytes()),
        }
    }
}

struct WatchSession {
    call: AuthorizedCall,
    tx: Sender<QueuedResponse>,
    watches: WatchSet,
    next_id: i64,
    delivered_at: Instant,
    /// The highest event count of any response sent during the current call to `deliver`.
    max_events_per_response: usize,
    /// True if a watch has yielded after sending a large revision, and may have more events to send.
    has_backlog: bool,
    /// The time of the next call to `cancel_future_watches`, if a watch may need one.
    future_check_at: Option<Instant>,
}

impl WatchSession {
    async fn serve(mut self, mut requests: Streaming<WatchRequest>, requires_leader: bool) -> Result<(), Status> {
        let node = self.call.node.clone();
        let mut progress = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        let mut leader_checks = tokio::time::interval(require_leader::CHECK_INTERVAL);
        let (mut is_open, mut steps) = (true, 0);
        while is_open || self.watches.count() > 0 {
            // Yield, because reading a buffered request never waits. A client could otherwise monopolize the thread.
            steps = (steps + 1) % YIELD_AFTER_STEPS;
            if steps == 0 {
                yield_now().await;
            }
            tokio::select! {
                biased;
                request = requests.message(), if is_open => match request.map_err(error::from_decoder)? {
                    Some(request) => self.handle(request).await?,
                    None => is_open = false,
                },
                _ = progress.tick() => self.notify_progress().await?,
                _ = leader_checks.tick(), if requires_leader => require_leader::check_open_stream(&node).await?,
                Some(()) = OptionFuture::from(self.future_check_at.map(sleep_until)) => {
                    Box::pin(self.cancel_future_watches()).await?;
                }
                ready = self.watches.take_ready() => self.deliver(ready).await?,
            }
        }
        Ok(())
    }

    /// Sends new events. If many watches on the node get events, sleeps afterwards so that later ones are batched.
    async fn deliver(&mut self, ready: BTreeSet<i64>) -> Result<(), Status> {
        (self.max_events_per_response, self.has_backlog) = (0, false);
        let (end, mut active_watches) = (self.call.node.revision(), 0);
        for id in ready {
            self.catch_up(id, end).await?;
            if let Some(watch) = self.watches.get_mut(id) {
                active_watches = self.call.node.count_active_watch(&mut watch.activity);
            }
            self.watches.park(id);
        }
        let busy = is_busy(self.max_events_per_response, self.delivered_at.elapsed());
        self.delivered_at = Instant::now();
        let window = batching_window(active_watches, busy);
        if window >= MIN_BATCH_WINDOW && !self.has_backlog {
            sleep(window).await;
        }
        Ok(())
    }

    /// Sends the periodic progress notifications. Like etcd, it skips the watches that are behind.
    async fn notify_progress(&mut self) -> Result<(), Status> {
        let revision = self.call.node.revision();
        self.catch_up_each(revision).await?;
        for id in self.watches.ids() {
            if self
                .watches
                .get(id)
                .is_some_and(|watch| watch.wants_progress && watch.position == revision)
            {
                self.send(revision, id, WatchResponse::default()).await?;
            }
        }
        Ok(())
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(request)) if self.watches.remove(request.watch_id) => {
                let response = WatchResponse {
                    canceled: true,
                    ..Default::default()
                };
                self.send(self.call.node.revision(), request.watch_id, response).await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                let revision = self.drain_backlog().await?;
                // Clients resume from the revision in this response, so that revision must not be lower than the
                // revision of any event they have already received.
                if self.watches.highest_position() <= revision {
                    self.send(revision, INVALID_WATCH_ID, WatchResponse::default()).await?;
                }
                Ok(())
            }
            Some(RequestUnion::CancelRequest(_)) | None => Ok(()),
        }
    }

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        if request.key.is_empty() {
            // As in etcd, an empty key stands for the smallest one.
            request.key.push(0);
        }
        let node = self.call.node.clone();
        if request.start_revision <= 0 {
            // Catch up first, so that a watch without a start revision doesn't deliver changes that the client has
            // already seen on another node.
            node.refresh_age(Instant::now() + CATCH_UP_TIMEOUT).await;
        }
        let filter = Arc::new(EventFilter::new(
            &self.call.caller,
            &request,
            self.call.compact_revision(),
        ));
        let opened = self.open(request.watch_id, &filter.range);
        let mut response = WatchResponse {
            created: true,
            ..Default::default()
        };
        let (id, instance_watch, share) = match opened {
            Ok(opened) => opened,
            Err(reason) => {
                (response.canceled, response.cancel_reason) = (true, reason);
                return self.send(node.revision(), INVALID_WATCH_ID, response).await;
            }
        };
        let (watch, revision) = Watcher::new(&node, &request, filter, instance_watch, share);
        let position = watch.position;
        let gap = self.call.gap_after(position, &watch.filter.range);
        self.watches.insert(id, watch);
        // Clients resume from this revision, inclusive. In log format 1, a cluster starts at revision 0, which clients
        // would interpret as "from now", so send at least 1.
        self.send(revision.max(Revision(1)), id, response).await?;
        let oldest = self.call.compact_revision().max(gap.unwrap_or_default().next());
        if position.next() < oldest {
            return self.cancel_compacted(id, oldest).await;
        }
        if position > revision {
            self.schedule_future_check();
        }
        self.catch_up(id, node.revision()).await?;
        self.watches.park(id);
        Ok(())
    }

    /// Watches share a check, so that a stream with many of them causes few reads.
    fn schedule_future_check(&mut self) {
        self.future_check_at
            .get_or_insert_with(|| Instant::now() + FUTURE_REVISION_TIMEOUT);
    }

    /// Cancels the watches that have waited too long for their start revision.
    async fn cancel_future_watches(&mut self) -> Result<(), Status> {
        self.future_check_at = None;
        if self.watches.highest_position() <= self.call.node.revision() {
            return Ok(());
        }
        // The client may come from a node that is ahead of this one, so only a quorum can tell.
        let now = Instant::now();
        let read = self.call.linearizable_state(now + CATCH_UP_TIMEOUT).await;
        let Ok(revision) = read.map(|state| state.revision()) else {
            self.schedule_future_check();
            return Ok(());
        };
        for id in self.watches.ids() {
            let waiting = self.watches.get(id).filter(|watch| watch.position > revision);
            match waiting.map(|watch| watch.created_at) {
                Some(since) if since + FUTURE_REVISION_TIMEOUT <= now => {
                    self.cancel_compacted(id, revision.next()).await?;
                }
                Some(_) => self.schedule_future_check(),
                None => {}
            }
        }
        Ok(())
    }

    /// Opens a watch on the hub. The watch id is `requested_id`, or the next unused id if that is 0 or -1.
    fn open(&mut self, requested_id: i64, range: &KeyRange) -> Result<(i64, watch::Watch, Share), String> {
        if !range.contains(&range.start) {
            return Err("mvcc: watcher range is empty".into());
        }
        let is_chosen = ![0, INVALID_WATCH_ID].contains(&requested_id);
        if is_chosen && self.watches.get(requested_id).is_some() {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".into());
        }
        if self.watches.count() >= WATCHES_PER_STREAM_MAX {
            return Err(format!("too many watches: at most {WATCHES_PER_STREAM_MAX} per stream"));
        }
        if range.start.len().max(range.end.len()) > KEY_MAX_BYTES + 1 {
            return Err(format!("key too long: at most {KEY_MAX_BYTES} bytes"));
        }
        let allowed = self.call.caller.authorize_range_read(range, true);
        let node = allowed.map_err(|denied| Status::from(denied).message().to_owned())?;
        let share = self.call.caller.reserve_watch().map_err(|error| error.message)?;
        let selector = range.selector(node.mounts());
        let instance_watch = node.watch_from_now(selector).map_err(|error| error.to_string())?;
        instance_watch.set_owner(self.call.caller.watch_owner());
        if is_chosen {
            return Ok((requested_id, instance_watch, share));
        }
        while self.watches.get(self.next_id).is_some() {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok((self.next_id - 1, instance_watch, share))
    }

    /// Sends the events of all watches up to the current revision, and returns that revision.
    async fn drain_backlog(&mut self) -> Result<Revision, Status> {
        let revision = self.call.node.revision();
        loop {
            self.catch_up_each(revision).await?;
            if !self.has_backlog {
                return Ok(revision);
            }
        }
    }

    /// Calls [`Self::catch_up`] once for each watch.
    async fn catch_up_each(&mut self, end: Revision) -> Result<(), Status> {
        self.has_backlog = false;
        for id in self.watches.ids() {
            self.catch_up(id, end).await?;
            consume_budget().await;
        }
        Ok(())
    }

    /// Sends a watch's events up to the published revision `end`. Returns early after sending a large revision, so that
    /// a series of large revisions doesn't block the stream's requests and its other watches.
    async fn catch_up(&mut self, id: i64, end: Revision) -> Result<(), Status> {
        while let Some(watch) = self.watches.get_mut(id)
            && let Some(revisions) = watch.skip_to_changes(end)
        {
            let (events, reached) = match watch
                .filter
                .next_batch(self.call.caller.limits(), &self.call.node, revisions)
                .await?
            {
                Ok(batch) => batch,
                Err(BatchError::Compacted { until }) => return self.cancel_compacted(id, until.next()).await,
                Err(BatchError::TooLarge { .. }) => {
                    watch.position = revisions.after.next();
                    self.has_backlog |= watch.position < end;
                    let filter = Arc::clone(&watch.filter);
                    // Large revisions are rare, so box this future to keep it from increasing the size of every
                    // stream's future.
                    return Box::pin(self.send_large_revision(id, &filter, revisions)).await;
                }
            };
            watch.position = reached;
            if events.count() == 0 {
                consume_budget().await;
                continue;
            }
            let bytes = events.as_bytes().len();
            self.max_events_per_response = self.max_events_per_response.max(events.count());
            if bytes > FRAGMENT_MAX_BYTES && watch.wants_fragments {
                Box::pin(self.send_fragments(reached, id, events, true)).await?;
            } else {
                self.send_with_events(reached, id, WatchResponse::default(), events, 0)
                    .await?;
            }
            // Yield, so that a stream with many watches doesn't delay the renewals that run on the same thread.
            if bytes > YIELD_AFTER_BYTES {
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Sends the events of the first revision in `revisions`, in chunks if necessary. Cancels the watch if that
    /// revision has been compacted, or if its events exceed the maximum message size.
    async fn send_large_revision(
        &mut self,
        id: i64,
        filter: &Arc<EventFilter>,
        revisions: RevisionRange,
    ) -> Result<(), Status> {
        let (revision, response) = (revisions.after.next(), WatchResponse::default());
        let wants_fragments = self.watches.get(id).is_some_and(|watch| watch.wants_fragments);
        let mut rest =
            match LargeRevision::measure(self.call.caller.limits(), &self.call.node, filter, revisions).await? {
                Measurement::Whole(events) if wants_fragments => {
                    return self.send_fragments(revision, id, events, true).await;
                }
                Measurement::Whole(events) => return self.send_with_events(revision, id, response, events, 0).await,
                Measurement::Chunked(rest) => rest,
                Measurement::Unavailable { until } => return self.cancel_compacted(id, until.next()).await,
            };
        if wants_fragments {
            while let Some(events) = rest.next_chunk().await? {
                self.send_fragments(revision, id, events, rest.remaining_bytes() == 0)
                    .await?;
            }
            return Ok(());
        }
        self.send_with_events(revision, id, response, EncodedEvents::default(), rest.remaining_bytes())
            .await?;
        while let Some(events) = rest.next_chunk().await? {
            let bytes = events.as_bytes().len();
            self.tx.send("watch", bytes, QueuedResponse::Chunk(events)).await?;
            self.tx.wait_until_empty("watch").await?;
        }
        Ok(())
    }

    /// Sends events in several responses, which the client joins. `is_end` is false if the revision has more events.
    async fn send_fragments(
        &self,
        revision: Revision,
        id: i64,
        events: EncodedEvents,
        is_end: bool,
    ) -> Result<(), Status> {
        let _charge = self.tx.connection.charge(events.as_bytes().len());
        let mut parts = events.split(FRAGMENT_MAX_BYTES).into_iter().peekable();
        while let Some(part) = parts.next() {
            let response = WatchResponse {
                fragment: !is_end || parts.peek().is_some(),
                ..Default::default()
            };
            self.send_with_events(revision, id, response, part, 0).await?;
            self.tx.wait_until_empty("watch").await?;
        }
        Ok(())
    }

    /// Cancels a watch, and reports it to the client as compacted. `oldest` is the oldest revision from which a new
    /// watch can start.
    async fn cancel_compacted(&mut self, id: i64, oldest: Revision) -> Result<(), Status> {
        self.watches.remove(id);
        let response = WatchResponse {
            canceled: true,
            compact_revision: oldest.max(self.call.compact_revision()).as_i64(),
            ..Default::default()
        };
        self.send(self.call.node.revision(), id, response).await
    }

    async fn send(&self, revision: Revision, watch_id: i64, response: WatchResponse) -> Result<(), Status> {
        self.send_with_events(revision, watch_id, response, EncodedEvents::default(), 0)
            .await
    }

    async fn send_with_events(
        &self,
        revision: Revision,
        watch_id: i64,
        response: WatchResponse,
        events: EncodedEvents,
        remaining_bytes: usize,
    ) -> Result<(), Status> {
        let header = self.call.header(revision);
        let without_events = WatchResponse {
            header,
            watch_id,
            ..response
        };
        let bytes = events.as_bytes().len();
        let start = QueuedResponse::Start {
            without_events,
            events,
            remaining_bytes,
        };
        self.tx.send("watch", bytes, start).await?;
        if bytes > YIELD_AFTER_BYTES {
            self.tx.wait_until_at_most("watch", STREAM_BUFFER_LEN).await?;
        }
        Ok(())
    }
}
