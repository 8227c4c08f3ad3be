//! The state of the log in memory: its bounds, its newest records, and how much of it is durable.
//!
//! ```text
//!        start            tail_start        durable        next
//!          │   disk only      │  tail, on disk │ tail only   │
//!          ├──────────────────┼────────────────┼─────────────┤
//! ```
//!
//! Records before `tail_start` are on disk, and no pending write changes them except a purge. A reader that creates its
//! view of the database while it holds the lock of this state therefore finds all of them.

use std::{collections::VecDeque, ops::Range};

use super::{error::StorageError, record::Record};

/// The memory that a record in the tail needs in addition to its bytes.
const RECORD_OVERHEAD_BYTES: usize = 64;

#[derive(Debug)]
struct TailRecord {
    record: Record,
    /// The sequence number of the write that puts the record on disk.
    sequence: u64,
}

/// The state of the log, including writes that are not on disk yet.
#[derive(Debug)]
pub(super) struct LogState {
    start: u64,
    next: u64,
    purged: bool,
    durable: u64,
    tail: VecDeque<TailRecord>,
    tail_bytes: usize,
    tail_max_bytes: usize,
}

/// The locations of the records in a range.
#[derive(Debug)]
pub(super) struct LocatedRecords {
    /// The first records, which must be read from disk.
    pub(super) disk: Range<u64>,
    /// The records after them.
    pub(super) tail: Vec<Record>,
}

impl LogState {
    /// Creates an empty log that starts at `start`. `purged` tells whether records before it were purged.
    pub(super) fn new(start: u64, purged: bool, tail_max_bytes: usize) -> Self {
        Self {
            start,
            next: start,
            purged,
            durable: start,
            tail: VecDeque::new(),
            tail_bytes: 0,
            tail_max_bytes,
        }
    }

    /// Returns the indexes of the log. The range is empty if there are no records.
    pub(super) fn range(&self) -> Range<u64> {
        self.start..self.next
    }

    /// Returns whether records before the start were purged. If so, the first record of an empty log must be at the
    /// start.
    pub(super) fn is_purged(&self) -> bool {
        self.purged
    }

    /// Returns the index after the last record that would survive a power loss.
    pub(super) fn durable(&self) -> u64 {
        self.durable
    }

    /// Appends the records of write number `sequence`. Returns whether this moved the start of the log. An empty
    /// log from which nothing was purged may start at any index.
    ///
    /// # Errors
    /// [`StorageError::Order`] if the records don't follow the last one or each other. None of them is appended then.
    pub(super) fn append(&mut self, records: &[Record], sequence: u64) -> Result<bool, StorageError> {
        let Some(first) = records.first() else { return Ok(false) };
        let begins = self.start == self.next && !self.purged;
        let moves = begins && first.index != self.start;
        let expected = if begins { first.index } else { self.next };
        for (expected, record) in (expected..).zip(records) {
            if record.index != expected || record.index == u64::MAX {
                return Err(StorageError::Order {
                    expected,
                    found: record.index,
                });
            }
        }
        if begins {
            self.start = first.index;
            self.next = first.index;
            self.durable = first.index;
        }
        for record in records {
            self.push(record.clone(), sequence);
        }
        self.evict();
        Ok(moves)
    }

    /// Appends a record that was read from disk.
    pub(super) fn load(&mut self, record: Record) {
        self.push(record, 0);
        self.durable = self.next;
        self.evict();
    }

    /// Removes all records from `from` on, and returns their indexes.
    pub(super) fn truncate_from(&mut self, from: u64) -> Range<u64> {
        let gone = from.clamp(self.start, self.next)..self.next;
        while self.next > gone.start {
            self.next -= 1;
            if let Some(newest) = self.tail.pop_back() {
                self.tail_bytes -= cost(&newest.record);
            } else {
                self.next = gone.start;
            }
        }
        self.durable = self.durable.min(self.next);
        gone
    }

    /// Removes all records through `through`, which may be beyond the last one. Returns the removed indexes.
    pub(super) fn purge_through(&mut self, through: u64) -> Range<u64> {
        let gone = self.start..(through + 1).max(self.start);
        while self.tail_start() < gone.end {
            let Some(newest) = self.tail.pop_front() else { break };
            self.tail_bytes -= cost(&newest.record);
        }
        self.start = gone.end;
        self.next = self.next.max(self.start);
        self.durable = self.durable.max(self.start);
        self.purged = true;
        gone
    }

    /// Marks all writes through `sequence` as durable.
    pub(super) fn synced(&mut self, sequence: u64) {
        let first = self.tail_start();
        while self.durable < self.next {
            let place = usize::try_from(self.durable - first).expect("the tail fits in memory");
            match self.tail.get(place) {
                Some(newest) if newest.sequence <= sequence => self.durable += 1,
                _ => break,
            }
        }
        self.evict();
    }

    /// Locates the records of a range. Includes at most `max_bytes` from the tail, but at least one record in total.
    pub(super) fn find(&self, range: &Range<u64>, max_bytes: usize) -> LocatedRecords {
        let range = range.start.max(self.start)..range.end.min(self.next);
        let tail_start = self.tail_start();
        let disk = range.start..range.end.min(tail_start);
        let mut tail = Vec::new();
        let mut bytes = 0_usize;
        if range.end > tail_start {
            let from = usize::try_from(range.start.max(tail_start) - tail_start).expect("the tail fits in memory");
            for newest in self
                .tail
                .iter()
                .skip(from)
                .take_while(|newest| newest.record.index < range.end)
            {
                bytes = bytes.saturating_add(newest.record.bytes.len());
                if bytes > max_bytes && !(tail.is_empty() && disk.is_empty()) {
                    break;
                }
                tail.push(newest.record.clone());
            }
        }
        LocatedRecords { disk, tail }
    }

    fn tail_start(&self) -> u64 {
        self.next - self.tail.len() as u64
    }

    fn push(&mut self, record: Record, sequence: u64) {
        self.tail_bytes += cost(&record);
        self.next = record.index + 1;
        self.tail.push_back(TailRecord { record, sequence });
    }

    /// Removes the oldest records from the tail while it is too large, but only those that are on disk.
    fn evict(&mut self) {
        while self.tail_bytes > self.tail_max_bytes && self.tail_start() < self.durable {
            let Some(oldest) = self.tail.pop_front() else { break };
            self.tail_bytes -= cost(&oldest.record);
        }
    }
}

fn cost(record: &Record) -> usize {
    record.bytes.len() + RECORD_OVERHEAD_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records(range: Range<u64>) -> Vec<Record> {
        range
            .map(|index| Record {
                index,
                bytes: format!("record {index}").into(),
            })
            .collect()
    }

    fn indexes(found: &LocatedRecords) -> Vec<u64> {
        found.tail.iter().map(|record| record.index).collect()
    }

    #[test]
    fn appended_records_are_readable_before_sync() {
        let mut log = LogState::new(0, false, usize::MAX);
        assert!(matches!(log.append(&records(0..3), 1), Ok(false)));
        assert_eq!((log.range(), log.durable()), (0..3, 0));
        assert_eq!(indexes(&log.find(&(0..9), usize::MAX)), [0, 1, 2]);
        log.synced(1);
        assert_eq!(log.durable(), 3);
    }

    #[test]
    fn tail_evicts_oldest_durable_records() {
        let mut log = LogState::new(0, false, 0);
        log.append(&records(0..3), 1).unwrap();
        log.append(&records(3..5), 2).unwrap();
        assert!(log.find(&(0..5), usize::MAX).disk.is_empty());
        log.synced(1);
        let found = log.find(&(0..5), usize::MAX);
        assert_eq!((found.disk.clone(), indexes(&found)), (0..3, vec![3, 4]));
    }

    #[test]
    fn sync_of_truncated_records_does_not_cover_replacements() {
        let mut log = LogState::new(0, false, 0);
        log.append(&records(0..5), 1).unwrap();
        assert_eq!(log.truncate_from(2), 2..5);
        log.append(&records(2..4), 3).unwrap();
        log.synced(1);
        assert_eq!(log.durable(), 2);
        assert_eq!(indexes(&log.find(&(2..9), usize::MAX)), [2, 3]);
        log.synced(3);
        assert_eq!(log.durable(), 4);
    }

    #[test]
    fn truncation_below_tail_empties_tail() {
        let mut log = LogState::new(0, false, 0);
        log.append(&records(0..5), 1).unwrap();
        log.synced(1);
        assert_eq!(log.truncate_from(2), 2..5);
        assert_eq!(log.find(&(0..9), usize::MAX).disk, 0..2);
        log.append(&records(2..3), 3).unwrap();
        let found = log.find(&(0..9), usize::MAX);
        assert_eq!((found.disk.clone(), indexes(&found)), (0..2, vec![2]));
    }

    #[test]
    fn append_with_gap_is_rejected() {
        let mut log = LogState::new(0, false, usize::MAX);
        log.append(&records(0..2), 1).unwrap();
        let mut holed = records(2..5);
        holed.remove(1);
        assert!(matches!(
            log.append(&holed, 2),
            Err(StorageError::Order { expected: 3, found: 4 })
        ));
        assert_eq!(log.range(), 0..2);
    }

    #[test]
    fn append_continues_after_purge_beyond_end() {
        let mut log = LogState::new(0, false, usize::MAX);
        log.append(&records(0..5), 1).unwrap();
        assert_eq!(log.purge_through(9), 0..10);
        assert_eq!((log.range(), log.durable()), (10..10, 10));
        assert!(matches!(
            log.append(&records(11..12), 2),
            Err(StorageError::Order {
                expected: 10,
                found: 11
            })
        ));
        assert!(matches!(log.append(&records(10..12), 2), Ok(false)));
        assert_eq!(log.range(), 10..12);
    }

    #[test]
    fn unpurged_empty_log_starts_at_any_index() {
        let mut log = LogState::new(0, false, usize::MAX);
        assert!(matches!(log.append(&records(2..4), 1), Ok(true)));
        assert_eq!(log.range(), 2..4);
        assert_eq!(log.purge_through(1), 2..2);
        assert_eq!(log.range(), 2..4);
    }

    #[test]
    fn limited_read_returns_at_least_one_record() {
        let mut log = LogState::new(0, false, usize::MAX);
        log.append(&records(0..5), 1).unwrap();
        assert_eq!(indexes(&log.find(&(1..5), 1)), [1]);
        assert_eq!(indexes(&log.find(&(1..5), 16)), [1, 2]);
        assert_eq!(indexes(&log.find(&(5..9), 16)), [0_u64; 0]);
    }
}
