//! A model of the cluster's request deduplication table.

use std::{
    collections::{HashMap, VecDeque},
    time::Duration,
};

use roster::{model::RequestId, registry::Settings};

use super::Position;

/// The retention of request ids, in lease time. It exceeds the 60 s that the API guarantees, because a retry that
/// arrives in time may be queued before it is proposed.
const REMEMBERED_FOR: Duration = Duration::from_secs(65);

/// The first attempts of recent requests.
#[derive(Debug, Default)]
pub(super) struct Remembered {
    /// The request ids with the lease time at which they were applied, oldest first.
    recent: VecDeque<(u64, RequestId)>,
    first: HashMap<RequestId, Position>,
}

impl Remembered {
    /// Evicts expired ids, then evicts the oldest ids until the table is within its size limit.
    pub(super) fn forget(&mut self, clock_ns: u64) {
        let most = usize::try_from(Settings::default().max_remembered_requests).unwrap_or(usize::MAX);
        let for_ns = u64::try_from(REMEMBERED_FOR.as_nanos()).unwrap_or(u64::MAX);
        while let Some((applied_ns, id)) = self.recent.front()
            && (applied_ns.saturating_add(for_ns) < clock_ns || self.recent.len() > most)
        {
            self.first.remove(id);
            self.recent.pop_front();
        }
    }

    /// Returns the log position of the request's first attempt. If the id is new, inserts it and returns `None`.
    pub(super) fn first_attempt(&mut self, id: RequestId, clock_ns: u64, position: Position) -> Option<Position> {
        if let Some(first) = self.first.get(&id) {
            return Some(*first);
        }
        self.first.insert(id, position);
        self.recent.push_back((clock_ns, id));
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_forgotten_after_65_seconds() {
        let mut remembered = Remembered::default();
        let remembered_ns = 65_000_000_000;
        let id = RequestId::of("a");
        assert_eq!(remembered.first_attempt(id, 7, 1), None);
        remembered.forget(7 + remembered_ns);
        assert_eq!(remembered.first_attempt(id, 7 + remembered_ns, 2), Some(1));
        remembered.forget(8 + remembered_ns);
        assert_eq!(remembered.first_attempt(id, 8 + remembered_ns, 3), None);
    }
}
