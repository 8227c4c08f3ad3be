//! The state of the log in memory: its bounds, its newest entries, and how much of it is durable.
//!
//! ```text
//!        start            tail_start      durable_end      next
//!          │   disk only      │  tail, on disk │ tail only   │
//!          ├──────────────────┼────────────────┼─────────────┤
//! ```
//!
//! Entries before `tail_start` are on disk, and the only pending write that can affect them is a purge. A database
//! iterator created under the state lock therefore sees all of them.

use std::{collections::VecDeque, ops::Range};

use super::{encoding::RawEntry, error::StorageError};

const ENTRY_OVERHEAD_BYTES: usize = 64;

#[derive(Debug)]
struct TailEntry {
    entry: RawEntry,
    /// The sequence number of the queued write that contains this entry.
    sequence: u64,
}

/// The state of the log, including writes that are not on disk yet.
#[derive(Debug, Default)]
pub(super) struct LogState {
    start: u64,
    next: u64,
    is_purged: bool,
    durable_end: u64,
    tail: VecDeque<TailEntry>,
    tail_bytes: usize,
    tail_max_bytes: usize,
}

#[derive(Debug)]
pub(super) struct EntryLocations {
    /// The first entries, which must be read from disk.
    pub(super) disk: Range<u64>,
    /// The remaining entries, which are in memory.
    pub(super) tail: Vec<RawEntry>,
}

impl LogState {
    /// Creates an empty log that starts at `start`. `is_purged` is true if entries before it were purged.
    pub(super) fn new(start: u64, is_purged: bool, tail_max_bytes: usize) -> Self {
        Self {
            start,
            next: start,
            is_purged,
            durable_end: start,
            tail_max_bytes,
            ..Self::default()
        }
    }

    pub(super) fn range(&self) -> Range<u64> {
        self.start..self.next
    }

    /// Returns true if the log has ever been purged. If so, the next append must not leave a gap after the purged
    /// entries, even if the log is empty.
    pub(super) fn is_purged(&self) -> bool {
        self.is_purged
    }

    /// Returns the index after the last entry that would survive a power loss.
    pub(super) fn durable_end(&self) -> u64 {
        self.durable_end
    }

    /// Appends entries that belong to the write with the given `sequence` number. Returns true if the log's first index
    /// changed. This can only happen if the log is empty and has never been purged, because such a log may start at any
    /// index.
    ///
    /// # Errors
    /// [`StorageError::OutOfOrder`] if the entries would leave a gap or overlap. Nothing is appended in that case.
    pub(super) fn append(&mut self, entries: &[RawEntry], sequence: u64) -> Result<bool, StorageError> {
        let Some(first) = entries.first() else { return Ok(false) };
        let is_new = self.start == self.next && !self.is_purged;
        let moves_start = is_new && first.index != self.start;
        let expected = if is_new { first.index } else { self.next };
        for (expected, entry) in (expected..).zip(entries) {
            if entry.index != expected || entry.index == u64::MAX {
                let found = entry.index;
                return Err(StorageError::OutOfOrder { expected, found });
            }
        }
        if is_new {
            self.start = first.index;
            self.next = first.index;
            self.durable_end = first.index;
        }
        for entry in entries {
            self.push(entry.clone(), sequence);
        }
        self.evict();
        Ok(moves_start)
    }

    /// Appends an entry that was read from disk.
    pub(super) fn load(&mut self, entry: RawEntry) {
        self.push(entry, 0);
        self.durable_end = self.next;
        self.evict();
    }

    /// Removes all entries at or after index `from`, and returns their indexes.
    pub(super) fn truncate_from(&mut self, from: u64) -> Range<u64> {
        let removed_range = from.clamp(self.start, self.next)..self.next;
        while let Some(item) = self.tail.pop_back_if(|item| item.entry.index >= from) {
            self.tail_bytes -= memory_bytes(&item.entry);
        }
        self.next = removed_range.start;
        self.durable_end = self.durable_end.min(self.next);
        removed_range
    }

    /// Removes all entries at or before index `through`, which may be past the end. Returns the removed indexes.
    pub(super) fn purge_through(&mut self, through: u64) -> Range<u64> {
        let removed_range = self.start..(through + 1).max(self.start);
        while let Some(item) = self.tail.pop_front_if(|item| item.entry.index <= through) {
            self.tail_bytes -= memory_bytes(&item.entry);
        }
        self.start = removed_range.end;
        self.next = self.next.max(self.start);
        self.durable_end = self.durable_end.max(self.start);
        self.is_purged = true;
        removed_range
    }

    pub(super) fn mark_durable(&mut self, sequence: u64) {
        let pending = self.tail.iter().rev().take_while(|item| item.sequence > sequence);
        self.durable_end = self.next - pending.count() as u64;
        self.evict();
    }

    /// Splits a range into entries that must be read from disk and entries cached in memory. Returns at most
    /// `max_bytes` of cached entries, except that the first entry in the range is always included.
    pub(super) fn locate(&self, range: &Range<u64>, max_bytes: usize) -> EntryLocations {
        let range = range.start.max(self.start)..range.end.min(self.next);
        let tail_start = self.tail_start();
        let disk = range.start..range.end.min(tail_start);
        let mut tail = Vec::new();
        let mut bytes = 0;
        let offset = usize::try_from(range.start.saturating_sub(tail_start)).unwrap_or(usize::MAX);
        for TailEntry { entry, .. } in self.tail.iter().skip(offset) {
            bytes += entry.bytes.len();
            let is_first = tail.is_empty() && disk.is_empty();
            if entry.index >= range.end || (bytes > max_bytes && !is_first) {
                break;
            }
            tail.push(entry.clone());
        }
        EntryLocations { disk, tail }
    }

    fn tail_start(&self) -> u64 {
        self.next - self.tail.len() as u64
    }

    fn push(&mut self, entry: RawEntry, sequence: u64) {
        self.tail_bytes += memory_bytes(&entry);
        self.next = entry.index + 1;
        self.tail.push_back(TailEntry { entry, sequence });
    }

    /// Evicts the oldest entries until the tail fits its limit. Only durable entries can be evicted.
    fn evict(&mut self) {
        while self.tail_bytes > self.tail_max_bytes && self.tail_start() < self.durable_end {
            let Some(oldest) = self.tail.pop_front() else { break };
            self.tail_bytes -= memory_bytes(&oldest.entry);
        }
    }
}

fn memory_bytes(entry: &RawEntry) -> usize {
    entry.bytes.len() + ENTRY_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entries(range: Range<u64>) -> Vec<RawEntry> {
        range
            .map(|index| RawEntry {
                index,
                bytes: format!("entry #{index}").into(),
            })
            .collect()
    }

    fn indexes(locations: &EntryLocations) -> Vec<u64> {
        locations.tail.iter().map(|entry| entry.index).collect()
    }

    #[test]
    fn appended_entries_are_readable_before_sync() {
        let mut log = LogState::new(0, false, usize::MAX);
        assert!(matches!(log.append(&entries(0..3), 1), Ok(false)));
        assert_eq!((log.range(), log.durable_end()), (0..3, 0));
        assert_eq!(indexes(&log.locate(&(0..9), usize::MAX)), [0, 1, 2]);
        log.mark_durable(1);
        assert_eq!(log.durable_end(), 3);
    }

    #[test]
    fn tail_evicts_oldest_durable_entries() {
        let mut log = LogState::new(0, false, 0);
        log.append(&entries(0..3), 1).unwrap();
        log.append(&entries(3..5), 2).unwrap();
        assert!(log.locate(&(0..5), usize::MAX).disk.is_empty());
        log.mark_durable(1);
        let locations = log.locate(&(0..5), usize::MAX);
        assert_eq!((locations.disk.clone(), indexes(&locations)), (0..3, vec![3, 4]));
    }

    #[test]
    fn earlier_sync_does_not_mark_replaced_entries_durable() {
        let mut log = LogState::new(0, false, 0);
        log.append(&entries(0..5), 1).unwrap();
        assert_eq!(log.truncate_from(2), 2..5);
        log.append(&entries(2..4), 3).unwrap();
        log.mark_durable(1);
        assert_eq!(log.durable_end(), 2);
        assert_eq!(indexes(&log.locate(&(2..9), usize::MAX)), [2, 3]);
        log.mark_durable(3);
        assert_eq!(log.durable_end(), 4);
    }

    #[test]
    fn truncating_below_cached_entries_clears_cache() {
        let mut log = LogState::new(0, false, 0);
        log.append(&entries(0..5), 1).unwrap();
        log.mark_durable(1);
        assert_eq!(log.truncate_from(2), 2..5);
        assert_eq!(log.locate(&(0..9), usize::MAX).disk, 0..2);
        log.append(&entries(2..3), 3).unwrap();
        let locations = log.locate(&(0..9), usize::MAX);
        assert_eq!((locations.disk.clone(), indexes(&locations)), (0..2, vec![2]));
    }

    #[test]
    fn append_with_gap_is_rejected() {
        let mut log = LogState::new(0, false, usize::MAX);
        log.append(&entries(0..2), 1).unwrap();
        let mut with_gap = entries(2..5);
        with_gap.remove(1);
        assert!(matches!(
            log.append(&with_gap, 2),
            Err(StorageError::OutOfOrder { expected: 3, found: 4 })
        ));
        assert_eq!(log.range(), 0..2);
    }

    #[test]
    fn append_continues_after_purge_beyond_end() {
        let mut log = LogState::new(0, false, usize::MAX);
        log.append(&entries(0..5), 1).unwrap();
        assert_eq!(log.purge_through(9), 0..10);
        assert_eq!((log.range(), log.durable_end()), (10..10, 10));
        assert!(matches!(
            log.append(&entries(11..12), 2),
            Err(StorageError::OutOfOrder {
                expected: 10,
                found: 11
            })
        ));
        assert!(matches!(log.append(&entries(10..12), 2), Ok(false)));
        assert_eq!(log.range(), 10..12);
    }

    #[test]
    fn unpurged_empty_log_starts_at_any_index() {
        let mut log = LogState::new(0, false, usize::MAX);
        assert!(matches!(log.append(&entries(2..4), 1), Ok(true)));
        assert_eq!(log.range(), 2..4);
        assert_eq!(log.purge_through(1), 2..2);
        assert_eq!(log.range(), 2..4);
    }

    #[test]
    fn limited_read_returns_at_least_one_entry() {
        let mut log = LogState::new(0, false, usize::MAX);
        log.append(&entries(0..5), 1).unwrap();
        assert_eq!(indexes(&log.locate(&(1..5), 1)), [1]);
        assert_eq!(indexes(&log.locate(&(1..5), 16)), [1, 2]);
        assert_eq!(indexes(&log.locate(&(5..9), 16)), [0_u64; 0]);
    }
}
