//! The xDS control plane: the aggregated discovery service (ADS), in its state-of-the-world variant.
//!
//! Each stream has a [`Session`] with the client's subscriptions, and one watch for the services that they name. When
//! a request or a change arrives, the session rebuilds the affected resources from the current state, and the stream
//! sends those that differ from what the client has. A busy node therefore skips intermediate states. Streams
//! share the endpoints, which are the only large resources, through [`cache`].
//!
//! Without a quorum, a stream serves the last known state until [`failover`] ends it. `docs/use/xds.md` is the guide
//! for users.

mod cache;
mod endpoints;
mod failover;
mod layers;
mod resources;
mod session;
mod target;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, future, iter, sync::Arc, time::Duration};

use futures_util::future::select_all;
use prost::Message;
use tokio::time::{Instant, sleep_until};
use tonic::{Request, Status, Streaming};

use self::{
    cache::EndpointCache,
    layers::Remotes,
    session::{ChangedServices, Session},
};
use super::{
    call::RpcResult,
    caller::{Caller, Denied},
    limits::{log_throttles::LogThrottles, shares::Share},
    shared::{
        stream::{Sender, spawn_stream},
        stream_body::{PlaceholderStream, respond},
    },
    status::{map_stream_error, read_error},
};
use crate::{
    model::{InstanceKey, Role},
    node::{Node, NodeError},
    watch::{ChangeKind, Delivery, Start, Watch},
    wire::{
        request::ReadOptions,
        text::truncate,
        xds::{DiscoveryRequest, DiscoveryResponse, aggregated_discovery_service_server::AggregatedDiscoveryService},
    },
};

pub(super) use self::failover::Failover;

/// The maximum time that a new stream waits for a quorum before serving the last known state.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause after an update, so that a burst of changes results in few responses.
const UPDATE_PAUSE: Duration = Duration::from_millis(10);
/// The interval at which a stream checks whether a mirror has been loaded, has aged, or has been replaced.
const REMOTE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct XdsService {
    failover: Arc<Failover>,
    cache: Arc<EndpointCache>,
}

impl XdsService {
    pub(super) fn new(failover: Arc<Failover>) -> Self {
        Self {
            failover,
            cache: Arc::default(),
        }
    }
}

#[tonic::async_trait]
impl AggregatedDiscoveryService for XdsService {
    type StreamAggregatedResourcesStream = PlaceholderStream<DiscoveryResponse>;

    async fn stream_aggregated_resources(
        &self,
        requests: Request<Streaming<DiscoveryRequest>>,
    ) -> RpcResult<Self::StreamAggregatedResourcesStream> {
        let caller = Caller::of(&requests);
        let node = caller.authorize_any(Role::Read)?.clone();
        let failover = Arc::clone(&self.failover);
        let cache = Arc::clone(&self.cache);
        Ok(respond(
            caller.clone(),
            spawn_stream(caller.clone(), 1, |tx| async move {
                let stop = node.stopping();
                let result = tokio::select! {
                    biased;
                    () = stop.cancelled() => return Err(read_error(NodeError::ShuttingDown)),
                    status = failover::wait_until_stale(&node) => Err(status),
                    result = serve(&node, &caller, cache, requests.into_inner(), &tx) => result,
                };
                result.inspect_err(|status| failover.on_error(caller.connection(), status))
            }),
        ))
    }

    type DeltaAggregatedResourcesStream = PlaceholderStream<()>;

    async fn delta_aggregated_resources(&self, _: Request<Streaming<()>>) -> RpcResult<PlaceholderStream<()>> {
        Err(Status::unimplemented(
            "incremental xDS is not supported: use api_type GRPC instead of DELTA_GRPC",
        ))
    }
}

async fn serve(
    node: &Node,
    caller: &Caller,
    cache: Arc<EndpointCache>,
    mut requests: Streaming<DiscoveryRequest>,
    tx: &Sender<DiscoveryResponse>,
) -> Result<(), Status> {
    // Catch up with the leader first, so that a client that fails over from another node doesn't receive an older state
    // than it has already seen.
    let is_caught_up = node
        .read(ReadOptions::default(), Instant::now() + CATCH_UP_TIMEOUT)
        .await
        .is_ok();
    let _share = caller.reserve_watch().map_err(|error| error.into_status())?;
    let mut session = Session::new(Arc::clone(node.datacenters()), cache);
    let (mut watches, mut memory, mut check_at) = (Vec::new(), None, None);
    let may_end_at = Instant::now() + failover::STREAM_MIN_DURATION;
    loop {
        let has_backlog = session.has_backlog();
        let changed = tokio::select! {
            () = future::ready(()), if has_backlog => ChangedServices::Services(BTreeSet::new()),
            request = requests.message(), if !has_backlog => {
                let Some(request) = request.map_err(map_stream_error)? else { return Ok(()) };
                if !is_caught_up && request.version_info.parse().is_ok_and(|seen: u64| seen > node.revision().0) {
                    return Err(read_error(NodeError::Behind));
                }
                if !handle_request(&mut session, request, &caller.limits().logs)? {
                    continue;
                }
                authorize(caller, &session)?;
                reserve_memory(&mut memory, caller, session.estimated_bytes())?;
                check_at = session.remote_selector().map(|_| Instant::now());
                // Open the new watches before draining the old ones, so that no change is missed.
                if check_at.is_some() && reassess(node, &mut session) {
                    watches = open_watches(caller, node, &session)?;
                    ChangedServices::All
                } else {
                    let mut old = std::mem::replace(&mut watches, open_watches(caller, node, &session)?);
                    changed_services(take_deliveries(&mut old))
                }
            }
            delivery = next_delivery(&mut watches), if !has_backlog => {
                changed_services(iter::once(delivery).chain(take_deliveries(&mut watches)))
            }
            () = sleep_until(check_at.unwrap_or_else(Instant::now)), if !has_backlog && check_at.is_some() => {
                check_at = Some(Instant::now() + REMOTE_CHECK_INTERVAL);
                let is_changed = reassess(node, &mut session);
                if Instant::now() >= may_end_at && session.needs_other_node(&node.state()) {
                    return Err(failover::better_mirror_elsewhere());
                }
                if !is_changed {
                    continue;
                }
                watches = open_watches(caller, node, &session)?;
                ChangedServices::All
            }
        };
        let node = node.clone();
        let build = caller.limits().queues.xds_builds.run(move || {
            (
                session.build_responses(&node.state(), &changed),
                session.estimated_bytes(),
                session,
            )
        });
        let (responses, bytes);
        (responses, bytes, session) = build.await.map_err(|_| read_error(NodeError::ShuttingDown))?;
        reserve_memory(&mut memory, caller, bytes)?;
        let unsent = Vec::from_iter(responses.iter().map(|it| tx.connection.charge(it.encoded_len())));
        for (response, charge) in responses.into_iter().zip(unsent) {
            drop(charge);
            tx.send("xDS stream", response.encoded_len(), response).await?;
        }
        tokio::time::sleep(UPDATE_PAUSE).await;
    }
}

fn reserve_memory(memory: &mut Option<Share>, caller: &Caller, bytes: usize) -> Result<(), Status> {
    *memory = None;
    *memory = Some(
        caller
            .limits()
            .streams
            .reserve_memory(bytes, caller.holder())
            .map_err(|error| error.into_status())?,
    );
    Ok(())
}

/// Checks that the caller may read every service that the session has subscribed to.
fn authorize(caller: &Caller, session: &Session) -> Result<(), Denied> {
    if session.wants_all_services() {
        caller.authorize_namespace(Role::Read, None)?;
    }
    for (namespace, service) in session.named_services() {
        caller.authorize_service(Role::Read, namespace, service)?;
    }
    Ok(())
}

/// Passes a request to the session. Logs a warning if the client rejected a response or requested an invalid resource
/// name. Returns true if the request changed a subscription.
fn handle_request(session: &mut Session, mut request: DiscoveryRequest, logs: &LogThrottles) -> Result<bool, Status> {
    let rejection = request
        .error_detail
        .take()
        .map(|error| (request.type_url.clone(), error.message));
    let is_changed = session.subscribe(request).map_err(read_error)?;
    let client = truncate(session.client_id());
    if let Some((type_url, reason)) = rejection
        && logs.xds_rejections.allow()
    {
        tracing::warn!(?client, type_url, reason = ?truncate(&reason), "xDS client rejected a response");
    }
    if is_changed
        && let Some((name, reason)) = session.invalid_name()
        && logs.xds_invalid_names.allow()
    {
        tracing::warn!(?client, name = ?truncate(name), ?reason, "xDS client requested an invalid name");
    }
    Ok(is_changed)
}

/// Updates the session's mirrors. Returns true if they, or their order, have changed.
fn reassess(node: &Node, session: &mut Session) -> bool {
    let previous = std::mem::replace(&mut session.remotes, Remotes::assess(node.datacenters()));
    !previous.is_same(&session.remotes)
}

fn open_watches(caller: &Caller, node: &Node, session: &Session) -> Result<Vec<Watch>, Status> {
    let local = session.selector().map(|selector| node.watch_from_now(selector));
    if let Some(Ok(watch)) = &local {
        watch.set_owner(caller.watch_owner());
    }
    let selector = session.remote_selector();
    let remote = session.remotes.mirrors().filter_map(|mirror| {
        Some(
            node.open_watch(&mirror.hub, selector.clone()?, Start::Now)
                .map(Watch::without_coalescing),
        )
    });
    local
        .into_iter()
        .chain(remote)
        .collect::<Result<_, _>>()
        .map_err(read_error)
}

async fn next_delivery(watches: &mut [Watch]) -> Delivery {
    match watches {
        [] => future::pending().await,
        [only] => only.next().await,
        _ => {
            select_all(watches.iter_mut().map(|watch| Box::pin(watch.next())))
                .await
                .0
        }
    }
}

fn take_deliveries(watches: &mut [Watch]) -> impl Iterator<Item = Delivery> {
    watches.iter_mut().flat_map(|watch| iter::from_fn(|| watch.try_next()))
}

fn changed_services(deliveries: impl Iterator<Item = Delivery>) -> ChangedServices {
    let mut services = BTreeSet::new();
    for delivery in deliveries {
        let Delivery::Changes { changes, .. } = delivery else {
            return ChangedServices::All;
        };
        let keys = changes.iter().map(|change| match &change.kind {
            ChangeKind::Put(record) => record.key(),
            ChangeKind::Remove(key, _) => key,
        });
        services.extend(keys.map(InstanceKey::service_key));
    }
    ChangedServices::Services(services)
}
