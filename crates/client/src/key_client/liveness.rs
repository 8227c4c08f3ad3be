//! Detects that the node of a watch of keys hangs. Pings take too long for that, and a proxy may answer them itself.

use std::time::Duration;

use roster_api::etcd::rpc::{WatchProgressRequest, WatchRequest, watch_request::RequestUnion};
use tokio::time::{Instant, timeout_at};

use crate::{
    Client, Endpoint, Error, ErrorKind,
    patience::{Event, LATE_AFTER},
};

/// The silence after which the node is asked for its progress.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
pub(super) const PROBE: WatchRequest = WatchRequest {
    request_union: Some(RequestUnion::ProgressRequest(WatchProgressRequest {})),
};

pub(super) struct Liveness {
    client: Client,
    pub(super) node: Endpoint,
    /// The time of the next probe or, after a probe, at which the node counts as hung.
    deadline: Instant,
    probed_at: Option<Instant>,
}

impl Liveness {
    pub(super) fn new(client: &Client, node: Endpoint) -> Self {
        Self {
            client: client.clone(),
            node,
            deadline: Instant::now() + PROBE_INTERVAL,
            probed_at: None,
        }
    }

    /// Awaits the next message of a stream, and calls `probe` after a silence. If that `needs_answer` and gets none,
    /// fails and moves the client to its next node. Cancel-safe if `message` is.
    pub(super) async fn wait<T>(
        &mut self,
        message: impl Future<Output = T>,
        probe: impl Fn(),
        needs_answer: bool,
    ) -> Result<T, Error> {
        let (mut message, nodes) = (std::pin::pin!(message), &self.client.nodes);
        loop {
            if let Ok(message) = timeout_at(self.deadline, &mut message).await {
                if let Some(probed_at) = self.probed_at.take() {
                    nodes.record(Event::of_response(probed_at.elapsed() > LATE_AFTER));
                }
                self.deadline = Instant::now() + PROBE_INTERVAL;
                return Ok(message);
            }
            let now = Instant::now();
            if let Some(probed_at) = self.probed_at {
                nodes.record(Event::Timeout);
                nodes.fail_over(&self.node);
                return Err(Error::new(&self.node, ErrorKind::Timeout(self.deadline - probed_at)));
            }
            (self.probed_at, self.deadline) = (needs_answer.then_some(now), now + nodes.patience().timeout());
            probe();
        }
    }
}
