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

use parking_lot::Mutex;
use rand::Rng as _;
use tokio::{
    sync::{Notify, mpsc},
    time::Instant,
};

use super::{Metrics, handle::SharedState};

/// The delay between the expiry of the leader's lease on this node and the first election attempt.
const LEASE_EXPIRY_MARGIN: Duration = Duration::from_millis(5);
/// The delay between the election attempts of successive voters. It is about as long as one election takes.
const ELECTION_STAGGER: Duration = Duration::from_millis(60);
/// Voters beyond this position in the election order don't wait any longer.
const ELECTION_RANK_MAX: u32 = 4;
/// The range of the random delay between two attempts, in milliseconds.
const RETRY_DELAY_MS: std::ops::RangeInclusive<u64> = 20..=35;
/// The initial backoff between election attempts after a member has started.
const STARTUP_BACKOFF: Duration = Duration::from_millis(200);
/// A leader that is silent for longer than this may be presumed dead. If it then sends another append, that counts as
/// new contact and wakes [`LeaderContact::wait_for_new_contact`].
const CONTACT_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum number of queued notifications about closed connections. Further notifications are redundant and are
/// dropped.
const CLOSED_CONNECTION_QUEUE_CAPACITY: usize = 16;

/// A leader and its term, as identified by an append request that it sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Leader {
    pub(super) term: u64,
    pub(super) node_id: u64,
}

/// The latest contact with a leader.
#[derive(Debug)]
pub(super) struct LeaderContact {
    last: Mutex<Option<(Leader, Instant)>>,
    new_contact: Notify,
    closed_connections: mpsc::Sender<Leader>,
}

impl LeaderContact {
    pub(super) fn new() -> (Self, mpsc::Receiver<Leader>) {
        let (sender, receiver) = mpsc::channel(CLOSED_CONNECTION_QUEUE_CAPACITY);
        let contact = Self {
            last: Mutex::default(),
            new_contact: Notify::new(),
            closed_connections: sender,
        };
        (contact, receiver)
    }

    pub(super) fn record_append(&self, leader: Leader) {
        let mut last = self.last.lock();
        if last.is_none_or(|(last_leader, _)| last_leader.term <= leader.term) {
            let previous = last.replace((leader, Instant::now()));
            if previous.is_none_or(|(last_leader, at)| last_leader != leader || at.elapsed() > CONTACT_TIMEOUT) {
                self.new_contact.notify_one();
            }
        }
    }

    /// Waits for an append from a new leader, or from a leader that had been silent for [`CONTACT_TIMEOUT`]. Only one
    /// task may call this.
    pub(super) async fn wait_for_new_contact(&self) {
        self.new_contact.notified().await;
    }

    pub(super) fn connection_closed(&self, leader: Leader) {
        // If the queue is full, an election is already about to be requested.
        let _ = self.closed_connections.try_send(leader);
    }

    /// Returns the highest-term leader that this node has heard from, and the time of its last append.
    pub(super) fn last(&self) -> Option<(Leader, Instant)> {
        *self.last.lock()
    }
}

/// Requests elections whenever a connection from the leader closes. Runs until the node stops.
pub(super) async fn handle_closed_connections(raft: Arc<SharedState>, mut closed: mpsc::Receiver<Leader>) {
    while let Some(leader) = closed.recv().await {
        request_elections(&raft, leader).await;
        while closed.try_recv().is_ok_and(|other| other.term <= leader.term) {}
    }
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

/// Requests early elections whenever a member starts. After `election_max`, the regular election timeouts take over.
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
            tracing::debug!(term, "no leader: requesting an election");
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

/// Returns this node's position in the election order of the voters other than the leader. The order changes with each
/// term. Returns `None` if this node isn't a voter, or is the leader itself.
fn election_rank(metrics: &Metrics, leader: Leader) -> Option<u32> {
    let voters = metrics.membership_config.voter_ids();
    let candidates: Vec<u64> = voters.filter(|&id| id != leader.node_id).collect();
    let position = candidates.iter().position(|&id| id == metrics.id)? as u64;
    let rank = (position + leader.term) % candidates.len() as u64;
    u32::try_from(rank).ok()
}
