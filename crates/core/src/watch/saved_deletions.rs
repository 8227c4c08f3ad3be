//! Encodes a node's records of deletions, so that they survive a restart. Only the same node reads them again.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use prost::Message as _;

use super::{Deletions, KeyHistory, MountDeletions, deletions::Mark, history::HistoryRange};
use crate::model::Revision;

#[derive(prost::Message)]
pub(super) struct SavedDeletions {
    /// The revision up to which the records are complete.
    #[prost(uint64, tag = "1")]
    pub(super) revision: u64,
    #[prost(message, optional, tag = "2")]
    pub(super) stored_keys: Option<SavedRecord>,
    /// The records of the mounts by their configuration, which may change between restarts.
    #[prost(btree_map = "string, message", tag = "3")]
    pub(super) mounts: BTreeMap<String, SavedRecord>,
}

#[derive(PartialEq, prost::Message)]
pub(super) struct SavedRecord {
    #[prost(uint64, tag = "1")]
    known_after: u64,
    #[prost(message, repeated, tag = "2")]
    marks: Vec<SavedMark>,
}

#[derive(PartialEq, prost::Message)]
struct SavedMark {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bool, tag = "2")]
    is_prefix: bool,
    #[prost(uint64, tag = "3")]
    revision: u64,
}

impl SavedRecord {
    fn new(Deletions { known_after, marks }: Deletions) -> Self {
        let save = |(Mark { key, is_prefix }, Revision(revision))| SavedMark {
            key,
            is_prefix,
            revision,
        };
        Self {
            known_after: known_after.0,
            marks: marks.into_iter().map(save).collect(),
        }
    }

    pub(super) fn into_deletions(self) -> Deletions {
        let restore = |SavedMark {
                           key,
                           is_prefix,
                           revision,
                       }| (Mark { key, is_prefix }, Revision(revision));
        Deletions {
            known_after: Revision(self.known_after),
            marks: self.marks.into_iter().map(restore).collect(),
        }
    }
}

/// All deletions that a hub knows of at one revision, including those that are still in its histories.
#[derive(Debug)]
pub struct DeletionCheckpoint {
    pub(super) revision: Revision,
    pub(super) keys: Arc<KeyHistory>,
    pub(super) mounts: MountDeletions,
    pub(super) instance_changes: HistoryRange,
}

impl DeletionCheckpoint {
    /// Returns the input for [`Hub::restore_deletions`](super::Hub::restore_deletions). Scans both histories.
    pub fn encode(mut self) -> Vec<u8> {
        for (_, change) in self.instance_changes.iter() {
            self.mounts.record(change);
        }
        let mounts = self.mounts.0.into_iter();
        let mounts = mounts.map(|(mount, deletions)| (mount.config_text(), SavedRecord::new(deletions)));
        let saved = SavedDeletions {
            revision: self.revision.0,
            stored_keys: Some(SavedRecord::new(self.keys.all_deletions())),
            mounts: mounts.collect(),
        };
        saved.encode_to_vec()
    }
}
