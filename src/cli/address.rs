//! Determines the default address of an instance: the local address from which this machine reaches the cluster.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use roster_client::{Endpoint, Endpoints};
use tokio::net::{UdpSocket, lookup_host};

/// Returns the source address of the route to the cluster. If no endpoint has a route, returns the last error.
pub(super) async fn local_address(endpoints: &Endpoints) -> Result<IpAddr, String> {
    let mut last_error = String::new();
    for endpoint in endpoints.as_slice() {
        match local_address_for(endpoint).await {
            Ok(address) => return Ok(address),
            Err(error) => last_error = format!("no route to {endpoint}: {error}"),
        }
    }
    Err(last_error)
}

async fn local_address_for(endpoint: &Endpoint) -> std::io::Result<IpAddr> {
    let mut last_error = std::io::Error::other("the host name has no address");
    for remote in lookup_host((endpoint.host(), endpoint.port())).await? {
        let wildcard: IpAddr = if remote.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind(SocketAddr::new(wildcard, 0)).await?;
        // Connecting a UDP socket only looks up the route.
        match socket.connect(remote).await {
            Ok(()) => return socket.local_addr().map(|local| local.ip()),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn local_cluster_gives_loopback_address() {
        let endpoints = "127.0.0.1:7400".parse().expect("valid endpoints");
        assert_eq!(local_address(&endpoints).await, Ok(Ipv4Addr::LOCALHOST.into()));
    }
}
