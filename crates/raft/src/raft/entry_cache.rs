//! Caches the newest log entries in decoded form, so that the state machine and the replication streams don't have to
//! decode them again. The log store has its own cache, but it only holds encoded entries.

use std::collections::VecDeque;

use super::types::LogEntry;

/// The maximum number of cached entries. Decoded entries take several times as much memory as encoded ones, so older
/// entries are read from the store's cache instead.
const CACHE_MAX_ENTRIES: usize = 4_096;
/// The maximum total encoded size of the cached entries. The newest entry is kept even if it exceeds this limit on its
/// own.
const CACHE_MAX_BYTES: usize = 512 << 10;
/// The number of applied entries kept in the cache for followers that lag slightly.
const APPLIED_ENTRIES_KEPT: u64 = 8;

/// The newest entries of the log, without gaps.
#[derive(Debug, Default)]
pub(super) struct EntryCache {
    /// The entries and their encoded sizes.
    entries: VecDeque<(LogEntry, usize)>,
    bytes: usize,
}

impl EntryCache {
    /// Adds an entry with an encoded size of `bytes`. Clears the cache first if the entry isn't contiguous.
    pub(super) fn push(&mut self, entry: LogEntry, bytes: usize) {
        if let Some((newest, _)) = self.entries.back()
            && newest.log_id.index() + 1 != entry.log_id.index()
        {
            *self = Self::default();
        }
        self.entries.push_back((entry, bytes));
        self.bytes += bytes;
        while self.entries.len() > CACHE_MAX_ENTRIES || (self.bytes > CACHE_MAX_BYTES && self.entries.len() > 1) {
            self.purge_through(self.entries[0].0.log_id.index());
        }
    }

    pub(super) fn truncate_from(&mut self, index: u64) {
        while let Some((_, bytes)) = self.entries.pop_back_if(|(entry, _)| entry.log_id.index() >= index) {
            self.bytes -= bytes;
        }
    }

    pub(super) fn purge_through(&mut self, index: u64) {
        while let Some((_, bytes)) = self.entries.pop_front_if(|(entry, _)| entry.log_id.index() <= index) {
            self.bytes -= bytes;
        }
    }

    /// Evicts applied entries except the last `APPLIED_ENTRIES_KEPT`. `index` is the applied index.
    pub(super) fn evict_applied(&mut self, index: u64) {
        self.purge_through(index.saturating_sub(APPLIED_ENTRIES_KEPT));
    }

    /// Returns entries from `start` up to, but not including, `end`: as many as fit into `max_bytes`, but at least one.
    /// Returns `None` if the entry at `start` isn't cached.
    pub(super) fn read(&self, start: u64, end: u64, max_bytes: usize) -> Option<Vec<LogEntry>> {
        let first = self.entries.front()?.0.log_id.index();
        let skip = usize::try_from(start.checked_sub(first)?).ok()?;
        let (mut entries, mut total_bytes) = (Vec::new(), 0);
        for (entry, bytes) in self.entries.iter().skip(skip) {
            total_bytes += bytes;
            if entry.log_id.index() >= end || (total_bytes > max_bytes && !entries.is_empty()) {
                break;
            }
            entries.push(entry.clone());
        }
        (!entries.is_empty()).then_some(entries)
    }
}

#[cfg(test)]
mod tests {
    use openraft::{EntryPayload, entry::RaftEntry as _};

    use super::{super::types::log_id, *};

    fn entry(index: u64) -> LogEntry {
        LogEntry::new(log_id(1, index), EntryPayload::Blank)
    }

    fn entry_cache(range: std::ops::Range<u64>) -> EntryCache {
        let mut entry_cache = EntryCache::default();
        range.for_each(|index| entry_cache.push(entry(index), 10));
        entry_cache
    }

    fn indexes(entries: Option<Vec<LogEntry>>) -> Option<Vec<u64>> {
        entries.map(|entries| entries.iter().map(|entry| entry.log_id.index()).collect())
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
    fn cache_stays_contiguous_after_truncate_and_purge() {
        let mut entry_cache = entry_cache(5..10);
        entry_cache.truncate_from(8);
        entry_cache.purge_through(5);
        assert_eq!(indexes(entry_cache.read(6, 20, 1_000)), Some(vec![6, 7]));
        entry_cache.push(entry(8), 10);
        assert_eq!(indexes(entry_cache.read(6, 20, 1_000)), Some(vec![6, 7, 8]));
        entry_cache.push(entry(20), 10);
        assert_eq!(
            indexes(entry_cache.read(20, 30, 1_000)),
            Some(vec![20]),
            "a gap clears the cache"
        );
        assert_eq!(indexes(entry_cache.read(8, 30, 1_000)), None);
    }

    #[test]
    fn entries_and_bytes_are_bounded() {
        let mut entry_cache = entry_cache(0..CACHE_MAX_ENTRIES as u64 + 5);
        assert_eq!(entry_cache.entries.len(), CACHE_MAX_ENTRIES);
        entry_cache.push(entry(CACHE_MAX_ENTRIES as u64 + 5), CACHE_MAX_BYTES + 1);
        assert_eq!(entry_cache.entries.len(), 1, "an oversized entry evicts all others");
    }
}
