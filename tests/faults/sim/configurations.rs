//! Tracks the membership configurations in the leaders' logs, and checks them against the entries that each node has
//! synced to disk.
//!
//! - M1: a node id belongs to one data directory, and is never reused after the node's removal.
//! - M2: a configuration is only appended once a quorum has synced the previous one.
//! - M3: a learner is only promoted once it has synced the configuration that added it.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use roster_raft::raft::RaftStatus;

use super::{committed_log, machine::Machine};
use crate::{
    history::{Configuration, Payload, is_quorum},
    recorder::Recorder,
};

/// A membership entry.
#[derive(Clone, Debug)]
pub(super) struct ConfigurationEntry {
    pub(super) index: u64,
    pub(super) configuration: Configuration,
    record: Bytes,
}

impl ConfigurationEntry {
    /// Reads the entry at `index` of a machine's log. Returns `None` unless it is a membership entry.
    pub(super) fn read(machine: &Machine, index: u64) -> Option<Self> {
        let record = machine.disk.record_including_purged(index)?;
        let Payload::Membership(configuration) = committed_log::decode(machine, index, &record).payload else {
            return None;
        };
        Some(Self {
            index,
            configuration,
            record,
        })
    }

    /// Returns the ids of the nodes that have synced this entry.
    fn synced_node_ids(&self, machines: &[Machine]) -> BTreeSet<u64> {
        synced_node_ids(machines, self.index, |record| *record == self.record)
    }
}

/// Returns the ids of the nodes that have synced a matching entry at `index`, even if they have lost their disk since.
pub(super) fn synced_node_ids(machines: &[Machine], index: u64, matches: impl Fn(&[u8]) -> bool) -> BTreeSet<u64> {
    let mut ids = BTreeSet::new();
    for machine in machines {
        let replicas = machine.replicas();
        let synced = replicas.iter().filter(|replica| replica.has_synced(index, &matches));
        ids.extend(synced.filter_map(|replica| replica.id));
    }
    ids
}

/// The committed and pending membership configurations of a cluster.
pub(super) struct Configurations {
    /// The committed configurations in log order. The first is the initial one.
    committed: Vec<ConfigurationEntry>,
    /// The configurations that leaders have appended since the last committed configuration. They may never be
    /// committed.
    pending: Vec<ConfigurationEntry>,
    /// The index of the first entry that isn't known to be committed.
    pub(super) next_index: u64,
    /// The index of the configuration that removed each former member.
    pub(super) removed_at: BTreeMap<u64, u64>,
    /// Records entries in the history as they commit. Reading the logs at the end of the run isn't enough if nodes can
    /// be wiped, because every copy of an entry may be gone by then.
    recorder: Option<Recorder>,
    /// The number of checks performed by each checker.
    pub(super) checked: BTreeMap<&'static str, u64>,
}

impl Configurations {
    pub(super) fn new(initial: Configuration, recorder: Option<Recorder>) -> Self {
        Self {
            committed: vec![ConfigurationEntry {
                index: 0,
                configuration: initial,
                record: Bytes::new(),
            }],
            pending: Vec::new(),
            next_index: 0,
            removed_at: BTreeMap::new(),
            recorder,
            checked: BTreeMap::new(),
        }
    }

    /// Returns the newest committed configuration.
    pub(super) fn current(&self) -> &ConfigurationEntry {
        self.in_force_at(u64::MAX)
    }

    /// Returns the configurations that a leader may be using.
    pub(super) fn current_and_pending(&self) -> impl Iterator<Item = &Configuration> {
        let entries = [self.current()].into_iter().chain(&self.pending);
        entries.map(|entry| &entry.configuration)
    }

    /// Returns the voter sets that were required to commit the entry at `index`. A majority of each set must have
    /// synced the entry.
    pub(super) fn voters_at(&self, index: u64) -> &[BTreeSet<u64>] {
        let entry = self.in_force_at(index);
        let voters = &entry.configuration.voters;
        // An entry that follows a joint configuration might still be uncommitted when the leader appends the final
        // configuration. From then on, the leader counts only the new voters, so don't require a majority of the old
        // voters.
        let first = if entry.index == index { 0 } else { voters.len() - 1 };
        &voters[first..]
    }

    fn in_force_at(&self, index: u64) -> &ConfigurationEntry {
        &self.committed[self.committed.partition_point(|entry| entry.index <= index) - 1]
    }

    /// Reads the new entries of a leader's log, and checks the configurations among them.
    pub(super) fn scan_leader_log(
        &mut self,
        machines: &[Machine],
        leader: &Machine,
        status: &RaftStatus,
    ) -> Result<(), String> {
        let committed_index = status.committed_index.0;
        for index in self.next_index..=committed_index {
            if let (Some(recorder), Some(record)) = (&self.recorder, leader.disk.record_including_purged(index)) {
                committed_log::record_entry(leader, index, &record, recorder);
            }
            if let Some(entry) = ConfigurationEntry::read(leader, index) {
                self.commit(machines, entry)?;
            }
            self.next_index = index + 1;
        }
        let mut previous = self.in_force_at(committed_index).clone();
        for index in committed_index + 1..=leader.disk.last_index() {
            let Some(entry) = ConfigurationEntry::read(leader, index) else {
                continue;
            };
            if index > self.current().index && self.pending.iter().all(|known| known.record != entry.record) {
                self.check_change(machines, &previous, &entry)?;
                self.pending.push(entry.clone());
            }
            previous = entry;
        }
        Ok(())
    }

    fn commit(&mut self, machines: &[Machine], entry: ConfigurationEntry) -> Result<(), String> {
        if entry.index == 0 {
            self.committed[0] = entry;
            return Ok(());
        }
        let previous = self.current().clone();
        if self.pending.iter().all(|known| known.record != entry.record) {
            self.check_change(machines, &previous, &entry)?;
        }
        let removed = previous.configuration.members_missing_from(&entry.configuration);
        self.removed_at.extend(removed.map(|id| (id, entry.index)));
        self.pending.retain(|pending| pending.index > entry.index);
        self.committed.push(entry);
        Ok(())
    }

    fn check_change(
        &mut self,
        machines: &[Machine],
        previous: &ConfigurationEntry,
        next: &ConfigurationEntry,
    ) -> Result<(), String> {
        let (index, configuration) = (next.index, &next.configuration);
        for id in configuration.members_missing_from(&previous.configuration) {
            *self.checked.entry("M1").or_default() += 1;
            if let Some(removed_at) = self.removed_at.get(&id) {
                return Err(format!(
                    "M1: id {id} was removed at index {removed_at}, but index {index} reuses it: {configuration:?}"
                ));
            }
        }
        *self.checked.entry("M2").or_default() += 1;
        let holders = previous.synced_node_ids(machines);
        if !is_quorum(&previous.configuration.voters, &holders) {
            return Err(format!(
                "M2: a configuration was appended at index {index}, but only nodes {holders:?} have synced the one at \
                 index {}: {:?}",
                previous.index, previous.configuration
            ));
        }
        for id in configuration.promoted_since(&previous.configuration) {
            *self.checked.entry("M3").or_default() += 1;
            let mut earlier = self.committed.iter().chain([previous]);
            let added = earlier.find(|entry| entry.configuration.members.contains_key(&id));
            if !added.is_some_and(|added| added.synced_node_ids(machines).contains(&id)) {
                return Err(format!(
                    "M3: node {id} gets a vote at index {index}, but hasn't synced the configuration that made it a \
                     learner: {configuration:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Checks that no two data directories have the same id (M1).
pub(super) fn check_unique_ids(machines: &[Machine]) -> Result<(), String> {
    let mut owners = BTreeMap::new();
    for machine in machines {
        for id in machine
            .replicas()
            .iter()
            .filter(|it| !it.is_image)
            .filter_map(|it| it.id)
        {
            if let Some(other) = owners.insert(id, &machine.name) {
                return Err(format!(
                    "M1: data directories of {other} and {} both got id {id}",
                    machine.name
                ));
            }
        }
    }
    Ok(())
}
