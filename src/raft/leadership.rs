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
    /// The leader of that term, if known.
    pub leader: Option<NodeId>,
    /// The leader's entry in the configuration. It is kept here because every response names the leader.
    pub leader_member: Option<Arc<Member>>,
    /// Set while this node leads and has applied the first entry of its term. Until then, the node must not
    /// propose entries, because it doesn't know the current lease time.
    pub lead: Option<Lead>,
}

/// A term that this node leads.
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
    (heard, timings): (Arc<LeaderContact>, Timings),
) {
    // openraft reports a leader that fell silent until another one is elected. Callers that wait for a leader, or
    // forward requests to it, must not rely on a dead one.
    let alive = |term: Term, leader: NodeId| heard.within(term.0, leader.0, timings.silence());
    let last_heard = || heard.last().map(|(leader, _)| leader);
    let mut ticks = tokio::time::interval(timings.heartbeat);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut server = core.server_metrics();
    let mut all = core.metrics();
    let mut opened = progress.opened();
    let mut members = Vec::new();
    // The full metrics change on every iteration of openraft's core. Read them only when the server metrics, which
    // describe the leadership, have changed. openraft updates the full metrics last, so read them again after
    // their next change.
    let mut look_again = true;
    loop {
        publish_if_changed(
            &mut all,
            &opened,
            &leadership,
            &peers,
            &mut members,
            &alive,
            &last_heard,
        );
        tokio::select! {
            changed = server.changed() => match changed {
                Ok(()) => look_again = true,
                Err(_core_gone) => break,
            },
            _ = ticks.tick() => {}
            // The leader can become known without a change of the metrics: after a restart, they already name the
            // leader that this node last voted for.
            () = heard.new_contact() => {}
            changed = opened.changed() => if changed.is_err() { break },
            changed = all.changed(), if look_again => match changed {
                Ok(()) => look_again = false,
                Err(_core_gone) => break,
            },
        }
    }
    // The core reports why it stopped, unless it panicked.
    let failed = match &all.borrow_watched().running_state {
        Err(openraft::errors::Fatal::Stopped) => None,
        Err(failed) => Some(failed.to_string()),
        Ok(()) => Some("the Raft core ended without a reason".to_owned()),
    };
    if let Some(failed) = failed {
        tracing::error!(error = failed, "raft failed");
        fatal.end(failed);
    }
    leadership.send_modify(|leadership| {
        leadership.leader = None;
        leadership.leader_member = None;
        leadership.lead = None;
    });
}

/// Publishes the leadership if it has changed, and updates the peers' addresses if the configuration has changed.
fn publish_if_changed(
    all: &mut openraft::type_config::alias::WatchReceiverOf<super::types::TypeConfig, super::Metrics>,
    opened: &watch::Receiver<Option<(Term, LeaseTime)>>,
    leadership: &watch::Sender<Leadership>,
    peers: &Peers,
    members: &mut Vec<Member>,
    alive: &impl Fn(Term, NodeId) -> bool,
    last_heard: &impl Fn() -> Option<Leader>,
) {
    let (now, configured) = {
        let metrics = all.borrow_and_update();
        // While openraft waits for disk space to store its vote, the metrics still name the former leader, which may be
        // this node.
        let successor = last_heard().filter(|heard| heard.term > metrics.current_term);
        let term = Term(successor.map_or(metrics.current_term, |successor| successor.term));
        let leads = successor.is_none() && role_of(&metrics) == Role::Leader;
        let own = opened.borrow().filter(|(opened, _)| leads && *opened == term);
        let configured = codec::members_of(metrics.membership_config.membership());
        let leader = successor
            .map(|successor| successor.node_id)
            .or(metrics.current_leader)
            .map(NodeId)
            .filter(|leader| leads || alive(term, *leader));
        let leading = configured.iter().find(|member| Some(member.node_id) == leader);
        let now = Leadership {
            term,
            leader,
            leader_member: leading.cloned().map(Arc::new),
            lead: own.map(|(term, base)| Lead { term, base }),
        };
        (now, configured)
    };
    leadership.send_if_modified(|known| {
        let modified = *known != now;
        if known.leader != now.leader || known.term != now.term {
            match &now.leader_member {
                Some(leader) => tracing::info!(leader = %leader.name, term = now.term.0, "leader elected"),
                None if known.leader.is_some() => tracing::info!(term = now.term.0, "no leader"),
                None => {}
            }
        }
        *known = now;
        modified
    });
    if !configured.is_empty() && *members != configured {
        peers.set_members(&configured);
        *members = configured;
    }
}

/// Returns the best voter to take over the leadership, if this node leads. Of the voters that respond, prefers those
/// with disk space, and then the one with the most up-to-date log.
pub(super) fn successor(core: &Core, disks: &Disks) -> Option<u64> {
    let lately = Duration::from_millis(core.config().election_timeout_max);
    let metrics = core.metrics();
    let metrics = metrics.borrow_watched();
    let (matched, heard) = (metrics.replication.as_ref()?, metrics.heartbeat.as_ref()?);
    let responds = |id: &u64| {
        let sent = heard.get(id).and_then(Option::as_ref);
        sent.is_some_and(|sent| sent.elapsed() <= lately)
    };
    let matched = |id: &u64| matched.get(id).copied().flatten().map_or(0, |matched| matched.index());
    let least = metrics.last_log_index.unwrap_or(0).saturating_sub(SUCCESSOR_LAG_MAX);
    let voters = metrics.membership_config.voter_ids();
    let others = voters.filter(|id| *id != metrics.id && responds(id));
    others.max_by_key(|id| {
        let space = disks.reported(*id);
        let has_space = space.is_some_and(|space| space < DiskSpace::Full);
        let can_write = space != Some(DiskSpace::Exhausted);
        (can_write, has_space && matched(id) >= least, matched(id))
    })
}
