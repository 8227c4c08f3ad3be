//! Tracks the active faults: their combined effect on links, and their records in the history.

use std::time::Duration;

use super::TestRun;
use crate::{
    history::{ClientImpact, Event, Fault, RunNanos},
    processes::{
        campaign::print_line,
        fault_kind::LinkChange,
        network::{Flow, LinkEnd},
    },
};

/// A suffix that is added to a fault's kind once a majority is available again. The checkers match on the prefix, so
/// they still recognize the original fault.
pub(crate) const RECOVERY_SUFFIX: &str = "_recovery";
/// The fault kind for freezing enough disks to block all writes. Reads still work, because they don't touch the disk.
pub(crate) const FROZEN_QUORUM_KIND: &str = "disk_frozen_quorum";

/// A handle to a fault that is still active.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FaultHandle {
    id: u64,
    /// True if no other fault was active when this one began.
    began_alone: bool,
}

impl TestRun {
    /// Applies a fault's link changes on top of those of other active faults. Returns an id for
    /// [`Self::restore_links`].
    pub(crate) fn change_links(&mut self, link_changes: Vec<LinkChange>) -> u64 {
        let id = self.link_changes.last().map_or(0, |(id, _)| id + 1);
        let links: Vec<_> = link_changes.iter().map(|(link, _)| *link).collect();
        self.link_changes.push((id, link_changes));
        self.update_links(&links);
        id
    }

    /// Reverts one fault's link changes, leaving other active faults in effect.
    pub(crate) fn restore_links(&mut self, id: u64) {
        if let Some(at) = self.link_changes.iter().position(|(other, _)| *other == id) {
            let (_, link_changes) = self.link_changes.remove(at);
            let links: Vec<_> = link_changes.into_iter().map(|(link, _)| link).collect();
            self.update_links(&links);
        }
    }

    fn update_links(&self, links: &[(LinkEnd, LinkEnd)]) {
        for link in links {
            let active = self.link_changes.iter().flat_map(|(_, link_changes)| link_changes);
            let combined = active
                .filter(|(changed_link, _)| changed_link == link)
                .map(|(_, flow)| flow);
            let combined = combined.fold(Flow::default(), Flow::combine);
            self.cluster
                .network
                .links()
                .change(*link, |current| current.copy_settings(&combined));
        }
    }

    /// Records the beginning of a fault that has just been injected.
    pub(crate) fn begin_fault(
        &mut self,
        kind: &str,
        nodes: &[usize],
        hit_leader: bool,
        from: RunNanos,
        details: String,
    ) -> FaultHandle {
        *self.results.faults.entry(kind.to_owned()).or_default() += 1;
        let fault = Fault {
            kind: kind.to_owned(),
            nodes: self.node_names(nodes),
            hit_leader,
            majority_left: self.has_majority(kind),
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
        self.active_faults.insert(self.last_fault_id, fault);
        FaultHandle {
            id: self.last_fault_id,
            began_alone: self.active_faults.len() == 1,
        }
    }

    /// Records that an active fault also disconnects clients from the nodes that it hit.
    pub(crate) fn mark_clients_isolated(&mut self, fault: &FaultHandle) {
        if let Some(fault) = self.active_faults.get_mut(&fault.id) {
            fault.client_impact = ClientImpact::Isolated;
        }
    }

    /// Adds a separate fault to the history to cover the time spent injecting the actual fault. That period starts at
    /// `from` and ends now. Returns the current time.
    pub(crate) fn record_injection_period(&mut self, kind: &str, nodes: &[usize], from: RunNanos) -> RunNanos {
        let now = self.recorder.now();
        self.recorder.record(Event::Fault(Fault {
            kind: kind.to_owned(),
            nodes: self.node_names(nodes),
            hit_leader: false,
            majority_left: true,
            from,
            until: Some(now),
            client_impact: Default::default(),
            details: String::new(),
        }));
        now
    }

    pub(crate) fn node_names(&self, nodes: &[usize]) -> Vec<String> {
        nodes
            .iter()
            .map(|node| self.cluster.servers[*node].name.clone())
            .collect()
    }

    /// Records the end of a fault.
    pub(crate) fn end_fault(&mut self, fault: FaultHandle) {
        let now = self.recorder.now();
        if let Some(fault) = self.active_faults.remove(&fault.id) {
            let until = Some(now);
            self.recorder.record(Event::Fault(Fault { until, ..fault }));
        }
        self.record_majority_restored(now);
    }

    /// Returns true if this fault is active and no other fault has overlapped with it.
    pub(crate) fn is_only_fault(&self, fault: &FaultHandle) -> bool {
        fault.began_alone && self.active_faults.contains_key(&fault.id) && self.last_fault_id == fault.id
    }

    /// Marks an active fault as having had no effect, and counts it as skipped instead of injected.
    pub(crate) fn mark_fault_ineffective(&mut self, fault: &FaultHandle, reason: &str) {
        let Some(fault) = self.active_faults.get_mut(&fault.id) else {
            return;
        };
        let kind = fault
            .kind
            .strip_suffix(RECOVERY_SUFFIX)
            .unwrap_or(&fault.kind)
            .to_owned();
        fault.kind = format!("{kind}_unmet");
        if let Some(count) = self.results.faults.get_mut(&kind) {
            *count -= 1;
        }
        self.results.faults.retain(|_, count| *count > 0);
        self.results.record_skipped(&kind, reason);
    }

    /// Returns true if a majority is still available. For [`FROZEN_QUORUM_KIND`], the majority must also be able to
    /// write.
    fn has_majority(&mut self, kind: &str) -> bool {
        if kind == FROZEN_QUORUM_KIND {
            self.cluster.has_writable_majority()
        } else {
            self.cluster.has_majority()
        }
    }

    /// Ends the recorded outages if a majority is available again. Each active fault that caused an outage is split
    /// into two records: one that ends at `now`, and one with [`RECOVERY_SUFFIX`] that starts at `now`.
    ///
    /// Read `now` before doing anything that may restore the majority, because client calls can succeed before that
    /// action returns.
    pub(crate) fn record_majority_restored(&mut self, now: RunNanos) {
        let (has_majority, can_write) = (self.cluster.has_majority(), self.cluster.has_writable_majority());
        let is_restored = |fault: &Fault| {
            if fault.kind == FROZEN_QUORUM_KIND {
                can_write
            } else {
                has_majority
            }
        };
        let lost = self.active_faults.values_mut().filter(|fault| !fault.majority_left);
        for fault in lost.filter(|fault| is_restored(fault)) {
            let recovery = Fault {
                kind: format!("{}{RECOVERY_SUFFIX}", fault.kind),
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
