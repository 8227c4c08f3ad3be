//! Tracks the active faults: their combined effect on links, and their records in the history.

use std::time::Duration;

use super::TestRun;
use crate::{
    history::{ClientImpact, Event, Fault, RunNanos},
    processes::{
        campaign::say,
        fault_kind::ChangedLink,
        network::{End, Flow},
    },
};

/// The suffix of a fault's kind for the time after a majority has returned. The rest of the name still tells the
/// checkers, for example, that a disk is frozen.
pub(crate) const RECOVERY: &str = "_recovery";
/// The kind of a fault that freezes so many disks that no write can be acknowledged. Reads don't need the disk.
pub(crate) const FROZEN_QUORUM: &str = "disk_frozen_quorum";

/// A fault that has begun and hasn't ended.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenFault {
    id: u64,
    /// Whether no other fault was active when this one began.
    began_alone: bool,
}

impl TestRun {
    /// Applies a fault's changes to links, combined with those of other active faults. Returns a number for
    /// [`Self::restore_links`].
    pub(crate) fn change_links(&mut self, shaped: Vec<ChangedLink>) -> u64 {
        let number = self.shapes.last().map_or(0, |(number, _)| number + 1);
        let links: Vec<_> = shaped.iter().map(|(link, _)| *link).collect();
        self.shapes.push((number, shaped));
        self.update_links(&links);
        number
    }

    /// Reverts a fault's changes to links. Those of other active faults remain.
    pub(crate) fn restore_links(&mut self, number: u64) {
        if let Some(at) = self.shapes.iter().position(|(held, _)| *held == number) {
            let (_, shaped) = self.shapes.remove(at);
            let links: Vec<_> = shaped.into_iter().map(|(link, _)| link).collect();
            self.update_links(&links);
        }
    }

    fn update_links(&self, links: &[(End, End)]) {
        for link in links {
            let held = self.shapes.iter().flat_map(|(_, shaped)| shaped);
            let wanted = held.filter(|(shaped, _)| shaped == link).map(|(_, flow)| flow);
            let wanted = wanted.fold(Flow::default(), Flow::combine);
            self.cluster
                .network
                .links()
                .change(*link, |present| present.copy_settings(&wanted));
        }
    }

    /// Records the beginning of a fault that has just been injected.
    pub(crate) fn fault(
        &mut self,
        kind: &str,
        nodes: &[usize],
        hit_leader: bool,
        from: RunNanos,
        details: String,
    ) -> OpenFault {
        *self.findings.faults.entry(kind.to_owned()).or_default() += 1;
        let fault = Fault {
            kind: kind.to_owned(),
            nodes: self.names(nodes),
            hit_leader,
            majority_left: self.majority_left(kind),
            from,
            until: None,
            client_impact: Default::default(),
            details,
        };
        say(format!(
            "  {:7.2} s  {} {}{}{}",
            Duration::from_nanos(from).as_secs_f64(),
            fault.details,
            fault.nodes.join(" "),
            if hit_leader { " (hits the leader)" } else { "" },
            if fault.majority_left { "" } else { " (no majority left)" },
        ));
        self.faults_begun += 1;
        self.open_faults.insert(self.faults_begun, fault);
        OpenFault {
            id: self.faults_begun,
            began_alone: self.open_faults.len() == 1,
        }
    }

    /// Records that an active fault also disconnects clients from the nodes that it hit.
    pub(crate) fn mark_clients_isolated(&mut self, fault: &OpenFault) {
        if let Some(fault) = self.open_faults.get_mut(&fault.id) {
            fault.client_impact = ClientImpact::Isolated;
        }
    }

    /// Records the time that it took to inject a fault as a fault of its own, and returns the end of that time.
    pub(crate) fn record_injection_time(&mut self, kind: &str, nodes: &[usize], from: RunNanos) -> RunNanos {
        let now = self.recorder.now();
        self.recorder.record(Event::Fault(Fault {
            kind: kind.to_owned(),
            nodes: self.names(nodes),
            hit_leader: false,
            majority_left: true,
            from,
            until: Some(now),
            client_impact: Default::default(),
            details: String::new(),
        }));
        now
    }

    fn names(&self, nodes: &[usize]) -> Vec<String> {
        nodes
            .iter()
            .map(|node| self.cluster.servers[*node].name.clone())
            .collect()
    }

    /// Records the end of a fault.
    pub(crate) fn end_fault(&mut self, fault: OpenFault) {
        let now = self.recorder.now();
        if let Some(fault) = self.open_faults.remove(&fault.id) {
            let until = Some(now);
            self.recorder.record(Event::Fault(Fault { until, ..fault }));
        }
        self.note_restored_majority(now);
    }

    /// Returns whether this fault is active and no other fault has overlapped with it.
    pub(crate) fn is_only_fault(&self, fault: &OpenFault) -> bool {
        fault.began_alone && self.open_faults.contains_key(&fault.id) && self.faults_begun == fault.id
    }

    /// Records that an active fault had no effect. It then doesn't count as injected.
    pub(crate) fn discard_fault(&mut self, fault: &OpenFault, reason: &str) {
        let Some(fault) = self.open_faults.get_mut(&fault.id) else {
            return;
        };
        let kind = fault.kind.strip_suffix(RECOVERY).unwrap_or(&fault.kind).to_owned();
        fault.kind = format!("{kind}_unmet");
        if let Some(count) = self.findings.faults.get_mut(&kind) {
            *count -= 1;
        }
        self.findings.faults.retain(|_, count| *count > 0);
        self.findings.count_missed(&kind, reason);
    }

    /// Returns whether there is a majority of nodes that can still do what a fault of this kind prevents.
    fn majority_left(&mut self, kind: &str) -> bool {
        if kind == FROZEN_QUORUM {
            self.cluster.majority_can_write()
        } else {
            self.cluster.majority_left()
        }
    }

    /// Checks whether a majority has returned while faults are active, and if so, records the rest of these faults as a
    /// recovery.
    ///
    /// `now` must be a time before the action that may have restored the majority, because calls may succeed before
    /// that action is complete.
    pub(crate) fn note_restored_majority(&mut self, now: RunNanos) {
        let (left, writes) = (self.cluster.majority_left(), self.cluster.majority_can_write());
        let back = |fault: &Fault| if fault.kind == FROZEN_QUORUM { writes } else { left };
        let lost = self.open_faults.values_mut().filter(|fault| !fault.majority_left);
        for fault in lost.filter(|fault| back(fault)) {
            let recovery = Fault {
                kind: format!("{}{RECOVERY}", fault.kind),
                majority_left: true,
                from: now,
                ..fault.clone()
            };
            let lost = std::mem::replace(fault, recovery);
            self.recorder.record(Event::Fault(Fault {
                until: Some(now),
                ..lost
            }));
        }
    }
}
