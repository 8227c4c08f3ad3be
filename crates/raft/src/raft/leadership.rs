//! Tracks the current term and leader, and publishes them to the other modules.

use std::sync::Arc;

use openraft::{
    Instant as _, ServerState, async_runtime::watch::WatchReceiver as _, metrics::RaftServerMetrics,
    type_config::alias::WatchReceiverOf,
};
use tokio::sync::watch;

use super::{
    DiskSpace, codec,
    shared::{SharedState, voters_of},
    types::{Leadership, LogId, Metrics, TypeConfig, Vote},
};
use crate::model::{Member, NodeId, Term};

/// A voter that lags by at most this many entries is considered caught up for a leadership transfer.
const SUCCESSOR_LAG_MAX: u64 = 1_000;

/// The part of openraft's server metrics that determines [`Leadership`] and the members. On a follower, the rest changes
/// with every append.
#[derive(Clone, Copy, PartialEq)]
struct CoreRole {
    vote: Vote,
    state: ServerState,
    leader: Option<u64>,
    configuration: Option<LogId>,
}

impl CoreRole {
    fn of(metrics: &RaftServerMetrics<TypeConfig>) -> Self {
        Self {
            vote: metrics.vote,
            state: metrics.state,
            leader: metrics.current_leader,
            configuration: *metrics.membership_config.log_id(),
        }
    }

    /// Waits for a different role. Returns `None` when openraft has stopped.
    async fn next(self, metrics: &mut WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>) -> Option<Self> {
        loop {
            metrics.changed().await.ok()?;
            let role = Self::of(&metrics.borrow_watched());
            if role != self {
                return Some(role);
            }
        }
    }
}

/// Publishes leadership changes, and keeps the peers' addresses in sync with the configuration. When openraft stops,
/// clears the leader and returns.
pub(super) async fn track_leadership(raft: Arc<SharedState>, leadership: watch::Sender<Leadership>) {
    let mut ticks = tokio::time::interval(raft.options.timings.heartbeat);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut server_metrics = raft.core.server_metrics();
    let mut full_metrics = raft.core.metrics();
    let mut term_start = raft.progress.term_start.subscribe();
    let mut members = Vec::new();
    let mut role = CoreRole::of(&server_metrics.borrow_watched());
    // `full_metrics` changes on every iteration of openraft's event loop, so wait for a new role in
    // `server_metrics`. However, openraft updates those first, so `full_metrics` may still be stale on wakeup. In that
    // case, `metrics_stale` makes the loop also wait for the next update of `full_metrics`.
    let mut metrics_stale = true;
    loop {
        let (current, current_members) = current_leadership(&raft, &full_metrics.borrow_and_update());
        raft.peers
            .set_voters(raft.metrics(|metrics| voters_of(&metrics.membership_config)));
        publish_if_changed(&leadership, current);
        if !current_members.is_empty() && members != current_members {
            raft.peers.set_members(&current_members);
            if !members.is_empty() {
                let names = |is_voter| {
                    let members = current_members.iter().filter(|member| member.voter == is_voter);
                    members.map(|member| member.name.as_str()).collect::<Vec<_>>().join(",")
                };
                tracing::info!(
                    target: "roster::raft::leadership",
                    voters = names(true),
                    learners = names(false),
                    "configuration changed"
                );
            }
            members = current_members;
        }
        tokio::select! {
            changed = role.next(&mut server_metrics) => match changed {
                Some(new_role) => {
                    role = new_role;
                    metrics_stale = true;
                }
                None => break,
            },
            _ = ticks.tick() => {}
            // Also wake up on contact with the leader, which doesn't always change the role: the metrics keep
            // reporting a leader while it is silent.
            () = raft.leader_contact.wait_for_new_contact() => {}
            Ok(()) = term_start.changed() => {}
            changed = full_metrics.changed(), if metrics_stale => match changed {
                Ok(()) => metrics_stale = false,
                Err(_) => break,
            },
        }
    }
    // openraft records why it stopped in `running_state`, unless it panicked.
    let error = match &full_metrics.borrow_watched().running_state {
        Err(openraft::errors::Fatal::Stopped) => None,
        Err(error) => Some(error.to_string()),
        Ok(()) => Some("the Raft core exited unexpectedly".to_owned()),
    };
    if let Some(error) = error {
        tracing::error!(target: "roster::raft::leadership", error = error, "raft failed");
        raft.options.fatal.report(error);
    }
    leadership.send_modify(|leadership| {
        leadership.leader = None;
        leadership.leader_member = None;
        leadership.lead = None;
    });
}

/// Returns this node's view of the leadership state and the member list.
fn current_leadership(raft: &SharedState, metrics: &Metrics) -> (Leadership, Vec<Member>) {
    let contact = raft.leader_contact.last();
    let is_unknown_leader =
        |term| term > metrics.current_term || (term == metrics.current_term && !metrics.vote.committed);
    let (term, leader, is_leader) = match contact {
        // If the disk is full, openraft can't store the new term, and its metrics keep reporting the old leader,
        // possibly this node. Trust the latest append instead.
        Some((sender, _)) if is_unknown_leader(sender.term) => (sender.term, Some(sender.node_id), false),
        _ => (metrics.current_term, metrics.current_leader, metrics.state.is_leader()),
    };
    // openraft keeps reporting an unresponsive leader until another one is elected. Callers that wait for a leader, or
    // forward requests to it, must not rely on a dead one.
    let is_alive = contact.is_some_and(|(sender, at)| {
        sender.term == term && Some(sender.node_id) == leader && at.elapsed() <= raft.options.timings.liveness_timeout()
    });
    let leader = leader.filter(|_| is_leader || is_alive).map(NodeId);
    let lead = *raft.progress.term_start.borrow();
    let members = codec::members_of(metrics.membership_config.membership());
    let leader_member = members.iter().find(|member| Some(member.node_id) == leader);
    let leadership = Leadership {
        term: Term(term),
        leader,
        leader_member: leader_member.cloned().map(Arc::new),
        lead: lead.filter(|lead| is_leader && lead.term.0 == term),
    };
    (leadership, members)
}

fn publish_if_changed(leadership: &watch::Sender<Leadership>, current: Leadership) {
    leadership.send_if_modified(|previous| {
        let modified = *previous != current;
        if previous.leader != current.leader || previous.term != current.term {
            match &current.leader_member {
                Some(leader) => tracing::info!(
                    target: "roster::raft::leadership",
                    leader = %leader.name,
                    term = current.term.0,
                    "leader elected"
                ),
                None if previous.leader.is_some() => tracing::info!(
                    target: "roster::raft::leadership",
                    term = current.term.0,
                    "no leader"
                ),
                None => {}
            }
        }
        *previous = current;
        modified
    });
}

/// Returns the best voter to take over the leadership, if this node is the leader. Among responsive voters, prefers
/// those with disk space, and then the one with the most up-to-date log.
pub(super) fn best_successor(raft: &SharedState) -> Option<u64> {
    let metrics = raft.core.metrics();
    let metrics = metrics.borrow_watched();
    let (matched, heartbeats) = (metrics.replication.as_ref()?, metrics.heartbeat.as_ref()?);
    let is_responsive = |id: &u64| {
        let sent_at = heartbeats.get(id).and_then(Option::as_ref);
        sent_at.is_some_and(|sent_at| sent_at.elapsed() <= raft.options.timings.election_max)
    };
    let matched = |id: &u64| matched.get(id).copied().flatten().map_or(0, |matched| matched.index());
    let min_index = metrics.last_log_index.unwrap_or(0).saturating_sub(SUCCESSOR_LAG_MAX);
    // During a membership change, only consider the voters in the new configuration.
    let voters = metrics.membership_config.membership().get_joint_config().last()?;
    let others = voters
        .iter()
        .copied()
        .filter(|id| *id != metrics.id && is_responsive(id));
    others.max_by_key(|id| {
        let space = raft.disks.reported_space(*id);
        let has_space = space.is_some_and(|space| space < DiskSpace::Full);
        let can_write = space != Some(DiskSpace::Exhausted);
        (can_write, has_space && matched(id) >= min_index, matched(id))
    })
}
