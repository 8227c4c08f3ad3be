//! A model of the cluster's request deduplication table.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use roster_core::model::RequestId;

use super::Position;

/// The retention period for request ids, measured on the replicated clock in the log rather than in real time. The API
/// guarantees 60 s. The extra 5 s cover retries that arrive in time, but are queued before they are proposed.
const RETENTION: Duration = Duration::from_secs(65);

/// Maps recent request ids to the log position of their first attempt.
#[derive(Debug, Default)]
pub(super) struct DedupTable {
    /// The request ids, oldest first, each with the replicated clock's reading when the request was applied.
    recent: VecDeque<(u64, RequestId)>,
    first_attempts: HashMap<RequestId, Position>,
}

impl DedupTable {
    /// Evicts expired ids.
    pub(super) fn evict(&mut self, clock_ns: u64) {
        let retention_ns = u64::try_from(RETENTION.as_nanos()).unwrap_or(u64::MAX);
        while let Some((applied_ns, id)) = self.recent.front()
            && applied_ns.saturating_add(retention_ns) < clock_ns
        {
            self.first_attempts.remove(id);
            self.recent.pop_front();
        }
    }

    /// Returns the log position of the request's first attempt. If the id is new, inserts it and returns `None`.
    pub(super) fn lookup_or_insert(&mut self, id: RequestId, clock_ns: u64, position: Position) -> Option<Position> {
        if let Some(first) = self.first_attempts.get(&id) {
            return Some(*first);
        }
        self.first_attempts.insert(id, position);
        self.recent.push_back((clock_ns, id));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_evicted_after_65_seconds() {
        let mut dedup = DedupTable::default();
        let retention_ns = 65_000_000_000;
        let id = RequestId::from_text("a");
        assert_eq!(dedup.lookup_or_insert(id, 7, 1), None);
        dedup.evict(7 + retention_ns);
        assert_eq!(dedup.lookup_or_insert(id, 7 + retention_ns, 2), Some(1));
        dedup.evict(8 + retention_ns);
        assert_eq!(dedup.lookup_or_insert(id, 8 + retention_ns, 3), None);
    }
}
