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
        let peer_error = sources.first().and_then(|first| first.as_ref().err());
        let mut failure = (peer_error.filter(|_| sources.iter().all(Result::is_err)))
            .map(|error| format!("no route to another member: {error}"));
        let advertised = advertised.into_iter().flatten().flatten().map(|address| address.ip());
        let mut addresses = Vec::from_iter(advertised.chain(sources.into_iter().flatten()));
        addresses.retain(|address| !address.is_loopback());
        // Debian maps a host's own name to 127.0.1.1, although other hosts reach it under that name.
        let has_name = own.iter().any(|it| is_host_name(host(&it.client_address)));
        if self.listens_everywhere.load(Ordering::Relaxed) && (has_name || !addresses.is_empty()) {
            match route::default_source() {
                Some(address) => addresses.push(address),
                None => failure = failure.or_else(|| Some("no default route".into())),
            }
        }
        addresses.dedup();
        // The network may still be starting. A caller that took loopback now would keep it.
        match failure.filter(|_| !addresses.iter().copied().any(route::is_local)) {
            Some(cause) => Err(ApiError::new(
                Reason::NotReady,
                format!("cannot detect the host's address: {cause}"),
            )),
            None => Ok(addresses),
        }
    }
}

fn host(address: &str) -> &str {
    Address::parse(address).ok().and_then(|it| it.host).unwrap_or_default()
}

fn is_host_name(host: &str) -> bool {
    host.parse::<IpAddr>().is_err() && !host.eq_ignore_ascii_case("localhost")
}
