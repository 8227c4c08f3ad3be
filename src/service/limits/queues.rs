//! The queues for CPU-heavy work. Each kind of work has its own, so that it can't delay the other kinds.

use tonic::Status;

use crate::{blocking::SerialQueue, metrics::Stage, node::NodeError, service::status::read_error};

#[derive(Default)]
pub(in crate::service) struct Queues {
    scans: SerialQueue,
    pub(in crate::service) service_summaries: SerialQueue,
    pub(in crate::service) xds_builds: SerialQueue,
    /// Builds etcd's watch events. Instance events are never built on the async threads, because even a single revision
    /// may change many instances. The stored-key events of a large revision are built here in chunks, even during a
    /// replay.
    pub(in crate::service) live_events: SerialQueue,
    /// Builds replays, and revisions that change many instances, so that they can't delay live watches.
    pub(in crate::service) bulk_events: SerialQueue,
}

impl Queues {
    /// Runs a scan of the state or the history on a blocking thread. Scans run one at a time, so that they can't delay
    /// writes and renewals.
    pub(in crate::service) async fn scan<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let _stage = Stage::Scan.start();
        self.scans
            .run(work)
            .await
            .map_err(|_| read_error(NodeError::ShuttingDown))
    }
}
