//! Implements WatchServices, which streams the instance counts of services.
//!
//! The stream compares the counts in the current state with those that it sent last. It uses a watch only as a wakeup
//! signal, so the stream's cost depends on the number of changed services, not on the number of changes.
//!
//! Building a service's summary may require scanning its instances, so summaries are never built on the async threads.

use std::{convert::Infallible, time::Duration};

use prost::Message as _;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::{Request, Status};

use super::watch::wait_until_too_far_behind;
use crate::{
    model::{Namespace, Revision, ServiceKey, ServiceName},
    node::{Freshness, Node, NodeError},
    registry::{NamespaceSummary, ServiceCountsView, ServiceSummary, State},
    service::{
        call::{deadline, header},
        caller::{Caller, Readable},
        limits::Limits,
        shared::{
            stream::{Permit, ResponseStream, Sender, spawn_stream},
            watches::{age_check_delay, api_error, check_age, ensure_recent},
        },
        status::read_error,
    },
    watch::Watch,
    wire::{
        ApiError,
        lease::count_to_proto,
        request,
        time::timestamp_to_proto,
        v1::{self, watch_response::Kind},
    },
};

/// The minimum interval between two updates on a stream.
const STEP_INTERVAL: Duration = Duration::from_millis(200);
/// The maximum number of services in one message. With maximum-length names, a full message is about 550 KiB.
const SERVICES_PER_MESSAGE_MAX: usize = 1_000;
const SMALL_PAGE_MAX_SERVICES: usize = 256;

type Result<T, E = Box<ApiError>> = std::result::Result<T, E>;

pub(super) async fn serve_watch_services(
    caller: &Caller,
    request: Request<v1::WatchServicesRequest>,
) -> Result<ResponseStream<v1::WatchServicesResponse>, Status> {
    let deadline = deadline(request.metadata());
    let mut request = request::watch_services(request.get_ref()).map_err(read_error)?;
    let (node, readable) = caller.authorize_list(&request.selector, request.only_readable)?;
    let node = node.clone();
    readable.narrow(&mut request.selector);
    let recent = ensure_recent(&node, request.max_age, deadline).await;
    recent.map_err(|error| error.into_status())?;
    let share = caller.reserve_watch().map_err(|error| error.into_status())?;
    let watch = node
        .watch_from_now(request.selector.clone())
        .map_err(read_error)?
        .uncounted();
    Ok(spawn_stream(caller.clone(), 1, |tx| async move {
        let (stop, _share) = (node.stopping(), share);
        let stream = ServicesStream {
            node,
            request,
            readable,
            tx,
        };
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
    readable: Readable,
    tx: Sender<v1::WatchServicesResponse>,
}

/// The metadata of one read of the node's state: the revision, the time of the read, and the state's age at that time.
struct Sample {
    revision: Revision,
    read_at: Instant,
    age: Option<Duration>,
}

impl Sample {
    fn take(node: &Node) -> (Self, State) {
        // Read the age before the state, so that the value is an upper bound on the state's actual age.
        let (read_at, age, state) = (Instant::now(), node.age(), node.state());
        let revision = state.revision();
        (Self { revision, read_at, age }, state.trim_for_listing())
    }
}

impl ServicesStream {
    async fn serve(&self, mut watch: Watch) -> Result<Infallible> {
        let (mut sample, state) = Sample::take(&self.node);
        tokio::select! {
            biased;
            result = self.send_snapshot(&sample, &state) => result?,
            error = wait_until_too_far_behind(|| self.node.hub().view().state.replaced_bytes_since(&state)) => return Err(error),
        }
        let mut counts = state.service_counts_view();
        drop(state);
        loop {
            sleep(STEP_INTERVAL).await;
            self.wait_for_change(&watch, sample.read_at).await?;
            // Discard the unread changes. The new watch opens before the state is read, so no change is missed.
            drop(watch);
            watch = self
                .node
                .watch_from_now(self.request.selector.clone())
                .map_err(api_error)?
                .uncounted();
            (sample, counts) = self.send_changes(counts).await?;
        }
    }

    async fn send_snapshot(&self, sample: &Sample, state: &State) -> Result<()> {
        let mut after = None;
        loop {
            let permit = self.tx.reserve("watch").await?;
            let scope = (self.request.selector.namespace.clone(), self.readable.clone());
            let limits = self.tx.connection.limits;
            let services = read_services(limits, state.clone(), scope, after, SERVICES_PER_MESSAGE_MAX + 1).await;
            let services = services.map_err(api_error)?;
            let page = &services[..services.len().min(SERVICES_PER_MESSAGE_MAX)];
            let more = page.len() < services.len();
            self.send(permit, Kind::Snapshot, sample, page, more);
            if !more {
                return Ok(());
            }
            after = page.last().map(|last| (last.namespace.clone(), last.service.clone()));
        }
    }

    /// Sends the services whose counts differ from the previous counts in `sent`. If nothing has changed, sends a
    /// progress message instead.
    async fn send_changes(&self, sent: ServiceCountsView) -> Result<(Sample, ServiceCountsView)> {
        let (node, namespace) = (self.node.clone(), self.request.selector.namespace.clone());
        let step = self.tx.connection.limits.queues.service_summaries.run(move || {
            let (sample, state) = Sample::take(&node);
            (
                sample,
                state.service_counts_view(),
                state.services_changed_since(&sent, namespace.as_ref()),
            )
        });
        let (sample, counts, mut changed) = step.await.map_err(|_| api_error(NodeError::ShuttingDown))?;
        changed.retain(|it| self.readable.covers(&it.namespace, &it.service));
        let _unsent = self.tx.connection.charge(size_of_val(changed.as_slice()));
        if changed.is_empty() {
            self.send(self.tx.reserve("watch").await?, Kind::Progress, &sample, &[], false);
        }
        let mut pages = changed.chunks(SERVICES_PER_MESSAGE_MAX);
        while let Some(page) = pages.next() {
            let permit = self.tx.reserve("watch").await?;
            admit_page(self.tx.connection.limits, page.len()).await;
            self.send(permit, Kind::Changes, &sample, page, pages.len() > 0);
        }
        Ok((sample, counts))
    }

    /// Waits until an instance changes or a progress message is due. Fails if the node's state becomes too old.
    async fn wait_for_change(&self, watch: &Watch, sent_at: Instant) -> Result<()> {
        let progress_at = sent_at + self.request.progress_interval;
        loop {
            let check_at = Instant::now() + age_check_delay(check_age(&self.node, self.request.max_age)?);
            if timeout_at(check_at.min(progress_at), watch.changed()).await.is_ok() || progress_at <= check_at {
                return Ok(());
            }
        }
    }

    fn send(
        &self,
        permit: Permit<'_, v1::WatchServicesResponse>,
        kind: Kind,
        sample: &Sample,
        page: &[ServiceSummary],
        more: bool,
    ) {
        let age = sample.age.map(|age| age + sample.read_at.elapsed());
        let response = v1::WatchServicesResponse {
            header: Some(header(&self.node, sample.revision, Freshness::Stale(age))),
            kind: kind.into(),
            services: page.iter().map(summary_to_proto).collect(),
            more,
            restricted: self.readable.is_restricted(),
        };
        permit.send(
            response.encoded_len() + size_of_val(response.services.as_slice()),
            response,
        );
    }
}

/// Returns the summaries of at most `count` services, starting after `after`.
pub(super) async fn read_services(
    limits: &'static Limits,
    state: State,
    (namespace, readable): (Option<Namespace>, Readable),
    after: Option<ServiceKey>,
    count: usize,
) -> Result<Vec<ServiceSummary>, NodeError> {
    admit_page(limits, count.min(state.service_count(namespace.as_ref()))).await;
    let read = move || {
        let is_readable = |namespace: &Namespace, service: &ServiceName| readable.covers(namespace, service);
        let services = state.services_where(namespace.as_ref(), after.as_ref(), is_readable);
        services.take(count).collect()
    };
    limits
        .queues
        .service_summaries
        .run(read)
        .await
        .map_err(|_| NodeError::ShuttingDown)
}

/// Returns the summaries of at most `count` namespaces. They only count the services that the caller may read.
pub(super) async fn read_namespaces(
    limits: &'static Limits,
    state: State,
    readable: Readable,
    after: Option<Namespace>,
    count: usize,
) -> Result<Vec<NamespaceSummary>, Status> {
    if !readable.is_restricted() {
        return Ok(state.namespaces(after.as_ref()).take(count).collect());
    }
    let read = move || {
        let narrow = |whole: NamespaceSummary| {
            let (mut services, mut instances) = (0, 0);
            for it in state.services_where(Some(&whole.namespace), None, |a, b| readable.covers(a, b)) {
                services += 1;
                instances += it.starting + it.up + it.draining + it.down;
            }
            (services > 0).then_some(NamespaceSummary {
                services,
                instances,
                ..whole
            })
        };
        state
            .namespaces(after.as_ref())
            .filter_map(narrow)
            .take(count)
            .collect()
    };
    limits.queues.scan(read).await
}

/// Waits for admission if the page contains many services, because pages are encoded on the async worker threads.
async fn admit_page(limits: &'static Limits, service_count: usize) {
    if service_count > SMALL_PAGE_MAX_SERVICES {
        drop(limits.admit_large_page().await);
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
        kept: count_to_proto(summary.kept),
        mod_revision: summary.mod_revision.as_i64(),
        serving: Some(count_to_proto(summary.serving)),
        failures: summary.failures.map_or(0, |(count, _)| count_to_proto(count)),
        last_failure_at: summary.failures.map(|(_, wall_ms)| timestamp_to_proto(wall_ms)),
    }
}
