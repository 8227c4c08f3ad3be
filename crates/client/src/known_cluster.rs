//! The cluster that a client expects behind its host names (docs/design/members.md).
//!
//! Without an answer from DNS, a client uses an old address, which may belong to another cluster by now. Calls to host
//! names therefore name the cluster that has responded last, and others refuse them. But a cluster can also be
//! replaced, so the client gives way once DNS has answered after a refusal.

use std::{sync::Mutex, time::Instant};

use roster_api::{is_same_lineage, resolver};
use tonic::metadata::AsciiMetadataValue;

use crate::lock;

#[derive(Debug, Default)]
pub(crate) struct KnownCluster(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    id: Option<String>,
    /// The time of the first refusal since the last response.
    refused_at: Option<Instant>,
}

impl KnownCluster {
    /// Sets the cluster, unless one has responded already.
    pub(crate) fn assume(&self, id: &str) {
        lock(&self.0).id.get_or_insert_with(|| id.to_owned());
    }

    /// Records a response. Returns true if it comes from a cluster that is unrelated to the previous one.
    pub(crate) fn on_response(&self, id: &str) -> bool {
        let mut state = lock(&self.0);
        state.refused_at = None;
        if id.is_empty() || state.id.as_ref().is_some_and(|known| is_same_lineage(known, id)) {
            return false;
        }
        state.id.replace(id.to_owned()).is_some()
    }

    pub(crate) fn on_refusal(&self) {
        lock(&self.0).refused_at.get_or_insert_with(Instant::now);
    }

    /// Returns the cluster that a call to `host` must name.
    pub(crate) fn expected_at(&self, host: &str) -> Option<AsciiMetadataValue> {
        let state = lock(&self.0);
        let is_confirmed = state
            .refused_at
            .is_some_and(|at| resolver::has_answered_since(host, at));
        state.id.as_ref().filter(|_| !is_confirmed)?.parse().ok()
    }
}
