//! Limits the use of a resource, in total and for each holder (docs/design/overload.md).

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A limited resource, such as streams or bytes, and its current usage. `H` identifies a holder, such as a token.
/// Clones share their state.
///
/// A caller that passes no holder is exempt from the [`Rule`], but not from the capacity.
#[derive(Clone, Debug)]
pub struct Budget<H = ()> {
    capacity: usize,
    exempt_size: usize,
    rule: Rule,
    free: Arc<Semaphore>,
    usage: Arc<Mutex<Usage<H>>>,
}

/// The limit for one holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rule {
    None,
    /// Each holder may use this amount.
    Fixed(usize),
    /// A holder's usage may not exceed the part of this amount that remains free. One holder can therefore use half of
    /// it, and a second holder can use half of the remainder.
    Remainder(usize),
}

/// The limit that a request would exceed. If it would exceed both, this is `Capacity`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exceeded {
    Capacity,
    Rule,
}

#[derive(Debug)]
struct Usage<H> {
    accounts: BTreeMap<Option<H>, Account>,
    total: usize,
}

#[derive(Debug)]
struct Account {
    /// The amount that the holder uses or waits for.
    held: usize,
    /// The unused part of a [`Rule::Fixed`].
    free: Option<Arc<Semaphore>>,
}

/// A guard that counts an amount towards a [`Budget`] until it is dropped.
#[derive(Debug)]
pub struct Share<H: Copy + Ord = ()> {
    of_capacity: Option<OwnedSemaphorePermit>,
    /// Boxed, because the agent keeps a share without a booking for each watched path.
    booking: Option<Box<Booking<H>>>,
}

/// An amount in a holder's account.
#[derive(Debug)]
struct Booking<H: Copy + Ord> {
    usage: Arc<Mutex<Usage<H>>>,
    holder: Option<H>,
    amount: usize,
    /// The usage of the holder and of all holders, right after the amount was added.
    held: usize,
    total: usize,
    free: Option<Arc<Semaphore>>,
    of_holder: Option<OwnedSemaphorePermit>,
}

impl<H: Copy + Ord> Budget<H> {
    pub fn new(capacity: usize) -> Self {
        Self {
            capacity,
            exempt_size: 0,
            rule: Rule::None,
            free: Arc::new(Semaphore::new(capacity)),
            usage: Arc::new(Mutex::new(Usage {
                accounts: BTreeMap::new(),
                total: 0,
            })),
        }
    }

    /// Creates a budget that only limits each holder.
    pub fn per_holder(rule: Rule) -> Self {
        Self::new(Semaphore::MAX_PERMITS).with_rule(rule)
    }

    #[must_use]
    pub fn with_rule(self, rule: Rule) -> Self {
        Self { rule, ..self }
    }

    /// Exempts amounts up to `exempt_size`, so that they still succeed when large ones have exhausted the budget.
    #[must_use]
    pub fn with_exempt_size(self, exempt_size: usize) -> Self {
        Self { exempt_size, ..self }
    }

    pub fn capacity(&self) -> usize {
        self.capacity
    }

    pub fn used(&self) -> usize {
        self.capacity - self.free.available_permits()
    }

    /// Reserves `amount`, or fails immediately.
    pub fn try_acquire(&self, holder: Option<H>, amount: usize) -> Result<Share<H>, Exceeded> {
        self.try_acquire_under(self.rule, holder, amount)
    }

    /// Like [`Self::try_acquire`], for a budget whose rule only the caller knows.
    pub fn try_acquire_under(&self, rule: Rule, holder: Option<H>, amount: usize) -> Result<Share<H>, Exceeded> {
        if amount <= self.exempt_size {
            return Ok(Share::default());
        }
        let mut booking = self.book(rule, holder, amount);
        // Check the rule first: a request that breaks it must not take capacity from others, not even briefly.
        if booking.as_mut().is_some_and(|booking| !booking.try_confirm(rule)) {
            let fits = amount <= self.free.available_permits();
            return Err(if fits { Exceeded::Rule } else { Exceeded::Capacity });
        }
        let of_capacity = Some(try_take(&self.free, amount).ok_or(Exceeded::Capacity)?);
        Ok(Share { of_capacity, booking })
    }

    /// Waits until `amount` is free, and reserves it. Waiters are served in order. An amount that could never be free
    /// reserves the whole capacity, or all that the holder may use.
    ///
    /// # Panics
    /// Panics under [`Rule::Remainder`], which can't be waited for.
    pub async fn acquire(&self, holder: Option<H>, amount: usize) -> Share<H> {
        assert!(
            !matches!(self.rule, Rule::Remainder(_)),
            "this rule needs `try_acquire`"
        );
        if amount <= self.exempt_size {
            return Share::default();
        }
        let mut booking = self.book(self.rule, holder, amount);
        if let (Rule::Fixed(limit), Some(booking)) = (self.rule, &mut booking)
            && let Some(free) = &booking.free
        {
            booking.of_holder = Some(take(free, amount.min(limit)).await);
        }
        let of_capacity = Some(take(&self.free, amount.min(self.capacity)).await);
        Share { of_capacity, booking }
    }

    /// Adds `amount` to the holder's account, unless there is no rule.
    fn book(&self, rule: Rule, holder: Option<H>, amount: usize) -> Option<Box<Booking<H>>> {
        let fixed_limit = match rule {
            Rule::None => return None,
            Rule::Fixed(limit) => holder.map(|_| limit.min(Semaphore::MAX_PERMITS)),
            Rule::Remainder(_) => None,
        };
        let Usage { accounts, total } = &mut *self.usage.lock();
        let account = accounts.entry(holder).or_insert_with(|| Account {
            held: 0,
            free: fixed_limit.map(|limit| Arc::new(Semaphore::new(limit))),
        });
        account.held += amount;
        *total += amount;
        Some(Box::new(Booking {
            usage: Arc::clone(&self.usage),
            holder,
            amount,
            held: account.held,
            total: *total,
            free: account.free.clone(),
            of_holder: None,
        }))
    }
}

impl Budget {
    /// Grows or shrinks a share of this budget to `amount`. After a failure, the share is unchanged.
    pub fn try_resize(&self, share: &mut Share, amount: usize) -> Result<(), Exceeded> {
        let mut permit = try_take(&self.free, amount.saturating_sub(share.amount())).ok_or(Exceeded::Capacity)?;
        if let Some(held) = share.of_capacity.take() {
            permit.merge(held);
        }
        share.of_capacity = permit.split(amount);
        Ok(())
    }
}

fn try_take(free: &Arc<Semaphore>, amount: usize) -> Option<OwnedSemaphorePermit> {
    Arc::clone(free).try_acquire_many_owned(amount.try_into().ok()?).ok()
}

async fn take(free: &Arc<Semaphore>, amount: usize) -> OwnedSemaphorePermit {
    let permit = Arc::clone(free)
        .acquire_many_owned(amount.try_into().unwrap_or(u32::MAX))
        .await;
    permit.expect("the semaphore is never closed")
}

impl<H: Copy + Ord> Share<H> {
    /// Returns the amount that counts towards the budget, which is 0 for an exempt size.
    pub fn amount(&self) -> usize {
        self.of_capacity.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// Returns the holder's whole usage at the time that it acquired this share. Only a budget with a rule counts it.
    pub fn holder_usage(&self) -> usize {
        self.booking.as_ref().map_or(0, |booking| booking.held)
    }
}

impl<H: Copy + Ord> Default for Share<H> {
    fn default() -> Self {
        Self {
            of_capacity: None,
            booking: None,
        }
    }
}

impl<H: Copy + Ord> Booking<H> {
    /// Returns false if the booking breaks `rule`. Under [`Rule::Fixed`], takes its part of the holder's limit.
    fn try_confirm(&mut self, rule: Rule) -> bool {
        match (rule, &self.free) {
            (Rule::Remainder(limit), _) if self.holder.is_some() => self.held <= limit.saturating_sub(self.total),
            (Rule::Fixed(_), Some(free)) => {
                self.of_holder = try_take(free, self.amount);
                self.of_holder.is_some()
            }
            _ => true,
        }
    }
}

impl<H: Copy + Ord> Drop for Booking<H> {
    fn drop(&mut self) {
        let Usage { accounts, total } = &mut *self.usage.lock();
        *total -= self.amount;
        match accounts.get_mut(&self.holder) {
            Some(account) if account.held > self.amount => account.held -= self.amount,
            _ => drop(accounts.remove(&self.holder)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{iter, pin::pin};

    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn each_holder_gets_half_of_remaining_capacity() {
        let budget = Budget::new(1_000).with_rule(Rule::Remainder(1_000));
        let take_all = |holder| Vec::from_iter(iter::from_fn(|| budget.try_acquire(Some(holder), 10).ok()));
        let shares = [1, 2, 3].map(take_all);
        assert_eq!(shares.each_ref().map(Vec::len), [50, 25, 12]);
        assert_eq!(budget.try_acquire(Some(1), 130).unwrap_err(), Exceeded::Rule);
        assert_eq!(budget.try_acquire(Some(1), 131).unwrap_err(), Exceeded::Capacity);
        drop(shares);
        let exempt = budget.try_acquire(None, 600).unwrap();
        assert_eq!(take_all(3).len(), 20);
        drop(exempt);
        assert!(budget.usage.lock().accounts.is_empty());
    }

    #[test]
    fn waiters_of_a_holder_keep_their_order_and_delay_nobody_else() {
        let budget = Budget::per_holder(Rule::Fixed(10));
        let first = budget.try_acquire(Some(1), 6).unwrap();
        let mut too_large = pin!(budget.acquire(Some(1), 99));
        assert!(too_large.as_mut().now_or_never().is_none());
        assert!(budget.acquire(Some(1), 1).now_or_never().is_none());
        assert!(budget.acquire(Some(2), 10).now_or_never().is_some());
        drop(first);
        assert!(too_large.now_or_never().is_some());
        assert!(budget.usage.lock().accounts.is_empty());
    }

    #[test]
    fn failed_resize_keeps_the_share() {
        let budget = Budget::new(10).with_exempt_size(2);
        let mut share = budget.try_acquire(None, 2).unwrap();
        assert_eq!(budget.used(), 0);
        for (amount, used) in [(10, 10), (11, 10), (4, 4)] {
            assert_eq!(budget.try_resize(&mut share, amount).is_ok(), amount == used);
            assert_eq!(budget.used(), used);
        }
    }
}
