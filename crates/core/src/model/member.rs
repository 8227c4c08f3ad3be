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

impl Member {
    /// Returns the voter that this learner is to replace. Their common name is the only record of the replacement.
    pub fn predecessor<'a>(&self, members: &'a [Self]) -> Option<&'a Self> {
        members
            .iter()
            .find(|other| !self.voter && other.voter && other.name == self.name)
    }
}

/// The value of a node's `--role`. Without one, a learner is promoted on request, or if it replaces a voter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemberRole {
    /// The leader promotes the node once it keeps up.
    Voter,
    /// The node is never promoted.
    Replica,
}

impl MemberRole {
    pub fn name(self) -> &'static str {
        match self {
            Self::Voter => "voter",
            Self::Replica => "replica",
        }
    }

    pub fn parse(text: &str) -> Option<Self> {
        [Self::Voter, Self::Replica]
            .into_iter()
            .find(|role| role.name().eq_ignore_ascii_case(text.trim()))
    }
}

/// A position in the history of one cluster, after which a watch can resume.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Position {
    pub cluster_id: ClusterId,
    /// The last revision that the client has seen.
    pub revision: Revision,
}
