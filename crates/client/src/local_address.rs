//! Detects the address of this host, and notices when the host loses it.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    time::Duration,
};

use roster_api::resolver;
use tokio::net::UdpSocket;

use crate::{Client, Endpoint, Endpoints, Error, ErrorKind, lock};

/// The longest interval between checks that the host still has a detected address.
pub const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Client {
    /// Returns the address through which this host reaches the cluster. If the host loses it, this client's
    /// registrations at that address move to the new one.
    pub async fn local_address(&self) -> Result<IpAddr, Error> {
        let address = self.endpoints().local_address().await?;
        lock(&self.detected_addresses).insert(address);
        Ok(address)
    }

    pub(crate) fn has_detected(&self, address: IpAddr) -> bool {
        lock(&self.detected_addresses).contains(&address)
    }

    /// Returns the host's new address if it has lost `old`. A changed route alone doesn't count, because callers can
    /// still reach the old address.
    #[doc(hidden)]
    pub async fn replacement_for(&self, old: IpAddr) -> Option<IpAddr> {
        if UdpSocket::bind((old, 0)).await.err()?.kind() != io::ErrorKind::AddrNotAvailable {
            return None;
        }
        // While the network is down, only a node on this host has a route. Other hosts can't use that address.
        let new = self
            .local_address()
            .await
            .ok()
            .filter(|new| *new != old && !new.is_loopback())?;
        tracing::info!(%old, %new, "the address of this host has changed");
        Some(new)
    }
}

impl Endpoints {
    /// Returns the local IP address used to reach the first routable endpoint. If no endpoint is routable, returns the
    /// last error.
    pub async fn local_address(&self) -> Result<IpAddr, Error> {
        let mut result = local_address_for(self.first()).await;
        for endpoint in &self.as_slice()[1..] {
            if result.is_err() {
                result = local_address_for(endpoint).await;
            }
        }
        result
    }
}

async fn local_address_for(endpoint: &Endpoint) -> Result<IpAddr, Error> {
    let no_route = |error| Error::new(endpoint, ErrorKind::Unreachable(format!("no route: {error}")));
    source_address(endpoint).await.map_err(no_route)
}

async fn source_address(endpoint: &Endpoint) -> io::Result<IpAddr> {
    let mut last_error = io::Error::other("the host name did not resolve to any address");
    for remote in resolver::resolve(endpoint.host(), endpoint.port()).await? {
        let wildcard: IpAddr = if remote.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let socket = UdpSocket::bind((wildcard, 0)).await?;
        // Connecting a UDP socket sends no packets, but makes the kernel choose a source address.
        match socket.connect(remote).await {
            Ok(()) => return socket.local_addr().map(|local| local.ip()),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}
