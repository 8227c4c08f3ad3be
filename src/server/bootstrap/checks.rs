//! Checks that the other nodes' Hello responses agree with this node's settings and data.

use futures_util::future::{join_all, try_join_all};

use crate::{
    model::{ClusterId, Member, NodeName},
    node::check_member_format,
    peer::{Peers, host_name},
    server::error::ServerError,
    storage::Identity,
    throttle::Throttle,
    wire::internal::HelloResponse,
};

/// The names and peer addresses of nodes.
pub(super) type NodeList = [(NodeName, String)];

pub(super) fn bootstrap_error<T>(reason: String) -> Result<T, ServerError> {
    Err(ServerError::Bootstrap(reason))
}

pub(super) fn already_running(hello: HelloResponse) -> ServerError {
    ServerError::AlreadyRunning {
        cluster_id: hello.cluster_id,
        node: match hello.empty {
            true => format!("other nodes that are calling {}", hello.name),
            false => hello.name,
        },
    }
}

/// Fails if a node at any of `addresses` belongs to a running cluster. Returns the addresses of the nodes that didn't
/// respond, or that are empty but being called, because those nodes may still belong to a running cluster.
pub(super) async fn check_not_running<'a>(addresses: &'a [String], peers: &Peers) -> Result<Vec<&'a str>, ServerError> {
    let responses = join_all(addresses.iter().map(|address| peers.hello(address))).await;
    let mut silent = Vec::new();
    for (address, response) in addresses.iter().zip(responses) {
        match response {
            Ok(hello) if hello.bootstrapped && !hello.empty => return Err(already_running(hello)),
            Ok(hello) if !hello.bootstrapped => {}
            Ok(_) | Err(_) => silent.push(address.as_str()),
        }
    }
    Ok(silent)
}

/// After a restart, asks the known members and the nodes in `--initial-cluster` for their cluster id. Fails if at least
/// one reports a different cluster and none reports this node's, which means that this node has the wrong data
/// directory.
pub(in crate::server) async fn check_peer_cluster_ids(
    identity: &Identity,
    members: Vec<Member>,
    initial_cluster: &NodeList,
    peers: &Peers,
) -> Result<(), ServerError> {
    let is_member = |address| members.iter().any(|member| member.peer_address == address);
    let others = initial_cluster.iter().filter(|node| !is_member(node.1.as_str()));
    let nodes = members.iter().map(|member| (&member.name, &member.peer_address));
    let mut result = Ok(());
    for (name, address) in nodes.chain(others.map(|(name, address)| (name, address))) {
        // Skipping unreachable nodes is safe, because every later peer call carries the cluster id. Also skip a node
        // that responds with a different name: it has merely reused a member's old address.
        if *name != identity.name
            && let Ok(hello) = peers.hello(address).await
            && hello.name == name.as_str()
            && !hello.empty
        {
            match check_cluster_id(&hello, address, identity.cluster_id) {
                Ok(()) => return Ok(()),
                error => result = result.and(error),
            }
        }
    }
    result
}

/// Fails if a member runs a release that is too old. That stops a rolling upgrade from such a release at its first node,
/// which can still be rolled back.
pub(in crate::server) async fn check_peer_releases(
    identity: &Identity,
    members: Vec<Member>,
    peers: &Peers,
) -> Result<(), ServerError> {
    let others = members.iter().filter(|member| member.node_id != identity.node_id);
    let check = async |member: &Member| match peers.hello(&member.peer_address).await {
        Ok(hello) if hello.cluster_id == identity.cluster_id.to_string() => {
            check_member_format(&hello.name, hello.format)
        }
        Ok(_) | Err(_) => Ok(()),
    };
    try_join_all(others.map(check))
        .await
        .map(drop)
        .map_err(ServerError::Bootstrap)
}

/// Returns false if a host name has led to another node, because DNS may only be outdated. An IP address is an error.
pub(super) fn check_name(hello: &HelloResponse, expected: &NodeName, address: &str) -> Result<bool, ServerError> {
    static LOG: Throttle = Throttle::new(super::WAITING_LOG_INTERVAL);
    if hello.name == expected.as_str() {
        return Ok(true);
    }
    if host_name(address).is_some() {
        if LOG.allow() {
            tracing::warn!(
                address,
                %expected,
                found = hello.name,
                "a host name leads to the wrong node: check DNS and --initial-cluster"
            );
        }
        return Ok(false);
    }
    bootstrap_error(format!(
        "the node at {address} is named {:?}, but --initial-cluster lists it as {expected}: check the names and \
         addresses",
        hello.name
    ))
}

pub(super) fn check_cluster_id(hello: &HelloResponse, address: &str, local: ClusterId) -> Result<(), ServerError> {
    if hello.empty || hello.cluster_id == local.to_string() {
        return Ok(());
    }
    bootstrap_error(format!(
        "{} at {address} belongs to cluster {}, but this node's data directory belongs to cluster {local}: \
         check the addresses and data directories of both nodes",
        hello.name, hello.cluster_id
    ))
}

/// Checks that a node's stored id still matches its position in `--initial-cluster`. Otherwise two nodes could get the
/// same id.
pub(super) fn check_node_id(hello: &HelloResponse, position: u64) -> Result<(), ServerError> {
    if hello.empty || hello.node_id == position {
        return Ok(());
    }
    bootstrap_error(format!(
        "--initial-cluster lists {} at position {position}, but it was at position {} when the bootstrap \
         started: use the original order on all nodes",
        hello.name, hello.node_id
    ))
}

/// Checks that another node can accept an identity. `cluster_id` is set if the first node resumes a bootstrap.
pub(super) fn check_is_waiting(
    hello: &HelloResponse,
    cluster_id: Option<ClusterId>,
    has_backup: bool,
) -> Result<(), ServerError> {
    let name = &hello.name;
    if hello.restoring && !has_backup {
        return bootstrap_error(format!(
            "{name} is waiting to restore a backup, but --initial-cluster lists this node first: pass \
             --restore to this node too, and use the same order on all nodes"
        ));
    }
    if !hello.empty && cluster_id.is_none() {
        return bootstrap_error(format!(
            "{name} has data from an incomplete bootstrap: stop all nodes, empty their \
             data directories, and start them again"
        ));
    }
    Ok(())
}
