//! Limits the number of queued renewals per token, so that one token can't delay other tokens' renewals.
//!
//! All nodes in a process share these limits.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::model::{
    TokenName,
    limits::{RENEWAL_IDS_MAX, TOKENS_MAX},
};

/// The number of lease ids that one token may have queued.
const QUEUED_IDS_PER_TOKEN_MAX: usize = 2 * RENEWAL_IDS_MAX;
/// The minimum number of lease ids that a request is charged for, even if it contains fewer.
const REQUEST_MIN_IDS: usize = 16;

static SHARES: Mutex<BTreeMap<TokenName, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

/// Waits until the token's share of the renewal queue has capacity for a request with `ids` lease ids, and reserves
/// that capacity.
pub(super) async fn acquire(token: &TokenName, ids: usize) -> OwnedSemaphorePermit {
    let share = {
        let mut shares = SHARES.lock();
        if shares.len() >= 2 * TOKENS_MAX {
            shares.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let share = shares.entry(token.clone());
        Arc::clone(share.or_insert_with(|| Arc::new(Semaphore::new(QUEUED_IDS_PER_TOKEN_MAX))))
    };
    let count = ids
        .clamp(REQUEST_MIN_IDS, QUEUED_IDS_PER_TOKEN_MAX)
        .try_into()
        .expect("QUEUED_IDS_PER_TOKEN_MAX fits in u32");
    share
        .acquire_many_owned(count)
        .await
        .expect("the semaphore is never closed")
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn full_share_only_delays_its_own_token() {
        let try_acquire = |name, ids| acquire(&TokenName::parse(name).unwrap(), ids).now_or_never();
        let queued = [RENEWAL_IDS_MAX; 2].map(|ids| try_acquire("flooder", ids).unwrap());
        assert!(try_acquire("flooder", 1).is_none());
        assert!(try_acquire("other", RENEWAL_IDS_MAX).is_some());
        drop(queued);
        assert!(try_acquire("flooder", 1).is_some());
    }
}
