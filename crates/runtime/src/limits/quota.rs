//! Limits the connections of each remote address.

use std::net::IpAddr;

use crate::budget::{Budget, Rule, Share};

/// A limit for each remote address. Clones share their state.
///
/// Loopback addresses have no limit, because all clients of a local proxy appear to come from the same address.
#[derive(Clone, Debug)]
pub struct AddressQuota {
    budget: Budget<IpAddr>,
    limit: usize,
}

impl AddressQuota {
    pub fn new(limit: usize) -> Self {
        let budget = Budget::per_holder(Rule::Fixed(limit.max(1)));
        Self { budget, limit }
    }

    pub fn limit(&self) -> usize {
        self.limit
    }

    pub fn try_acquire(&self, address: IpAddr) -> Option<Share<IpAddr>> {
        let holder = Some(address).filter(|address| !address.is_loopback());
        self.budget.try_acquire(holder, 1).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_remote_address_has_its_own_limit() {
        let quota = AddressQuota::new(2);
        let acquire = |address: &str| quota.try_acquire(address.parse().unwrap());
        let mut permits = Vec::from_iter((0..3).filter_map(|_| acquire("10.0.0.1")));
        assert_eq!(permits.len(), 2);
        assert!(acquire("10.0.0.2").is_some());
        permits.pop();
        permits.extend(acquire("10.0.0.1"));
        permits.extend((0..3).filter_map(|_| acquire("127.0.0.1")));
        assert_eq!(permits.len(), 5);
        drop(permits);
        assert_eq!(quota.budget.used(), 0);
    }
}
