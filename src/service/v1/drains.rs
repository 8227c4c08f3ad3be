//! Implements Drain, Undrain, ListDrains and CountWatchers.

use futures_util::future::join_all;
use tonic::{Code, Request, Status};

use super::members;
use crate::{
    model::{Member, RequestId, Revision, Role},
    node::{Node, NodeError},
    registry::{Command, DrainScope, DrainSummary, Outcome},
    service::{
        call::{RpcResult, deadline, stale_header},
        caller::Caller,
        limits::Limits,
        shared::{
            paging::serve_page,
            writes::{execute, unexpected_outcome, validate_write},
        },
        status::{read_error, with_outcome, write_error},
    },
    wire::{
        WriteOutcome, command::WriteRequest, instance::key_to_proto, internal::cluster_request::Request as ClusterCall,
        lease::count_to_proto, request, time::duration_to_proto, v1,
    },
};

/// The method name that identifies ListDrains when a page request is forwarded to another node.
pub(super) const LIST_DRAINS_METHOD: &str = "ListDrains";

/// Drains or undrains an instance, after the other records of its Dubbo provider. Those are in other services, so the
/// node that knows the caller's grants must name them. Returns the header, whether anything has changed, and their keys.
pub(super) async fn change_drain<T: Sync>(
    request: &Request<T>,
    key: Option<v1::InstanceKey>,
    request_id: String,
    to_write: fn(Option<v1::InstanceKey>, String) -> WriteRequest,
) -> Result<(Option<v1::Header>, bool, Vec<v1::InstanceKey>), Status> {
    let (caller, deadline) = (Caller::of(request), deadline(request.metadata()));
    let write = validate_write(to_write(key, request_id.clone()))?;
    let (Command::Drain(key) | Command::Undrain(key)) = write.request.command.clone() else {
        return Err(unexpected_outcome());
    };
    let node = caller.authorize_instance(Role::Write, &key)?;
    let read = node.read(request::ReadOptions::default(), deadline).await;
    let not_applied = |error: NodeError| with_outcome(error.into(), WriteOutcome::NotApplied);
    let (state, _) = read.map_err(not_applied)?;
    let others = caller
        .limits()
        .queues
        .scan(move || state.other_keys_of_provider(&key))
        .await;
    let others = others.map_err(|_| not_applied(NodeError::ShuttingDown))?;
    for other in &others {
        caller.authorize_instance(Role::Write, other)?;
    }
    let mut writes = Vec::new();
    for other in &others {
        // A late retry must not undo a later call.
        let id = (!request_id.is_empty()).then(|| RequestId::from_text(&format!("{other} {request_id}")));
        let id = id.map(|id| id.derive_instance_id(0)).unwrap_or_default();
        writes.push(validate_write(to_write(Some(key_to_proto(other)), id))?);
    }
    let mut changed = false;
    let failure = |status, changed| {
        if changed {
            write_error(NodeError::OutcomeUnknown)
        } else {
            status
        }
    };
    for write in writes {
        match execute(&caller, write, deadline).await {
            Ok((_, outcome)) => changed |= outcome == Outcome::DrainChanged { changed: true },
            Err(status) if status.code() == Code::NotFound => {}
            Err(status) => return Err(failure(status, changed)),
        }
    }
    let result = execute(&caller, write, deadline).await;
    let (header, outcome) = result.map_err(|status| failure(status, changed))?;
    changed |= outcome == Outcome::DrainChanged { changed: true };
    Ok((Some(header), changed, others.iter().map(key_to_proto).collect()))
}

pub(super) async fn list_drains(
    caller: &Caller,
    request: Request<v1::ListDrainsRequest>,
) -> RpcResult<v1::ListDrainsResponse> {
    let (scope, page) = request::list_drains(request.get_ref()).map_err(read_error)?;
    let node = match &scope {
        DrainScope::All => caller.authorize_namespace(Role::Read, None)?,
        DrainScope::Namespace(namespace) => caller.authorize_namespace(Role::Read, Some(namespace))?,
        DrainScope::Service((namespace, service)) => caller.authorize_service(Role::Read, namespace, service)?,
    };
    serve_page(node, LIST_DRAINS_METHOD, &request, page, |header, page| async move {
        let drains = page.state.drains(&scope, page.after());
        let (drains, next_page_token) = page.fill(drains.map(|DrainSummary { key, remaining }| {
            let message = v1::DrainSummary {
                key: Some(key_to_proto(&key)),
                remaining: remaining.map(duration_to_proto),
            };
            (key, message)
        }));
        Ok(v1::ListDrainsResponse {
            header: Some(header),
            drains,
            next_page_token,
        })
    })
    .await
}

/// Collects the watcher counts of all members concurrently.
pub(super) async fn count_watchers(
    caller: &Caller,
    mut request: v1::CountWatchersRequest,
) -> Result<v1::CountWatchersResponse, Status> {
    let (key, revision) = request::count_watchers(request.clone()).map_err(read_error)?;
    let node = caller.authorize_instance(Role::Read, &key)?;
    let header = stale_header(node);
    if revision == Revision(0) {
        request.revision = header.revision;
    }
    let members = node.raft().members();
    let counts = members
        .iter()
        .map(|member| count_on_member(caller.limits(), node, member, request.clone()));
    Ok(v1::CountWatchersResponse {
        header: Some(header),
        nodes: join_all(counts).await,
    })
}

async fn count_on_member(
    limits: &'static Limits,
    node: &Node,
    member: &Member,
    request: v1::CountWatchersRequest,
) -> v1::WatcherCount {
    let result = if member.node_id == node.node_id() {
        let result = count_locally(limits, node, request).await;
        result.map_err(|status| status.message().to_owned())
    } else {
        let response = members::query_or_explain(node, member.node_id, ClusterCall::CountWatchers(request)).await;
        response.and_then(|it| it.watcher_count.ok_or_else(|| "returned no watcher count".to_owned()))
    };
    v1::WatcherCount {
        node: member.name.to_string(),
        ..result.unwrap_or_else(count_with_error)
    }
}

/// Counts the watchers on this node. Leaves the name of the node empty.
pub(in crate::service) async fn count_locally(
    limits: &'static Limits,
    node: &Node,
    request: v1::CountWatchersRequest,
) -> Result<v1::WatcherCount, Status> {
    let (key, revision) = request::count_watchers(request).map_err(read_error)?;
    let hub = node.hub().clone();
    Ok(
        match limits.queues.scan(move || hub.count_watchers(&key, revision)).await? {
            Some(count) => v1::WatcherCount {
                watchers: count_to_proto(count.watchers),
                seen: count_to_proto(count.seen),
                ..Default::default()
            },
            None => count_with_error(format!("has not applied revision {revision}")),
        },
    )
}

fn count_with_error(error: String) -> v1::WatcherCount {
    v1::WatcherCount {
        error,
        ..Default::default()
    }
}
