//! Implements ListWatchers.

use std::{cmp::Reverse, collections::BTreeMap};

use futures_util::future::join_all;
use tonic::Status;

use super::members;
use crate::{
    model::{Member, Role},
    node::Node,
    service::{call::stale_header, caller::Caller, limits::Limits, status::read_error},
    wire::{internal::cluster_request::Request as ClusterCall, request, v1},
};

const WATCHERS_PER_NODE_MAX: usize = 200;

pub(super) async fn list_watchers(
    caller: &Caller,
    request: v1::ListWatchersRequest,
) -> Result<v1::ListWatchersResponse, Status> {
    let (namespace, service) = request::list_watchers(&request).map_err(read_error)?;
    let node = caller.authorize_service(Role::Read, &namespace, &service)?;
    let members = node.raft().members();
    let lists = members
        .iter()
        .map(|member| list_on_member(caller.limits(), node, member, &request));
    Ok(v1::ListWatchersResponse {
        header: Some(stale_header(node)),
        nodes: join_all(lists).await,
    })
}

async fn list_on_member(
    limits: &'static Limits,
    node: &Node,
    member: &Member,
    request: &v1::ListWatchersRequest,
) -> v1::NodeWatchers {
    let result = if member.node_id == node.node_id() {
        let result = local_watchers(limits, node, request).await;
        result.map_err(|status| status.message().to_owned())
    } else {
        let response =
            members::query_or_explain(node, member.node_id, ClusterCall::ListWatchers(request.clone())).await;
        response.and_then(|it| it.watchers.ok_or_else(|| "returned no watchers".to_owned()))
    };
    v1::NodeWatchers {
        node: member.name.to_string(),
        ..result.unwrap_or_else(|error| v1::NodeWatchers {
            error,
            ..Default::default()
        })
    }
}

/// Lists the watchers on this node, including those that have failed over to a mirror. Leaves the node's name empty.
pub(in crate::service) async fn local_watchers(
    limits: &'static Limits,
    node: &Node,
    request: &v1::ListWatchersRequest,
) -> Result<v1::NodeWatchers, Status> {
    let service = request::list_watchers(request).map_err(read_error)?;
    let mirrors = node.datacenters().mirrors().map(|mirror| mirror.hub.clone());
    let hubs = Vec::from_iter(mirrors.chain([node.hub().clone()]));
    let list = move || {
        let mut counts = BTreeMap::<_, i32>::new();
        for (owner, by_name) in hubs.iter().flat_map(|hub| hub.owners(&service)) {
            *counts.entry((Reverse(by_name), owner)).or_default() += 1;
        }
        let omitted = counts.len().saturating_sub(WATCHERS_PER_NODE_MAX);
        let watchers = counts
            .into_iter()
            .map(|((Reverse(by_name), owner), watches)| v1::ServiceWatcher {
                token: owner.token.map(|name| name.to_string()).unwrap_or_default(),
                address: owner.address.to_string(),
                by_name,
                watches,
            });
        v1::NodeWatchers {
            watchers: watchers.take(WATCHERS_PER_NODE_MAX).collect(),
            omitted: omitted.try_into().unwrap_or(i32::MAX),
            ..Default::default()
        }
    };
    limits.queues.scan(list).await
}
