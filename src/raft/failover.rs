//! Requests elections early, so that the cluster needn't wait for a random election timeout.
//!
//! When a connection from the leader closes, the leader has probably died. The node then requests an election as soon
//! as the leader's lease allows one.
//!
//! Voters reject all candidates until the lease that they granted has expired, counted from the last append that they
//! received. The node therefore makes its first attempt just after its own lease has expired, and retries because the
//! leases of other voters may expire later. Voters take turns to avoid a split vote. Each attempt starts with
//! a pre-vote, so it doesn't disturb a leader that is still alive.
//!
//! The node also requests elections if there is no leader after it or another member has started.

use std::{sync::Arc, time::Duration};

use openraft::async_runtime::watch::WatchReceiver as _;
use parking_lot::Mutex;
use rand::Rng as _;
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};

use super::{Core, Leadership, Timings};

/// The delay between the expiry of the leader's lease on this node and the first election attempt.
const MARGIN: Duration = Duration::from_millis(5);
/// The offset between the attempts of successive voters: about the duration of an election.
const TURN: Duration = Duration::from_millis(60);
/// The range of the random delay between two attempts, in milliseconds.
const RETRY_MS: std::ops::RangeInclusive<u64> = 20..=35;
/// The minimum delay before a node repeats an election that it requested after a member's start.
const STARTUP_BACKOFF: Duration = Duration::from_millis(200);
/// An append after a gap this long counts as a new contact, because the leader may have been presumed dead.
const SILENT: Duration = Duration::from_millis(500);
/// The maximum number of closed connections that wait to be handled. More would add no information.
const CLOSED_CONNECTIONS_MAX: usize = 16;

/// The sender and term of an append.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Leader {
    pub(super) term: u64,
    pub(super) node_id: u64,
}

/// The latest contact with a leader.
#[derive(Debug)]
pub(super) struct LeaderContact {
    last: Mutex<Option<(Leader, Instant)>>,
    /// Notified when an append arrives from a new leader, or from one that was silent.
    news: Notify,
    closed_connections: mpsc::Sender<Leader>,
}

impl LeaderContact {
    pub(super) fn new() -> (Self, mpsc::Receiver<Leader>) {
        let (departures, closed) = mpsc::channel(CLOSED_CONNECTIONS_MAX);
        let heard = Self {
            last: Mutex::default(),
            news: Notify::new(),
            closed_connections: departures,
        };
        (heard, closed)
    }

    /// Records that an append arrived from this leader.
    pub(super) fn heard(&self, leader: Leader) {
        let mut last = self.last.lock();
        if last.is_none_or(|(known, _)| known.term <= leader.term) {
            let before = last.replace((leader, Instant::now()));
            if before.is_none_or(|(known, at)| known != leader || at.elapsed() > SILENT) {
                self.news.notify_one();
            }
        }
    }

    /// Waits until an append arrives from a new leader, or from one that was silent. Only one task may wait.
    pub(super) async fn new_contact(&self) {
        self.news.notified().await;
    }

    /// Records that a connection from this leader closed.
    pub(super) fn connection_closed(&self, leader: Leader) {
        // The queue is full only if other closed connections are already waiting.
        let _full = self.closed_connections.try_send(leader);
    }

    /// Returns whether an append of this leader and term arrived within the last `silence`.
    pub(super) fn within(&self, term: u64, node_id: u64, silence: Duration) -> bool {
        let leader = Leader { term, node_id };
        self.last()
            .is_some_and(|(last, at)| last == leader && at.elapsed() <= silence)
    }

    /// Returns the leader of the latest term that has sent an append, and the time of its last append.
    pub(super) fn last(&self) -> Option<(Leader, Instant)> {
        *self.last.lock()
    }
}

/// Handles closed connections one after the other until the node stops.
pub(super) async fn handle_closed_connections(
    core: Core,
    heard: Arc<LeaderContact>,
    mut closed: mpsc::Receiver<Leader>,
    timings: Timings,
) {
    while let Some(leader) = closed.recv().await {
        request_elections(&core, &heard, leader, &timings).await;
        while closed.try_recv().is_ok_and(|other| other.term <= leader.term) {}
    }
}

/// Requests elections until the leader is replaced or turns out to be alive, or until the regular election timeouts
/// take over.
async fn request_elections(core: &Core, heard: &LeaderContact, leader: Leader, timings: &Timings) {
    let broke = Instant::now();
    let lease = timings.election_max;
    let give_up = broke + 3 * timings.election_max;
    let turn = match rank(core, leader) {
        Some(rank) => TURN * rank,
        None => return,
    };
    loop {
        let Some((last, at)) = heard.last() else { return };
        let lives = last != leader || at > broke + 2 * timings.heartbeat;
        let moved_on = core.metrics().borrow_watched().current_term != leader.term;
        if lives || moved_on || Instant::now() >= give_up {
            return;
        }
        let due = at + lease + MARGIN + turn;
        if Instant::now() < due {
            tokio::time::sleep_until(due).await;
            continue;
        }
        tracing::debug!(
            leader = leader.node_id,
            term = leader.term,
            "connection from leader closed: requesting an election"
        );
        if core.trigger().elect(true).await.is_err() {
            return;
        }
        let pause = rand::rng().random_range(RETRY_MS);
        tokio::time::sleep(Duration::from_millis(pause)).await;
    }
}

/// Requests elections after each start of a member, until the regular election timeouts take over.
pub(super) async fn handle_started_members(
    core: Core,
    leadership: watch::Receiver<Leadership>,
    member_started: Arc<Notify>,
    timings: Timings,
) {
    member_started.notified().await;
    loop {
        let elections = tokio::time::timeout(timings.election_max, elect_while_leaderless(&core, &leadership));
        tokio::select! {
            _ = elections => member_started.notified().await,
            () = member_started.notified() => {}
        }
    }
}

/// Requests an election in this node's turn, and again after growing delays, whenever there is no leader. One attempt
/// isn't enough: the vote may be split, or the other voters may not be ready yet.
async fn elect_while_leaderless(core: &Core, leadership: &watch::Receiver<Leadership>) {
    let current_term = || core.metrics().borrow_watched().current_term;
    // The first voter waits too, because an append from a leader may be about to arrive.
    let mut delay = TURN * (1 + voters_before(core));
    let mut backoff = STARTUP_BACKOFF;
    loop {
        let term = current_term();
        tokio::time::sleep(delay).await;
        // A new term means that an election is in progress.
        if leadership.borrow().leader.is_none() && current_term() == term {
            tracing::debug!(term, "no leader: requesting an election");
            if core.trigger().elect(true).await.is_err() {
                return;
            }
        }
        delay = rand::rng().random_range(backoff..2 * backoff);
        backoff += backoff / 2;
    }
}

/// Returns the number of voters whose id is lower than this node's.
fn voters_before(core: &Core) -> u32 {
    let metrics = core.metrics();
    let metrics = metrics.borrow_watched();
    let voters = metrics.membership_config.voter_ids();
    voters.map(|id| u32::from(id < metrics.id)).sum()
}

/// Returns this node's turn among the voters other than the leader. The order changes with each term. Returns `None` if
/// this node isn't a voter, or is the leader itself.
fn rank(core: &Core, leader: Leader) -> Option<u32> {
    let metrics = core.metrics();
    let metrics = metrics.borrow_watched();
    let left: Vec<u64> = metrics
        .membership_config
        .voter_ids()
        .filter(|&id| id != leader.node_id)
        .collect();
    let own = left.iter().position(|&id| id == metrics.id)? as u64;
    let turn = (own + leader.term) % left.len() as u64;
    u32::try_from(turn).ok()
}
