//! Tracks which node leads in which term, and publishes it to the other modules.

use std::{sync::Arc, time::Duration};

use openraft::{Instant as _, async_runtime::watch::WatchReceiver as _};
use tokio::sync::watch;

use super::{
    Core, Role, Timings,
    apply_progress::ApplyProgress,
    codec,
    disk_space::{DiskSpace, Disks},
    failover::{Leader, LeaderContact},
    fatal::Fatal,
    status::role_of,
};
use crate::{
    model::{LeaseTime, Member, NodeId, Term},
    peer::Peers,
};

/// The maximum lag, in log entries, of a voter that can take over the leadership immediately.
const SUCCESSOR_LAG_MAX: u64 = 1_000;

/// A node's view of the leadership.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The node's term.
    pub term: Term,
    /// The leader of `term`, if known.
    pub leader: Option<NodeId>,
    /// The leader's entry in the configuration. It is kept here because every response header includes the leader.
    pub leader_member: Option<Arc<Member>>,
    /// Set while this node is the leader and has applied the first entry of its term. Until then, the node must not
    /// propose entries, because it doesn't know the current lease time.
    pub lead: Option<Lead>,
}

/// A term that this node is the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lead {
    /// The term.
    pub term: Term,
    /// The lease time at which the first entry of the term was applied.
    pub base: LeaseTime,
}

/// Publishes the leadership, and updates the peers' addresses from the configuration. When openraft stops, it publishes
/// that there is no leader, and returns.
pub(super) async fn track(
    core: Core,
    progress: Arc<ApplyProgress>,
    peers: std::sync::Arc<Peers>,
    leadership: watch::Sender<Leadership>,
    fatal: Fatal,
    (leader_contact, timings): (Arc<LeaderContact>, Timings),
) {
    // openraft keeps reporting an unresponsive leader until another one is elected. Callers that wait for a leader, or
    // forward requests to it, must not rely on a dead one.
    let is_alive = |term: Term, leader: NodeId| leader_contact.is_recent(term.0, leader.0, timings.liveness_timeout());
    let last_leader = || leader_contact.last().map(|(leader, _)| leader);
    let mut ticks = tokio::time::interval(timings.heartbeat);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut server_metrics = core.server_metrics();
    let mut full_metrics = core.metrics();
    let mut term_start = progress.term_start();
    let mut members = Vec::new();
    // The full metrics change on every iteration of openraft's core. Read them only when the server metrics, which
    // describe the leadership, have changed. openraft updates the full metrics last, so read them again after
    // their next change.
    let mut metrics_stale = true;
    loop {
        publish_if_changed(
            &mut full_metrics,
            &term_start,
            &leadership,
            &peers,
            &mut members,
            &is_alive,
            &last_leader,
        );
        tokio::select! {
            changed = server_metrics.changed() => match changed {
                Ok(()) => metrics_stale = true,
                Err(_) => break,
            },
            _ = ticks.tick() => {}
            // Leader contact may not change the Raft metrics: after a restart, the metrics already report the
            // leader that this node last voted for.
            () = leader_contact.new_contact() => {}
            changed = term_start.changed() => if changed.is_err() { break },
            changed = full_metrics.changed(), if metrics_stale => match changed {
                Ok(()) => metrics_stale = false,
                Err(_) => break,
            },
        }
    }
    // The core reports why it stopped, unless it panicked.
    let error = match &full_metrics.borrow_watched().running_state {
        Err(openraft::errors::Fatal::Stopped) => None,
        Err(error) => Some(error.to_string()),
        Ok(()) => Some("the Raft core exited unexpectedly".to_owned()),
    };
    if let Some(error) = error {
        tracing::error!(error = error, "raft failed");
        fatal.report(error);
    }
    leadership.send_modify(|leadership| {
        leadership.leader = None;
        leadership.leader_member = None;
        leadership.lead = None;
    });
}

/// Publishes the leadership if it has changed, and updates the peers' addresses if the configuration has changed.
fn publish_if_changed(
    full_metrics: &mut openraft::type_config::alias::WatchReceiverOf<super::types::TypeConfig, super::Metrics>,
    term_start: &watch::Receiver<Option<(Term, LeaseTime)>>,
    leadership: &watch::Sender<Leadership>,
    peers: &Peers,
    members: &mut Vec<Member>,
    is_alive: &impl Fn(Term, NodeId) -> bool,
    last_leader: &impl Fn() -> Option<Leader>,
) {
    let (current, current_members) = {
        let metrics = full_metrics.borrow_and_update();
        // While openraft waits for disk space to store its vote, the metrics still report the former leader, which may
        // be this node.
        let successor = last_leader().filter(|leader| leader.term > metrics.current_term);
        let term = Term(successor.map_or(metrics.current_term, |successor| successor.term));
        let is_leader = successor.is_none() && role_of(&metrics) == Role::Leader;
        let local_term_start = term_start
            .borrow()
            .filter(|(applied_term, _)| is_leader && *applied_term == term);
        let current_members = codec::members_of(metrics.membership_config.membership());
        let leader = successor
            .map(|successor| successor.node_id)
            .or(metrics.current_leader)
            .map(NodeId)
            .filter(|leader| is_leader || is_alive(term, *leader));
        let leader_member = current_members.iter().find(|member| Some(member.node_id) == leader);
        let current = Leadership {
            term,
            leader,
            leader_member: leader_member.cloned().map(Arc::new),
            lead: local_term_start.map(|(term, base)| Lead { term, base }),
        };
        (current, current_members)
    };
    leadership.send_if_modified(|previous| {
        let modified = *previous != current;
        if previous.leader != current.leader || previous.term != current.term {
            match &current.leader_member {
                Some(leader) => tracing::info!(leader = %leader.name, term = current.term.0, "leader elected"),
                None if previous.leader.is_some() => tracing::info!(term = current.term.0, "no leader"),
                None => {}
            }
        }
        *previous = current;
        modified
    });
    if !current_members.is_empty() && *members != current_members {
        peers.set_members(&current_members);
        *members = current_members;
    }
}

/// Returns the best voter to take over the leadership, if this node is the leader. Of the voters that respond, prefers
/// those with disk space, and then the one with the most up-to-date log.
pub(super) fn successor(core: &Core, disks: &Disks) -> Option<u64> {
    let max_ack_age = Duration::from_millis(core.config().election_timeout_max);
    let metrics = core.metrics();
    let metrics = metrics.borrow_watched();
    let (matched, heartbeats) = (metrics.replication.as_ref()?, metrics.heartbeat.as_ref()?);
    let is_responsive = |id: &u64| {
        let sent_at = heartbeats.get(id).and_then(Option::as_ref);
        sent_at.is_some_and(|sent_at| sent_at.elapsed() <= max_ack_age)
    };
    let matched = |id: &u64| matched.get(id).copied().flatten().map_or(0, |matched| matched.index());
    let min_index = metrics.last_log_index.unwrap_or(0).saturating_sub(SUCCESSOR_LAG_MAX);
    let voters = metrics.membership_config.voter_ids();
    let others = voters.filter(|id| *id != metrics.id && is_responsive(id));
    others.max_by_key(|id| {
        let space = disks.reported_space(*id);
        let has_space = space.is_some_and(|space| space < DiskSpace::Full);
        let can_write = space != Some(DiskSpace::Exhausted);
        (can_write, has_space && matched(id) >= min_index, matched(id))
    })
}
