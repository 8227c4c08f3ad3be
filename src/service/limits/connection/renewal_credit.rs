//! The input that a connection may send to an overloaded node without waiting for a turn (docs/design/overload.md).
//!
//! Input is paced before it is parsed, so renewals look like any other bytes. A connection with thousands of leases
//! needs more than its turns beside a flood allow. Each confirmed renewal therefore pays for the bytes of the next one.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::limits::RENEWAL_IDS_MAX;

/// The credit for a request's frames and headers.
const REQUEST_BYTES: usize = 256;
/// The credit for a lease id in its longest form, which is a string in JSON.
const LEASE_ID_BYTES: usize = 24;
const CREDIT_MAX_BYTES: usize = REQUEST_BYTES + RENEWAL_IDS_MAX * LEASE_ID_BYTES;
/// Credit decays, so that connections with few leases can't save up for a burst.
const HALF_LIFE: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(in crate::service) struct RenewalCredit(Mutex<Balance>);

impl RenewalCredit {
    /// Adds the credit for a request in which this many leases have earned it.
    pub(in crate::service) fn earn(&self, lease_count: usize) {
        if lease_count > 0 {
            let mut balance = self.0.lock();
            balance.decay();
            balance.bytes = CREDIT_MAX_BYTES.min(balance.bytes + REQUEST_BYTES + lease_count * LEASE_ID_BYTES);
        }
    }

    /// Returns false, and spends nothing, if the credit doesn't cover all the bytes.
    pub(in crate::service) fn try_spend(&self, bytes: usize) -> bool {
        let mut balance = self.0.lock();
        balance.decay();
        let is_covered = bytes <= balance.bytes;
        if is_covered {
            balance.bytes -= bytes;
        }
        is_covered
    }
}

#[derive(Debug, Default)]
struct Balance {
    bytes: usize,
    halves_at: Option<Instant>,
}

impl Balance {
    fn decay(&mut self) {
        let now = Instant::now();
        while let Some(due) = self.halves_at.filter(|due| *due <= now && self.bytes > 0) {
            self.bytes /= 2;
            self.halves_at = Some(due + HALF_LIFE);
        }
        if self.bytes == 0 {
            self.halves_at = Some(now + HALF_LIFE);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_renewed_leases_earn_credit_up_to_the_largest_request() {
        let credit = RenewalCredit::default();
        credit.earn(0);
        assert!(!credit.try_spend(1));

        credit.earn(RENEWAL_IDS_MAX);
        credit.earn(RENEWAL_IDS_MAX);
        assert!(!credit.try_spend(CREDIT_MAX_BYTES + 1));
        assert!(credit.try_spend(CREDIT_MAX_BYTES));
        assert!(!credit.try_spend(1));
    }

    #[tokio::test(start_paused = true)]
    async fn credit_lasts_until_the_next_renewal_but_cannot_be_saved_up() {
        let credit = RenewalCredit::default();
        for _ in 0..1_000 {
            credit.earn(1);
            advance(HALF_LIFE / 2).await;
        }
        assert!(!credit.try_spend(4 * (REQUEST_BYTES + LEASE_ID_BYTES)));

        advance(1_000 * HALF_LIFE).await;
        credit.earn(RENEWAL_IDS_MAX);
        advance(HALF_LIFE).await;
        assert!(credit.try_spend(CREDIT_MAX_BYTES / 2));
        assert!(!credit.try_spend(1));
    }
}
