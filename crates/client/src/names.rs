//! The handling of nodes that are known by host names (docs/design/members.md).

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::time::Instant;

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
    pub(crate) fn finish(&self) {
        self.0.get_or_init(Instant::now);
    }

    /// Returns the time for which an attempt that started at `since` has waited for the lookup.
    pub(crate) fn wait_since(&self, since: Instant) -> Duration {
        let ended_at = self.0.get().copied().unwrap_or_else(Instant::now);
        ended_at.saturating_duration_since(since)
    }
}

/// Returns true if a server has refused a call, for a reason other than its arguments or the state of the registry.
pub(crate) fn suggests_wrong_host(error: &Error) -> bool {
    matches!(error.kind, ErrorKind::Api(_) | ErrorKind::Grpc(..)) && !error.is_rejection()
}
