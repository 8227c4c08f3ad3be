//! Limits the number of queued renewals per token, so that one token can't delay other tokens' renewals.

use super::shares::{Holder, Share};
use crate::{
    budget::{Budget, Rule},
    model::limits::RENEWAL_IDS_MAX,
};

/// The number of lease ids that one token may have queued.
const QUEUED_IDS_PER_TOKEN_MAX: usize = 2 * RENEWAL_IDS_MAX;
/// The minimum number of lease ids that a request is charged for, even if it contains fewer.
const REQUEST_MIN_IDS: usize = 16;

pub(in crate::service) struct RenewalShares(Budget<Holder>);

impl Default for RenewalShares {
    fn default() -> Self {
        Self(Budget::per_holder(Rule::Fixed(QUEUED_IDS_PER_TOKEN_MAX)))
    }
}

impl RenewalShares {
    pub(super) fn usage(&self) -> (&'static str, usize) {
        ("queued_renewals", self.0.used())
    }

    /// Waits until the token's share of the renewal queue has capacity for a request with `ids` lease ids, and reserves
    /// that capacity.
    pub(in crate::service) async fn acquire(&self, holder: Holder, ids: usize) -> Share {
        self.0.acquire(Some(holder), ids.max(REQUEST_MIN_IDS)).await
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn full_share_only_delays_its_own_token() {
        let shares = RenewalShares::default();
        let [flooder, other] = [1, 2].map(Holder);
        let try_acquire = |holder, ids| shares.acquire(holder, ids).now_or_never();
        let queued = [RENEWAL_IDS_MAX; 2].map(|ids| try_acquire(flooder, ids).unwrap());
        assert!(try_acquire(flooder, 1).is_none());
        assert!(try_acquire(other, RENEWAL_IDS_MAX).is_some());
        drop(queued);
        assert!(try_acquire(flooder, 1).is_some());
    }
}
