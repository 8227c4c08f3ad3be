//! Response headers: `roster.v1.Header`.

use std::time::Duration;

use bytes::Bytes;
use prost::Message as _;

use super::{time::duration_to_proto, v1};
use crate::model::{ClusterId, NodeName, Revision, Term};

/// The header of a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Header<'a> {
    /// The cluster of the node that responds.
    pub cluster_id: ClusterId,
    /// The node that responds.
    pub node: &'a NodeName,
    /// The current term of the node.
    pub term: Term,
    /// The revision of the registry that the response reflects. For a write, the revision after it.
    pub revision: Revision,
    /// Whether the response comes from the node's local state and may be outdated.
    pub stale: bool,
    /// The maximum age of a stale response. `None` if it is unknown.
    pub age: Option<Duration>,
    /// The current leader, if the node knows one.
    pub leader: Option<NodeName>,
}

impl Header<'_> {
    /// Converts the header to protobuf.
    #[must_use]
    pub fn to_proto(&self) -> v1::Header {
        v1::Header {
            cluster_id: self.cluster_id.to_string(),
            node: self.node.as_str().into(),
            term: self.term.as_i64(),
            revision: self.revision.as_i64(),
            stale: self.stale,
            age: self.age.map(duration_to_proto),
            leader: self.leader.as_ref().map_or("", NodeName::as_str).into(),
        }
    }

    /// Encodes the header, for embedding in a pre-encoded response.
    #[must_use]
    pub fn encoded(&self) -> Bytes {
        self.to_proto().encode_to_vec().into()
    }
}
