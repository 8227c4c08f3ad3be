//! Rejects implausibly high terms, so that another node can't exhaust the range of terms.
//!
//! Terms are durable and never decrease, so a single message with the largest term would prevent all further elections.
//! Limiting the increase per message isn't enough: with repeated messages, an attacker could drive the nodes' terms so
//! far apart that the nodes reject each other. All nodes therefore use the same absolute limit, which rises with the
//! wall clock. In normal operation, no term comes near the limit, even if the clock is wrong.

use std::time::{Duration, UNIX_EPOCH};

use tonic::Status;

use super::types::Vote;

/// Terms up to this value are accepted regardless of the clock. At ten elections per second, reaching it takes
/// thousands of years.
const TERM_LIMIT_BASE: u128 = 1 << 40;

/// Checks the vote in another node's request or response. Raft treats a rejected message as lost.
pub(super) fn check(vote: &Vote) -> Result<(), Status> {
    let term = vote.leader_id.term;
    if is_accepted(term, || UNIX_EPOCH.elapsed().unwrap_or_default()) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "term {term} is implausibly high: the sender is faulty, or this node's clock is far behind"
    )))
}

fn is_accepted(term: u64, unix_time: impl FnOnce() -> Duration) -> bool {
    let excess = u128::from(term).saturating_sub(TERM_LIMIT_BASE);
    excess == 0 || excess <= unix_time().as_millis()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ordinary_terms_do_not_depend_on_the_clock() {
        assert!(is_accepted(1 << 40, || unreachable!("the clock isn't read")));
    }

    #[test]
    fn election_is_possible_soon_after_the_highest_term() {
        let next = (1 << 40) + 5_001;
        assert!(!is_accepted(next, || Duration::from_millis(5_000)));
        assert!(is_accepted(next, || Duration::from_millis(5_001)));
    }
}
