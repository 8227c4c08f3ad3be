//! Implements the Watch call, and the task that streams a watch's changes from the node's watch hub to the client.
//!
//! [`RunningWatch::serve`] reads one batch of changes at a time from `Watch::next`, encodes it, and sends it when the
//! stream's buffer has space. If a client stops reading, the node holds only a few messages and at most one snapshot
//! for that client until the stream is closed.
//!
//! After sending changes, a watch pauses briefly (the *batching window*), so that its next message contains more
//! changes (docs/design/consensus.md). Without this pause, a node with many watches would have no CPU time left for
//! writes. An idle watch sends its first change immediately.

use std::{convert::Infallible, future, mem, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use prost::Message as _;
use tokio::time::Instant;
use tonic::{Request, Status};
use tracing::Instrument as _;

use super::{
    watch_feed::Feed,
    watch_progress::{FeedSummary, Progress, WatchOutput, WatchProgress},
};
use crate::{
    model::{Position, Revision, datacenter::Datacenter},
    node::{Activity, Node, NodeError, Source},
    registry::State,
    service::{
        call::{deadline, encode, position_age},
        caller::Caller,
        limits::shares::Share,
        shared::{
            paging::{collect_instance_page, fill},
            sources::Wanted,
            stream::{self, Permit, ResponseStream, spawn_stream},
            watches::{
                MIN_BATCH_WINDOW, Result, UNTHROTTLED_MESSAGE_MAX_BYTES, age_check_delay, api_error, batching_window,
                check_age, is_busy, progress_due_at,
            },
        },
        status::{read_error, with_quota},
    },
    watch::{ChangeKind, Changes, Delivery, RemovalReason, ResetReason, WatchChange, WatchOwner},
    wire::{
        ApiError, Path, Reason,
        instance::{encoded_put, encoded_put_at, encoded_removal},
        member::position_to_proto,
        raw::{SharedWatchResponse, WatchResponse},
        request,
        time::duration_to_proto,
        v1::{self, watch_response::Kind},
    },
};

/// The maximum encoded size of the changes in one message. Larger messages would delay the connection's other watches.
const MAX_CHANGE_BYTES_PER_MESSAGE: usize = 512 << 10;
/// The maximum number of changes in one message.
const MAX_CHANGES_PER_MESSAGE: usize = 5_000;
/// Decoded instances are many times larger than encoded ones, and a client's allocator keeps the memory of a message.
const MAX_INSTANCES_PER_SNAPSHOT_MESSAGE: usize = 500;
/// The limit on the size of the old records that a blocked watch keeps in memory. While a watch is blocked on a slow
/// client, it pins an old state. The watch is closed once this many bytes of records have been replaced since the state
/// was pinned. Watches share the old records, so this limit also bounds the total size retained by all watches.
const REPLACED_MAX_BYTES: u64 = 512 << 20;
const REPLACED_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a watch checks whether it must switch datacenters or fail, while that may happen at any time.
const SOURCE_CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// A node whose state is older than this can't tell whether `any` should be local. It ends such a watch, so that the
/// client tries another node, but not before the watch has run for this long, because no node may have a quorum.
const ANY_MAX_AGE: Duration = Duration::from_secs(5);

pub(super) type Sender = stream::Sender<WatchOutput>;

/// Serves one watch on its own stream. If the watch can't start, the call fails.
pub(super) async fn serve_watch(
    caller: &Caller,
    request: Request<v1::WatchRequest>,
) -> Result<ResponseStream<WatchOutput>, Status> {
    let deadline = deadline(request.metadata());
    let position_age = position_age(request.metadata()).map_err(read_error)?;
    let mut request = request.into_inner();
    let datacenter = request::take_watched_datacenter(&mut request).map_err(read_error)?;
    let mut request = request::watch(request, &Path::Root).map_err(read_error)?;
    request.position_age = position_age;
    let (node, readable) = caller.authorize_list(&request.selector, request.only_readable)?;
    let node = node.clone();
    readable.narrow(&mut request.selector);
    let stop = node.stopping();
    let watch = RunningWatch::open(caller, node, 0, request, datacenter, deadline).await;
    let watch = watch.map_err(|error| error.into_status())?;
    Ok(spawn_stream(caller.clone(), 1, |tx| async move {
        let error = tokio::select! {
            biased;
            () = stop.cancelled() => api_error(NodeError::ShuttingDown),
            error = watch.run(&tx, None) => error,
        };
        Err(error.into_status())
    }))
}

pub(super) struct RunningWatch {
    node: Node,
    watch_id: i64,
    feed: Feed,
    wanted: Option<Wanted>,
    owner: WatchOwner,
    _limits: (Share, Share),
    progress_interval: Duration,
    /// Set if the watch is part of a WatchMany stream, whose task sends the progress while the watch is idle.
    progress: Option<WatchProgress>,
    max_age: Option<Duration>,
    opened_at: Instant,
    sent_at: Instant,
    activity: Activity,
}

impl RunningWatch {
    /// Opens a watch. Fails if the node's state is older than `max_age` and can't be refreshed.
    pub(super) async fn open(
        caller: &Caller,
        node: Node,
        watch_id: i64,
        request: request::Watch,
        datacenter: Option<Datacenter>,
        deadline: Instant,
    ) -> Result<Self> {
        let (limits, holder) = (caller.limits(), caller.holder());
        let memory = limits
            .streams
            .reserve_memory(request.selector.estimated_bytes(), holder)?;
        let share = caller.reserve_watch()?;
        let wanted = datacenter.map(|datacenter| Wanted {
            datacenter,
            selector: Arc::new(request.selector.clone()),
        });
        let source = match &wanted {
            Some(wanted) => wanted.choose(&node, request.max_age).await?,
            None => Source::Local,
        };
        let watch = Self {
            feed: Feed::open(
                &node,
                source,
                request.selector,
                request.start,
                request.position_age,
                request.max_age,
                deadline,
            )
            .await?,
            wanted,
            _limits: (memory, share),
            node,
            watch_id,
            progress_interval: request.progress_interval,
            progress: None,
            max_age: request.max_age,
            opened_at: Instant::now(),
            sent_at: Instant::now(),
            activity: Activity::default(),
            owner: caller.watch_owner(),
        };
        watch.name_owner();
        Ok(watch)
    }

    /// A watch of another datacenter doesn't depend on the local service, unless it has failed over from it.
    fn name_owner(&self) {
        if self.feed.source.mirror().is_none() || self.wants_any() {
            self.feed.watch.set_owner(self.owner.clone());
        }
    }

    fn wants_any(&self) -> bool {
        self.wanted.as_ref().is_some_and(|it| it.datacenter == Datacenter::Any)
    }

    fn summarize_feed(&mut self) -> FeedSummary {
        FeedSummary {
            source: self.feed.source.clone(),
            names_datacenter: self.wanted.is_some(),
            idle_check: self.feed.watch.idle_check(),
            max_age: self.max_age.or(self.wants_any().then_some(ANY_MAX_AGE)),
        }
    }

    /// Sends messages until the watch fails. Dropping the future cancels the watch.
    pub(super) async fn run(mut self, tx: &Sender, stream: Option<&Arc<Progress>>) -> Box<ApiError> {
        if let Some(stream) = stream {
            let feed = self.summarize_feed();
            self.progress = Some(stream.add(&self.node, self.watch_id, self.progress_interval, feed));
        }
        let span = tracing::debug_span!(target: "roster::service::watch", "watch", id = self.watch_id);
        let Err(error) = self.serve(tx).instrument(span).await;
        error
    }

    async fn serve(&mut self, tx: &Sender) -> Result<Infallible> {
        if self.feed.watch.is_lagged() {
            self.node.hub().wait_for_scan_turn().await;
        }
        // The first message is sent immediately, to tell the client that the watch is open.
        match self.feed.watch.try_next() {
            Some(delivery) => self.deliver(tx, delivery).await?,
            None => self.send_progress(tx).await?,
        }
        // A delivery can only postpone the next progress message or age check, so there is no need to reset the timer
        // after each delivery. If the timer fires too early, it is rearmed.
        let mut timer = pin!(tokio::time::sleep_until(self.next_deadline()?));
        loop {
            tokio::select! {
                biased;
                delivery = self.feed.watch.next() => {
                    self.deliver(tx, delivery).await?;
                    self.check_local_age()?;
                    // The delivery may have removed the instances that kept the watch in its datacenter.
                    if self.wants_any() {
                        let deadline = timer.deadline().min(Instant::now() + SOURCE_CHECK_INTERVAL);
                        timer.as_mut().reset(deadline);
                    }
                }
                () = owes_message(self.progress.as_ref()) => {
                    self.send_progress(tx).await?;
                    timer.as_mut().reset(Instant::now());
                }
                () = self.feed.retirement.wait() => timer.as_mut().reset(Instant::now()),
                () = &mut timer => {
                    self.switch_if_needed(tx, None).await?;
                    if self.progress.is_none() && self.sent_at.elapsed() >= self.progress_interval * 3 / 4 {
                        self.send_progress(tx).await?;
                    }
                    timer.as_mut().reset(self.next_deadline()?);
                }
            }
        }
    }

    /// Moves to another cluster, or past the revision `unsent`, if the watch must. Returns true if it has, and has sent
    /// a snapshot.
    async fn switch_if_needed(&mut self, tx: &Sender, unsent: Option<Revision>) -> Result<bool> {
        let Some(wanted) = self.wanted.clone() else {
            return Ok(false);
        };
        // The box keeps the task of each watch small.
        Box::pin(async move {
            let Some((feed, state)) = self.feed.successor(&self.node, &wanted, unsent, self.max_age).await? else {
                return Ok(false);
            };
            // A drain waits for the old watch until the client has been sent other instances.
            let old = mem::replace(&mut self.feed, feed);
            self.name_owner();
            let feed = self.summarize_feed();
            if let Some(progress) = &self.progress {
                progress.replace_feed(feed);
            }
            let reset = if old.reads(&self.node, &self.feed.source) {
                ResetReason::Lagged
            } else {
                ResetReason::OtherCluster
            };
            self.send_snapshot(tx, &state, Some(reset)).await?;
            Ok(true)
        })
        .await
    }

    /// Returns the time until the next check. Fails if the watch reads the local state, and that exceeds `max_age`.
    /// A watch of `any` also depends on the local state while it reads a mirror.
    fn check_local_age(&self) -> Result<Duration> {
        let for_any = match ANY_MAX_AGE.checked_sub(self.opened_at.elapsed()) {
            _ if !self.wants_any() => Duration::MAX,
            Some(grace) => grace,
            None => check_age(&self.node, self.max_age.max(Some(ANY_MAX_AGE)))?,
        };
        let remaining = check_age(&self.node, self.max_age.filter(|_| self.feed.source.mirror().is_none()))?;
        Ok(remaining.min(for_any))
    }

    fn position(&self, revision: Revision) -> Position {
        self.feed.source.position(&self.node, revision)
    }

    /// Returns the time of the next progress message or check. Fails if `max_age` is already exceeded.
    fn next_deadline(&self) -> Result<Instant> {
        let mut remaining = self.check_local_age()?;
        if let Some(wanted) = &self.wanted {
            let stable_for = wanted.stable_for(&self.node, &self.feed.source, self.max_age);
            remaining = remaining.min(stable_for.max(SOURCE_CHECK_INTERVAL));
        }
        let check_at = Instant::now() + age_check_delay(remaining);
        Ok(match self.progress {
            Some(_) => check_at,
            None => check_at.min(progress_due_at(&self.node, self.sent_at, self.progress_interval)),
        })
    }

    /// Sends a snapshot or a batch of changes. If no unread changes remain afterwards, sleeps until the end of the
    /// batching window.
    async fn deliver(&mut self, tx: &Sender, delivery: Delivery) -> Result<()> {
        let unsent = match &delivery {
            Delivery::Snapshot { state, .. } => state.revision(),
            Delivery::Changes { revision, .. } => *revision,
        };
        // Switch first, so that the client doesn't see its last instance go while another datacenter has one.
        if self.switch_if_needed(tx, Some(unsent)).await? {
            return Ok(());
        }
        let (changes, revision) = match delivery {
            // The box keeps the task of each watch small.
            Delivery::Snapshot { state, reset } => {
                let reset = self.feed.reset.take().or(reset);
                return Box::pin(async move { self.send_snapshot(tx, &state, reset).await }).await;
            }
            Delivery::Changes { changes, revision } => (changes, revision),
        };
        let busy = is_busy(changes.len(), self.sent_at.elapsed());
        let mut next = 0;
        while next < changes.len() {
            let permit = self.reserve(tx, Some(&changes)).await?;
            if tx.connection.limits.is_memory_exhausted() && is_large(&changes[next..]) {
                drop(Box::pin(self.charge_while(tx, Some(&changes), tx.connection.limits.wait_for_memory())).await);
            }
            let response = encode_changes(&changes, &mut next, self.position(revision));
            self.send(permit, revision, response);
        }
        drop(changes);
        let window = batching_window(self.node.count_active_watch(&mut self.activity), busy);
        if self.feed.watch.reached_end() && window >= MIN_BATCH_WINDOW {
            tokio::time::sleep(time_until_window_end(self.node.uptime(), window)).await;
        }
        Ok(())
    }

    async fn send_snapshot(&mut self, tx: &Sender, state: &State, mut reset: Option<ResetReason>) -> Result<()> {
        let position = self.position(state.revision());
        let mut after = None;
        loop {
            let permit = self.reserve(tx, None).await?;
            let page = collect_instance_page(
                tx.connection.limits,
                state,
                self.feed.watch.selector(),
                after,
                MAX_INSTANCES_PER_SNAPSHOT_MESSAGE,
                MAX_CHANGE_BYTES_PER_MESSAGE,
            );
            let page = tokio::select! {
                biased;
                page = page => page.map_err(api_error)?,
                error = wait_until_too_far_behind(|| self.feed.watch.replaced_bytes()) => return Err(error),
            };
            let changes = page.elements.iter().map(|instance| encoded_put(instance)).collect();
            let mut response = new_response(Kind::Snapshot, changes, position, page.has_more);
            response.per_watcher.reset = reset.take().map(reset_to_proto);
            self.send(permit, position.revision, response);
            if !page.has_more {
                return Ok(());
            }
            after = page.elements.last().map(|instance| instance.key().clone());
        }
    }

    /// Waits for space in the stream's buffer. Fails if the watch retains too many old records in memory while it
    /// waits.
    async fn reserve<'a>(&self, tx: &'a Sender, unsent: Option<&Changes>) -> Result<Permit<'a, WatchOutput>> {
        if let Some(permit) = tx.try_reserve() {
            return Ok(permit);
        }
        let wait = async {
            tokio::select! {
                biased;
                permit = self.charge_while(tx, unsent, tx.reserve("watch")) => permit,
                error = wait_until_too_far_behind(|| self.feed.watch.replaced_bytes()) => Err(error),
            }
        };
        Box::pin(wait).await
    }

    /// Awaits `wait`. If memory is exhausted or the wait is long, charges the connection for the `unsent` changes until
    /// the wait ends.
    async fn charge_while<T>(&self, tx: &Sender, unsent: Option<&Changes>, wait: impl Future<Output = T>) -> T {
        let (mut wait, mut is_charged) = (pin!(wait), tx.connection.limits.is_memory_exhausted());
        loop {
            let charged = unsent.filter(|_| is_charged);
            let _charge = charged.map(|changes| {
                tx.connection
                    .charge(changes.bytes_per_watcher(self.feed.source.hub(&self.node)))
            });
            if let Ok(result) = tokio::time::timeout(REPLACED_CHECK_INTERVAL, &mut wait).await {
                return result;
            }
            is_charged = true;
        }
    }

    async fn send_progress(&mut self, tx: &Sender) -> Result<()> {
        let permit = tx.reserve("watch").await?;
        self.send_with(permit, |watch| {
            let position = watch.position(watch.feed.watch.position());
            let response = new_response(Kind::Progress, Vec::new(), position, false);
            watch.complete(position.revision, response)
        });
        Ok(())
    }

    /// Queues a response on the client's stream.
    fn send(&mut self, permit: Permit<'_, WatchOutput>, revision: Revision, response: SharedWatchResponse) {
        self.send_with(permit, |watch| watch.complete(revision, response));
    }

    fn send_with(&mut self, permit: Permit<'_, WatchOutput>, build: impl FnOnce(&mut Self) -> SharedWatchResponse) {
        let progress = self.progress.take();
        match &progress {
            Some(progress) => progress.send(permit, || (build(self), self.feed.has_caught_up)),
            None => WatchOutput::Response(build(self), None).send(permit),
        }
        self.progress = progress;
    }

    /// Fills in the watch id and the header of a response that is about to be sent.
    fn complete(&mut self, revision: Revision, mut response: SharedWatchResponse) -> SharedWatchResponse {
        let now = Instant::now();
        self.feed.header.age = self.feed.age(&self.node, now).map(duration_to_proto);
        self.feed.header.revision = revision.as_i64();
        self.feed.header.term = self.node.term().as_i64();
        self.feed.header.leader.clear();
        if let Some(leader) = self.node.leader() {
            self.feed.header.leader.push_str(leader.name.as_str());
        }
        response.per_watcher.header = encode(&self.feed.header);
        response.per_watcher.watch_id = self.watch_id;
        if self.wanted.is_some() {
            response.per_watcher.datacenter = self.feed.source.name(&self.node).as_str().into();
        }
        self.sent_at = now;
        response
    }
}

async fn owes_message(progress: Option<&WatchProgress>) {
    match progress {
        Some(progress) => progress.owes_message().await,
        None => future::pending().await,
    }
}

/// Waits until the state that a watch retains has fallen too far behind the current state, then returns the error to
/// close the watch with. The lag is measured as the total size of the records replaced since the retained state's
/// revision.
pub(super) async fn wait_until_too_far_behind(replaced_bytes: impl Fn() -> u64) -> Box<ApiError> {
    while replaced_bytes() <= REPLACED_MAX_BYTES {
        tokio::time::sleep(REPLACED_CHECK_INTERVAL).await;
    }
    let message = "watch closed: the client is reading too slowly to keep up with changes";
    with_quota(
        ApiError::new(Reason::Overloaded, message),
        "watch",
        "memory for old records retained for a slow watcher",
    )
    .into()
}

/// Returns true if the encoded changes exceed [`UNTHROTTLED_MESSAGE_MAX_BYTES`].
fn is_large(changes: &[WatchChange]) -> bool {
    let mut bytes = 0;
    changes.iter().any(|change| {
        bytes += encode_change(change).len();
        bytes > UNTHROTTLED_MESSAGE_MAX_BYTES
    })
}

/// Builds a response without a watch id or header. If `more` is true, further responses follow, so the resume position
/// is omitted.
fn new_response(kind: Kind, changes: Vec<Bytes>, position: Position, more: bool) -> SharedWatchResponse {
    let per_watcher = WatchResponse {
        kind: kind.into(),
        changes,
        position: if more {
            Bytes::new()
        } else {
            encode(&position_to_proto(position))
        },
        more,
        ..WatchResponse::default()
    };
    SharedWatchResponse {
        per_watcher,
        shared: Bytes::new(),
    }
}

/// Encodes as many of `changes[*next..]` as fit into one response, and advances `next`.
///
/// If the changes are shared by several watchers and fit in one response, that response is encoded once and cached.
/// Otherwise, the response references each record's cached bytes, so that slow clients don't hold copies.
fn encode_changes(changes: &Changes, next: &mut usize, position: Position) -> SharedWatchResponse {
    let shared = match changes.encoded().get() {
        Some(shared) => shared,
        None => {
            let remaining = changes[*next..].iter().map(encode_change);
            let page = fill(
                remaining,
                MAX_CHANGES_PER_MESSAGE,
                MAX_CHANGE_BYTES_PER_MESSAGE,
                Bytes::len,
            );
            let count = page.elements.len();
            let response = new_response(Kind::Changes, page.elements, position, page.has_more);
            if count < changes.len() || !changes.is_shared() {
                *next += count;
                return response;
            }
            changes.encoded().get_or_init(|| response.encode_to_vec().into())
        }
    };
    *next = changes.len();
    SharedWatchResponse {
        per_watcher: WatchResponse::default(),
        shared: shared.clone(),
    }
}

fn encode_change(change: &WatchChange) -> Bytes {
    match &change.kind {
        // A change has the same revision as its record, unless the change comes from installing a Raft snapshot.
        ChangeKind::Put(record) if record.mod_revision == change.revision => encoded_put(record),
        ChangeKind::Put(record) => encoded_put_at(record, change.revision),
        ChangeKind::Remove(key, reason) => encoded_removal(key, reason_to_proto(*reason), change.revision),
    }
}

pub(super) fn reason_to_proto(reason: Option<RemovalReason>) -> v1::change::Reason {
    match reason {
        None => v1::change::Reason::Unspecified,
        Some(RemovalReason::Deregistered) => v1::change::Reason::Deregistered,
        Some(RemovalReason::Expired) => v1::change::Reason::Expired,
        Some(RemovalReason::Revoked) => v1::change::Reason::Revoked,
        Some(RemovalReason::LeftSelector) => v1::change::Reason::LeftSelector,
    }
}

fn reset_to_proto(reason: ResetReason) -> v1::Reset {
    let reason = match reason {
        ResetReason::Compacted => v1::reset::Reason::Compacted,
        ResetReason::Lagged => v1::reset::Reason::Lagged,
        ResetReason::OtherCluster => v1::reset::Reason::OtherCluster,
    };
    v1::Reset { reason: reason.into() }
}

/// Returns the time until the next batching boundary that is more than `window / 4` away. The boundaries fall where the
/// node's `uptime` is a multiple of `window`.
///
/// Because all watches share these boundaries, watchers with the same selector read at the same time and share one
/// encoded response.
fn time_until_window_end(uptime: Duration, window: Duration) -> Duration {
    let earliest = uptime + window / 4;
    let remainder = Duration::from_nanos_u128(earliest.as_nanos() % window.as_nanos().max(1));
    earliest - remainder + window - uptime
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        model::{ClusterId, InstanceId, InstanceKey, Namespace, ServiceName},
        service::shared::watches::{MAX_BATCH_WINDOW, MAX_BUSY_BATCH_WINDOW, MIN_AGE_CHECK_INTERVAL},
    };

    fn position() -> Position {
        Position {
            cluster_id: ClusterId::new(1).unwrap(),
            revision: Revision(7),
        }
    }

    fn removals(count: usize) -> Changes {
        let removal = |number| WatchChange {
            revision: Revision(7),
            kind: ChangeKind::Remove(
                InstanceKey::new(
                    Namespace::default(),
                    ServiceName::parse("web").unwrap(),
                    InstanceId::parse(&format!("i{number}")).unwrap(),
                ),
                Some(RemovalReason::Expired),
            ),
        };
        (0..count).map(removal).collect::<Vec<_>>().into()
    }

    /// Encodes `changes` and returns the instance ids in each message.
    fn instance_ids_per_message(changes: &Changes) -> Vec<Vec<String>> {
        let (mut messages, mut next) = (Vec::new(), 0);
        while next < changes.len() {
            let response = encode_changes(changes, &mut next, position());
            let bytes = response.encode_to_vec();
            assert_eq!(bytes.len(), response.encoded_len());
            let response = v1::WatchResponse::decode(bytes.as_slice()).unwrap();
            assert_eq!((response.kind(), response.more), (Kind::Changes, next < changes.len()));
            assert_eq!(response.position.is_none(), response.more);
            let ids = response.changes.into_iter().map(|change| change.removed.unwrap().id);
            messages.push(ids.collect());
        }
        messages
    }

    #[test]
    fn shared_changes_are_encoded_once() {
        let changes = removals(3);
        assert_eq!(instance_ids_per_message(&changes), [["i0", "i1", "i2"]]);
        assert!(changes.encoded().get().is_none(), "no other watcher gets these changes");
        let other_watcher = changes.clone();
        assert_eq!(instance_ids_per_message(&changes), [["i0", "i1", "i2"]]);
        assert_eq!(instance_ids_per_message(&other_watcher), [["i0", "i1", "i2"]]);
        let [first, second] = [&changes, &other_watcher].map(|changes| encode_changes(changes, &mut 0, position()));
        assert_eq!(first.shared.as_ptr(), second.shared.as_ptr());
    }

    #[test]
    fn large_batch_is_split_into_messages() {
        let changes = removals(MAX_CHANGES_PER_MESSAGE + 1);
        let _other_watcher = changes.clone();
        let messages = instance_ids_per_message(&changes);
        let lengths: Vec<_> = messages.iter().map(Vec::len).collect();
        assert_eq!(lengths, [MAX_CHANGES_PER_MESSAGE, 1]);
        assert!(changes.encoded().get().is_none());
        let ids: Vec<_> = messages.into_iter().flatten().collect();
        assert!(ids.iter().enumerate().all(|(number, id)| *id == format!("i{number}")));
        assert_eq!(instance_ids_per_message(&changes).len(), 2);
    }

    #[test]
    fn huge_max_age_does_not_overflow() {
        for (remaining, delay) in [
            (Duration::ZERO, MIN_AGE_CHECK_INTERVAL),
            (Duration::from_secs(3), Duration::from_secs(3)),
            (Duration::MAX, request::MAX_PROGRESS_INTERVAL),
        ] {
            assert_eq!(age_check_delay(remaining), delay);
            assert!(Instant::now().checked_add(delay).is_some());
        }
    }

    #[test]
    fn batching_window_grows_up_to_maximum() {
        assert!(batching_window(0, false) < MIN_BATCH_WINDOW && batching_window(33, false) < MIN_BATCH_WINDOW);
        assert_eq!(batching_window(334, false), Duration::from_micros(10_020));
        assert_eq!(batching_window(50_000, false), MAX_BATCH_WINDOW);
        assert_eq!(batching_window(usize::MAX, false), MAX_BATCH_WINDOW);
    }

    #[test]
    fn busy_watches_use_longer_batching_window() {
        assert!(batching_window(0, true) < MIN_BATCH_WINDOW && batching_window(6, true) < MIN_BATCH_WINDOW);
        assert_eq!(batching_window(300, true), Duration::from_micros(45_000));
        assert_eq!(batching_window(50_000, true), MAX_BUSY_BATCH_WINDOW);
    }

    #[test]
    fn batching_windows_end_on_common_boundaries() {
        let ms = Duration::from_millis;
        let deadlines =
            [0, 1, 9, 14, 15, 16, 29, 30].map(|uptime| ms(uptime) + time_until_window_end(ms(uptime), ms(20)));
        assert_eq!(deadlines, [20, 20, 20, 20, 40, 40, 40, 40].map(ms));
        for uptime in [0, 1, 7, 1_000_003] {
            let wait = time_until_window_end(ms(uptime), MIN_BATCH_WINDOW);
            assert!(
                wait >= MIN_BATCH_WINDOW / 4 && wait <= MIN_BATCH_WINDOW * 5 / 4,
                "{wait:?}"
            );
        }
    }

    #[test]
    fn watch_with_frequent_changes_is_busy() {
        let ms = Duration::from_millis;
        assert!(is_busy(6, ms(10)) && is_busy(4, ms(8)) && is_busy(usize::MAX, ms(10_000)));
        assert!(!is_busy(1, Duration::ZERO) && !is_busy(3, ms(1)), "too few changes");
        assert!(!is_busy(10, ms(100)), "the changes are too far apart");
    }
}
