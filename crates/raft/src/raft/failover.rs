//! Requests elections early, so that the cluster doesn't have to wait for a random election timeout.
//!
//! When a connection from the leader closes, the leader has probably died. The node then requests an election as soon
//! as the *leader lease* has expired. This lease is part of openraft's election protocol, and is unrelated to the
//! registry's leases.
//!
//! A voter rejects all candidates until the leader's lease expires, and every append that the voter receives extends
//! that lease. The node therefore makes its first attempt just after the lease has expired locally, and retries because
//! the lease may expire later on other voters. Voters stagger their attempts to avoid a split vote. Each attempt starts
//! with a pre-vote, so it doesn't disturb a leader that is still alive.
//!
//! Elections are also requested when any member, including this node, starts up while there is no leader.

use std::{sync::Arc, time::Duration};

use rand::Rng as _;
use tokio::{sync::mpsc, time::Instant};

use super::{leader_contact::Leader, shared::SharedState, types::Metrics};

/// The delay between the expiry of the leader's lease on this node and the first election attempt.
const LEASE_EXPIRY_MARGIN: Duration = Duration::from_millis(5);
/// The delay between the election attempts of successive voters. It is about as long as one election takes.
const ELECTION_STAGGER: Duration = Duration::from_millis(60);
/// The cap on a voter's rank in the election order. All voters at or beyond this rank have the same delay.
const ELECTION_RANK_MAX: u32 = 4;
/// The range of the random delay between two attempts, in milliseconds.
const RETRY_DELAY_MS: std::ops::RangeInclusive<u64> = 20..=35;
/// The initial backoff between election attempts after a member has started.
const STARTUP_BACKOFF: Duration = Duration::from_millis(200);

/// Requests elections whenever a connection from the leader closes. Runs until the node stops.
pub(super) async fn handle_closed_connections(raft: Arc<SharedState>, mut closed: mpsc::Receiver<Leader>) {
    let mut handled = None;
    while let Some(leader) = next_disconnected_leader(&mut closed, handled).await {
        request_elections(&raft, leader).await;
        handled = Some(leader);
    }
}

/// Waits until a leader's connection closes, and returns that leader. `handled` is the leader from the most recently
/// handled disconnect. Discards any already queued notifications for that leader's term or an earlier term.
async fn next_disconnected_leader(closed: &mut mpsc::Receiver<Leader>, handled: Option<Leader>) -> Option<Leader> {
    while let Ok(leader) = closed.try_recv() {
        if handled.is_none_or(|handled| leader.term > handled.term) {
            return Some(leader);
        }
    }
    closed.recv().await
}

/// Requests elections until the leader is replaced or turns out to be alive, or until the regular election timeouts
/// take over.
async fn request_elections(raft: &SharedState, leader: Leader) {
    let timings = raft.options.timings;
    let closed_at = Instant::now();
    let lease = timings.election_max;
    let deadline = closed_at + 3 * timings.election_max;
    let Some(rank) = raft.metrics(|metrics| election_rank(metrics, leader)) else {
        return;
    };
    while let Some((last, at)) = raft.leader_contact.last() {
        let has_live_leader = last != leader || at > closed_at + 2 * timings.heartbeat;
        let term_changed = raft.metrics(|metrics| metrics.current_term) != leader.term;
        if has_live_leader || term_changed || Instant::now() >= deadline {
            return;
        }
        let attempt_at = at + lease + LEASE_EXPIRY_MARGIN + ELECTION_STAGGER * rank.min(ELECTION_RANK_MAX);
        if Instant::now() < attempt_at {
            tokio::time::sleep_until(attempt_at).await;
            continue;
        }
        tracing::debug!(
            target: "roster::raft::failover",
            leader = leader.node_id,
            term = leader.term,
            "connection from leader closed: requesting an election"
        );
        if raft.core.trigger().elect(true).await.is_err() {
            return;
        }
        let delay_ms = rand::rng().random_range(RETRY_DELAY_MS);
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
    }
}

/// Requests early elections whenever a member starts. Stops trying once `election_max` has elapsed, and relies on the
/// regular election timeouts from then on.
pub(super) async fn handle_started_members(raft: Arc<SharedState>) {
    raft.member_started.notified().await;
    loop {
        let elections = tokio::time::timeout(raft.options.timings.election_max, elect_while_leaderless(&raft));
        tokio::select! {
            _ = elections => raft.member_started.notified().await,
            () = raft.member_started.notified() => {}
        }
    }
}

/// Requests elections while there is no leader: first after a delay staggered by node id, then with exponential
/// backoff. One attempt isn't enough: the vote may be split, or the other voters may not be ready yet.
async fn elect_while_leaderless(raft: &SharedState) {
    let current_term = || raft.metrics(|metrics| metrics.current_term);
    // Even the voter with the lowest id waits, because an append from a leader may be about to arrive.
    let mut delay = ELECTION_STAGGER * (1 + raft.metrics(count_voters_with_lower_id).min(ELECTION_RANK_MAX));
    let mut backoff = STARTUP_BACKOFF;
    loop {
        let term = current_term();
        tokio::time::sleep(delay).await;
        // Skip this attempt if the term changed during the sleep, because an election is already in progress.
        if raft.leadership.borrow().leader.is_none() && current_term() == term {
            tracing::debug!(target: "roster::raft::failover", term, "no leader: requesting an election");
            if raft.core.trigger().elect(true).await.is_err() {
                return;
            }
        }
        delay = rand::rng().random_range(backoff..2 * backoff);
        backoff += backoff / 2;
    }
}

fn count_voters_with_lower_id(metrics: &Metrics) -> u32 {
    let voters = metrics.membership_config.voter_ids();
    voters.map(|id| u32::from(id < metrics.id)).sum()
}

/// Returns this node's position in the order in which the voters, excluding the leader, start elections. The order
/// rotates with each term. Returns `None` if this node isn't a voter, or is the leader itself.
fn election_rank(metrics: &Metrics, leader: Leader) -> Option<u32> {
    let voters = metrics.membership_config.voter_ids();
    let candidates: Vec<u64> = voters.filter(|&id| id != leader.node_id).collect();
    let position = candidates.iter().position(|&id| id == metrics.id)? as u64;
    let rank = (position + leader.term) % candidates.len() as u64;
    u32::try_from(rank).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_connections_of_handled_leaders_are_skipped() {
        let (leader, (tx, mut closed)) = (|term| Leader { term, node_id: term }, mpsc::channel(4));
        for term in [2, 1, 3, 3] {
            tx.try_send(leader(term)).unwrap();
        }
        drop(tx);
        assert_eq!(
            next_disconnected_leader(&mut closed, Some(leader(2))).await,
            Some(leader(3))
        );
        assert_eq!(next_disconnected_leader(&mut closed, Some(leader(3))).await, None);
    }
}
