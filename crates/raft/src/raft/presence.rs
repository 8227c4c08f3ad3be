//! Calls the members with which this node exchanges no heartbeats, and compares logs with them.
//!
//! A member that has lost its disk learns from these calls that its cluster still exists, and doesn't found another one
//! (docs/design/members.md). A member whose disk was rolled back learns that it has lost entries
//! (docs/design/members.md).

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::Instant as _;
use tokio::{sync::mpsc, time::Instant};

use super::{configuration::since_contact, shared::SharedState, types::Metrics};
use crate::{
    model::{NodeId, limits::MEMBERS_MAX},
    peer::LogReport,
};

/// The maximum number of received reports that wait for their check. Members repeat their reports.
pub(super) const QUEUE_CAPACITY: usize = MEMBERS_MAX;
/// The bounds of the time for which a node that has just started waits for voters that don't answer.
const START_CHECK_MIN: Duration = Duration::from_secs(1);
const START_CHECK_MAX: Duration = Duration::from_secs(5);

/// The questions of a node that has just started. They end when all other voters have answered, when a leader with a
/// quorum has answered, or after a timeout.
pub(super) struct StartCheck {
    unanswered: BTreeSet<NodeId>,
    deadline: Instant,
}

impl StartCheck {
    pub(super) fn begin(raft: &SharedState) -> Self {
        let voters: Vec<u64> = raft.metrics(|metrics| metrics.membership_config.voter_ids().collect());
        let timeout = raft.options.timings.liveness_timeout();
        let check = Self {
            unanswered: voters
                .into_iter()
                .map(NodeId)
                .filter(|id| *id != raft.node_id)
                .collect(),
            deadline: Instant::now() + timeout.clamp(START_CHECK_MIN, START_CHECK_MAX),
        };
        if check.unanswered.is_empty() {
            raft.standing.checked.cancel();
        }
        check
    }

    fn record_answer(&mut self, raft: &SharedState, from: NodeId, report: &LogReport) {
        self.unanswered.remove(&from);
        if self.unanswered.is_empty() || report.leads_quorum {
            Self::finish(raft);
        }
    }

    fn finish(raft: &SharedState) {
        if !raft.standing.checked.is_cancelled() {
            raft.standing.checked.cancel();
            raft.member_started.notify_one();
        }
    }
}

/// Runs until the future is dropped, also while this node is quarantined. `incoming` has the reports in the calls of
/// other members.
pub(super) async fn exchange_reports(
    raft: Arc<SharedState>,
    mut start_check: StartCheck,
    mut incoming: mpsc::Receiver<(NodeId, LogReport)>,
) {
    let mut ticks = tokio::time::interval(raft.options.timings.heartbeat);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut calls, mut pending) = (FuturesUnordered::new(), BTreeSet::new());
    let raft = &*raft;
    let call = async |id| (id, raft.peers.show_presence(id, raft.report_for(id)).await);
    loop {
        let (from, report) = tokio::select! {
            biased;
            Some((id, result)) = calls.next() => {
                pending.remove(&id);
                let Ok(report) = result else { continue };
                raft.record_condition(id, &report);
                (id, report)
            }
            Some(received) = incoming.recv() => received,
            () = tokio::time::sleep_until(start_check.deadline), if !raft.standing.checked.is_cancelled() => {
                StartCheck::finish(raft);
                continue;
            }
            _ = ticks.tick() => {
                let ids = raft.metrics(|metrics| members_to_call(raft, metrics));
                calls.extend(ids.into_iter().filter(|id| pending.insert(*id)).map(call));
                continue;
            }
        };
        raft.check_report(from, &report).await;
        start_check.record_answer(raft, from, &report);
    }
}

/// Returns all other members if there is no working leader. A working leader calls those that are silent.
fn members_to_call(raft: &SharedState, metrics: &Metrics) -> Vec<NodeId> {
    let is_recent = |silence: Option<Duration>| silence.is_some_and(|it| it <= 2 * raft.options.timings.heartbeat);
    let ids = metrics.membership_config.nodes().map(|(id, _)| NodeId(*id));
    let others = ids.filter(|id| *id != raft.node_id);
    if metrics.state.is_leader() {
        let has_quorum = is_recent(metrics.last_quorum_acked.map(|at| at.elapsed()));
        others
            .filter(|id| !(has_quorum && is_recent(since_contact(metrics, id.0))))
            .collect()
    } else if is_recent(raft.leader_contact.last().map(|(_, at)| at.elapsed())) {
        Vec::new()
    } else {
        others.collect()
    }
}
