//! Limits the size of the log that is kept behind a snapshot. openraft only limits its number of entries, and an entry
//! may have megabytes.

use std::collections::VecDeque;

use crate::model::LogIndex;

const KEPT_MAX_BYTES: u64 = 1 << 30;
/// The minimum growth of the log between two marks, which bounds their number.
const MARK_INTERVAL_BYTES: u64 = 16 << 20;

/// Marks in the log, oldest first. Each has an index, and the number of bytes that had been applied by then.
#[derive(Debug, Default)]
pub(super) struct LogRetention(VecDeque<(LogIndex, u64)>);

impl LogRetention {
    /// Notes the log's growth, and returns the index through which it should be purged, if any.
    pub(super) fn advance(&mut self, applied: LogIndex, applied_bytes: u64) -> Option<LogIndex> {
        let marks = &mut self.0;
        if marks
            .back()
            .is_none_or(|(_, bytes)| applied_bytes - bytes >= MARK_INTERVAL_BYTES)
        {
            marks.push_back((applied, applied_bytes));
        }
        let old = marks.partition_point(|(_, bytes)| applied_bytes - bytes >= KEPT_MAX_BYTES);
        marks.drain(..old).next_back().map(|(index, _)| index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_is_purged_one_limit_behind() {
        let mut retention = LogRetention::default();
        let mut advance = |index| retention.advance(LogIndex(index), index * KEPT_MAX_BYTES / 2);
        let purged = [1, 2, 3, 3, 7].map(|index| advance(index).map(|index| index.0));
        assert_eq!(purged, [None, None, Some(1), None, Some(3)]);
    }
}
