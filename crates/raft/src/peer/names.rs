//! Keeps the members' host names resolved (docs/design/members.md).
//!
//! A follower may not call another follower until the leader fails. Its address must be known by then, so that the
//! election doesn't depend on DNS.

use std::{sync::Weak, time::Duration};

use futures_util::future::join_all;
use http::uri::Authority;
use roster_api::resolver;
use tokio::time::{sleep, timeout};

use super::Peers;
use crate::throttle::Throttle;

const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// A lookup that takes longer is logged.
const SLOW_LOOKUP: Duration = Duration::from_secs(1);
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Returns the host of `HOST:PORT`, unless it is an IP address.
pub fn host_name(address: &str) -> Option<String> {
    let address: Authority = address.parse().ok()?;
    resolver::is_name(address.host()).then(|| address.host().to_owned())
}

/// Runs until `peers` is dropped.
pub(super) async fn keep_resolved(peers: Weak<Peers>) {
    let log = Throttle::new(LOG_INTERVAL);
    while let Some(addresses) = peers.upgrade().map(|peers| peers.addresses()) {
        let hosts = Vec::from_iter(addresses.iter().filter_map(|address| host_name(address)));
        join_all(hosts.iter().map(|host| refresh(host, &log))).await;
        sleep(REFRESH_INTERVAL).await;
    }
}

async fn refresh(host: &str, log: &Throttle) {
    let error = match timeout(SLOW_LOOKUP, resolver::refresh(host)).await {
        Ok(Ok(())) => return,
        Ok(Err(error)) => error.to_string(),
        Err(_elapsed) => format!("no answer within {SLOW_LOOKUP:?}"),
    };
    // This is no warning, because the name of a stopped container doesn't resolve.
    if log.allow() {
        tracing::info!(target: "roster::peer::names", host, error, "cannot resolve a member's name, keeping any known address");
    }
}
