//! Remembers contact with a cluster that this node doesn't belong to. For a node without data, that is any cluster.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::ClusterId;

/// A running cluster calls each of its members several times within this time.
const MEMORY: Duration = Duration::from_secs(5);

#[derive(Clone, Debug)]
pub struct Contact {
    pub cluster_id: ClusterId,
    /// The peer address of the other node. Not every call carries it.
    pub address: Option<String>,
    at: Instant,
}

/// The latest contact with another cluster. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct OtherClusters(Arc<Mutex<Option<Contact>>>);

impl OtherClusters {
    pub(super) fn record(&self, cluster_id: ClusterId, address: Option<String>) {
        let at = Instant::now();
        let mut latest = self.0.lock();
        let earlier = latest.take().filter(|earlier| earlier.cluster_id == cluster_id);
        let address = address.or_else(|| earlier?.address);
        *latest = Some(Contact {
            cluster_id,
            address,
            at,
        });
    }

    pub fn recent_contact(&self) -> Option<Contact> {
        self.0.lock().clone().filter(|contact| contact.at.elapsed() <= MEMORY)
    }
}
