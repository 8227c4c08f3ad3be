//! Finds the addresses of this node's host, for programs that only know the node through loopback
//! (docs/design/clients.md).

use std::{
    net::IpAddr,
    sync::atomic::{AtomicBool, Ordering},
};

use futures_util::future::join_all;
use roster_api::{
    error::{ApiError, Reason},
    input::address::Address,
    route,
};

use crate::wire::v1;

#[derive(Default)]
pub(crate) struct HostAddresses {
    listens_everywhere: AtomicBool,
}

impl HostAddresses {
    /// Notes that a client port listens on all interfaces.
    pub(crate) fn listen_everywhere(&self) {
        self.listens_everywhere.store(true, Ordering::Relaxed);
    }

    /// Returns the addresses that the member `own_id` advertises, followed by those through which it reaches the others.
    pub(super) async fn find(&self, own_id: i64, members: &[v1::Member]) -> Result<Vec<IpAddr>, ApiError> {
        let (own, others): (Vec<_>, Vec<_>) = members.iter().partition(|member| member.member_id == own_id);
        let own_hosts = own.iter().flat_map(|it| [&it.client_address, &it.peer_address]);
        let (advertised, sources) = tokio::join!(
            join_all(own_hosts.map(|address| route::resolve(host(address)))),
            join_all(others.iter().map(|it| route::source_for_host(host(&it.peer_address)))),
        );
        let failure = (sources.iter().all(Result::is_err))
            .then(|| sources.first()?.as_ref().err().map(ToString::to_string))
            .flatten();
        let advertised = advertised.into_iter().flatten().flatten().map(|address| address.ip());
        let mut addresses = Vec::from_iter(advertised.chain(sources.into_iter().flatten()));
        // Debian maps a host's own name to 127.0.1.1, although other hosts reach it under that name.
        let has_name = own.iter().any(|it| is_host_name(host(&it.client_address)));
        if has_name && self.listens_everywhere.load(Ordering::Relaxed) {
            addresses.extend(route::default_source());
        }
        addresses.retain(|address| !address.is_loopback());
        addresses.dedup();
        match failure {
            Some(error) if addresses.is_empty() => Err(ApiError::new(
                Reason::NoQuorum,
                format!("no route to another member: {error}"),
            )),
            _ => Ok(addresses),
        }
    }
}

fn host(address: &str) -> &str {
    Address::parse(address).ok().and_then(|it| it.host).unwrap_or_default()
}

fn is_host_name(host: &str) -> bool {
    host.parse::<IpAddr>().is_err() && !host.eq_ignore_ascii_case("localhost")
}
