//! Cluster members and watch positions.

use std::{fmt, sync::Arc};

use super::{ClusterId, NameError, NodeId, Revision, ServiceName};

/// The name of a node, such as `n1`. It follows the rules for service names.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct NodeName(Arc<str>);

impl NodeName {
    /// Parses a name.
    pub fn parse(text: &str) -> Result<Self, NameError> {
        ServiceName::parse(text).map(|_| Self(text.into()))
    }

    /// Returns the name as text.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl fmt::Display for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl fmt::Debug for NodeName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// A node in the cluster's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// The node's id.
    pub node_id: NodeId,
    /// The node's name.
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
    /// The cluster to which the history belongs.
    pub cluster_id: ClusterId,
    /// The last revision that the client has seen.
    pub revision: Revision,
}
