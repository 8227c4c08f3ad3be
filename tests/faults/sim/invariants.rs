//! Checks three invariants while a simulation runs. A node's term and indexes never decrease, except for unsynced state
//! lost in a crash. No two nodes commit different entries at the same index. Committed entries are durable on a
//! quorum of disks, according to the configuration at their index.

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use roster_core::model::{LogIndex, Term};
use roster_raft::raft::Role;

use super::{
    configurations::{Configurations, check_unique_ids, synced_node_ids},
    disk::{Disk, WRITE_DELAY_MAX},
    machine::Machine,
    trace::{Trace, digest},
};
use crate::history::is_quorum;

/// Checks each node's state against earlier observations.
pub(super) struct InvariantChecker {
    /// The digest of the committed entry at each log index.
    committed: BTreeMap<u64, u64>,
    nodes: Vec<NodeObservation>,
    /// Each node's recent applied indexes, with timestamps. A `kill -9` may lose the writes made within
    /// [`WRITE_DELAY_MAX`] of the crash, so the samples go back at least that far.
    applied: Vec<VecDeque<(Duration, LogIndex)>>,
    /// The highest index that any node has committed.
    pub(super) max_committed_index: u64,
    pub(super) leaders: u64,
    pub(super) configurations: Configurations,
}

#[derive(Clone, Copy, Default)]
struct NodeObservation {
    restart_count: u64,
    term: Term,
    committed: LogIndex,
    applied: LogIndex,
    /// The lowest applied index that the node may have after a restart.
    min_applied: LogIndex,
    /// The index up to which this node's log has been compared with the other nodes' logs.
    compared: u64,
    last_leader_term: Term,
}

impl InvariantChecker {
    pub(super) fn new(nodes: usize, configurations: Configurations) -> Self {
        Self {
            committed: BTreeMap::new(),
            nodes: vec![NodeObservation::default(); nodes],
            applied: vec![VecDeque::new(); nodes],
            max_committed_index: 0,
            leaders: 0,
            configurations,
        }
    }

    /// Forgets what a stopped node had stored.
    pub(super) fn record_wipe(&mut self, node: usize) {
        self.nodes[node] = NodeObservation::default();
    }

    /// Records a crash, in which the node may lose state that wasn't durable. If `old_writes_survive` is true, the node
    /// must recover everything it applied more than [`WRITE_DELAY_MAX`] before the crash.
    pub(super) fn record_crash(&mut self, node: usize, disk: &Disk, old_writes_survive: bool, now: Duration) {
        let applied = std::mem::take(&mut self.applied[node]);
        let mut before = applied.iter().rev().filter(|(at, _)| *at + WRITE_DELAY_MAX < now);
        let min_applied = before.next().map_or(LogIndex(0), |(_, applied)| *applied);
        self.nodes[node].min_applied = if old_writes_survive { min_applied } else { LogIndex(0) };
        self.nodes[node].term = Term(disk.durable_vote().map_or(0, |vote| vote.term));
    }

    /// Checks all running nodes.
    ///
    /// # Errors
    /// An invariant is violated. The message starts with the invariant's name.
    pub(super) fn check(&mut self, machines: &[Machine], now: Duration, trace: &Trace) -> Result<(), String> {
        check_unique_ids(machines)?;
        for (node, machine) in machines.iter().enumerate() {
            let Some(running) = machine.running() else { continue };
            let status = running.node.raft().status();
            let previous = self.nodes[node];
            if status.term < previous.term {
                return Err(format!(
                    "R1: the term of {} decreased from {} to {}",
                    machine.name, previous.term.0, status.term.0
                ));
            }
            let same_process = running.restart_count == previous.restart_count;
            if same_process && (status.committed_index < previous.committed || status.applied_index < previous.applied)
            {
                return Err(format!(
                    "R1: the commit index or the applied index of {} decreased: {status:?}",
                    machine.name
                ));
            }
            if !same_process && status.applied_index < previous.min_applied {
                return Err(format!(
                    "R1: {} was killed more than {WRITE_DELAY_MAX:?} after it had applied index {}, but restarted with \
                     {status:?}",
                    machine.name, previous.min_applied.0
                ));
            }
            let recent = &mut self.applied[node];
            recent.push_back((now, status.applied_index));
            while recent.get(1).is_some_and(|(at, _)| *at + WRITE_DELAY_MAX < now) {
                recent.pop_front();
            }
            // While a follower installs a snapshot, its log can still hold divergent entries below the commit index.
            // Compare a follower's log only up to its applied index.
            let covered = status.snapshot_index.map_or(0, |covered| covered.0);
            let from = if same_process {
                previous.compared.max(covered)
            } else {
                covered
            };
            let is_leader = status.role == Role::Leader;
            let through = if is_leader {
                status.committed_index
            } else {
                status.applied_index
            };
            self.check_agreement(machine, from + 1, through.0)?;
            let mut last_leader_term = previous.last_leader_term;
            if is_leader {
                if last_leader_term != status.term {
                    last_leader_term = status.term;
                    self.leaders += 1;
                    trace.record(format_args!("{} leads term {}", machine.name, status.term.0));
                }
                self.configurations.scan_leader_log(machines, machine, &status)?;
                self.check_quorum_synced(machines, machine, status.committed_index.0)?;
            }
            self.nodes[node] = NodeObservation {
                restart_count: running.restart_count,
                term: status.term,
                committed: status.committed_index,
                applied: status.applied_index,
                min_applied: LogIndex(0),
                compared: from.max(through.0),
                last_leader_term,
            };
        }
        Ok(())
    }

    /// Checks that a node's newly committed entries match what other nodes committed.
    fn check_agreement(&mut self, machine: &Machine, from: u64, through: u64) -> Result<(), String> {
        self.max_committed_index = self.max_committed_index.max(through);
        for index in from..=through {
            // Skip entries that were already purged or arrived in a snapshot.
            let Some(record) = machine.disk.record(index) else {
                continue;
            };
            let record = digest(&record);
            let known = *self.committed.entry(index).or_insert(record);
            if known != record {
                return Err(format!(
                    "D2: {} committed an entry at index {index} that differs from the entry on other nodes",
                    machine.name
                ));
            }
        }
        Ok(())
    }

    fn check_quorum_synced(&self, machines: &[Machine], leader: &Machine, index: u64) -> Result<(), String> {
        let Some(&record) = self.committed.get(&index) else {
            return Ok(());
        };
        let holders = synced_node_ids(machines, index, |bytes| digest(bytes) == record);
        let voters = self.configurations.voters_at(index);
        if is_quorum(voters, &holders) {
            return Ok(());
        }
        Err(format!(
            "D2: {} considers index {index} committed, but only nodes {holders:?} of {voters:?} have synced it",
            leader.name
        ))
    }
}
