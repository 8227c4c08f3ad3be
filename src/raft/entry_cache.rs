//! Caches the newest log entries in decoded form, so that the state machine and the replication streams don't decode
//! them again.

use std::collections::VecDeque;

use super::types::Record;

/// The maximum number of cached entries. Decoded entries take several times as much memory as encoded ones, so older
/// entries are read from the store's cache instead.
const RECORDS_MAX: usize = 4_096;
/// The maximum encoded size of the entries. A single entry may exceed it.
const BYTES_MAX: usize = 512 << 10;
/// The number of entries that stay cached after they were applied, for a follower that is slightly behind.
const APPLIED_RECORDS_KEPT: u64 = 8;

/// The newest entries of the log, without gaps.
#[derive(Debug, Default)]
pub(super) struct EntryCache {
    records: VecDeque<(Record, usize)>,
    bytes: usize,
}

impl EntryCache {
    /// Adds an entry with an encoded size of `bytes`. Clears the cache first if the entry's index isn't the next one.
    pub(super) fn push(&mut self, record: Record, bytes: usize) {
        if self.end().is_some_and(|end| end != record.log_id.index()) {
            self.clear();
        }
        self.records.push_back((record, bytes));
        self.bytes += bytes;
        while self.records.len() > RECORDS_MAX || (self.bytes > BYTES_MAX && self.records.len() > 1) {
            self.drop_oldest();
        }
    }

    /// Removes the entries from `index` on.
    pub(super) fn truncate_from(&mut self, index: u64) {
        while self
            .records
            .back()
            .is_some_and(|(record, _)| record.log_id.index() >= index)
        {
            if let Some((_, bytes)) = self.records.pop_back() {
                self.bytes -= bytes;
            }
        }
    }

    /// Removes the entries through `index`.
    pub(super) fn purge_through(&mut self, index: u64) {
        while self
            .records
            .front()
            .is_some_and(|(record, _)| record.log_id.index() <= index)
        {
            self.drop_oldest();
        }
    }

    /// Evicts entries at least `APPLIED_RECORDS_KEPT` behind the applied index, `index`.
    pub(super) fn evict_applied(&mut self, index: u64) {
        self.purge_through(index.saturating_sub(APPLIED_RECORDS_KEPT));
    }

    fn clear(&mut self) {
        self.records.clear();
        self.bytes = 0;
    }

    /// Returns entries from `start` up to, but not including, `end`: as many as fit into `max_bytes`, but at least one.
    /// Returns `None` if the entry at `start` isn't cached.
    pub(super) fn read(&self, start: u64, end: u64, max_bytes: usize) -> Option<Vec<Record>> {
        let first = self.records.front()?.0.log_id.index();
        let skip = usize::try_from(start.checked_sub(first)?).ok()?;
        let count = usize::try_from(end.saturating_sub(start)).unwrap_or(usize::MAX);
        if skip >= self.records.len() || count == 0 {
            return None;
        }
        let mut total_bytes = 0_usize;
        let mut fits = |bytes: usize| {
            let first = total_bytes == 0;
            total_bytes = total_bytes.saturating_add(bytes.max(1));
            first || total_bytes <= max_bytes
        };
        let records = self
            .records
            .range(skip..)
            .take(count)
            .take_while(|(_, bytes)| fits(*bytes));
        Some(records.map(|(record, _)| record.clone()).collect())
    }

    /// Returns the index after the newest entry.
    fn end(&self) -> Option<u64> {
        self.records.back().map(|(record, _)| record.log_id.index() + 1)
    }

    fn drop_oldest(&mut self) {
        if let Some((_, bytes)) = self.records.pop_front() {
            self.bytes -= bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, entry::RaftEntry as _};

    use super::{super::types::log_id, *};

    fn record(index: u64) -> Record {
        Record::new(log_id(1, index), EntryPayload::Blank)
    }

    fn entry_cache(range: std::ops::Range<u64>) -> EntryCache {
        let mut entry_cache = EntryCache::default();
        range.for_each(|index| entry_cache.push(record(index), 10));
        entry_cache
    }

    fn indexes(records: Option<Vec<Record>>) -> Option<Vec<u64>> {
        records.map(|records| records.iter().map(|record| record.log_id.index()).collect())
    }

    #[test]
    fn reads_are_limited_to_cached_range_and_size() {
        let entry_cache = entry_cache(5..10);
        assert_eq!(indexes(entry_cache.read(5, 20, 1_000)), Some(vec![5, 6, 7, 8, 9]));
        assert_eq!(indexes(entry_cache.read(7, 9, 1_000)), Some(vec![7, 8]));
        assert_eq!(indexes(entry_cache.read(6, 20, 25)), Some(vec![6, 7]));
        assert_eq!(
            indexes(entry_cache.read(6, 20, 0)),
            Some(vec![6]),
            "a read returns at least one entry"
        );
        assert_eq!(
            indexes(entry_cache.read(4, 20, 1_000)),
            None,
            "older entries aren't cached"
        );
        assert_eq!(indexes(entry_cache.read(10, 20, 1_000)), None);
        assert_eq!(indexes(entry_cache.read(6, 6, 1_000)), None);
    }

    #[test]
    fn truncate_and_purge_keep_tail_gapless() {
        let mut entry_cache = entry_cache(5..10);
        entry_cache.truncate_from(8);
        entry_cache.purge_through(5);
        assert_eq!(indexes(entry_cache.read(6, 20, 1_000)), Some(vec![6, 7]));
        entry_cache.push(record(8), 10);
        assert_eq!(indexes(entry_cache.read(6, 20, 1_000)), Some(vec![6, 7, 8]));
        entry_cache.push(record(20), 10);
        assert_eq!(
            indexes(entry_cache.read(20, 30, 1_000)),
            Some(vec![20]),
            "a gap clears the cache"
        );
        assert_eq!(indexes(entry_cache.read(8, 30, 1_000)), None);
    }

    #[test]
    fn records_and_bytes_are_bounded() {
        let mut entry_cache = entry_cache(0..RECORDS_MAX as u64 + 5);
        assert_eq!(entry_cache.records.len(), RECORDS_MAX);
        entry_cache.push(record(RECORDS_MAX as u64 + 5), BYTES_MAX + 1);
        assert_eq!(entry_cache.records.len(), 1, "an oversized entry evicts all others");
    }
}
