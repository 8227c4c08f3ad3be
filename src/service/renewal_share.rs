//! Limits the renewals that one token can have queued, so that it can't delay those of other tokens.
//!
//! All nodes of a process share these limits.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::model::{
    TokenName,
    limits::{RENEWAL_IDS_MAX, TOKENS_MAX},
};

/// The number of lease ids that one token may have queued.
const SHARE_IDS: usize = 2 * RENEWAL_IDS_MAX;
/// A request counts as at least this many ids.
const REQUEST_MIN_IDS: usize = 16;

static SHARES: Mutex<BTreeMap<TokenName, Arc<Semaphore>>> = Mutex::new(BTreeMap::new());

/// Waits until a token may queue a request with this many ids.
pub(super) async fn acquire(token: &TokenName, ids: usize) -> OwnedSemaphorePermit {
    let share = {
        let mut shares = SHARES.lock();
        if shares.len() >= 2 * TOKENS_MAX {
            shares.retain(|_, share| Arc::strong_count(share) > 1);
        }
        let share = shares.entry(token.clone());
        Arc::clone(share.or_insert_with(|| Arc::new(Semaphore::new(SHARE_IDS))))
    };
    let count = ids
        .clamp(REQUEST_MIN_IDS, SHARE_IDS)
        .try_into()
        .expect("the share is small");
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
