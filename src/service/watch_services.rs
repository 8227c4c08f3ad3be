//! Implements WatchServices, which streams the instance counts of services.
//!
//! The stream compares the counts in the current state with those that it sent last. It uses a watch only to wake up,
//! so its cost depends on the number of changed services, not on the number of changes.

use std::{convert::Infallible, time::Duration};

use tokio::{
    sync::mpsc::Sender,
    time::{Instant, sleep, timeout_at},
};
use tonic::{Request, Status};

use super::{
    call::{ResponseStream, deadline, header, reserve, spawn_stream},
    caller::Caller,
    status::read_error,
    stream_limits::reserve_watch,
    watch::{age_check_delay, api_error, check_age, ensure_recent},
};
use crate::{
    model::Role,
    node::{Freshness, Node, NodeError},
    registry::{ServiceSummary, State},
    watch::Watch,
    wire::{
        ApiError,
        lease::count_to_proto,
        request,
        v1::{self, watch_response::Kind},
    },
};

/// The minimum interval between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of services in one message. With the longest names, they take about 550 KiB.
const SERVICES_PER_MESSAGE_MAX: usize = 1_000;

type Result<T, E = Box<ApiError>> = std::result::Result<T, E>;

pub(super) async fn serve_watch_services(
    caller: &Caller,
    request: Request<v1::WatchServicesRequest>,
) -> Result<ResponseStream<v1::WatchServicesResponse>, Status> {
    let deadline = deadline(request.metadata());
    let request = request::watch_services(request.get_ref()).map_err(read_error)?;
    let node = caller.authorize_selector(Role::Read, &request.selector)?.clone();
    let recent = ensure_recent(&node, request.max_age, deadline).await;
    recent.map_err(|error| error.into_status())?;
    let share = reserve_watch(caller.holder()).map_err(|error| error.into_status())?;
    let watch = node
        .watch_from_now(request.selector.clone())
        .map_err(read_error)?
        .uncounted();
    Ok(spawn_stream(1, |tx| async move {
        let (stop, _share) = (node.stopping(), share);
        let stream = ServicesStream { node, request, tx };
        let error = match stop.run_until_cancelled(stream.serve(watch)).await {
            Some(Err(error)) => error,
            None => api_error(NodeError::ShuttingDown),
        };
        Err(error.into_status())
    }))
}

struct ServicesStream {
    node: Node,
    request: request::Watch,
    tx: Sender<v1::WatchServicesResponse>,
}

/// A state, with the time at which it was read and its age at that time.
struct Sample {
    state: State,
    read_at: Instant,
    age: Option<Duration>,
}

impl ServicesStream {
    async fn serve(&self, mut watch: Watch) -> Result<Infallible> {
        let namespace = self.request.selector.namespace.as_ref();
        let mut sent = self.sample();
        self.send(Kind::Snapshot, &sent, sent.state.services(namespace, None))
            .await?;
        loop {
            sleep(STEP_INTERVAL).await;
            self.wait_for_change(&mut watch, sent.read_at).await?;
            // Discard the unread changes. The new watch opens before the state is read, so no change is missed.
            drop(watch);
            watch = self
                .node
                .watch_from_now(self.request.selector.clone())
                .map_err(api_error)?
                .uncounted();
            let current = self.sample();
            let mut changed = current.state.services_changed_since(&sent.state);
            changed.retain(|summary| namespace.is_none_or(|namespace| *namespace == summary.namespace));
            let kind = if changed.is_empty() {
                Kind::Progress
            } else {
                Kind::Changes
            };
            self.send(kind, &current, changed.into_iter()).await?;
            sent = current;
        }
    }

    fn sample(&self) -> Sample {
        // Read the age first, so that it is an upper bound for the state.
        let (read_at, age) = (Instant::now(), self.node.age());
        let state = self.node.state().trim_for_listing();
        Sample { state, read_at, age }
    }

    /// Waits until an instance changes or a progress message is due. Fails if the node's state becomes too old.
    async fn wait_for_change(&self, watch: &mut Watch, sent_at: Instant) -> Result<()> {
        let progress_at = sent_at + self.request.progress_interval;
        loop {
            let check_at = Instant::now() + age_check_delay(check_age(&self.node, self.request.max_age)?);
            if timeout_at(check_at.min(progress_at), watch.next()).await.is_ok() || progress_at <= check_at {
                return Ok(());
            }
        }
    }

    /// Sends one step, in as many messages as necessary.
    async fn send(&self, kind: Kind, sample: &Sample, services: impl Iterator<Item = ServiceSummary>) -> Result<()> {
        let mut services = services.peekable();
        loop {
            let permit = reserve(&self.tx, "watch").await?;
            let page = services.by_ref().take(SERVICES_PER_MESSAGE_MAX);
            let page = page.map(|summary| summary_to_proto(&summary)).collect();
            let age = sample.age.map(|age| age + sample.read_at.elapsed());
            let more = services.peek().is_some();
            permit.send(v1::WatchServicesResponse {
                header: Some(header(&self.node, sample.state.revision(), Freshness::Stale(age))),
                kind: kind.into(),
                services: page,
                more,
            });
            if !more {
                return Ok(());
            }
        }
    }
}

pub(super) fn summary_to_proto(summary: &ServiceSummary) -> v1::ServiceSummary {
    v1::ServiceSummary {
        namespace: summary.namespace.to_string(),
        service: summary.service.to_string(),
        starting: count_to_proto(summary.starting),
        up: count_to_proto(summary.up),
        draining: count_to_proto(summary.draining),
        down: count_to_proto(summary.down),
        mod_revision: summary.mod_revision.as_i64(),
    }
}
