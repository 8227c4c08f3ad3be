//! etcd's Watch service.
//!
//! Events need the previous record, so they come from the node's history. The hub's watch only signals new revisions. If
//! the history no longer has them, the watch is canceled as compacted, and the client reads the keys again.

use std::{collections::BTreeMap, future, time::Duration};

use futures_util::future::select_all;
use prost::Message as _;
use tokio::{
    sync::mpsc::Sender,
    task::yield_now,
    time::{Instant, interval_at, sleep},
};
use tonic::{Request, Response, Status, Streaming};

use super::{EtcdService, error, range::RESPONSE_MAX_BYTES};
use crate::{
    blocking::SerialQueue,
    model::{Revision, Selector, limits::WATCHES_PER_STREAM_MAX},
    mount::etcd::KeyRange,
    node::{Node, NodeError},
    service::{
        call::{ResponseStream, RpcResult, reserve, spawn_stream},
        watch::{MIN_BATCH_WINDOW, STREAM_BUFFER_LEN, batching_window, ensure_recent},
    },
    watch::{self, Delivery},
    wire::etcd::{
        Event, WatchCreateRequest, WatchRequest, WatchResponse, event::EventType, watch_create_request::FilterType,
        watch_request::RequestUnion, watch_server::Watch,
    },
};

/// The time for which a new watch waits for a quorum before it starts from the last known state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// etcd's interval for watches with `progress_notify`.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);
/// A stream that requires a leader ends once the node has had no contact with a quorum for this long.
const LEADERLESS_MAX: Duration = Duration::from_secs(3);
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The size of a response, unless a single revision is larger.
const RESPONSE_TARGET_BYTES: usize = 512 << 10;
/// An estimate of the bytes that an event needs besides its record.
const EVENT_OVERHEAD_BYTES: usize = 512;
/// A watch that is more changes behind than this is replaying the history.
const LIVE_CHANGES_MAX: usize = 4_096;
const KEY_MAX_BYTES: usize = 4 << 10;
/// The id in a response that belongs to no single watch.
const NO_WATCH: i64 = -1;

#[tonic::async_trait]
impl Watch for EtcdService {
    type WatchStream = ResponseStream<WatchResponse>;

    async fn watch(&self, requests: Request<Streaming<WatchRequest>>) -> RpcResult<Self::WatchStream> {
        let requires_leader = requests
            .metadata()
            .get("hasleader")
            .is_some_and(|value| value == "true");
        let (service, stop) = (self.clone(), self.node.stopping());
        Ok(Response::new(spawn_stream(STREAM_BUFFER_LEN, |tx| async move {
            let stream = WatchStream {
                service,
                tx,
                watches: BTreeMap::new(),
                next_id: 0,
            };
            let result = stop
                .run_until_cancelled(stream.serve(requests.into_inner(), requires_leader))
                .await;
            result.unwrap_or_else(|| Err(error::from_node(NodeError::ShuttingDown)))
        })))
    }
}

struct KeyWatch {
    request: WatchCreateRequest,
    wakeups: watch::Watch,
    /// The revision up to which the client has all events.
    position: Revision,
}

struct WatchStream {
    service: EtcdService,
    tx: Sender<WatchResponse>,
    watches: BTreeMap<i64, KeyWatch>,
    next_id: i64,
}

impl WatchStream {
    async fn serve(mut self, mut requests: Streaming<WatchRequest>, requires_leader: bool) -> Result<(), Status> {
        let node = self.service.node.clone();
        let mut progress = interval_at(Instant::now() + PROGRESS_INTERVAL, PROGRESS_INTERVAL);
        let mut leader_checks = tokio::time::interval(LEADER_CHECK_INTERVAL);
        let mut is_open = true;
        while is_open || !self.watches.is_empty() {
            // Buffered requests are always ready, so a client could otherwise occupy the thread.
            yield_now().await;
            tokio::select! {
                biased;
                request = requests.message(), if is_open => match request? {
                    Some(request) => self.handle(request).await?,
                    None => is_open = false,
                },
                _ = progress.tick() => {
                    let revision = self.catch_up_all().await?;
                    let ids = self.watches.iter().filter(|(_, watch)| watch.request.progress_notify && watch.position <= revision);
                    for id in ids.map(|(id, _)| *id).collect::<Vec<_>>() {
                        self.send(revision, id, WatchResponse::default()).await?;
                    }
                }
                _ = leader_checks.tick(), if requires_leader => {
                    let result = ensure_recent(&node, Some(LEADERLESS_MAX), Instant::now() + CATCH_UP_TIMEOUT).await;
                    result.map_err(|_| error::no_leader())?;
                }
                (id, delivery) = next_delivery(&mut self.watches) => {
                    self.on_wakeup(id, &delivery).await?;
                    self.catch_up_all().await?;
                    let window = batching_window(node.hub().watch_count(), false);
                    if window >= MIN_BATCH_WINDOW {
                        sleep(window).await;
                    }
                }
            }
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
                self.send(self.service.node.revision(), request.watch_id, response)
                    .await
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

    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(), Status> {
        let node = self.service.node.clone();
        if request.start_revision <= 0 {
            // "From now" must not repeat changes that the client has already seen through another node.
            node.refresh_age(Instant::now() + CATCH_UP_TIMEOUT).await;
        }
        let opened = self.open(&request);
        let revision = node.revision();
        let mut response = WatchResponse {
            created: true,
            ..Default::default()
        };
        let (id, wakeups) = match opened {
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
        // The request may repeat a filter any number of times.
        let filters = [FilterType::Noput, FilterType::Nodelete].map(i32::from).into_iter();
        request.filters = filters.filter(|filter| request.filters.contains(filter)).collect();
        self.watches.insert(
            id,
            KeyWatch {
                request,
                wakeups,
                position,
            },
        );
        // Clients resume from this revision, inclusive. They would take the 0 of a new cluster to mean "from now".
        self.send(revision.max(Revision(1)), id, response).await?;
        self.send_events(id, position).await
    }

    /// Chooses the id of a watch, and opens it on the hub.
    fn open(&mut self, request: &WatchCreateRequest) -> Result<(i64, watch::Watch), String> {
        if request.watch_id > 0 && self.watches.contains_key(&request.watch_id) {
            return Err("mvcc: duplicate watch ID provided on the WatchStream".into());
        }
        if self.watches.len() >= WATCHES_PER_STREAM_MAX {
            return Err(format!("too many watches: at most {WATCHES_PER_STREAM_MAX} per stream"));
        }
        if request.key.len().max(request.range_end.len()) > KEY_MAX_BYTES {
            return Err(format!("key too long: at most {KEY_MAX_BYTES} bytes"));
        }
        let node = &self.service.node;
        let selector = KeyRange::new(&request.key, &request.range_end).selector(node.mounts());
        let wakeups = node.watch_from_now(selector).map_err(|error| error.to_string())?;
        if request.watch_id > 0 {
            return Ok((request.watch_id, wakeups));
        }
        while self.watches.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Ok((self.next_id - 1, wakeups))
    }

    /// Sends the events of all watches up to the current revision, and returns that revision.
    async fn catch_up_all(&mut self) -> Result<Revision, Status> {
        let revision = self.service.node.revision();
        for id in self.watches.keys().copied().collect::<Vec<_>>() {
            while let Some(watch) = self.watches.get_mut(&id).filter(|watch| watch.position < revision) {
                let Some(delivery) = watch.wakeups.try_next() else {
                    watch.position = revision;
                    break;
                };
                self.on_wakeup(id, &delivery).await?;
            }
        }
        Ok(revision)
    }

    async fn on_wakeup(&mut self, id: i64, delivery: &Delivery) -> Result<(), Status> {
        let Some(position) = self.watches.get(&id).map(|watch| watch.position) else {
            return Ok(());
        };
        match delivery {
            Delivery::Changes { revision, .. } if *revision <= position => Ok(()),
            Delivery::Changes { changes, .. } => {
                let first = changes.first().map_or(0, |change| change.revision.0);
                self.send_events(id, position.max(Revision(first.saturating_sub(1))))
                    .await
            }
            Delivery::Snapshot { .. } => self.send_events(id, position).await,
        }
    }

    /// Sends the events after a revision, up to the current one.
    async fn send_events(&mut self, id: i64, mut after: Revision) -> Result<(), Status> {
        // Even one revision may have many changes, so events are never built on the async threads. Replays have their
        // own queue, so that they can't delay live watches.
        static LIVE: SerialQueue = SerialQueue::new();
        static REPLAYS: SerialQueue = SerialQueue::new();
        let end = self.service.node.revision();
        while let Some(watch) = self.watches.get_mut(&id).filter(|_| after < end) {
            let (node, request, selector) = (
                self.service.node.clone(),
                watch.request.clone(),
                watch.wakeups.selector().clone(),
            );
            let is_live = node.hub().history_len_after(after) <= LIVE_CHANGES_MAX;
            let queue = if is_live { &LIVE } else { &REPLAYS };
            let built = queue.run(move || next_events(&node, &request, &selector, after)).await;
            let events;
            (events, after) = match built.map_err(|_| error::from_node(NodeError::ShuttingDown))? {
                Ok(built) => built,
                Err(compacted) => return self.cancel_compacted(id, compacted).await,
            };
            watch.position = after;
            if !events.is_empty() {
                self.send(
                    after,
                    id,
                    WatchResponse {
                        events,
                        ..Default::default()
                    },
                )
                .await?;
            }
        }
        Ok(())
    }

    async fn cancel_compacted(&mut self, id: i64, compacted: Revision) -> Result<(), Status> {
        self.watches.remove(&id);
        let response = WatchResponse {
            canceled: true,
            // The first revision from which a watch can start.
            compact_revision: compacted.next().as_i64(),
            ..Default::default()
        };
        self.send(self.service.node.revision(), id, response).await
    }

    async fn send(&self, revision: Revision, watch_id: i64, response: WatchResponse) -> Result<(), Status> {
        let permit = reserve(&self.tx, "watch").await.map_err(|error| error.into_status())?;
        let header = self.service.header(revision);
        permit.send(WatchResponse {
            header,
            watch_id,
            ..response
        });
        Ok(())
    }
}

/// Waits for a delivery to any watch. Cancel-safe.
async fn next_delivery(watches: &mut BTreeMap<i64, KeyWatch>) -> (i64, Delivery) {
    if watches.is_empty() {
        return future::pending().await;
    }
    let deliveries = watches
        .iter_mut()
        .map(|(id, watch)| Box::pin(async move { (*id, watch.wakeups.next().await) }));
    select_all(deliveries.collect::<Vec<_>>()).await.0
}

/// Returns the events for one response, and the revision that they lead to. If the history has been compacted, or a
/// revision is too large for a response, fails with the revision after which the watch could continue.
fn next_events(
    node: &Node,
    request: &WatchCreateRequest,
    selector: &Selector,
    after: Revision,
) -> Result<(Vec<Event>, Revision), Revision> {
    let range = KeyRange::new(&request.key, &request.range_end);
    let (changes, state) = node.hub().changes_after(after, selector)?;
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
    let mut events = range.events(node.mounts(), &state, &changes, count, request.prev_kv);
    events.retain(|event| {
        let unwanted = if event.r#type() == EventType::Put {
            FilterType::Noput
        } else {
            FilterType::Nodelete
        };
        !request.filters.contains(&unwanted.into())
    });
    let reached = if count < changes.len() {
        changes[count - 1].revision
    } else {
        state.revision()
    };
    if events.iter().map(Event::encoded_len).sum::<usize>() > RESPONSE_MAX_BYTES {
        return Err(reached);
    }
    Ok((events, reached))
}
