//! Implements ListDrains and CountWatchers. Drain and Undrain are ordinary writes.

use futures_util::future::join_all;
use tonic::{Request, Status};

use super::members;
use crate::{
    model::{Member, Revision, Role},
    node::Node,
    registry::{DrainScope, DrainSummary},
    service::{
        call::{RpcResult, stale_header},
        caller::Caller,
        limits::Limits,
        shared::paging::serve_page,
        status::read_error,
    },
    wire::{
        instance::key_to_proto, internal::cluster_request::Request as ClusterCall, lease::count_to_proto, request,
        time::duration_to_proto, v1,
    },
};

/// The method name that identifies ListDrains when a page request is forwarded to another node.
pub(super) const LIST_DRAINS_METHOD: &str = "ListDrains";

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
