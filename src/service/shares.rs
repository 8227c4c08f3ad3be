//! Keeps one token from using up a limit that all callers share (ADR 28).
//!
//! The rule is the same for each limit: a token may not hold more than remains free. One token can therefore take half
//! of a limit, and a second one half of the rest. This module counts what tokens hold on a node, and
//! [`cluster_shares`](super::cluster_shares) what they hold in the registry.

use std::collections::BTreeMap;

use parking_lot::Mutex;

/// Stands for a token, or for all callers without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder(pub(super) u64);

/// The amounts of one limit that callers hold. All nodes of a process share them.
#[derive(Debug)]
pub(super) struct Shares(Mutex<Amounts>);

#[derive(Debug)]
struct Amounts {
    /// The callers that are exempt from the rule count as `None`.
    by_holder: BTreeMap<Option<Holder>, usize>,
    total: usize,
}

/// Counts towards a token's share until it is dropped.
#[derive(Debug)]
pub struct Share {
    shares: &'static Shares,
    holder: Option<Holder>,
    amount: usize,
}

impl Shares {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(Amounts {
            by_holder: BTreeMap::new(),
            total: 0,
        }))
    }

    /// Adds `amount` to what a token holds, unless that would be more than remains free of `limit`. Always succeeds for
    /// a caller that is exempt.
    pub(super) fn try_acquire(&'static self, holder: Option<Holder>, amount: usize, limit: usize) -> Option<Share> {
        let (share, held, total) = self.add(holder, amount);
        (holder.is_none() || held <= limit.saturating_sub(total)).then_some(share)
    }

    /// Adds `amount` to what a token holds. Also returns what the token and what all callers then hold.
    pub(super) fn add(&'static self, holder: Option<Holder>, amount: usize) -> (Share, usize, usize) {
        let Amounts { by_holder, total } = &mut *self.0.lock();
        let (held, shares) = (by_holder.entry(holder).or_default(), self);
        *held += amount;
        *total += amount;
        (Share { shares, holder, amount }, *held, *total)
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let Amounts { by_holder, total } = &mut *self.shares.0.lock();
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
    fn each_token_gets_half_of_what_the_others_have_left() {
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
