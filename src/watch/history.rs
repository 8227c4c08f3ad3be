//! The latest changes, for watches that resume or catch up.

use std::{collections::VecDeque, mem, sync::Arc};

use super::{limits::HubLimits, record::Record};
use crate::model::Revision;

/// The minimum number of chunks in a full history, so that dropping the oldest chunk drops only a small part of it.
const CHUNKS_AT_LIMIT: usize = 64;
/// The number of changes at which a chunk is always closed. Readers copy the open chunk, so it must stay small.
const CHUNK_MAX_CHANGES: usize = 256;

/// Consecutive changes in revision order, with whole revisions.
type Chunk = Arc<[Arc<Record>]>;

/// The latest changes, limited in number and size. Revisions are always dropped as a whole.
///
/// Readers share the closed chunks and copy the open one. Taking a range therefore copies only a few hundred pointers,
/// and the range can be read without the hub's lock.
#[derive(Debug)]
pub(super) struct History {
    limits: HubLimits,
    /// The revision through which all changes have been dropped.
    floor: Revision,
    closed: VecDeque<Chunk>,
    open: Vec<Arc<Record>>,
    open_bytes: usize,
    changes: usize,
    bytes: usize,
}

/// The changes after a revision, as of one moment.
#[derive(Debug)]
pub(super) struct HistoryRange {
    after: Revision,
    chunks: Vec<Chunk>,
}

impl History {
    pub(super) fn new(limits: HubLimits) -> Self {
        Self {
            limits,
            floor: Revision(0),
            closed: VecDeque::new(),
            open: Vec::new(),
            open_bytes: 0,
            changes: 0,
            bytes: 0,
        }
    }

    /// Adds whole revisions, which must be later than all others. Returns the chunks that were dropped to make space,
    /// so that the caller can free them after releasing its lock.
    pub(super) fn append(&mut self, records: Vec<Arc<Record>>) -> Vec<Chunk> {
        let bytes: usize = records.iter().map(|record| record.history_bytes()).sum();
        self.changes += records.len();
        self.bytes += bytes;
        self.open_bytes += bytes;
        self.open.extend(records);
        let full = self.open.len() >= CHUNK_MAX_CHANGES.min(self.limits.history_changes / CHUNKS_AT_LIMIT)
            || self.open_bytes >= self.limits.history_bytes / CHUNKS_AT_LIMIT;
        if full && !self.open.is_empty() {
            self.closed.push_back(mem::take(&mut self.open).into());
            self.open_bytes = 0;
        }
        self.shrink()
    }

    /// Drops all changes, and restarts the history at `floor`. Returns the dropped chunks.
    pub(super) fn restart(&mut self, floor: Revision) -> Vec<Chunk> {
        let gone = History::new(self.limits);
        let mut gone = mem::replace(self, gone);
        self.floor = floor;
        gone.closed.push_back(gone.open.into());
        gone.closed.into()
    }

    /// Returns the changes after a revision, or `None` if some of them have been dropped.
    pub(super) fn since(&self, after: Revision) -> Option<HistoryRange> {
        if after < self.floor {
            return None;
        }
        let passed = self.closed.partition_point(|chunk| last_revision(chunk) <= after);
        let mut chunks: Vec<Chunk> = self.closed.range(passed..).cloned().collect();
        let open = &self.open[self.open.partition_point(|record| record.revision() <= after)..];
        if !open.is_empty() {
            chunks.push(open.into());
        }
        Some(HistoryRange { after, chunks })
    }

    /// Returns the oldest revision after which no change has been dropped.
    pub(super) fn floor(&self) -> Revision {
        self.floor
    }

    pub(super) fn changes(&self) -> usize {
        self.changes
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    fn shrink(&mut self) -> Vec<Chunk> {
        let mut gone = Vec::new();
        while self.changes > self.limits.history_changes || self.bytes > self.limits.history_bytes {
            let oldest = self.closed.pop_front().unwrap_or_else(|| {
                self.open_bytes = 0;
                mem::take(&mut self.open).into()
            });
            if oldest.is_empty() {
                break;
            }
            self.floor = last_revision(&oldest);
            self.changes -= oldest.len();
            self.bytes -= oldest.iter().map(|record| record.history_bytes()).sum::<usize>();
            gone.push(oldest);
        }
        gone
    }
}

impl HistoryRange {
    /// Returns the changes in revision order.
    pub(super) fn records(&self) -> impl Iterator<Item = &Arc<Record>> {
        self.chunks
            .iter()
            .flat_map(|chunk| &chunk[chunk.partition_point(|record| record.revision() <= self.after)..])
    }
}

fn last_revision(chunk: &[Arc<Record>]) -> Revision {
    chunk.last().map_or(Revision(0), |record| record.revision())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::watch::sample::{put, record};

    fn limited(history_changes: usize, history_bytes: usize) -> History {
        History::new(HubLimits {
            history_changes,
            history_bytes,
            ..HubLimits::default()
        })
    }

    fn append(history: &mut History, revisions: impl IntoIterator<Item = u64>) -> usize {
        let records = revisions
            .into_iter()
            .map(|revision| record(put(revision, "web", "a", "z")));
        history.append(records.collect()).iter().map(|chunk| chunk.len()).sum()
    }

    fn since(history: &History, after: u64) -> Option<Vec<u64>> {
        let range = history.since(Revision(after))?;
        Some(range.records().map(|record| record.revision().0).collect())
    }

    #[test]
    fn history_returns_only_later_changes() {
        let mut history = limited(1_000, 1 << 20);
        append(&mut history, [1, 2, 2, 5]);
        append(&mut history, [6]);
        assert_eq!(since(&history, 0), Some(vec![1, 2, 2, 5, 6]));
        assert_eq!(since(&history, 2), Some(vec![5, 6]));
        assert_eq!(since(&history, 3), Some(vec![5, 6]));
        assert_eq!(since(&history, 6), Some(vec![]));
        assert_eq!(since(&history, 9), Some(vec![]));
    }

    #[test]
    fn oldest_revisions_are_dropped_as_a_whole() {
        let mut history = limited(3, 1 << 20);
        assert_eq!(append(&mut history, [1, 1]), 0);
        assert_eq!(append(&mut history, [2]), 0);
        assert_eq!(append(&mut history, [3]), 2);
        assert_eq!(history.floor(), Revision(1));
        assert_eq!(since(&history, 0), None);
        assert_eq!(since(&history, 1), Some(vec![2, 3]));
        assert_eq!(history.changes(), 2);
    }

    #[test]
    fn revision_above_history_limit_is_not_kept() {
        let mut history = limited(3, 1 << 20);
        append(&mut history, [1]);
        append(&mut history, [2, 2, 2, 2]);
        assert_eq!(history.floor(), Revision(2));
        assert_eq!((history.changes(), history.bytes()), (0, 0));
        assert_eq!(since(&history, 1), None);
        assert_eq!(since(&history, 2), Some(vec![]));
    }

    #[test]
    fn history_is_limited_in_bytes() {
        let one = record(put(1, "web", "a", "z")).history_bytes();
        let mut history = limited(1_000, one * 10);
        for revision in 1..=100 {
            append(&mut history, [revision]);
            assert!(history.bytes() <= one * 10);
        }
        assert_eq!(since(&history, 90), Some((91..=100).collect()));
        assert_eq!(since(&history, 89), None);
    }

    #[test]
    fn chunks_do_not_affect_results() {
        let mut history = limited(10_000, 1 << 30);
        for revision in 1..=25_000 {
            append(&mut history, [revision, revision]);
            assert!(history.changes() <= 10_000);
        }
        let floor = history.floor().0;
        assert!((20_000..20_200).contains(&floor), "{floor}");
        for after in [floor, floor + 1, 21_234, 24_999, 25_000] {
            let expected: Vec<u64> = (after + 1..=25_000).flat_map(|revision| [revision, revision]).collect();
            assert_eq!(since(&history, after), Some(expected), "{after}");
        }
        assert_eq!(since(&history, floor - 1), None);
    }

    #[test]
    fn range_keeps_dropped_changes() {
        let mut history = limited(2, 1 << 20);
        append(&mut history, [1, 2]);
        let range = history.since(Revision(0)).expect("the history still has these changes");
        append(&mut history, [3, 4]);
        assert_eq!(range.records().count(), 2);
    }

    #[test]
    fn restarted_history_starts_at_floor() {
        let mut history = limited(1_000, 1 << 20);
        append(&mut history, [1, 2, 3]);
        let gone: usize = history.restart(Revision(40)).iter().map(|chunk| chunk.len()).sum();
        assert_eq!(gone, 3);
        assert_eq!(since(&history, 39), None);
        assert_eq!(since(&history, 40), Some(vec![]));
        append(&mut history, [41]);
        assert_eq!(since(&history, 40), Some(vec![41]));
        assert_eq!(history.changes(), 1);
    }
}
