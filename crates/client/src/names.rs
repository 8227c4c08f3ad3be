//! Connections to nodes that are known by host names (ADR 48).

use std::time::Duration;

use http::Uri;
use roster_api::{address_check::AddressCheck, resolver, transport::Connector};
use tokio::time::timeout;
use tonic::transport::{Channel, Endpoint};

use crate::{Error, ErrorKind};

/// The time for which a connection follows its host name after an error. It exceeds every backoff.
pub(crate) const CHECK_AFTER_ERROR: Duration = Duration::from_secs(3);
/// The time for which connections follow their host names after an unrelated cluster has responded. No further error
/// will show that it is the wrong one, so this must outlast the caches of DNS.
pub(crate) const CHECK_AFTER_OTHER_CLUSTER: Duration = Duration::from_secs(600);

/// Returns a lazy channel whose connections `check` can close.
pub(crate) fn channel(
    connector: Connector,
    endpoint: Endpoint,
    connect_timeout: Duration,
    check: AddressCheck,
) -> Channel {
    let connector = Connector::new(move |uri: Uri| {
        let (connector, check) = (connector.clone(), check.clone());
        async move {
            // Only the call's own timeout limits the first lookup of a name, because there is no address to fall back on.
            resolver::resolve(uri.host().unwrap_or_default(), 0).await?;
            timeout(connect_timeout, connector.open_checked(uri, &check)).await?
        }
    });
    connector.channel(&endpoint.connect_timeout(Duration::MAX))
}

/// Returns true if a server has refused a call, for a reason other than its arguments or the state of the registry.
pub(crate) fn suggests_wrong_host(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Api(_) | ErrorKind::Grpc(..)) && !error.is_rejection()
}
