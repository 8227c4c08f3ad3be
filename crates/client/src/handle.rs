//! The [`Client`] handle and its options.

use std::{sync::Arc, time::Duration};

use backon::ExponentialBackoff;
use roster_api::transport::Connector;

use crate::{
    clock::{Clock, Moment},
    endpoints::{DEFAULT_ENDPOINTS, Endpoint, Endpoints},
    nodes::{Node, Nodes},
    retry::{TimeLimit, pauses},
};

/// The options of a client.
#[derive(Clone, Debug)]
pub struct Options {
    /// The time limit for a call, including all its attempts.
    pub timeout: Duration,
    /// The time limit while nodes report that they have no leader or no quorum. It is longer than an election, but
    /// short enough to report a lasting outage soon.
    pub unavailable_timeout: Duration,
    /// The time limit while no connection to a node succeeds.
    pub unreachable_timeout: Duration,
    /// The time limit for opening one connection.
    pub connect_timeout: Duration,
    /// Whether to start at a random node instead of the first, to balance clients across the cluster.
    pub spread: bool,
    /// Opens the connections.
    pub connector: Connector,
    /// The clock for lease deadlines.
    pub clock: Clock,
    /// The seed for the jitter of the pauses between attempts; random if `None`. For tests that must be reproducible.
    pub jitter_seed: Option<u64>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(10),
            unavailable_timeout: Duration::from_millis(4_500),
            unreachable_timeout: Duration::from_secs(2),
            connect_timeout: Duration::from_secs(1),
            spread: true,
            connector: Connector::default(),
            clock: Clock::default(),
            jitter_seed: None,
        }
    }
}

/// A client of one cluster. It is cheap to clone. Clones share their connections and the choice of the node to call.
///
/// Calls need a tokio runtime. Dropping a call's future cancels the call; the outcome of a write is then unknown.
#[derive(Clone, Debug)]
pub struct Client {
    nodes: Arc<Nodes>,
    options: Options,
}

impl Client {
    /// Creates a client of the cluster with these endpoints. The first call connects.
    #[must_use]
    pub fn new(endpoints: Endpoints, options: Options) -> Self {
        let nodes = Nodes::new(endpoints, &options);
        Self { nodes, options }
    }

    /// Creates a client of the cluster on this machine ([`DEFAULT_ENDPOINTS`]).
    #[must_use]
    pub fn local() -> Self {
        let endpoints = DEFAULT_ENDPOINTS.parse().expect("the default endpoints are valid");
        Self::new(endpoints, Options::default())
    }

    /// Returns a client with the same connections and another time limit for calls.
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self {
            nodes: Arc::clone(&self.nodes),
            options: Options {
                timeout,
                ..self.options.clone()
            },
        }
    }

    /// Creates a client that calls only this node.
    #[must_use]
    pub fn only(&self, endpoint: Endpoint) -> Self {
        Self::new(endpoint.into(), self.options.clone())
    }

    /// Returns the endpoints of the cluster.
    #[must_use]
    pub fn endpoints(&self) -> &Endpoints {
        self.nodes.endpoints()
    }

    /// Returns the client's options.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the endpoint of a node.
    #[must_use]
    pub fn endpoint(&self, node: Node) -> &Endpoint {
        self.nodes.endpoint(node)
    }

    pub(crate) fn nodes(&self) -> &Nodes {
        &self.nodes
    }

    pub(crate) fn time_limit(&self) -> TimeLimit {
        TimeLimit {
            timeout: self.options.timeout,
            unavailable: self.options.unavailable_timeout,
            unreachable: self.options.unreachable_timeout,
            jitter_seed: self.options.jitter_seed,
        }
    }

    /// Returns the current time on the client's clock.
    pub(crate) fn now(&self) -> Moment {
        self.options.clock.now()
    }

    /// Returns the pauses between rounds of attempts, which grow up to `longest`.
    pub(crate) fn pauses(&self, longest: Duration) -> ExponentialBackoff {
        pauses(longest, self.options.jitter_seed)
    }
}
