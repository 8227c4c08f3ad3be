//! Limits the concurrent use of a resource, such as the number of open connections.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A limit, and its current usage. Clones share their state.
#[derive(Clone, Debug)]
pub struct Quota {
    permits: Arc<Semaphore>,
    limit: usize,
}

impl Quota {
    pub fn new(limit: usize) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(limit)),
            limit,
        }
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    pub(crate) fn used(&self) -> usize {
        self.limit - self.permits.available_permits()
    }

    /// Returns a permit, which counts towards the limit until it is dropped, or `None` if the limit is reached.
    pub(crate) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.permits).try_acquire_owned().ok()
    }

    /// Waits until a permit is available.
    pub(crate) async fn acquire(&self) -> OwnedSemaphorePermit {
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }
}

/// A limit for each remote address. Clones share their state.
///
/// Loopback addresses have no limit, because all clients of a local proxy appear to come from the same address.
#[derive(Clone, Debug)]
pub(crate) struct AddressQuota {
    used: Arc<Mutex<BTreeMap<IpAddr, usize>>>,
    limit: usize,
}

/// A permit that counts towards an IP address's limit while it is held.
pub(crate) struct AddressPermit(AddressQuota, IpAddr);

impl AddressQuota {
    pub(crate) fn new(limit: usize) -> Self {
        let used = Arc::default();
        Self { used, limit }
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit
    }

    pub(crate) fn try_acquire(&self, address: IpAddr) -> Option<AddressPermit> {
        let mut used = self.used.lock();
        if used.get(&address).is_some_and(|count| *count >= self.limit) && !address.is_loopback() {
            return None;
        }
        *used.entry(address).or_default() += 1;
        Some(AddressPermit(self.clone(), address))
    }
}

impl Drop for AddressPermit {
    fn drop(&mut self) {
        let Self(quota, address) = self;
        let mut used = quota.used.lock();
        if let Some(count @ 2..) = used.remove(address) {
            used.insert(*address, count - 1);
        }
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
        assert!(quota.used.lock().is_empty());
    }
}
