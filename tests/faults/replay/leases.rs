//! The history of every lease.

use std::collections::BTreeMap;

use super::Position;

/// The reason a lease ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LeaseEnd {
    /// The lease wasn't renewed in time.
    Expired,
    /// A client revoked the lease.
    Revoked,
    /// A dedicated lease ended because its instance was removed, moved to another lease or became permanent.
    Released,
}

/// The history of one lease.
#[derive(Clone, Debug)]
pub struct Lease {
    /// True for a dedicated lease, false for a shared lease.
    pub is_dedicated: bool,
    /// The log position and TTL (in milliseconds) of the grant and of each renewal.
    pub renewals: Vec<(Position, u64)>,
    /// The log position at which the lease ended, and the reason.
    pub end: Option<(Position, LeaseEnd)>,
}

/// The history of every lease, by id.
#[derive(Debug, Default)]
pub struct Leases {
    latest: BTreeMap<i64, Lease>,
    /// Ended leases whose id was later reused by a retried Grant.
    superseded: Vec<(i64, Lease)>,
    /// The log positions of renewals that failed with "not found", by lease id.
    failed_renewals: BTreeMap<i64, Vec<Position>>,
}

impl Leases {
    pub(super) fn record_grant(&mut self, id: i64, is_dedicated: bool, at: Position, ttl_ms: u64) {
        let lease = Lease {
            is_dedicated,
            renewals: vec![(at, ttl_ms)],
            end: None,
        };
        let former = self.latest.insert(id, lease);
        self.superseded.extend(former.map(|former| (id, former)));
    }

    pub(super) fn record_renewal(&mut self, id: i64, at: Position, ttl_ms: u64) {
        if let Some(lease) = self.latest.get_mut(&id) {
            lease.renewals.push((at, ttl_ms));
        }
    }

    pub(super) fn record_failed_renewal(&mut self, id: i64, at: Position) {
        self.failed_renewals.entry(id).or_default().push(at);
    }

    pub(super) fn record_end(&mut self, id: i64, at: Position, reason: LeaseEnd) {
        if let Some(lease) = self.latest.get_mut(&id) {
            lease.end = Some((at, reason));
        }
    }

    /// Returns the log positions at which renewing this lease failed with "not found".
    #[must_use]
    pub fn failed_renewals(&self, id: i64) -> &[Position] {
        self.failed_renewals.get(&id).map_or(&[], Vec::as_slice)
    }

    /// Returns the most recent lease with this id, if any.
    #[must_use]
    pub fn get(&self, id: i64) -> Option<&Lease> {
        self.latest.get(&id)
    }

    /// Returns every lease that has had this id, oldest first.
    pub fn all_with_id(&self, id: i64) -> impl Iterator<Item = &Lease> {
        let former = self.superseded.iter().filter(move |(former_id, _)| *former_id == id);
        former.map(|(_, lease)| lease).chain(self.get(id))
    }

    /// Returns the live leases, keyed by id, after a prefix of the log has been applied. `is_applied` returns true for
    /// the positions in that prefix.
    #[must_use]
    pub fn live(&self, is_applied: impl Fn(Position) -> bool) -> BTreeMap<i64, &Lease> {
        let former = self.superseded.iter().map(|(id, lease)| (*id, lease));
        let live = |(_, lease): &(i64, &Lease)| {
            let began = lease
                .renewals
                .first()
                .is_some_and(|(position, _)| is_applied(*position));
            began && !lease.end.is_some_and(|(position, _)| is_applied(position))
        };
        former.chain(self.iter()).filter(live).collect()
    }

    /// Iterates over the most recent lease for each id, in id order.
    pub fn iter(&self) -> impl Iterator<Item = (i64, &Lease)> {
        self.latest.iter().map(|(id, lease)| (*id, lease))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_lease_id_has_separate_lifetimes() {
        let mut leases = Leases::default();
        leases.record_grant(7, false, 2, 1_000);
        leases.record_end(7, 4, LeaseEnd::Expired);
        leases.record_grant(7, false, 6, 2_000);
        let ttl_at = |now: Position| {
            let live = leases.live(|position| position <= now);
            live.get(&7).map(|lease| lease.renewals[0].1)
        };
        assert_eq!([1, 2, 3].map(ttl_at), [None, Some(1_000), Some(1_000)]);
        assert_eq!([4, 5].map(ttl_at), [None, None]);
        assert_eq!([6, 9].map(ttl_at), [Some(2_000), Some(2_000)]);
    }
}
