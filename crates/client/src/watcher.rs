//! A watch that fails over between nodes.
//!
//! A *step* is a snapshot or a set of changes that must be applied atomically, and may span several messages. The
//! watcher buffers messages until one has `more` unset, and only then updates its view.
//! After a failure, it drops an incomplete step and opens the watch at the next node, from the position of the last
//! complete step.

use std::time::Duration;

use backon::ExponentialBackoff;
use roster_api::{
    time::duration_from_proto,
    v1::{self, registry_client::RegistryClient, watch_request::Start, watch_response::Kind},
};
use tonic::{Code, Request, Streaming};

use crate::{clock::Moment, endpoints::Endpoint, error::Error, handle::Client, nodes::Node, view::View};

/// The interval at which nodes send `PROGRESS` messages if the request specifies none.
const PROGRESS_DEFAULT: Duration = Duration::from_secs(2);
/// The number of missed progress intervals after which the watcher fails over.
const MISSED_MAX: u32 = 4;
/// The minimum time limit for the first message. It must allow for a node that hasn't reached the requested position
/// yet.
const FIRST_MIN: Duration = Duration::from_secs(5);
/// The longest pause after all nodes have failed.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// The maximum number of messages in one step, each of up to 2 MiB. No valid step reaches it.
const STAGED_MAX: usize = 100_000;

/// Changes that must be applied atomically. A partly applied step may show a state that never existed.
#[derive(Clone, Debug)]
pub struct Step {
    /// True for a snapshot, which contains all matching instances and replaces the view.
    pub snapshot: bool,
    /// The reason why a watch that had a position received a snapshot instead of changes.
    pub reset: Option<v1::reset::Reason>,
    /// The step's messages in order. Only the last one has a position.
    pub messages: Vec<v1::WatchResponse>,
}

impl Step {
    /// Returns the changes in the order of their revisions.
    pub fn changes(&self) -> impl Iterator<Item = &v1::Change> {
        self.messages.iter().flat_map(|message| &message.changes)
    }
}

/// An event of a watcher.
#[derive(Clone, Debug)]
pub enum WatchEvent {
    /// The view has changed by one step.
    Step(Step),
    /// Nothing has changed, but the position has advanced, and the node is alive.
    Progress(v1::WatchResponse),
    /// The stream failed, and the watcher tries another node. Meanwhile, the view stays as it is and becomes older.
    Interrupted(Error),
    /// This node now serves the watch.
    Resumed(Endpoint),
}

#[derive(Debug)]
struct Stream {
    node: Node,
    messages: Streaming<v1::WatchResponse>,
    has_received: bool,
}

/// A watch of the instances that match a selector.
#[derive(Debug)]
pub struct Watcher {
    client: Client,
    request: v1::WatchRequest,
    keep_view: bool,
    view: View,
    /// The messages of an incomplete step.
    staged: Vec<v1::WatchResponse>,
    /// A message that was received but not yet processed.
    pending: Option<v1::WatchResponse>,
    stream: Option<Stream>,
    interrupted: bool,
    failed: usize,
    rounds: ExponentialBackoff,
    not_before: Option<Moment>,
}

impl Watcher {
    /// Creates a watch. It sends nothing before the first call of [`Watcher::next`].
    #[must_use]
    pub fn new(client: Client, request: v1::WatchRequest) -> Self {
        let rounds = client.pauses(PAUSE_MAX);
        Self {
            client,
            request,
            keep_view: true,
            view: View::default(),
            staged: Vec::new(),
            pending: None,
            stream: None,
            interrupted: false,
            failed: 0,
            rounds,
            not_before: None,
        }
    }

    /// Keeps no view, which saves memory if the caller only processes the steps. [`Watcher::view`] then has a position
    /// but no instances.
    #[must_use]
    pub fn without_view(mut self) -> Self {
        self.keep_view = false;
        self
    }

    /// Returns the selected instances as of the last step.
    #[must_use]
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Returns the position up to which the watch is complete. Another watch can continue from there.
    #[must_use]
    pub fn position(&self) -> Option<&v1::Position> {
        self.view.position()
    }

    /// Waits for the next event. Dropping the future loses no event.
    ///
    /// # Errors
    /// Returns an error if no node can serve the watch, for example because its selector or position is invalid.
    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        loop {
            let message = match self.message().await {
                Ok(message) => message,
                Err((node, error)) => return self.interrupt(node, error),
            };
            let canceled = message.kind() == Kind::Canceled;
            if self.interrupted && !canceled {
                self.interrupted = false;
                self.pending = Some(message);
                return Ok(WatchEvent::Resumed(self.endpoint()));
            }
            match self.take(message) {
                Ok(Some(event)) => return Ok(event),
                Ok(None) => {}
                Err(error) => return self.interrupt(self.node(), error),
            }
        }
    }

    fn node(&self) -> Node {
        self.stream
            .as_ref()
            .map_or_else(|| self.client.nodes().current(), |stream| stream.node)
    }

    fn endpoint(&self) -> Endpoint {
        self.client.endpoint(self.node()).clone()
    }

    /// Returns the pending message, or waits for the next one. Opens a stream if there is none.
    async fn message(&mut self) -> Result<v1::WatchResponse, (Node, Error)> {
        if let Some(message) = self.pending.take() {
            return Ok(message);
        }
        if self.stream.is_none() {
            if let Some(moment) = self.not_before {
                tokio::time::sleep(moment.remaining()).await;
                self.not_before = None;
            }
            let node = self.client.nodes().current();
            let messages = self.open(node).await.map_err(|error| (node, error))?;
            self.stream = Some(Stream {
                node,
                messages,
                has_received: false,
            });
        }
        let limits = (self.first_message_timeout(), self.progress_timeout());
        let Some(stream) = self.stream.as_mut() else {
            unreachable!("a stream was opened above");
        };
        let node = stream.node;
        let limit = if stream.has_received { limits.1 } else { limits.0 };
        let endpoint = || self.client.endpoint(node).to_string();
        match tokio::time::timeout(limit, stream.messages.message()).await {
            Ok(Ok(Some(message))) => {
                stream.has_received = true;
                Ok(message)
            }
            Ok(Ok(None)) => Err((node, Error::ended(endpoint()))),
            Ok(Err(status)) => Err((node, Error::from_status(&status, endpoint(), limit))),
            Err(_) => Err((node, no_response(endpoint(), limit))),
        }
    }

    async fn open(&self, node: Node) -> Result<Streaming<v1::WatchResponse>, Error> {
        let endpoint = || self.client.endpoint(node).to_string();
        let mut request = self.request.clone();
        if let Some(position) = self.position() {
            request.start = Some(Start::After(position.clone()));
        }
        let mut registry = RegistryClient::new(self.client.nodes().channel(node)?);
        let limit = self.first_message_timeout();
        match tokio::time::timeout(limit, registry.watch(Request::new(request))).await {
            Ok(Ok(response)) => Ok(response.into_inner()),
            Ok(Err(status)) => Err(Error::from_status(&status, endpoint(), limit)),
            Err(_) => Err(no_response(endpoint(), limit)),
        }
    }

    /// Processes a message. Returns an event if it completes a step or reports progress.
    fn take(&mut self, message: v1::WatchResponse) -> Result<Option<WatchEvent>, Error> {
        self.failed = 0;
        match message.kind() {
            Kind::Snapshot | Kind::Changes => self.stage(message),
            Kind::Progress => {
                // A position in the middle of a step would mark the step as complete.
                if self.staged.is_empty() {
                    self.view.advance_to(message.position.clone());
                }
                Ok(Some(WatchEvent::Progress(message)))
            }
            Kind::Canceled => {
                let status = message.status.unwrap_or_default();
                Err(Error::from_message(&status, self.endpoint().to_string()))
            }
            Kind::Unspecified => {
                tracing::warn!(kind = message.kind, "ignoring a watch message of unknown kind");
                Ok(None)
            }
        }
    }

    fn stage(&mut self, message: v1::WatchResponse) -> Result<Option<WatchEvent>, Error> {
        let begins_anew =
            message.reset.is_some() || self.staged.first().is_some_and(|first| first.kind() != message.kind());
        if begins_anew {
            self.staged.clear();
        }
        let more = message.more;
        let positioned = message.position.is_some();
        self.staged.push(message);
        if more {
            if self.staged.len() >= STAGED_MAX {
                return Err(self.incomplete("the end of a step"));
            }
            return Ok(None);
        }
        if !positioned {
            return Err(self.incomplete("the position"));
        }
        let messages = std::mem::take(&mut self.staged);
        let Some(first) = messages.first() else {
            unreachable!("a message was pushed above");
        };
        let snapshot = first.kind() == Kind::Snapshot;
        let reset = first.reset.as_ref().map(v1::Reset::reason);
        if self.keep_view {
            self.view.apply_step(snapshot, &messages);
        } else {
            self.view
                .advance_to(messages.last().and_then(|last| last.position.clone()));
        }
        Ok(Some(WatchEvent::Step(Step {
            snapshot,
            reset,
            messages,
        })))
    }

    fn incomplete(&self, missing: &'static str) -> Error {
        Error::Incomplete {
            endpoint: self.endpoint().to_string(),
            missing,
        }
    }

    /// Fails over to the next node, or returns the error if it is permanent.
    fn interrupt(&mut self, node: Node, error: Error) -> Result<WatchEvent, Error> {
        self.stream = None;
        self.pending = None;
        self.staged.clear();
        if is_final(&error) {
            return Err(error);
        }
        self.interrupted = true;
        self.failed += 1;
        self.client.nodes().move_on_from(node);
        if self.failed == 1 {
            self.rounds = self.client.pauses(PAUSE_MAX);
        }
        if self.failed.is_multiple_of(self.client.nodes().count()) {
            let pause = self.rounds.next().unwrap_or(PAUSE_MAX);
            self.not_before = Some(self.client.now().after(pause));
        }
        Ok(WatchEvent::Interrupted(error))
    }

    /// Returns the time without a message after which the watcher fails over.
    fn progress_timeout(&self) -> Duration {
        self.request
            .progress_interval
            .and_then(duration_from_proto)
            .filter(|interval| !interval.is_zero())
            .unwrap_or(PROGRESS_DEFAULT)
            * MISSED_MAX
    }

    fn first_message_timeout(&self) -> Duration {
        self.progress_timeout().max(FIRST_MIN)
    }
}

fn no_response(endpoint: String, waited: Duration) -> Error {
    Error::Timeout {
        endpoint,
        waited,
        outcome: None,
    }
}

/// Returns whether the error is permanent, so that failing over wouldn't help.
fn is_final(error: &Error) -> bool {
    match error {
        Error::Incomplete { .. } => true,
        Error::Api { .. } | Error::Grpc { .. } => matches!(
            error.code(),
            Code::InvalidArgument
                | Code::OutOfRange
                | Code::FailedPrecondition
                | Code::Unauthenticated
                | Code::PermissionDenied
                | Code::Unimplemented
        ),
        _ => false,
    }
}
