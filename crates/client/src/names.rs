//! Connections to nodes that are known by host names (docs/design/members.md).

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use http::Uri;
use roster_api::{address_check::AddressCheck, resolver, transport::Connector};
use tokio::time::{Instant, timeout};
use tonic::transport::{Channel, Endpoint};

use crate::{Error, ErrorKind};

/// The time for which a connection follows its host name after an error. It exceeds every backoff.
pub(crate) const CHECK_AFTER_ERROR: Duration = Duration::from_secs(3);
/// The time for which connections follow their host names after an unrelated cluster has responded. No further error
/// will show that it is the wrong one, so this must outlast the caches of DNS.
pub(crate) const CHECK_AFTER_OTHER_CLUSTER: Duration = Duration::from_secs(600);

/// The end of the first lookup of a node's name, with or without an address. No call reaches the node before it.
#[derive(Clone, Debug, Default)]
pub(crate) struct FirstLookup(Arc<OnceLock<Instant>>);

impl FirstLookup {
    /// Returns the time for which an attempt that started at `since` has waited for the lookup.
    pub(crate) fn wait_since(&self, since: Instant) -> Duration {
        let ended_at = self.0.get().copied().unwrap_or_else(Instant::now);
        ended_at.saturating_duration_since(since)
    }
}

/// Returns a lazy channel whose connections `check` can close.
pub(crate) fn channel(
    connector: Connector,
    endpoint: Endpoint,
    connect_timeout: Duration,
    check: AddressCheck,
    first_lookup: FirstLookup,
) -> Channel {
    let connector = Connector::new(move |uri: Uri| {
        let (connector, check, first_lookup) = (connector.clone(), check.clone(), first_lookup.clone());
        async move {
            // Only the call's own timeout limits the first lookup of a name, because there is no address to fall back on.
            let addresses = resolver::resolve(uri.host().unwrap_or_default(), 0).await;
            first_lookup.0.get_or_init(Instant::now);
            addresses?;
            timeout(connect_timeout, connector.open_checked(uri, &check)).await?
        }
    });
    connector.channel(&endpoint.connect_timeout(Duration::MAX))
}

/// Returns true if a server has refused a call, for a reason other than its arguments or the state of the registry.
pub(crate) fn suggests_wrong_host(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Api(_) | ErrorKind::Grpc(..)) && !error.is_rejection()
}
