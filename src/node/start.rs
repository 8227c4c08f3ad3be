//! Creates a node, and starts its tasks.

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use tokio::sync::Notify;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Inner, Node, NodeParts,
    barrier::Barrier,
    clock::LeaderClock,
    format, promotion,
    proposer::Proposer,
    renewals::{RenewalBatcher, RenewalCounts},
    token_expiry,
    usage::Usage,
};

impl Node {
    /// Starts the node's tasks.
    pub fn start(parts: NodeParts) -> Self {
        let (proposer_task, proposer) = Proposer::new(
            parts.raft.clone(),
            parts.hub.clone(),
            parts.clock.clone(),
            parts.quorum_timeout,
        );
        let (renewal_queue, renewals) = RenewalBatcher::queue();
        let (read_queue, barrier) = Barrier::queue();
        let shutdown = CancellationToken::new();
        let node = Self(Arc::new(Inner {
            leadership: parts.raft.leadership(),
            leader_clock: LeaderClock::default(),
            proposer,
            renewals,
            renewal_counts: RenewalCounts::default(),
            barrier,
            health: ArcSwap::default(),
            disk_report: Default::default(),
            pins: Arc::default(),
            usage: Usage::default(),
            active_watches: Default::default(),
            check_in_requested: Notify::new(),
            datacenters: OnceLock::new(),
            role: OnceLock::new(),
            is_guarded: OnceLock::new(),
            stop_phase: Default::default(),
            started_at: parts.clock.now(),
            started_with_data: parts.hub.view().applied.0 > 0 || parts.hub.view().state.history_start().0 > 0,
            stop: shutdown.child_token(),
            shutdown,
            tasks: TaskTracker::new(),
            parts,
        }));
        let (tasks, pins, hub) = (&node.0.tasks, node.0.pins.clone(), node.hub().clone());
        let evict_pins = async move { pins.evict_periodically(|| hub.view().state.clone()).await };
        tasks.spawn(proposer_task.run(node.stopping()));
        tasks.spawn(RenewalBatcher::run(node.clone(), renewal_queue));
        tasks.spawn(Barrier::run(node.clone(), read_queue));
        tasks.spawn(node.stopping().run_until_cancelled_owned(format::upgrade(node.clone())));
        tasks.spawn(node.stopping().run_until_cancelled_owned(promotion::run(node.clone())));
        tasks.spawn(
            node.stopping()
                .run_until_cancelled_owned(token_expiry::run(node.clone())),
        );
        tasks.spawn(node.stopping().run_until_cancelled_owned(evict_pins));
        tasks.spawn(
            node.stopping()
                .run_until_cancelled_owned(stop_when_quarantined(node.clone())),
        );
        node
    }
}

async fn stop_when_quarantined(node: Node) {
    node.raft().wait_for_quarantine().await;
    node.0.stop.cancel();
}
