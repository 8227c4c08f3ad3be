//! Calls all members while the cluster has no working leader, whose heartbeats would do so.
//!
//! A member that has lost its disk learns from these calls that its cluster still exists, and doesn't found another one
//! (ADR 33).

use std::{collections::BTreeSet, sync::Arc};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::Instant as _;

use super::{shared::SharedState, types::Metrics};
use crate::model::NodeId;

/// Runs until the node stops.
pub(super) async fn call_members_while_leaderless(raft: Arc<SharedState>) {
    let mut ticks = tokio::time::interval(raft.options.timings.heartbeat);
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let (mut calls, mut pending) = (FuturesUnordered::new(), BTreeSet::new());
    let peers = &raft.peers;
    loop {
        tokio::select! {
            Some(id) = calls.next() => {
                pending.remove(&id);
            }
            _ = ticks.tick() => {
                let ids = raft.metrics(|metrics| members_to_call(&raft, metrics));
                calls.extend(ids.into_iter().filter(|id| pending.insert(*id)).map(|id| async move {
                    let _ = peers.show_presence(id).await;
                    id
                }));
            }
        }
    }
}

fn members_to_call(raft: &SharedState, metrics: &Metrics) -> Vec<NodeId> {
    let silence = match metrics.state.is_leader() {
        true => metrics.last_quorum_acked.map(|at| at.elapsed()),
        false => raft.leader_contact.last().map(|(_, at)| at.elapsed()),
    };
    if silence.is_some_and(|silence| silence <= 2 * raft.options.timings.heartbeat) {
        return Vec::new();
    }
    let ids = metrics.membership_config.nodes().map(|(id, _)| NodeId(*id));
    ids.filter(|id| *id != raft.node_id).collect()
}
