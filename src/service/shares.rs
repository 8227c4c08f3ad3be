//! Prevents one token from exhausting a resource that all callers share (ADR 28).
//!
//! The rule is the same for each limit: a token's usage may not exceed the capacity that remains free. One token can
//! therefore use half of the capacity, and a second token can use half of the remainder. This module tracks each
//! token's usage of a node's resources. [`cluster_shares`](super::cluster_shares) tracks each token's usage of the
//! registry.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Identifies the holder of a share of a limit. Each token is a separate holder, and all anonymous callers count as a
/// single holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder(pub(super) u64);

/// Tracks each `Holder`'s usage of a limited resource. The counts are shared by all nodes that run in the same process.
#[derive(Debug)]
pub(super) struct Shares(Mutex<Usage>);

#[derive(Debug)]
struct Usage {
    /// The usage of each holder. Callers that are exempt from the per-token limit are counted under the key `None`.
    by_holder: BTreeMap<Option<Holder>, usize>,
    total: usize,
}

/// A guard that counts `amount` towards a token's share of a limit. Dropping the guard releases the amount.
#[derive(Debug)]
pub struct Share {
    shares: &'static Shares,
    holder: Option<Holder>,
    amount: usize,
}

impl Shares {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(Usage {
            by_holder: BTreeMap::new(),
            total: 0,
        }))
    }

    /// Adds `amount` to a holder's usage, unless the holder's new usage would exceed the remaining capacity (`limit`
    /// minus the new total usage of all holders). Always succeeds for an exempt caller (`holder` is `None`).
    pub(super) fn try_acquire(&'static self, holder: Option<Holder>, amount: usize, limit: usize) -> Option<Share> {
        let (share, held, total) = self.add(holder, amount);
        (holder.is_none() || held <= limit.saturating_sub(total)).then_some(share)
    }

    /// Adds `amount` to a holder's usage unconditionally. Returns the share, the holder's new usage and the new total.
    pub(super) fn add(&'static self, holder: Option<Holder>, amount: usize) -> (Share, usize, usize) {
        let Usage { by_holder, total } = &mut *self.0.lock();
        let (held, shares) = (by_holder.entry(holder).or_default(), self);
        *held += amount;
        *total += amount;
        (Share { shares, holder, amount }, *held, *total)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let Usage { by_holder, total } = &mut *self.shares.0.lock();
        *total -= self.amount;
        if let Some(held) = by_holder.remove(&self.holder).filter(|held| *held > self.amount) {
            by_holder.insert(self.holder, held - self.amount);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::iter;

    use super::*;

    #[test]
    fn each_token_gets_half_of_remaining_capacity() {
        static SHARES: Shares = Shares::new();
        let acquire = |holder| SHARES.try_acquire(holder, 10, 1_000);
        let take_all = |holder| Vec::from_iter(iter::from_fn(|| acquire(Some(Holder(holder)))));
        let shares = [1, 2, 3].map(take_all);
        assert_eq!(shares.each_ref().map(Vec::len), [50, 25, 12]);
        let exempt = SHARES.try_acquire(None, 400, 1_000).unwrap();
        drop(shares);
        assert_eq!(take_all(3).len(), 30);
        drop(exempt);
        assert!(SHARES.0.lock().by_holder.is_empty());
    }
}
