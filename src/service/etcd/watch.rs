//! etcd's Watch service.
//!
//! A watch is a position in the node's histories. The hub only signals that there are new revisions. If a history no
//! longer has them, the watch is canceled as compacted, and the client reads the keys again. The same happens if the
//! events of one revision are too large for a response.

use std::{collections::BTreeMap, future, sync::Arc, time::Duration};

use futures_util::future::select_all;
use tokio::{
    task::{consume_budget, yield_now},
    time::{Instant, interval_at, sleep},
};
use tonic::{Request, Status, Streaming};

use super::{AuthorizedCall, EtcdApi, encoded_events::EncodedEvents, error, events::EventFilter};
use crate::{
    model::{
        KeyRange, Revision, Role,
        limits::{KEY_MAX_BYTES, WATCHES_PER_STREAM_MAX},
    },
    node::NodeError,
    service::{
        call::RpcResult,
        shares::Share,
        stream::{Sender, spawn_stream},
        stream_body::{Streamed, append, respond_with},
        stream_limits::reserve_watch,
        watch::{MIN_BATCH_WINDOW, STREAM_BUFFER_LEN, batching_window, ensure_recent, is_busy},
    },
    watch::{self, Delivery},
    wire::etcd::{WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion, watch_server::Watch},
};

/// The time for which a new watch waits for a quorum before it starts from the last known state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// etcd's interval for watches with `progress_notify`.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// A stream that requires a leader ends once the node has had no contact with a quorum for this long.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A stream lets other tasks run after it has built a response of this size.
const YIELD_AFTER_BYTES: usize = 8 << 10;
/// The id in a response that belongs to no single watch.
const NO_WATCH: i64 = -1;

#[tonic::async_trait]
impl Watch for EtcdApi {
    type WatchStream = Streamed<WatchResponse>;

    async fn watch(&self, requests: Request<Streaming<WatchRequest>>) -> RpcResult<Self::WatchStream> {
        let requires_leader = requests
            .metadata()
            .get("hasleader")
            .is_some_and(|value| value == "true");
        let call = self.authorize_any(&requests, Role::Read)?;
        let (caller, stop) = (call.caller.clone(), call.node.stopping());
        let responses = spawn_stream(caller.clone(), STREAM_BUFFER_LEN, |tx| async move {
            let stream = WatchStream {
                call,
                tx,
                watches: BTreeMap::new(),
                next_id: 0,
                delivered_at: Instant::now(),
                most_events: 0,
            };
            let result = stop
                .run_until_cancelled(stream.serve(requests.into_inner(), requires_leader))
                .await;
            result.unwrap_or_else(|| Err(error::from_node(NodeError::ShuttingDown)))
        });
        Ok(respond_with(caller, responses, QueuedResponse::encode))
    }
}

struct Watcher {
    filter: Arc<EventFilter>,
    wants_progress: bool,
    /// Signals changes of the instances in the range, and counts towards the node's limit of watches.
    mount_signals: watch::Watch,
    _share: Share,
    /// The revision up to which the client has all events.
    position: Revision,
    /// The changes of instances that have been signalled are after this revision.
    signalled_after: Revision,
    /// The revision of the last such change.
    signalled_until: Revision,
}

impl Watcher {
    /// Records which revisions a delivery has changes in.
    fn record_delivery(&mut self, delivery: &Delivery) {
        let (after, until) = match delivery {
            Delivery::Changes { changes, revision } => {
                let first = changes.first().map_or(0, |change| change.revision.0);
                (Revision(first.saturating_sub(1)), *revision)
            }
            // On a quiet mount, `position` may be older than the history, although the client has missed nothing.
            Delivery::Snapshot { state, .. } => (self.mount_signals.lagged_after(), state.revision()),
        };
        self.signalled_after = self.mounted_after().map_or(after, |earlier| earlier.min(after));
        self.signalled_until = until.max(self.signalled_until);
    }

    /// Reads the signals for all revisions up to `end`.
    fn drain_mount_signals(&mut self, end: Revision) {
        if self.mounted_after().is_none() {
            self.mount_signals.mark_sent();
        }
        while self.filter.overlaps_mount
            && self.signalled_until <= end
            && let Some(delivery) = self.mount_signals.try_next()
        {
            self.record_delivery(&delivery);
        }
    }

    /// Returns the revision after which the instances have changes that the client lacks, if there are any.
    fn mounted_after(&self) -> Option<Revision> {
        let (after, until) = (self.signalled_after, self.signalled_until);
        (self.filter.overlaps_mount && until > self.position).then_some(after.max(self.position))
    }
}

struct QueuedResponse {
    without_events: WatchResponse,
    events: EncodedEvents,
}

impl QueuedResponse {
    fn encode(self, frame: &mut Vec<u8>) {
        append(&self.without_events, self.events.as_bytes(), frame);
    }
}

struct WatchStream {
    call: AuthorizedCall,
    tx: Sender<QueuedResponse>,
    watches: BTreeMap<i64, Watcher>,
    next_id: i64,
    delivered_at: Instant,
    /// The greatest number of events in one response of the current delivery.
    most_events: usize,
}

impl WatchStream {
    async fn serve(mut self, mut requests: Streaming<WatchRequest>, requires_leader: bool) -> Result<(), Status> {
        let node = self.call.node.clone();
        let mut progress = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        let mut leader_checks = tokio::time::interval(LEADER_CHECK_INTERVAL);
        let mut key_changes = node.hub().subscribe_to_keys();
        let mut is_open = true;
        while is_open || !self.watches.is_empty() {
            // Buffered requests are always ready, so a client could otherwise occupy the thread.
            yield_now().await;
            let may_have_stored_keys = self.watches.values().any(|watch| watch.filter.may_have_stored_keys);
            tokio::select! {
                biased;
                request = requests.message(), if is_open => match request? {
                    Some(request) => self.handle(request).await?,
                    None => is_open = false,
                },
                _ = progress.tick() => {
                    let revision = self.catch_up_all().await?;
                    let ids = self.watches.iter().filter(|(_, watch)| watch.wants_progress && watch.position <= revision);
                    for id in ids.map(|(id, _)| *id).collect::<Vec<_>>() {
                        self.send(revision, id, WatchResponse::default()).await?;
                    }
                }
                _ = leader_checks.tick(), if requires_leader => {
                    let result = ensure_recent(&node, Some(LEADERLESS_MAX), Instant::now() + CATCH_UP_TIMEOUT).await;
                    result.map_err(|_| error::no_leader())?;
                }
                () = next_mount_change(&mut self.watches) => self.deliver().await?,
                Ok(()) = key_changes.changed(), if may_have_stored_keys => self.deliver().await?,
            }
        }
        Ok(())
    }

    /// Sends all new events. On a node with many watches, it then waits, so that later events are sent in batches.
    async fn deliver(&mut self) -> Result<(), Status> {
        self.most_events = 0;
        self.catch_up_all().await?;
        let busy = is_busy(self.most_events, self.delivered_at.elapsed());
        self.delivered_at = Instant::now();
        let window = batching_window(self.call.node.hub().watch_count(), busy);
        if window >= MIN_BATCH_WINDOW {
            sleep(window).await;
        }
        Ok(())
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => self.create(request).await,
            Some(RequestUnion::CancelRequest(request)) if self.watches.remove(&request.watch_id).is_some() => {
                let response = WatchResponse {
                    canceled: true,
                    ..Default::default()
                };
                self.send(self.call.node.revision(), request.watch_id, response).await
            }
            Some(RequestUnion::ProgressRequest(_)) => {
                let revision = self.catch_up_all().await?;
                // Clients resume from the revision of this response, so it must not precede an event that they have.
                if self.watches.values().all(|watch| watch.position <= revision) {
                    self.send(revision, NO_WATCH, WatchResponse::default()).await?;
                }
                Ok(())
            }
            Some(RequestUnion::CancelRequest(_)) | None => Ok(()),
        }
    }

    async fn create(&mut self, request: WatchCreateRequest) -> Result<(), Status> {
        let node = self.call.node.clone();
        if request.start_revision <= 0 {
            // "From now" must not repeat changes that the client has already seen through another node.
            node.refresh_age(Instant::now() + CATCH_UP_TIMEOUT).await;
        }
        let filter = Arc::new(EventFilter::new(&node, &request));
        let opened = self.open(request.watch_id, &filter.range);
        let revision = node.revision();
        let mut response = WatchResponse {
            created: true,
            ..Default::default()
        };
        let (id, mount_signals, _share) = match opened {
            Ok(opened) => opened,
            Err(reason) => {
                (response.canceled, response.cancel_reason) = (true, reason);
                return self.send(revision, NO_WATCH, response).await;
            }
        };
        let position = match request.start_revision {
            start @ 1.. => Revision::from_i64(start - 1),
            _ => revision,
        };
        let watch = Watcher {
            filter,
            wants_progress: request.progress_notify,
            mount_signals,
            _share,
            position,
            signalled_after: position,
            signalled_until: revision,
        };
        self.watches.insert(id, watch);
        // Clients resume from this revision, inclusive. They would take the 0 of a new cluster to mean "from now".
        self.send(revision.max(Revision(1)), id, response).await?;
        let oldest = self.call.compact_revision();
        if position.next() < oldest {
            return self.cancel_compacted(id, oldest).await;
        }
        self.catch_up(id, node.revision()).await
    }

    /// Chooses the id of a watch, and opens it on the hub.
    fn open(&mut self, chosen_id: i64, range: &KeyRange) -> Result<(i64, watch::Watch, Share), String> {
        if chosen_id > 0 && self.watches.contains_key(&chosen_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".into());
        }
        if self.watches.len() >= WATCHES_PER_STREAM_MAX {
            return Err(format!("too many watches: at most {WATCHES_PER_STREAM_MAX} per stream"));
        }
        if range.start.len().max(range.end.len()) > KEY_MAX_BYTES + 1 {
            return Err(format!("key too long: at most {KEY_MAX_BYTES} bytes"));
        }
        let allowed = self.call.caller.authorize_range(Role::Read, range);
        let node = allowed.map_err(|denied| Status::from(denied).message().to_owned())?;
        let share = reserve_watch(self.call.caller.holder()).map_err(|error| error.message)?;
        let selector = range.selector(node.mounts());
        let mount_signals = node.watch_from_now(selector).map_err(|error| error.to_string())?;
        if chosen_id > 0 {
            return Ok((chosen_id, mount_signals, share));
        }
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok((self.next_id - 1, mount_signals, share))
    }

    /// Sends the events of all watches up to the current revision, and returns that revision.
    async fn catch_up_all(&mut self) -> Result<Revision, Status> {
        let revision = self.call.node.revision();
        for id in self.watches.keys().copied().collect::<Vec<_>>() {
            self.catch_up(id, revision).await?;
        }
        Ok(revision)
    }

    /// Sends the events of a watch up to a published revision, and possibly beyond it.
    async fn catch_up(&mut self, id: i64, end: Revision) -> Result<(), Status> {
        while let Some(watch) = self.watches.get_mut(&id).filter(|watch| watch.position < end) {
            watch.drain_mount_signals(end);
            let step = watch
                .filter
                .next_step(&self.call.node, watch.position, end, watch.mounted_after());
            let (events, reached) = match step.await? {
                Ok(step) => step,
                Err(error) => return self.cancel_compacted(id, error.first_available()).await,
            };
            if events.count() == 0 {
                watch.position = reached;
                consume_budget().await;
                continue;
            }
            let bytes = events.as_bytes().len();
            watch.position = reached;
            self.most_events = self.most_events.max(events.count());
            self.send_with_events(reached, id, WatchResponse::default(), events)
                .await?;
            // A stream may have many watches, and the thread also serves renewals.
            if bytes > YIELD_AFTER_BYTES {
                yield_now().await;
            }
        }
        Ok(())
    }

    /// Cancels a watch. `oldest` is the first revision from which a watch can start.
    async fn cancel_compacted(&mut self, id: i64, oldest: Revision) -> Result<(), Status> {
        self.watches.remove(&id);
        let response = WatchResponse {
            canceled: true,
            compact_revision: oldest.max(self.call.compact_revision()).as_i64(),
            ..Default::default()
        };
        self.send(self.call.node.revision(), id, response).await
    }

    async fn send(&self, revision: Revision, watch_id: i64, response: WatchResponse) -> Result<(), Status> {
        self.send_with_events(revision, watch_id, response, EncodedEvents::default())
            .await
    }

    async fn send_with_events(
        &self,
        revision: Revision,
        watch_id: i64,
        response: WatchResponse,
        events: EncodedEvents,
    ) -> Result<(), Status> {
        let header = self.call.header(revision);
        let without_events = WatchResponse {
            header,
            watch_id,
            ..response
        };
        let bytes = events.as_bytes().len();
        self.tx
            .send("watch", bytes, QueuedResponse { without_events, events })
            .await
    }
}

/// Waits until the instances of any watch have changed. Cancel-safe.
async fn next_mount_change(watches: &mut BTreeMap<i64, Watcher>) {
    let mount_signals = watches
        .values_mut()
        .filter(|watch| watch.filter.overlaps_mount)
        .map(|watch| {
            Box::pin(async move {
                // An earlier call may have read the signal for a revision that it didn't reach.
                if watch.mounted_after().is_none() {
                    let delivery = watch.mount_signals.next().await;
                    watch.record_delivery(&delivery);
                }
            })
        });
    let mount_signals: Vec<_> = mount_signals.collect();
    if mount_signals.is_empty() {
        return future::pending().await;
    }
    select_all(mount_signals).await;
}
