//! The key under which the budgets and queues count a token's usage (docs/design/overload.md).

use crate::{budget, model::Token};

/// Identifies the holder of a share of a limit. Each token is a separate holder, and all anonymous callers count as a
/// single holder.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Holder(pub(super) u64);

impl Holder {
    pub(in crate::service) const ANONYMOUS: Self = Self(0);

    pub(in crate::service) fn of(token: &Token) -> Self {
        Self(token.as_lease_owner().0)
    }
}

/// A guard that counts an amount towards a token's share of a limit. Dropping the guard releases the amount.
pub type Share = budget::Share<Holder>;
