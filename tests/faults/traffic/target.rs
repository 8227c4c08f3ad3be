//! The nodes of a cluster, and the channels to them.

use std::time::Duration;

use http::Uri;
use roster_api::transport::Connector;
use roster_core::wire::v1::{self, cluster_client::ClusterClient};
use tonic::{
    Request, Status,
    transport::{Channel, Endpoint},
};

use crate::history::{RunNanos, Sample};

/// The timeout for opening a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between HTTP/2 pings, which are also sent on idle connections. A dead connection is detected within
/// this interval plus [`PING_TIMEOUT`].
const PING_INTERVAL: Duration = Duration::from_millis(1_000);
/// The timeout for the response to a ping.
const PING_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The cluster under test, as seen by a client.
#[derive(Clone, Debug)]
pub struct Target {
    /// Each node's name and client address (`http://HOST:PORT`).
    pub nodes: Vec<(String, Uri)>,
    /// Opens the connections.
    pub connector: Connector,
}

/// A node and the channel to it.
#[derive(Clone, Debug)]
pub(super) struct NodeChannel {
    pub(super) name: String,
    uri: Uri,
    connector: Connector,
    pub(super) channel: Channel,
}

impl NodeChannel {
    /// Creates a lazily connected channel to each node. Must be called on the runtime that will use the channels.
    pub(super) fn for_all_nodes(target: &Target) -> Vec<Self> {
        let link = |(name, uri): &(String, Uri)| Self {
            name: name.clone(),
            uri: uri.clone(),
            connector: target.connector.clone(),
            channel: lazy_channel(uri, &target.connector),
        };
        target.nodes.iter().map(link).collect()
    }

    /// Replaces the channel with a new one. In-flight calls keep using the old connection.
    pub(super) fn reconnect(&mut self) {
        self.channel = lazy_channel(&self.uri, &self.connector);
    }
}

pub(super) fn lazy_channel(uri: &Uri, connector: &Connector) -> Channel {
    let endpoint = Endpoint::from(uri.clone())
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(PING_INTERVAL)
        .keep_alive_timeout(PING_TIMEOUT)
        .keep_alive_while_idle(true)
        .tcp_nodelay(true);
    connector.channel(&endpoint)
}

/// Requests a node's status. The call isn't client traffic, so it isn't recorded in the history.
///
/// # Errors
/// The call fails or times out.
pub async fn node_status(target: &Target, node: usize, timeout: Duration) -> Result<v1::GetNodeStatusResponse, Status> {
    let (_, uri) = &target.nodes[node];
    let mut cluster = ClusterClient::new(lazy_channel(uri, &target.connector));
    let mut request = Request::new(v1::GetNodeStatusRequest {});
    request.set_timeout(timeout);
    match tokio::time::timeout(timeout, cluster.get_node_status(request)).await {
        Ok(response) => response.map(tonic::Response::into_inner),
        Err(_elapsed) => Err(Status::deadline_exceeded("status request timed out")),
    }
}

/// Converts a node's status to a [`Sample`]. `sent` and `ended` are the start and end times of the call.
#[must_use]
pub fn node_sample(
    node: &str,
    (sent, ended): (RunNanos, RunNanos),
    status: v1::GetNodeStatusResponse,
    restart_count: u32,
) -> Sample {
    let header = status.header.unwrap_or_default();
    Sample {
        node: node.to_owned(),
        sent,
        ended,
        term: header.term,
        leader: status.leader,
        revision: header.revision,
        log_index: status.log_index,
        applied_index: status.applied_index,
        restart_count,
    }
}
