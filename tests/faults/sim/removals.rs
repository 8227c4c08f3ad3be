//! Checks that a removed node exits, and that no node exits because it wrongly believes it was removed (M5).

use std::{collections::BTreeMap, time::Duration};

use super::cluster::SimCluster;
use crate::check::REMOVED_EXIT_TIMEOUT;

/// Checks that removed nodes exit in time, and that no node exits because it wrongly believes it was removed.
#[derive(Default)]
pub(super) struct RemovalChecker {
    /// The time at which each removed node most recently became able to reach a member, keyed by node id and restart
    /// count.
    reachable_since: BTreeMap<(u64, u64), Duration>,
    /// The nodes that exited because they were removed. Maps each node id to the highest log index in the cluster at
    /// the time the exit was detected.
    pub(super) exits: BTreeMap<u64, u64>,
}

impl RemovalChecker {
    pub(super) fn check(&mut self, cluster: &SimCluster) -> Result<(), String> {
        let configurations = &cluster.invariants.configurations;
        for (node, machine) in cluster.machines.iter().enumerate() {
            let Some(id) = machine.id() else { continue };
            let removed_at = configurations.removed_at.get(&id).copied();
            if machine.knows_of_removal() {
                let last_index = *self.exits.entry(id).or_insert_with(|| cluster.last_index());
                if removed_at.unwrap_or(configurations.next_index) > last_index {
                    return Err(format!(
                        "M5: {} exited as removed, but was a member at least through index {last_index}",
                        machine.name
                    ));
                }
            } else if let (Some(removed_at), Some(running)) = (removed_at, machine.running()) {
                let process = (id, running.restart_count);
                if !can_learn_of_removal(cluster, node, &running.seeds, removed_at) {
                    self.reachable_since.remove(&process);
                    continue;
                }
                let since = *self.reachable_since.entry(process).or_insert(cluster.now());
                if cluster.now() - since > REMOVED_EXIT_TIMEOUT {
                    return Err(format!(
                        "M5: {} was removed at index {removed_at} and can reach a member since {since:?}, but is still \
                         running: {}",
                        machine.name,
                        cluster.describe_nodes()
                    ));
                }
            }
        }
        Ok(())
    }
}

/// Returns true if `node` can learn of its removal: one of its seeds is reachable and has applied the removal.
fn can_learn_of_removal(cluster: &SimCluster, node: usize, seeds: &[String], removed_at: u64) -> bool {
    cluster.machines.iter().enumerate().any(|(other, machine)| {
        let applied = machine.running().map(|it| it.node.raft().status().applied_index.0);
        other != node
            && applied >= Some(removed_at)
            && seeds.contains(&machine.peer_address())
            && cluster.can_reach(node, other)
            && cluster.can_reach(other, node)
    })
}
