//! Tracks the active faults: their combined effect on links, and their records in the history.

use std::time::Duration;

use super::TestRun;
use crate::{
    history::{ClientImpact, Event, Fault, RunNanos},
    processes::{
        campaign::print_line,
        fault_kind::ChangedLink,
        network::{End, Flow},
    },
};

/// Appended to a fault's kind once a majority is available again. The original kind stays as the prefix, so the
/// checkers still know, for example, that a disk is frozen.
pub(crate) const RECOVERY: &str = "_recovery";
/// The fault kind for freezing enough disks to block all writes. Reads still work, because they don't touch the disk.
pub(crate) const FROZEN_QUORUM: &str = "disk_frozen_quorum";

/// A handle to a fault that is still active.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenFault {
    id: u64,
    /// True if no other fault was active when this one began.
    began_alone: bool,
}

impl TestRun {
    /// Applies a fault's link changes on top of those of other active faults. Returns an id for
    /// [`Self::restore_links`].
    pub(crate) fn change_links(&mut self, changed_links: Vec<ChangedLink>) -> u64 {
        let id = self.link_changes.last().map_or(0, |(id, _)| id + 1);
        let links: Vec<_> = changed_links.iter().map(|(link, _)| *link).collect();
        self.link_changes.push((id, changed_links));
        self.update_links(&links);
        id
    }

    /// Reverts one fault's link changes, leaving other active faults in effect.
    pub(crate) fn restore_links(&mut self, id: u64) {
        if let Some(at) = self.link_changes.iter().position(|(other, _)| *other == id) {
            let (_, changed_links) = self.link_changes.remove(at);
            let links: Vec<_> = changed_links.into_iter().map(|(link, _)| link).collect();
            self.update_links(&links);
        }
    }

    fn update_links(&self, links: &[(End, End)]) {
        for link in links {
            let active = self.link_changes.iter().flat_map(|(_, changed_links)| changed_links);
            let combined = active
                .filter(|(changed_links, _)| changed_links == link)
                .map(|(_, flow)| flow);
            let combined = combined.fold(Flow::default(), Flow::combine);
            self.cluster
                .network
                .links()
                .change(*link, |current| current.copy_settings(&combined));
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
        print_line(format!(
            "  {:7.2} s  {} {}{}{}",
            Duration::from_nanos(from).as_secs_f64(),
            fault.details,
            fault.nodes.join(" "),
            if hit_leader { " (hits the leader)" } else { "" },
            if fault.majority_left { "" } else { " (no majority left)" },
        ));
        self.last_fault_id += 1;
        self.open_faults.insert(self.last_fault_id, fault);
        OpenFault {
            id: self.last_fault_id,
            began_alone: self.open_faults.len() == 1,
        }
    }

    /// Records that an active fault also disconnects clients from the nodes that it hit.
    pub(crate) fn mark_clients_isolated(&mut self, fault: &OpenFault) {
        if let Some(fault) = self.open_faults.get_mut(&fault.id) {
            fault.client_impact = ClientImpact::Isolated;
        }
    }

    /// Records the period spent injecting a fault, from `from` until now, as a separate fault. Returns the current
    /// time.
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

    /// Returns true if this fault is active and no other fault has overlapped with it.
    pub(crate) fn is_only_fault(&self, fault: &OpenFault) -> bool {
        fault.began_alone && self.open_faults.contains_key(&fault.id) && self.last_fault_id == fault.id
    }

    /// Marks an active fault as having had no effect, and counts it as skipped instead of injected.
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

    /// Returns true if a majority is still available. For [`FROZEN_QUORUM`], the majority must also be able to write.
    fn majority_left(&mut self, kind: &str) -> bool {
        if kind == FROZEN_QUORUM {
            self.cluster.majority_can_write()
        } else {
            self.cluster.majority_left()
        }
    }

    /// If a majority is available again, splits each active fault that had no majority: the outage ends at `now`, and
    /// the fault continues with the [`RECOVERY`] suffix.
    ///
    /// Take `now` before the action that may restore the majority, because calls can succeed before that action
    /// returns.
    pub(crate) fn note_restored_majority(&mut self, now: RunNanos) {
        let (has_majority, can_write) = (self.cluster.majority_left(), self.cluster.majority_can_write());
        let is_restored = |fault: &Fault| {
            if fault.kind == FROZEN_QUORUM {
                can_write
            } else {
                has_majority
            }
        };
        let lost = self.open_faults.values_mut().filter(|fault| !fault.majority_left);
        for fault in lost.filter(|fault| is_restored(fault)) {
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
