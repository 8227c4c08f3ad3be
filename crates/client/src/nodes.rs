//! The client's connections, one for each endpoint, and the choice of the node to call.

use std::{
    fmt,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use rand::Rng as _;
use roster_api::transport::Connector;
use tonic::transport::Channel;

use crate::{
    endpoints::{Endpoint, Endpoints},
    error::Error,
    handle::Options,
};

/// The interval of HTTP/2 pings on a connection in use. Without them, streams would wait forever on a connection that
/// died silently.
const PING_INTERVAL: Duration = Duration::from_secs(2);
/// The time limit for the response to a ping. It is longer than the usual pauses of a busy machine.
const PING_TIMEOUT: Duration = Duration::from_secs(3);

/// A node of the cluster, identified by its position in the list of endpoints.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Node(usize);

struct Connection {
    endpoint: Endpoint,
    channel: OnceLock<Channel>,
}

/// The connections of a client, shared by its clones.
pub(crate) struct Nodes {
    endpoints: Endpoints,
    connect_timeout: Duration,
    connector: Connector,
    connections: Vec<Connection>,
    current: AtomicUsize,
}

impl fmt::Debug for Nodes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Nodes")
            .field("endpoints", &self.endpoints)
            .field("current", &self.current)
            .finish_non_exhaustive()
    }
}

impl Nodes {
    /// Connects lazily. With `options.spread`, starts at a random node to balance clients across the cluster.
    pub(crate) fn new(endpoints: Endpoints, options: &Options) -> Arc<Self> {
        let connections: Vec<Connection> = endpoints
            .as_slice()
            .iter()
            .map(|endpoint| Connection {
                endpoint: endpoint.clone(),
                channel: OnceLock::new(),
            })
            .collect();
        let first = if options.spread {
            rand::rng().random_range(0..connections.len())
        } else {
            0
        };
        Arc::new(Self {
            endpoints,
            connect_timeout: options.connect_timeout,
            connector: options.connector.clone(),
            connections,
            current: AtomicUsize::new(first),
        })
    }

    pub(crate) fn endpoints(&self) -> &Endpoints {
        &self.endpoints
    }

    pub(crate) fn count(&self) -> usize {
        self.connections.len()
    }

    /// Returns the node that the next call goes to.
    pub(crate) fn current(&self) -> Node {
        Node(self.current.load(Ordering::Relaxed) % self.count())
    }

    /// Directs further calls of this client to the node after `failed`. If another call has already moved on from
    /// `failed`, this changes nothing.
    pub(crate) fn move_on_from(&self, failed: Node) -> Node {
        let next = (failed.0 + 1) % self.count();
        // The exchange fails if another call has already moved on.
        let moved = self
            .current
            .compare_exchange(failed.0, next, Ordering::Relaxed, Ordering::Relaxed);
        tracing::debug!(failed = failed.0, next, moved = moved.is_ok(), "switching nodes");
        Node(next)
    }

    pub(crate) fn endpoint(&self, node: Node) -> &Endpoint {
        &self.connections[node.0 % self.count()].endpoint
    }

    /// Returns the connection to a node. It opens on first use, and reopens after a failure.
    pub(crate) fn channel(&self, node: Node) -> Result<Channel, Error> {
        let connection = &self.connections[node.0 % self.count()];
        if let Some(channel) = connection.channel.get() {
            return Ok(channel.clone());
        }
        let uri = format!("http://{}", connection.endpoint);
        let endpoint = tonic::transport::Endpoint::from_shared(uri)
            .map_err(|error| Error::unreachable(connection.endpoint.to_string(), error.to_string()))?
            .connect_timeout(self.connect_timeout)
            .http2_keep_alive_interval(PING_INTERVAL)
            .keep_alive_timeout(PING_TIMEOUT)
            .tcp_nodelay(true);
        let channel = self.connector.channel(&endpoint);
        Ok(connection.channel.get_or_init(|| channel).clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn three() -> Arc<Nodes> {
        let endpoints = "n1,n2,n3".parse().expect("valid endpoints");
        let options = Options {
            spread: false,
            ..Options::default()
        };
        Nodes::new(endpoints, &options)
    }

    #[test]
    fn failed_nodes_are_left_in_turn() {
        let nodes = three();
        let mut seen = Vec::new();
        for _ in 0..4 {
            let node = nodes.current();
            seen.push(nodes.endpoint(node).host().to_owned());
            nodes.move_on_from(node);
        }
        assert_eq!(seen, ["n1", "n2", "n3", "n1"]);
    }

    #[test]
    fn concurrent_failures_skip_one_node() {
        let nodes = three();
        let failed = nodes.current();
        nodes.move_on_from(failed);
        nodes.move_on_from(failed);
        assert_eq!(nodes.endpoint(nodes.current()).host(), "n2");
    }
}
