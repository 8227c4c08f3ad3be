//! Remembers that the agent lacks a grant, because each rejected call adds a line to a node's audit log.

use std::time::Duration;

use tokio::time::Instant;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};

use super::Backend;

/// The cluster's rules may change while the token stays the same.
const LIFETIME: Duration = Duration::from_secs(60);

pub(in crate::agent) struct Denial {
    authorization: Option<AsciiMetadataValue>,
    called_at: Instant,
}

impl Denial {
    /// Returns what to remember if the next call is rejected. The token may be replaced during that call.
    pub(in crate::agent) fn of_next_call(backend: &Backend) -> Self {
        Self {
            authorization: authorization(backend),
            called_at: Instant::now(),
        }
    }

    pub(in crate::agent) fn is_for_current_token(&self, backend: &Backend) -> bool {
        self.authorization == authorization(backend)
    }

    /// Returns true while another attempt is pointless.
    pub(in crate::agent) fn holds(&self, backend: &Backend) -> bool {
        self.called_at.elapsed() < LIFETIME && self.is_for_current_token(backend)
    }
}

fn authorization(backend: &Backend) -> Option<AsciiMetadataValue> {
    let mut metadata = MetadataMap::new();
    backend.client.options().token.as_ref()?.add_to(&mut metadata);
    metadata.remove("authorization")
}
