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

/// The amounts of one limit that tokens hold. All nodes of a process share them.
#[derive(Debug)]
pub(super) struct Shares(Mutex<Amounts>);

#[derive(Debug)]
struct Amounts {
    by_holder: BTreeMap<Holder, usize>,
    total: usize,
}

/// Counts towards a token's share until it is dropped.
#[derive(Debug)]
pub struct Share(Option<(&'static Shares, Holder, usize)>);

impl Shares {
    pub(super) const fn new() -> Self {
        Self(Mutex::new(Amounts {
            by_holder: BTreeMap::new(),
            total: 0,
        }))
    }

    /// Adds `amount` to what a token holds, unless that would be more than remains of `free`. A caller that isn't a
    /// holder always succeeds.
    pub(super) fn try_acquire(&'static self, holder: Option<Holder>, amount: usize, free: usize) -> Option<Share> {
        let Some(holder) = holder else {
            return Some(Share(None));
        };
        let mut amounts = self.0.lock();
        let held = amounts.by_holder.get(&holder).unwrap_or(&0) + amount;
        if held + amount > free {
            return None;
        }
        amounts.by_holder.insert(holder, held);
        amounts.total += amount;
        Some(Share(Some((self, holder, amount))))
    }

    pub(super) fn total(&self) -> usize {
        self.0.lock().total
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let Some((shares, holder, amount)) = self.0 else { return };
        let mut amounts = shares.0.lock();
        amounts.total -= amount;
        if let Some(held) = amounts.by_holder.remove(&holder).filter(|held| *held > amount) {
            amounts.by_holder.insert(holder, held - amount);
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
        let acquire = |holder| SHARES.try_acquire(holder, 10, 1_000 - SHARES.total());
        let take_all = |holder| Vec::from_iter(iter::from_fn(|| acquire(Some(Holder(holder)))));
        let shares = [1, 2, 3].map(take_all);
        assert_eq!(shares.each_ref().map(Vec::len), [50, 25, 12]);
        assert!(acquire(None).is_some());
        drop(shares);
        assert_eq!(take_all(3).len(), 50);
        assert!(SHARES.0.lock().by_holder.is_empty());
    }
}
