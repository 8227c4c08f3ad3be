//! Limits the total size of the log entries that are retained even though a snapshot covers them. openraft only limits
//! the number of such entries.

use std::collections::VecDeque;

use super::LOG_KEPT_ENTRIES;

const SEGMENT_BYTES: u64 = 16 << 20;
const KEPT_MIN_BYTES: u64 = 128 << 20;
const KEPT_MAX_BYTES: u64 = 1 << 30;
/// The size of the retained log, as a multiple of the snapshot's size. A follower that is further behind catches up
/// faster from a snapshot. No-op writes grow the log but not the snapshot, so this also limits their disk usage.
const SNAPSHOT_SIZE_FACTOR: u64 = 4;

/// Counts the entries in each of the log's newest segments. A segment is a run of entries that total about
/// `SEGMENT_BYTES`. The counts aren't persisted, so they exclude entries written before the last restart. Those older
/// entries are purged once the entries written since the restart exceed the size limit.
#[derive(Debug, Default)]
pub(super) struct LogRetention {
    full_segments: VecDeque<u64>,
    newest_entries: u64,
    newest_bytes: u64,
    has_excess: bool,
}

impl LogRetention {
    pub(super) fn push(&mut self, entry_bytes: u64, snapshot_bytes: u64) {
        self.newest_entries += 1;
        self.newest_bytes += entry_bytes;
        if self.newest_bytes < SEGMENT_BYTES {
            return;
        }
        self.full_segments.push_back(self.newest_entries);
        (self.newest_entries, self.newest_bytes) = (0, 0);
        let kept_bytes = (snapshot_bytes * SNAPSHOT_SIZE_FACTOR).clamp(KEPT_MIN_BYTES, KEPT_MAX_BYTES);
        while self.full_segments.len() as u64 * SEGMENT_BYTES > kept_bytes {
            self.full_segments.pop_front();
            self.has_excess = true;
        }
    }

    /// Returns the number of entries to retain. Returns `None` if no segment has been dropped since the last call, or
    /// if the default limit on the number of entries is already strict enough.
    pub(super) fn take_entry_limit(&mut self) -> Option<u64> {
        let entries = self.full_segments.iter().sum::<u64>() + self.newest_entries;
        (std::mem::take(&mut self.has_excess) && entries < LOG_KEPT_ENTRIES).then_some(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kept_size_follows_the_snapshot_for_any_mix_of_entries() {
        for (snapshot_mib, kept_mib) in [(0, 128), (100, 400), (4_000, 1_024)] {
            for sizes in [vec![1 << 20], [vec![2 << 20; 120], vec![11_000; 2_000]].concat()] {
                let (mut log, mut kept) = (LogRetention::default(), VecDeque::new());
                for bytes in sizes.into_iter().cycle().take(20_000) {
                    log.push(bytes, snapshot_mib << 20);
                    kept.push_back(bytes);
                    if let Some(limit) = log.take_entry_limit() {
                        kept.drain(..kept.len() - usize::try_from(limit).unwrap());
                    }
                }
                assert!((kept_mib..kept_mib + 32).contains(&(kept.iter().sum::<u64>() >> 20)));
            }
        }
    }

    #[test]
    fn small_entries_are_left_to_openraft() {
        let mut log = LogRetention::default();
        (0..500_000).for_each(|_| log.push(1_000, 0));
        assert_eq!(log.take_entry_limit(), None);
    }
}
