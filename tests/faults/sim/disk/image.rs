//! An in-memory log image, used for both the durable state and the node's view.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message as _;
use roster::{
    storage::{Marker, RawEntry},
    wire::internal::{LogRecord, PeerLog},
};

/// The contents of a log.
#[derive(Clone, Debug, Default)]
pub(super) struct Image {
    pub(super) start: u64,
    pub(super) is_purged: bool,
    pub(super) records: VecDeque<Bytes>,
    pub(super) markers: BTreeMap<u8, Bytes>,
}

/// A log mutation.
#[derive(Debug)]
pub(super) enum Change {
    Append(Vec<RawEntry>),
    Truncate(u64),
    Purge(u64, Bytes),
    Mark(Marker, Bytes),
}

impl Image {
    pub(super) fn end(&self) -> u64 {
        self.start + self.records.len() as u64
    }

    pub(super) fn get(&self, index: u64) -> Option<&Bytes> {
        let at = usize::try_from(index.checked_sub(self.start)?).ok()?;
        self.records.get(at)
    }

    /// Returns the highest index known to be committed when purging through `index`. If the entry at `index` has the
    /// purge marker's term, the whole prefix is committed. Otherwise a snapshot is replacing a divergent log, and only
    /// the commit marker can be trusted.
    fn committed_before(&self, index: u64, marker: &Bytes) -> u64 {
        let id = |bytes: &Bytes| PeerLog::decode(bytes.as_ref()).ok().and_then(|marked| marked.log_id);
        let term = |bytes: &Bytes| LogRecord::decode(bytes.as_ref()).ok().map(|record| record.term);
        let purged = id(marker).map(|id| id.term);
        if purged.is_some() && self.get(index).and_then(term) == purged {
            return index;
        }
        let committed = self.markers.get(&marker_key(Marker::Committed)).and_then(id);
        committed.map_or(0, |id| id.index)
    }

    /// Applies a change. For a purge, returns the committed entries that were removed.
    pub(super) fn apply(&mut self, change: &Change) -> Vec<(u64, Bytes)> {
        let mut purged = Vec::new();
        match change {
            Change::Append(records) => {
                if let (true, Some(first)) = (self.records.is_empty(), records.first()) {
                    self.start = first.index;
                }
                self.records.extend(records.iter().map(|record| record.bytes.clone()));
            }
            Change::Truncate(index) => {
                let keep = usize::try_from(index.saturating_sub(self.start)).unwrap_or(usize::MAX);
                self.records.truncate(keep);
            }
            Change::Purge(index, marker) => {
                let committed = self.committed_before(*index, marker);
                while self.start <= *index
                    && let Some(record) = self.records.pop_front()
                {
                    if self.start <= committed {
                        purged.push((self.start, record));
                    }
                    self.start += 1;
                }
                self.start = index + 1;
                self.is_purged = true;
                self.markers.insert(marker_key(Marker::Purged), marker.clone());
            }
            Change::Mark(marker, bytes) => {
                self.markers.insert(marker_key(*marker), bytes.clone());
            }
        }
        purged
    }
}

/// Returns the key under which a marker is stored.
pub(super) fn marker_key(marker: Marker) -> u8 {
    match marker {
        Marker::Vote => 0,
        Marker::Committed => 1,
        Marker::Purged => 2,
        Marker::Acknowledged => 3,
    }
}
