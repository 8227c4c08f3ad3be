//! Limits how often a lease earns credit for input, so that renewing one lease in a loop can't cover a flood
//! (docs/design/overload.md).

use std::time::Duration;

use foldhash::HashSet;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::model::{LeaseId, limits::TTL_MIN_MS};

/// Well below the renewal interval of the shortest lease, so that delays rarely put two renewals in one period.
const PERIOD: Duration = Duration::from_millis(TTL_MIN_MS / 10);

/// The leases that have earned credit in the current period, on any connection.
#[derive(Default)]
pub(in crate::service) struct CreditedLeases(Mutex<Period>);

#[derive(Default)]
struct Period {
    leases: HashSet<LeaseId>,
    ends_at: Option<Instant>,
}

impl CreditedLeases {
    /// Records renewed leases, and returns how many of them earn credit.
    pub(in crate::service) fn record(&self, renewed: impl IntoIterator<Item = LeaseId>) -> usize {
        let (mut period, now) = (self.0.lock(), Instant::now());
        if period.ends_at.is_none_or(|end| end <= now) {
            let expected_count = period.leases.len();
            period.leases.clear();
            period.leases.shrink_to(expected_count);
            period.ends_at = Some(now + PERIOD);
        }
        renewed.into_iter().filter(|id| period.leases.insert(*id)).count()
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lease_earns_once_per_period() {
        let leases = CreditedLeases::default();
        assert_eq!(leases.record([1; 1_000].map(LeaseId)), 1);
        advance(PERIOD / 2).await;
        assert_eq!(leases.record([1, 2, 3].map(LeaseId)), 2);
        advance(PERIOD / 2).await;
        assert_eq!(leases.record([1, 2, 3].map(LeaseId)), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn memory_is_freed_after_a_burst() {
        let leases = CreditedLeases::default();
        leases.record((1..=10_000).map(LeaseId));
        for _ in 0..2 {
            advance(PERIOD).await;
            leases.record([LeaseId(1)]);
        }
        assert!(leases.0.lock().leases.capacity() < 100);
    }
}
