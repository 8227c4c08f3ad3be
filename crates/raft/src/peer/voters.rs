//! The voters that a node goes by. Its Raft calls carry them in the metadata `roster-voters-bin`, so that the receiver
//! can tell a node whose disk is from before a membership change (docs/design/members.md).

use prost::Message;
use tonic::metadata::{MetadataMap, MetadataValue};

const VOTERS_KEY: &str = "roster-voters-bin";

/// The voters of one configuration. A joint configuration has those of both halves.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Voters {
    /// The log index of the configuration.
    #[prost(uint64, tag = "1")]
    pub(crate) index: u64,
    /// The voters' ids, in ascending order.
    #[prost(uint64, repeated, tag = "2")]
    pub(crate) ids: Vec<u64>,
    /// The term of the configuration's log entry.
    #[prost(uint64, tag = "3")]
    pub(crate) term: u64,
}

impl Voters {
    /// Returns true if these voters have taken the place of `earlier`. A quorum of the earlier ones then proves
    /// nothing, because it need not overlap with any quorum of these.
    pub(crate) fn replace(&self, earlier: &Self) -> bool {
        self.index > earlier.index && self.ids != earlier.ids
    }

    pub(super) fn insert_into(&self, metadata: &mut MetadataMap) {
        metadata.insert_bin(VOTERS_KEY, MetadataValue::from_bytes(&self.encode_to_vec()));
    }

    pub(super) fn from_metadata(metadata: &MetadataMap) -> Option<Self> {
        Self::decode(metadata.get_bin(VOTERS_KEY)?.to_bytes().ok()?).ok()
    }
}
