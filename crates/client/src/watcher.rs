//! A watch that fails over between nodes.
//!
//! A *step* is a snapshot or a set of changes that must be applied atomically, and may span several messages. The
//! watcher buffers messages until one has `more == false`, and then updates its view. After a failure, it drops an
//! incomplete step and resumes the watch on the next node, from the position of the last complete step.

use std::{sync::Arc, time::Duration};

use roster_api::{
    POSITION_AGE_KEY,
    time::duration_from_proto,
    v1::{self, registry_client::RegistryClient, watch_request::Start, watch_response::Kind},
};
use tonic::{Status, Streaming};

use crate::{
    Client, ClockInstant, Endpoint, Error, ErrorKind, View,
    age::{self, AgeTracker},
    arrival::ArrivalTime,
    nodes::Node,
    patience::Event,
    retry::Backoff,
    stream::next_message,
    watch_stream::{Received, Subscription},
};

/// The server's default interval between `PROGRESS` messages.
const PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(2);
/// The number of missed progress intervals after which the watcher fails over.
const MISSED_INTERVALS_MAX: u32 = 4;
/// The minimum timeout for a stream's first message. A lagging node needs time to reach the requested position.
const FIRST_MESSAGE_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// A stream must stay up this long before the backoff is reset. Resetting the backoff on the first message would cause
/// a busy loop if nodes accept the watch and then close the stream right away.
const STABLE_STREAM_DURATION: Duration = Duration::from_secs(1);
/// The maximum backoff after all nodes have failed.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// A safety limit on the number of messages (up to 2 MiB each) that are buffered for one atomic update of the view.
const STEP_MESSAGES_MAX: usize = 100_000;

/// A set of changes that must be applied atomically. Applying only some of them may produce a state that never existed
/// in the cluster.
#[derive(Clone, Debug)]
pub struct Step {
    /// True for a snapshot, which contains all matching instances and replaces the view.
    pub snapshot: bool,
    /// Set if the server couldn't continue from the watch's position and sent a snapshot instead.
    pub reset: Option<v1::reset::Reason>,
    /// The messages that carried these changes, in order. Only the last one has a position.
    pub messages: Vec<v1::WatchResponse>,
}

impl Step {
    /// Returns the changes in revision order.
    pub fn changes(&self) -> impl Iterator<Item = &v1::Change> {
        self.messages.iter().flat_map(|message| &message.changes)
    }
}

/// An event reported by a [`Watcher`].
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "a box would change the public type")]
pub enum WatchEvent {
    /// A snapshot or a set of changes was applied to the view.
    Step(Step),
    /// Nothing has changed, but the position has advanced, and the node is alive.
    Progress(v1::WatchResponse),
    /// The stream failed, and the watcher is failing over to another node. The view is stale until the watch resumes.
    Interrupted(Error),
    /// The watch has resumed on the node at the given endpoint.
    Resumed(Endpoint),
}

/// The messages of a watch on one node.
#[derive(Debug)]
enum Messages {
    Own(Box<Streaming<v1::WatchResponse>>),
    Shared(Subscription),
}

impl Messages {
    async fn next(&mut self) -> Result<Received, Status> {
        match self {
            Self::Own(stream) => Ok(Received {
                message: next_message(stream).await?,
                sent_after: None,
            }),
            Self::Shared(subscription) => subscription.next().await,
        }
    }
}

/// A watch of the instances that match a selector.
#[derive(Debug)]
pub struct Watcher {
    client: Client,
    request: v1::WatchRequest,
    keep_view: bool,
    idle_timeout: Option<Duration>,
    first_message_timeout_min: Duration,
    view: View,
    /// The time at which the view reached its position.
    positioned_at: Option<ClockInstant>,
    arrival: ArrivalTime,
    age_tracker: Option<AgeTracker>,
    /// True if the watch joins the client's shared stream.
    shares_stream: bool,
    /// The latest time at which the messages of a shared stream have shown the view to be current.
    confirmed_at: Option<ClockInstant>,
    /// The messages received so far for an update that spans several messages. They are applied together.
    buffer: Vec<v1::WatchResponse>,
    /// A message that was received but not yet processed.
    pending_message: Option<Received>,
    /// The node on which the current or most recent stream was opened.
    node: Arc<Node>,
    stream: Option<Messages>,
    /// The time at which the stream will have been up long enough to reset the backoff. `None` until the stream's first
    /// message arrives.
    stable_at: Option<ClockInstant>,
    is_interrupted: bool,
    backoff: Backoff,
    retry_at: Option<ClockInstant>,
}

impl Watcher {
    /// Creates a watch. The stream is opened lazily, on the first call to [`Watcher::next`].
    #[must_use]
    pub fn new(client: Client, request: v1::WatchRequest) -> Self {
        Self {
            node: client.nodes.current(),
            backoff: client.backoff(BACKOFF_MAX),
            arrival: ArrivalTime::new(client.now()),
            client,
            request,
            keep_view: true,
            idle_timeout: None,
            first_message_timeout_min: FIRST_MESSAGE_TIMEOUT_MIN,
            view: View::default(),
            positioned_at: None,
            age_tracker: None,
            shares_stream: false,
            confirmed_at: None,
            buffer: Vec::new(),
            pending_message: None,
            stream: None,
            stable_at: None,
            is_interrupted: false,
            retry_at: None,
        }
    }

    /// Disables the local copy of the instances, which saves memory if the caller only processes the events.
    /// [`Watcher::view`] then has a position but no instances.
    #[must_use]
    pub fn without_view(mut self) -> Self {
        self.keep_view = false;
        self
    }

    /// Sets how long the watcher waits for a message before it fails over. The default is four progress intervals.
    /// The watcher waits up to 14 s longer while the client finds the nodes slow.
    #[must_use]
    pub fn with_idle_timeout(mut self, timeout: Duration) -> Self {
        self.idle_timeout = Some(timeout);
        self
    }

    /// Enables [`Watcher::age`], at the cost of one small linearizable read per `interval`, which is at least 100 ms.
    /// Call this before the first [`Watcher::next`].
    #[must_use]
    pub fn with_age_interval(mut self, interval: Duration) -> Self {
        let selector = self.request.selector.clone().unwrap_or_default();
        self.age_tracker = Some(AgeTracker::new(selector, interval));
        self
    }

    /// Returns an upper bound on the age of the view: it includes every write that was acknowledged longer ago. Unlike
    /// the age in a message's header, this covers the time that messages spend in transit or unread.
    ///
    /// Returns `None` without [`Watcher::with_age_interval`], and until the view has caught up with a first read from
    /// its cluster. A healthy watch's age stays below that interval plus the progress interval and a round trip.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        self.current_at().map(ClockInstant::elapsed)
    }

    /// Returns the time from which [`Watcher::age`] counts.
    pub(crate) fn current_at(&self) -> Option<ClockInstant> {
        match &self.age_tracker {
            Some(tracker) => tracker.current_at(self.position()?),
            None => self.confirmed_at,
        }
    }

    /// Puts the watch on the client's shared stream. The caller must keep reading, or the other watches stall too.
    pub(crate) fn on_shared_stream(mut self) -> Self {
        self.shares_stream = true;
        self
    }

    /// Continues from `view` and its position.
    pub(crate) fn with_view(mut self, view: View) -> Self {
        self.view = view;
        self.positioned_at = Some(self.client.now());
        self
    }

    /// Like [`Watcher::with_idle_timeout`], but also for the first message of a stream.
    pub(crate) fn with_message_timeout(mut self, timeout: Duration) -> Self {
        self.first_message_timeout_min = timeout;
        self.with_idle_timeout(timeout)
    }

    /// Closes the stream, so that the watch resumes on the next node. Returns `reason` as that node's error.
    pub(crate) fn leave_node(&mut self, reason: ErrorKind) -> Error {
        self.close_stream();
        let error = self.node.error(reason);
        self.choose_next_node(&error);
        error
    }

    /// Returns the selected instances as of the last complete update.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the resume position, from which another watch can continue without missing a change.
    #[must_use]
    pub fn position(&self) -> Option<&v1::Position> {
        self.view.position()
    }

    /// Waits for the next event. Fails if no node can serve the watch, for example because its selector or position is
    /// invalid. Cancel-safe.
    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        self.next_with(|_, _| {}).await
    }

    /// Like [`Watcher::next`], but calls `receive(index, changes)` for each message as it arrives. Use this to convert
    /// a large update without holding two copies of it: changes that `receive` moves out of the vector appear neither
    /// in the returned step nor in the view.
    ///
    /// One step (an atomic update of the view) may span several messages, which are numbered from 0. When `index` is 0,
    /// discard any changes that are left over from an incomplete step.
    pub async fn next_with(&mut self, receive: impl FnMut(usize, &mut Vec<v1::Change>)) -> Result<WatchEvent, Error> {
        self.next_event(receive).await.or_else(|error| self.fail_over(error))
    }

    async fn next_event(&mut self, mut receive: impl FnMut(usize, &mut Vec<v1::Change>)) -> Result<WatchEvent, Error> {
        loop {
            let received = match self.pending_message.take() {
                Some(received) => received,
                None => self.receive().await?,
            };
            if std::mem::take(&mut self.is_interrupted) {
                self.pending_message = Some(received);
                return Ok(WatchEvent::Resumed(self.node.endpoint.clone()));
            }
            let Received { message, sent_after } = received;
            let current_at = sent_after.and_then(|sent_after| age::current_at(message.header.as_ref(), sent_after));
            match message.kind() {
                Kind::Snapshot | Kind::Changes => {
                    if let Some(step) = self.add_to_step(message, &mut receive)? {
                        let is_same_history = step.reset != Some(v1::reset::Reason::OtherCluster);
                        self.confirmed_at = self.confirmed_at.filter(|_| is_same_history).max(current_at);
                        return Ok(WatchEvent::Step(step));
                    }
                    // Megabytes of a snapshot may already be buffered. Decoding them in one go would hold up the
                    // connection's task, and with it all other calls of the client.
                    tokio::task::yield_now().await;
                }
                Kind::Progress => {
                    // Don't advance the position while changes are buffered: a resumed watch would skip them.
                    if self.buffer.is_empty() && message.position.is_some() && message.position != self.view.position {
                        self.view.position.clone_from(&message.position);
                        self.positioned_at = Some(self.arrival.get());
                    }
                    if self.buffer.is_empty() {
                        self.confirmed_at = self.confirmed_at.max(current_at);
                    }
                    return Ok(WatchEvent::Progress(message));
                }
                // Only WatchMany streams carry CANCELED messages.
                Kind::Canceled | Kind::Unspecified => {
                    tracing::warn!(kind = message.kind, "ignoring unexpected watch message");
                }
            }
        }
    }

    /// Waits for the next message, and tells the client whether it was late.
    async fn receive(&mut self) -> Result<Received, Error> {
        if let Some(retry_at) = self.retry_at {
            tokio::time::sleep(retry_at.remaining()).await;
            self.retry_at = None;
        }
        let mut timeout = self.idle_timeout.unwrap_or_else(|| self.progress_timeout());
        if self.stable_at.is_none() {
            timeout = timeout.max(self.first_message_timeout_min);
        }
        let late_at = self.client.now().after(timeout / 4 * 3);
        let result = self.receive_within(self.client.nodes.patience().extend(timeout)).await;
        match &result {
            Ok(_) => self.client.nodes.record(Event::of_response(late_at.has_passed())),
            Err(error) => self.client.nodes.record_failure(error, late_at.has_passed()),
        }
        result
    }

    /// Waits for the next message. Opens a stream if there is none.
    async fn receive_within(&mut self, timeout: Duration) -> Result<Received, Error> {
        let stream = match &mut self.stream {
            Some(stream) => stream,
            None => {
                let stream = self.open(timeout).await?;
                self.arrival = ArrivalTime::new(self.client.now());
                self.stream.insert(stream)
            }
        };
        let waiting_since = self.client.now();
        let received = self.node.await_response(timeout, stream.next()).await?;
        let message = &received.message;
        // After a pause of this process, a message may be of any age. Its position would pass for a recent one, and hide
        // a rollback of the cluster.
        if waiting_since.elapsed() > timeout {
            return Err(self.node.error(ErrorKind::Timeout(timeout)));
        }
        self.arrival.on_read(self.client.now(), timeout);
        self.stable_at = self
            .stable_at
            .or_else(|| Some(self.client.now().after(STABLE_STREAM_DURATION)));
        if let Some(tracker) = &mut self.age_tracker {
            tracker.follow_datacenter(&message.datacenter, &self.client, &self.node);
        }
        // With a datacenter, the header may name a remote cluster.
        if let Some(header) = message.header.as_ref().filter(|_| message.datacenter.is_empty()) {
            self.client.nodes.observe_cluster(&header.cluster_id);
        }
        self.client.discover_members(&self.node);
        Ok(received)
    }

    async fn open(&mut self, timeout: Duration) -> Result<Messages, Error> {
        self.node = self.client.nodes.current();
        let channel = self.node.channel(&self.client.options, timeout).await?;
        let mut request = self.request.clone();
        if let Some(position) = self.position() {
            request.start = Some(Start::After(position.clone()));
        }
        if let (Some(Start::After(position)), Some(selector)) = (&request.start, &request.selector)
            && selector.datacenter().is_none()
        {
            self.client.nodes.known_cluster.assume(&position.cluster_id);
        }
        if self.shares_stream {
            let stream = self.node.shared_watch_stream(channel, &self.client.options);
            let position_age = self.positioned_at.map(ClockInstant::elapsed);
            return Ok(Messages::Shared(stream.subscribe(request, position_age)));
        }
        let mut request = self.node.request(request);
        if let Some(age_ms) = self
            .positioned_at
            .and_then(|at| u64::try_from(at.elapsed().as_millis()).ok())
        {
            request.metadata_mut().insert(POSITION_AGE_KEY, age_ms.into());
        }
        let mut stub = RegistryClient::new(channel);
        let response = self.node.await_response(timeout, stub.watch(request)).await?;
        if let Some(tracker) = &mut self.age_tracker {
            tracker.start(self.client.clone(), Arc::clone(&self.node));
        }
        Ok(Messages::Own(Box::new(response.into_inner())))
    }

    /// Buffers a message. If the message completes a step (an atomic update), updates the view and returns the step.
    fn add_to_step(
        &mut self,
        mut message: v1::WatchResponse,
        receive: impl FnOnce(usize, &mut Vec<v1::Change>),
    ) -> Result<Option<Step>, Error> {
        let (kind, more, position) = (message.kind(), message.more, message.position.clone());
        if message.reset.is_some() || self.buffer.first().is_some_and(|first| first.kind() != kind) {
            self.buffer.clear();
        }
        receive(self.buffer.len(), &mut message.changes);
        self.buffer.push(message);
        if more && self.buffer.len() < STEP_MESSAGES_MAX {
            return Ok(None);
        }
        if more || position.is_none() {
            return Err(self.node.error(ErrorKind::Incomplete("the watch position")));
        }
        let step = Step {
            snapshot: kind == Kind::Snapshot,
            reset: self.buffer[0].reset.as_ref().map(v1::Reset::reason),
            messages: std::mem::take(&mut self.buffer),
        };
        if self.keep_view {
            self.view.apply_step(step.snapshot, &step.messages);
        } else {
            self.view.position = position;
        }
        self.positioned_at = Some(self.arrival.get());
        Ok(Some(step))
    }

    /// Fails over to the next node, or returns the error if it is permanent.
    fn fail_over(&mut self, error: Error) -> Result<WatchEvent, Error> {
        self.close_stream();
        if error.is_permanent() {
            return Err(error);
        }
        self.choose_next_node(&error);
        Ok(WatchEvent::Interrupted(error))
    }

    fn close_stream(&mut self) {
        if self.stable_at.take().is_some_and(ClockInstant::has_passed) {
            self.backoff = self.client.backoff(BACKOFF_MAX);
        }
        if let Some(Messages::Shared(subscription)) = self.stream.take() {
            subscription.retire_stream();
        }
        if let Some(tracker) = &mut self.age_tracker {
            tracker.stop();
        }
        self.buffer.clear();
    }

    fn choose_next_node(&mut self, error: &Error) {
        self.is_interrupted = true;
        self.client.nodes.fail_over(&self.node.endpoint);
        let delay = self.backoff.on_failure().unwrap_or_default();
        let delay = Some(delay.max(self.client.pause_after(error))).filter(|delay| !delay.is_zero());
        self.retry_at = delay.map(|delay| self.client.now().after(delay));
    }

    /// Returns the stream's default idle timeout.
    fn progress_timeout(&self) -> Duration {
        self.request
            .progress_interval
            .and_then(duration_from_proto)
            .filter(|interval| !interval.is_zero())
            .unwrap_or(PROGRESS_INTERVAL_DEFAULT)
            * MISSED_INTERVALS_MAX
    }
}
