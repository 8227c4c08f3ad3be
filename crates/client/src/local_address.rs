//! Detects the address of this host, and notices when the host loses it (docs/use/addresses.md).

use std::{net::IpAddr, time::Duration};

use roster_api::{route, v1, v1::cluster_client::ClusterClient};

use crate::{Client, Endpoint, Endpoints, Error, ErrorKind, lock};

/// The longest interval between checks that the host still has a detected address.
pub const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(5);

impl Client {
    /// Returns the address under which other hosts reach this one. If all endpoints are on this host, a node has to
    /// answer. If the host loses the address, this client's registrations at it move to the new one.
    pub async fn local_address(&self) -> Result<IpAddr, Error> {
        match self.detect_address().await {
            Ok(address) => {
                lock(&self.detected_addresses).insert(address);
                Ok(address)
            }
            // The call that needs the address gets a more specific rejection.
            Err(error) if error.is_permanent() => self.endpoints().source_address().await,
            Err(error) => Err(error),
        }
    }

    async fn detect_address(&self) -> Result<IpAddr, Error> {
        let source = self.endpoints().source_address().await?;
        if !source.is_loopback() {
            return Ok(source);
        }
        let is_local = |address: &IpAddr| route::is_local(*address);
        if let Some(known) = lock(&self.detected_addresses).iter().copied().find(is_local) {
            return Ok(known);
        }
        let request = v1::ListMembersRequest {
            local: true,
            with_host_addresses: true,
        };
        let send = |channel, request| async move { ClusterClient::new(channel).list_members(request).await };
        let (response, _) = self.call_idempotent(request, send).await?;
        // The node may be in a container, or behind a tunnel.
        let mut addresses = response.host_addresses.iter().filter_map(|text| text.parse().ok());
        Ok(addresses.find(is_local).unwrap_or(source))
    }

    pub(crate) fn has_detected(&self, address: IpAddr) -> bool {
        lock(&self.detected_addresses).contains(&address)
    }

    /// Returns the host's new address if it has lost `old`. A changed route alone doesn't count, because callers can
    /// still reach the old address.
    #[doc(hidden)]
    pub async fn replacement_for(&self, old: IpAddr) -> Option<IpAddr> {
        if route::is_local(old) {
            return None;
        }
        // While the network is down, only a node on this host has a route. Other hosts can't use that address.
        let new = self.detect_address().await.ok();
        let new = new.filter(|new| *new != old && !new.is_loopback())?;
        lock(&self.detected_addresses).insert(new);
        tracing::info!(%old, %new, "the address of this host has changed");
        Some(new)
    }
}

impl Endpoints {
    /// Returns the source address for the first endpoint on another host that has a route, or else loopback.
    #[doc(hidden)]
    pub async fn source_address(&self) -> Result<IpAddr, Error> {
        let mut best = source_for(self.first()).await;
        for endpoint in &self.as_slice()[1..] {
            if best.as_ref().is_ok_and(|address| !address.is_loopback()) {
                break;
            }
            best = source_for(endpoint).await.or_else(|error| best.map_err(|_| error));
        }
        best
    }
}

async fn source_for(endpoint: &Endpoint) -> Result<IpAddr, Error> {
    let no_route = |error| Error::new(endpoint, ErrorKind::Unreachable(format!("no route: {error}")));
    route::source_for_host(endpoint.host()).await.map_err(no_route)
}
