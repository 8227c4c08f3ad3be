//! An in-memory copy of a log. The simulated disk keeps two: one with only durable writes, one with all writes.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use prost::Message as _;
use roster_core::wire::internal::{LogRecord, PeerLog};
use roster_raft::storage::{Marker, RawEntry};

/// The contents of a log.
#[derive(Clone, Debug, Default)]
pub(super) struct LogImage {
    pub(super) start: u64,
    pub(super) is_purged: bool,
    pub(super) records: VecDeque<Bytes>,
    pub(super) markers: BTreeMap<u8, Bytes>,
}

/// A log mutation.
#[derive(Debug)]
pub(super) enum LogMutation {
    Append(Vec<RawEntry>),
    Truncate(u64),
    Purge(u64, Bytes),
    SetMarker(Marker, Bytes),
}

impl LogImage {
    pub(super) fn end(&self) -> u64 {
        self.start + self.records.len() as u64
    }

    pub(super) fn get(&self, index: u64) -> Option<&Bytes> {
        let at = usize::try_from(index.checked_sub(self.start)?).ok()?;
        self.records.get(at)
    }

    /// Returns the highest index known to be committed, given a purge of the log through `index`. `marker` is the
    /// encoded log id of the last purged entry. If the local entry at `index` has the same term as `marker`, all
    /// entries up to `index` are committed. Otherwise a snapshot is replacing a divergent log, and only entries up to
    /// the stored commit index are known to be committed.
    fn highest_committed_index(&self, index: u64, marker: &Bytes) -> u64 {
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
    pub(super) fn apply(&mut self, change: &LogMutation) -> Vec<(u64, Bytes)> {
        let mut purged = Vec::new();
        match change {
            LogMutation::Append(records) => {
                if let (true, Some(first)) = (self.records.is_empty(), records.first()) {
                    self.start = first.index;
                }
                self.records.extend(records.iter().map(|record| record.bytes.clone()));
            }
            LogMutation::Truncate(index) => {
                let keep = usize::try_from(index.saturating_sub(self.start)).unwrap_or(usize::MAX);
                self.records.truncate(keep);
            }
            LogMutation::Purge(index, marker) => {
                let committed = self.highest_committed_index(*index, marker);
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
            LogMutation::SetMarker(marker, bytes) => {
                self.markers.insert(marker_key(*marker), bytes.clone());
            }
        }
        purged
    }
}

/// Returns the storage key for an item of Raft metadata, such as the vote.
pub(super) fn marker_key(marker: Marker) -> u8 {
    match marker {
        Marker::Vote => 0,
        Marker::Committed => 1,
        Marker::Purged => 2,
        Marker::Acknowledged => 3,
    }
}
