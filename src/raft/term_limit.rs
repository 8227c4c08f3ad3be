//! Keeps other nodes from using up the terms.
//!
//! Terms are durable and never decrease, so a single message with the largest term would prevent all further elections.
//! A limit on each jump would let an attacker move the nodes so far apart that they reject each other. So all nodes
//! have the same limit, which rises with the wall clock. Without an attack, no term comes near it, whatever the clock
//! shows.

use std::time::{Duration, UNIX_EPOCH};

use tonic::Status;

use super::types::Vote;

/// The limit if the clock shows 1970. Ten elections per second need thousands of years for this many terms.
const ALWAYS_ACCEPTED: u128 = 1 << 40;

/// Checks the vote in another node's request or response. Raft treats a rejected message as lost.
pub(super) fn check(vote: &Vote) -> Result<(), Status> {
    let term = vote.leader_id.term;
    if is_accepted(term, || UNIX_EPOCH.elapsed().unwrap_or_default()) {
        return Ok(());
    }
    Err(Status::failed_precondition(format!(
        "term {term} exceeds the limit for this node's clock"
    )))
}

fn is_accepted(term: u64, unix_time: impl FnOnce() -> Duration) -> bool {
    let excess = u128::from(term).saturating_sub(ALWAYS_ACCEPTED);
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
