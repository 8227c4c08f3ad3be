//! Per-node connections and round-robin failover.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use tokio::time::Instant;
use tonic::{Status, Streaming, transport::Channel};

use crate::{Endpoint, Endpoints, Error, ErrorKind, Options, random::random_u64};

/// A node of the cluster and the connection to it.
#[derive(Debug)]
pub(crate) struct Node {
    pub(crate) endpoint: Endpoint,
    index: usize,
    channel: OnceLock<Channel>,
}

impl Node {
    /// Returns the channel to the node. It connects on first use, and reconnects after a failure.
    pub(crate) fn channel(&self, options: &Options) -> Result<Channel, Error> {
        if let Some(channel) = self.channel.get() {
            return Ok(channel.clone());
        }
        let transport = self.endpoint.transport(options.connect_timeout);
        let transport = transport.map_err(|error| self.error(ErrorKind::Unreachable(error.to_string())))?;
        let channel = self.channel.get_or_init(|| options.connector.channel(&transport));
        Ok(channel.clone())
    }

    pub(crate) fn error(&self, kind: ErrorKind) -> Error {
        Error::new(&self.endpoint, kind)
    }

    /// Awaits a call to this node, with a timeout.
    pub(crate) async fn await_response<T>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Error> {
        let started_at = Instant::now();
        match tokio::time::timeout(timeout, call).await {
            Ok(result) => result.map_err(|status| self.error(ErrorKind::from_status(&status, started_at.elapsed()))),
            Err(_) => Err(self.error(ErrorKind::Timeout(timeout))),
        }
    }
}

/// Returns the next message of a stream that the node is expected to keep open.
pub(crate) async fn next_message<T>(stream: &mut Streaming<T>) -> Result<T, Status> {
    stream.message().await?.ok_or_else(stream_closed)
}

/// Returns the status for a stream that the node closed without an error. It is treated as a lost connection.
pub(crate) fn stream_closed() -> Status {
    Status::from_error("the node closed the stream".into())
}

/// The nodes that a client can connect to, and the one that it currently uses. Shared by all clones of the client.
#[derive(Debug)]
pub(crate) struct Nodes {
    pub(crate) endpoints: Endpoints,
    nodes: Vec<Arc<Node>>,
    current: AtomicUsize,
}

impl Nodes {
    /// Creates the node list. The initial node is the first endpoint, or a random one if `random_start` is true.
    pub(crate) fn new(endpoints: Endpoints, random_start: bool) -> Self {
        let node = |(index, endpoint)| {
            Arc::new(Node {
                endpoint,
                index,
                channel: OnceLock::new(),
            })
        };
        let nodes: Vec<_> = endpoints.as_slice().iter().cloned().enumerate().map(node).collect();
        let first = if random_start {
            random_u64() % nodes.len() as u64
        } else {
            0
        };
        Self {
            endpoints,
            nodes,
            current: usize::try_from(first).unwrap_or(0).into(),
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.nodes.len()
    }

    /// Returns the node for the next call.
    pub(crate) fn current(&self) -> &Arc<Node> {
        &self.nodes[self.current.load(Ordering::Relaxed)]
    }

    /// Selects the node after `node`, unless a concurrent call has already failed over.
    pub(crate) fn fail_over(&self, node: &Node) {
        let next = (node.index + 1) % self.count();
        let result = self
            .current
            .compare_exchange(node.index, next, Ordering::Relaxed, Ordering::Relaxed);
        if result.is_ok() {
            tracing::debug!(from = %node.endpoint, "failing over to the next node");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three_nodes() -> Nodes {
        Nodes::new("n1,n2,n3".parse().expect("valid endpoints"), false)
    }

    #[test]
    fn failover_is_round_robin() {
        let nodes = three_nodes();
        let mut hosts = Vec::new();
        for _ in 0..4 {
            let node = nodes.current();
            hosts.push(node.endpoint.host().to_owned());
            nodes.fail_over(node);
        }
        assert_eq!(hosts, ["n1", "n2", "n3", "n1"]);
    }

    #[test]
    fn concurrent_failures_cause_only_one_failover() {
        let nodes = three_nodes();
        let node = nodes.current();
        nodes.fail_over(node);
        nodes.fail_over(node);
        assert_eq!(nodes.current().endpoint.host(), "n2");
    }
}
