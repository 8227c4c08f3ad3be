//! Names the node of a caller on another host or in a container.

use std::net::IpAddr;

use roster_api::route;

use crate::agent::{
    consul_model::{container_host, remote_host},
    shared::context::Context,
};

pub(super) fn node_name(context: &Context, peer: IpAddr) -> String {
    let node = context.config.identity.node();
    let names = [container_host(peer, &node.name), remote_host(peer)];
    // Saved services keep their ids, on which drains depend.
    let is_in_use = |name: &&String| context.local.read_host(name, |host| host.is_some());
    let [as_container, as_host] = &names;
    let default = || {
        let source = route::source_for((peer, 1).into());
        let is_apart = source.is_ok_and(|source| is_on_private_network(peer, source, &node.address));
        if is_apart { as_container } else { as_host }
    };
    names.iter().find(is_in_use).unwrap_or_else(default).clone()
}

/// Returns true if other hosts may have a caller with the same address, as Docker's hosts do. That is so if the
/// address is private, and this host reaches it from a `source` other than its address in the cluster.
fn is_on_private_network(peer: IpAddr, source: IpAddr, node_address: &str) -> bool {
    let is_private = match peer {
        IpAddr::V4(peer) => peer.is_private() || peer.is_link_local(),
        IpAddr::V6(peer) => peer.is_unique_local() || peer.is_unicast_link_local(),
    };
    let is_own_network = |own: IpAddr| own.is_loopback() || own == source;
    is_private && !node_address.parse().is_ok_and(is_own_network)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_callers_off_the_hosts_network_are_private() {
        for (peer, source, node, expected) in [
            ("172.17.0.2", "172.17.0.1", "10.0.0.2", true),
            ("172.17.0.2", "172.17.0.1", "host.example", true),
            ("172.17.0.2", "172.17.0.1", "127.0.0.1", false),
            ("10.0.0.3", "10.0.0.2", "10.0.0.2", false),
            ("192.0.2.3", "192.0.2.2", "10.0.0.2", false),
        ] {
            let found = is_on_private_network(peer.parse().unwrap(), source.parse().unwrap(), node);
            assert_eq!(found, expected, "{peer} {node}");
        }
    }
}
