//! Cluster members and watch positions.

use super::{ClusterId, NodeId, NodeName, Revision};

/// The file name of the Unix socket that serves the API without TLS. The socket is in the node's data directory.
pub const ADMIN_SOCKET_FILE: &str = "admin.sock";

/// A node in the cluster's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    pub node_id: NodeId,
    pub name: NodeName,
    /// The address for peer traffic, as `host:port`.
    pub peer_address: String,
    /// The address for client traffic, as `host:port`.
    pub client_address: String,
    /// True for a voter, which counts towards the quorum. A learner only receives the log.
    pub voter: bool,
}

/// A position in the history of one cluster, after which a watch can resume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub cluster_id: ClusterId,
    /// The last revision that the client has seen.
    pub revision: Revision,
}
